//! The backend that uses libcontainer, the library of the youki runtime. Everything here runs in a *helper*, a
//! short-lived fork of the shim, and never in the shim itself.

use std::error::Error;
use std::os::fd::OwnedFd;
use std::path::Path;

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;

use super::error::{ErrorContext as _, ShimError};
use crate::shim::executor::{ConfiningExecutor, ProcessConfinement, ProcessRole};
use crate::shim::files::ContainerDir;
use crate::shim::terminal::ConsoleSocket;

/// Standard streams of a process in the container.
pub struct StdioFds {
    /// Standard input.
    pub stdin: OwnedFd,
    /// Standard output.
    pub stdout: OwnedFd,
    /// Standard error.
    pub stderr: OwnedFd,
}

/// The streams of an exec. If `console_socket` is set, a terminal replaces the standard streams.
pub struct ExecStreams<'a> {
    /// The standard streams. They are closed if there is a terminal.
    pub stdio: StdioFds,
    /// Socket to which the terminal is sent.
    pub console_socket: Option<&'a Path>,
}

/// Creates the container without starting its command. Returns the PID of the init process, which is a child of the
/// shim rather than of this helper.
pub fn create(
    dir: &ContainerDir,
    oci_container_id: &str,
    stdio: StdioFds,
    confinement: ProcessConfinement,
    console: Option<&ConsoleSocket>,
) -> Result<u32, ShimError> {
    // The init process inherits this flag, so other processes of the container cannot read its memory or its open
    // files. libcontainer sets the flag only if the container joins a namespace, which it does not on the host network.
    nix::sys::prctl::set_dumpable(false).context("make the process non-dumpable")?;
    let executor = ConfiningExecutor::new(confinement, ProcessRole::Init);
    let (container, _) = builder(dir, oci_container_id, executor, stdio)?
        .with_console_socket(console.map(ConsoleSocket::path))
        .as_init(dir.path())
        // By default libcontainer manages cgroups through systemd over D-Bus.
        .with_systemd(false)
        .as_sibling(true)
        .with_detach(true)
        .build()
        .map_err(|error| {
            ShimError::Forwarded(strip_libcontainer_prefix(format_error_chain(&error)))
        })?;
    let pid = container
        .pid()
        .ok_or_else(|| ShimError::refused("libcontainer created a container without a process"))?;
    u32::try_from(pid.as_raw()).map_err(|error| ShimError::Forwarded(format_error_chain(&error)))
}

/// Starts the command of the created container.
pub fn start(dir: &ContainerDir, oci_container_id: &str) -> Result<(), ShimError> {
    let mut container = Container::load(dir.join("rt").join(oci_container_id))
        .map_err(|error| ShimError::Forwarded(format_error_chain(&error)))?;
    container.start().map_err(|error| ShimError::Forwarded(format_error_chain(&error)))
}

/// Returns the executor's error message without the prefix that libcontainer adds.
fn strip_libcontainer_prefix(text: String) -> String {
    match text.rsplit_once("exec process failed with error ") {
        Some((_, message)) => message.to_owned(),
        None => text,
    }
}

fn builder(
    dir: &ContainerDir,
    oci_container_id: &str,
    executor: ConfiningExecutor,
    stdio: StdioFds,
) -> Result<ContainerBuilder, ShimError> {
    ContainerBuilder::new(oci_container_id.to_owned(), SyscallType::default())
        .with_executor(executor)
        .with_stdin(stdio.stdin)
        .with_stdout(stdio.stdout)
        .with_stderr(stdio.stderr)
        .with_root_path(dir.join("rt"))
        .and_then(ContainerBuilder::validate_id)
        .map_err(|error| ShimError::Forwarded(format_error_chain(&error)))
}

/// Formats an error and its causes on one line, skipping causes that the text already contains. Also removes the NUL
/// bytes with which libcontainer pads some messages.
fn format_error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text = format!("{text}: {inner_text}");
        }
        cause = inner.source();
    }
    text.retain(|c| c != '\0');
    text
}
