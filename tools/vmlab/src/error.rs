//! Errors of the VM lab.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

pub type Result<T, E = VmLabError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum VmLabError {
    #[error("{option}: {value}: {hint}")]
    BadOption { option: &'static str, value: String, hint: String },

    #[error("no lab of virtual machines is up: `cargo xtask vm-lab up` starts one")]
    NotUp,

    #[error(
        "the running lab has {actual}, but {requested} was requested: `cargo xtask vm-lab down` first"
    )]
    SizeMismatch { actual: String, requested: String },

    #[error(
        "another lab of virtual machines is up, with its files in {}: `cargo xtask vm-lab down` in its clone first",
        owner.display()
    )]
    OtherLabRunning { owner: PathBuf },

    #[error("another vm-lab command holds the lock {}: wait for it", path.display())]
    Busy { path: PathBuf },

    #[error("there is no machine {name}: the machines are {known}")]
    NoSuchMachine { name: String, known: String },

    #[error("{machine} is off: `cargo xtask vm-lab start {machine}`")]
    PoweredOff { machine: String },

    #[error("{operation} {}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },

    #[error("reading {}", path.display())]
    BadState { path: PathBuf, source: serde_json::Error },

    #[error("{operation}")]
    System { operation: String, source: io::Error },

    #[error("running {program}")]
    Spawn { program: String, source: io::Error },

    #[error("`{command}` failed ({status}): {output}")]
    Command { command: String, status: ExitStatus, output: String },

    #[error("{machine}: `{command}` failed ({status}): {output}")]
    Remote { machine: String, command: String, status: ExitStatus, output: String },

    #[error("{machine}: qemu exited at start-up: {output}")]
    Qemu { machine: String, output: String },

    #[error("{machine}: qemu's control socket: {reason}")]
    Qmp { machine: String, reason: String },

    #[error("{operation} did not happen within {} s: {detail}", timeout.as_secs())]
    TimedOut { operation: String, timeout: Duration, detail: String },
}

impl VmLabError {
    pub(crate) fn file(
        operation: &'static str,
        path: impl Into<PathBuf>,
        source: io::Error,
    ) -> Self {
        Self::File { operation, path: path.into(), source }
    }

    pub(crate) fn system(operation: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::System { operation: operation.into(), source: source.into() }
    }
}
