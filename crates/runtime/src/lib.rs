//! Running containers on one node.
//!
//! The crate holds the [`Runtime`] trait, the values that cross it, and what stands behind it: the
//! embedded runtime (no daemon; one small `cluster-shim` process per container, see [`shim`]) and a
//! simulated one for scale tests. One contract suite (feature `testing`) runs on all of them.
//!
//! What never lives here: images (the caller ensures them through `cluster-image` and hands over
//! unpacked layers), networks (the caller wires a namespace and hands over its path), restart
//! policy, and anything that knows about services, slots or managers.

pub mod bookmark;
mod cgroup;
#[cfg(feature = "testing")]
pub mod contract;
pub mod counters;
pub mod embedded;
pub mod error;
pub mod exec;
pub mod lease;
mod legacy;
pub mod logs;
pub mod observe;
mod process;
pub mod runtime;
pub mod shim;
pub mod simulated;
pub mod spec;
mod sys;
pub mod within;

pub use cgroup::beside::IngressCgroup;
pub use cgroup::{CPU_PERIOD_US, cpu_quota_us};
pub use counters::Counters;
pub use embedded::{EmbeddedConfig, EmbeddedRuntime};
pub use error::{Error, Result};
pub use exec::{CopyFiles, ExecExit, ExecSession, ExecSpec, Terminal, TerminalSize};
pub use lease::Lease;
pub use logs::{LogLine, LogQuery, LogStream, OutputStream};
pub use observe::{
    Caps, Created, Event, EventStream, Exit, ExitSource, Observed, Started, State, Stats,
};
pub use process::{Process, boot_id};
pub use runtime::Runtime;
pub use shim::{Backend, cdi::kinds as device_kinds};
pub use simulated::{ExecAnswer, Script, SimulatedRuntime};
pub use spec::{
    ContainerId, ContainerSpec, ImageRoot, Limits, LogRotation, Mount, Options, Signal, Ulimit,
};
