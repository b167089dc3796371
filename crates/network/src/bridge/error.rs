//! The bridge's error type, and helpers that add context to I/O errors.

use std::io;
use std::path::PathBuf;

use super::{BridgeConfigError, Subnet};

/// A failure to set up or remove the bridge or a container's network.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    #[error("the bridge configuration is not usable")]
    Config(#[from] BridgeConfigError),
    #[error("cannot set up the bridge {bridge}: {step}")]
    Bridge {
        bridge: String,
        step: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("a network device named {0} exists and is not a bridge; choose another bridge name")]
    NameTaken(String),
    #[error(
        "the container subnet {subnet} is already routed to the device {device}; \
         choose another subnet"
    )]
    SubnetTaken { subnet: Subnet, device: String },
    #[error("`{0}` cannot name a container network: 1 to 64 letters, digits, - and _")]
    InvalidId(String),
    #[error("the container subnet {0} has no free address left")]
    SubnetExhausted(Subnet),
    #[error("cannot attach container {id}: {step}")]
    Attach {
        id: String,
        step: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot detach container {id}: {step}")]
    Detach {
        id: String,
        step: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot scan {dir} for container networks")]
    Scan {
        dir: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the network step for {0} was interrupted")]
    Interrupted(String),
}

pub(super) fn bridge_error(
    bridge: &str,
    step: &'static str,
) -> impl FnOnce(io::Error) -> BridgeError {
    let bridge = bridge.to_owned();
    move |source| BridgeError::Bridge { bridge, step, source }
}

pub(super) fn attach_error(id: &str, step: &'static str) -> impl FnOnce(io::Error) -> BridgeError {
    let id = id.to_owned();
    move |source| BridgeError::Attach { id, step, source }
}

pub(super) fn detach_error(id: &str, step: &'static str) -> impl FnOnce(io::Error) -> BridgeError {
    let id = id.to_owned();
    move |source| BridgeError::Detach { id, step, source }
}
