//! Runs containers on one node.
//!
//! This crate contains the [`Runtime`] trait, its argument and result types, and two implementations: the embedded
//! runtime (no daemon; one small `cluster-shim` process per container, see [`shim`]) and a simulated runtime for scale
//! tests. One contract test suite (feature `testing`) runs on both.
//!
//! Out of scope: images (the caller pulls them with `cluster-image` and passes unpacked layers), networks (the caller
//! sets up a namespace and passes its path), restart policies, and anything that concerns services, slots or managers.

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
mod process;
pub mod runtime;
pub mod safe_path;
pub mod shim;
pub mod simulated;
pub mod spec;
pub mod status;
mod sys;

pub use cgroup::ingress::IngressCgroup;
pub use cgroup::parent::ParentCgroup;
pub use cgroup::{CPU_PERIOD_US, cpu_quota_us};
pub use counters::ContainerCounters;
pub use embedded::{EmbeddedConfig, EmbeddedRuntime};
pub use error::{Result, RuntimeError};
pub use exec::{CopyFiles, ExecExit, ExecSession, ExecSpec, ExecTerminal, TerminalSize};
pub use lease::Lease;
pub use logs::{LogLine, LogQuery, LogStream, OutputStream};
pub use process::{ProcessInfo, boot_id};
pub use runtime::Runtime;
pub use shim::cdi::kinds as device_kinds;
pub use shim::external::OciCommand;
pub use shim::userns::IDS_PER_CONTAINER;
pub use simulated::{ScriptedExec, SimulatedRuntime, SimulationScript};
pub use spec::{
    ContainerId, ContainerLimits, ContainerSpec, ImageRoot, LogRotation, Mount, OwnedDir,
    RuntimeOptions, Signal, Ulimit,
};
pub use status::{
    ContainerExit, ContainerState, ContainerStats, CreatedContainer, EventStream, ExitSource,
    ObservedContainer, RuntimeCapabilities, RuntimeEvent, StartedContainer,
};
