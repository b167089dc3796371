//! The libcontainer backend. Everything here runs in a forked helper, never in the shim itself.

use std::error::Error;
use std::os::fd::OwnedFd;
use std::path::Path;

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;

use super::error::ShimError;
use crate::shim::executor::{Confinement, GuardedExecutor, Role};
use crate::shim::files::Folder;
use crate::shim::terminal::Console;

/// Standard streams of a process in the container.
pub struct Stdio {
    /// Input.
    pub stdin: OwnedFd,
    /// Output.
    pub stdout: OwnedFd,
    /// Errors.
    pub stderr: OwnedFd,
}

/// Those of an exec: a terminal that is handed over at `console` takes the place of the others.
pub struct Streams<'a> {
    /// Closed where there is a terminal.
    pub stdio: Stdio,
    /// Where the terminal is handed over.
    pub console: Option<&'a Path>,
}

/// Creates the container up to its command; gives the first process, a child of our parent.
pub fn create(
    folder: &Folder,
    runtime_id: &str,
    stdio: Stdio,
    confinement: Confinement,
    console: Option<&Console>,
) -> Result<u32, ShimError> {
    let executor = GuardedExecutor::new(confinement, Role::Init);
    let container = builder(folder, runtime_id, executor, stdio)?
        .with_console_socket(console.map(Console::path))
        .as_init(folder.path())
        // The default is systemd over D-Bus.
        .with_systemd(false)
        .as_sibling(true)
        .with_detach(true)
        .build()
        .map_err(|error| ShimError::Reported(own_words(explain(&error))))?;
    let pid = container
        .pid()
        .ok_or_else(|| ShimError::refused("libcontainer created a container without a process"))?;
    u32::try_from(pid.as_raw()).map_err(|error| ShimError::Reported(explain(&error)))
}

/// Executes the command.
pub fn start(folder: &Folder, runtime_id: &str) -> Result<(), ShimError> {
    let mut container = Container::load(folder.join("rt").join(runtime_id))
        .map_err(|error| ShimError::Reported(explain(&error)))?;
    container.start().map_err(|error| ShimError::Reported(explain(&error)))
}

/// What our executor said, without what libcontainer puts before it.
fn own_words(text: String) -> String {
    match text.rsplit_once("error in executing process : ") {
        Some((_, ours)) => ours.to_owned(),
        None => text,
    }
}

fn builder(
    folder: &Folder,
    runtime_id: &str,
    executor: GuardedExecutor,
    stdio: Stdio,
) -> Result<ContainerBuilder, ShimError> {
    ContainerBuilder::new(runtime_id.to_owned(), SyscallType::default())
        .with_executor(executor)
        .with_stdin(stdio.stdin)
        .with_stdout(stdio.stdout)
        .with_stderr(stdio.stderr)
        .with_root_path(folder.join("rt"))
        .and_then(ContainerBuilder::validate_id)
        .map_err(|error| ShimError::Reported(explain(&error)))
}

/// The chain of causes in one line, without repeating what a cause already said. libcontainer
/// pads some of its texts with NUL bytes.
fn explain(error: &dyn Error) -> String {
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
