//! The last steps inside the container, under libcontainer: confine, then execute.
//!
//! A filter is installed by who may administer the system or can gain no privileges any more. So that
//! setuid programs work, libcontainer is told nothing of capabilities: the process comes here with
//! all of them, already as the container's user, installs the filter, and then gives them up.

use std::ffi::{CString, OsString};
use std::fs;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libcontainer::capabilities::drop_privileges;
use libcontainer::oci_spec::runtime::{LinuxCapabilities, Spec};
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::SigSet;
use nix::unistd::{AccessFlags, execve, faccessat};

use super::error::{Context as _, ShimError};
use crate::exec::TerminalSize;
use crate::legacy::{NOT_EXECUTABLE, NOT_IN_IMAGE};
use crate::shim::places::GIVEN_DEV;
use crate::shim::seccomp::Filter;
use crate::shim::{first, keeper, program};
use crate::sys;

/// What a shell answers when a command is there but cannot be executed.
const CANNOT_EXECUTE: i32 = 126;
/// And when there is none.
const NOT_FOUND: i32 = 127;

/// Whose command is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The container's first process: nobody listens any more when its command fails to execute,
    /// so the reason goes to the log.
    Init,
    /// An exec: its starter is told.
    Exec,
    /// An exec with a keeper, who is told instead.
    KeptExec,
}

/// What a process may do once its command runs.
#[derive(Clone)]
pub struct Confinement {
    /// System calls; none filters nothing.
    pub filter: Option<Filter>,
    /// Capabilities.
    pub capabilities: LinuxCapabilities,
    /// Names of those that its programs may get, none if they may get nothing new.
    pub bounding: Option<Vec<&'static str>>,
    /// A first process stands by the command.
    pub init: bool,
    /// The command is an exec's.
    pub attended: bool,
    /// The command may not be there before the start.
    pub filled_later: bool,
    /// A `/dev` of the caller's waits beside the container's own.
    pub brings_dev: bool,
    /// Working folder of the container's command.
    pub folder: PathBuf,
    /// `NAME=value` of variables that no file of the container has.
    pub secret_env: Vec<CString>,
}

/// Confines the process, then executes its command as libcontainer would.
#[derive(Clone)]
pub struct GuardedExecutor {
    confinement: Confinement,
    role: Role,
}

impl GuardedExecutor {
    /// An executor that confines so.
    pub fn new(confinement: Confinement, role: Role) -> Self {
        Self { confinement, role }
    }

    /// Signals to a first process of ours wait until it looks at them. The kernel would drop those that
    /// come between the start and that moment, and who asked a container to end would wait in vain.
    fn hold_signals(&self) -> Result<(), ShimError> {
        let is_ours = self.confinement.init || self.confinement.attended;
        if self.role != Role::Init || !is_ours {
            return Ok(());
        }
        SigSet::all().thread_block().context("hold signals back")
    }

    /// What the machine mounts later is not for the container: a disk below a bound folder would appear in it, and
    /// writable. libcontainer does not heed what single mounts say of that. If it made all private before it mounts
    /// anything, it would hold on to what the machine unmounts meanwhile.
    fn part_from_machine(&self) -> Result<(), ShimError> {
        if self.role != Role::Init {
            return Ok(());
        }
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
            .context("part from the machine's mounts")?;
        if self.confinement.brings_dev {
            mount(Some(GIVEN_DEV), "/dev", none, MsFlags::MS_MOVE, none).context("mount /dev")?;
        }
        Ok(())
    }

    /// Makes the working folder if need be, as runc does: a volume may not have it yet.
    fn enter_folder(&self) -> Result<(), ShimError> {
        if self.role != Role::Init {
            return Ok(());
        }
        let folder = &self.confinement.folder;
        enter(folder).context(format_args!("enter the working folder {}", folder.display()))
    }

    fn confine(&self) -> Result<(), ShimError> {
        if let Some(filter) = &self.confinement.filter {
            filter.install().context("install the system call filter")?;
        }
        drop_privileges(&self.confinement.capabilities, create_syscall().as_ref())
            .context("give up capabilities")
    }
}

impl Executor for GuardedExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (program, args) = match command(spec) {
            Ok(found) => found,
            Err(reason) if self.role == Role::Init => {
                let _ = writeln!(io::stderr(), "{reason}");
                std::process::exit(NOT_FOUND);
            }
            Err(reason) => return Err(ExecutorError::Other(reason.to_string())),
        };
        // Not confined is not executed.
        if self.confinement.filter.is_some() && !sys::is_filtered() {
            return Err(ExecutorError::Other("the system call filter is missing".to_owned()));
        }
        let environment = with_secrets(std::env::vars_os(), &self.confinement.secret_env);
        let execute = || {
            // Not execvpe: that one runs what is no program through a shell.
            let Err(errno) = execve(&program, &args, &environment);
            format!("execute {}: {}", program.to_string_lossy(), errno.desc())
        };
        if self.role == Role::Exec {
            return Err(ExecutorError::Other(execute()));
        }
        let process = spec.process().as_ref();
        let profile = process.and_then(|process| process.apparmor_profile().as_deref());
        let execute_or_say = || {
            let _ = writeln!(io::stderr(), "cannot {}", execute());
            CANNOT_EXECUTE
        };
        if self.role == Role::KeptExec {
            let Err(reason) = keeper::keep(profile, execute_or_say);
            return Err(ExecutorError::Other(format!("stand by the command: {reason}")));
        }
        if self.confinement.attended {
            let Err(reason) = first::await_company(profile);
            let _ = writeln!(io::stderr(), "cannot wait for who runs the command: {reason}");
            std::process::exit(CANNOT_EXECUTE);
        }
        if self.confinement.init {
            let Err(reason) = first::stand_by(profile, execute_or_say);
            let _ = writeln!(io::stderr(), "cannot stand by the command: {reason}");
            std::process::exit(CANNOT_EXECUTE);
        }
        std::process::exit(execute_or_say())
    }

    /// Runs once, as the container's user in its root, before anybody hears that the container is
    /// there. libcontainer's own check looks only at the mode bits of others, and so refuses programs
    /// that root alone may execute.
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let settled = settle_terminal(spec).context("set up the terminal");
        let parted = settled.and_then(|()| self.part_from_machine());
        let entered = parted.and_then(|()| self.enter_folder());
        let held = entered.and_then(|()| self.hold_signals());
        let checked = held.and_then(|()| self.confine()).and_then(|()| match command(spec) {
            Err(_) if self.role == Role::Init && self.confinement.filled_later => Ok(()),
            Err(reason) => Err(reason),
            Ok((program, _)) => {
                let path = Path::new(std::ffi::OsStr::from_bytes(program.as_bytes()));
                program::check(path, self.confinement.bounding.as_deref())
            }
        });
        checked.map_err(|error| ExecutorValidationError::ArgValidationError(error.to_string()))
    }
}

/// Refuses a folder outside the root, as libcontainer and runc do: an image's `/proc/self/fd/7` may be one of the
/// machine's that this process still has open.
fn enter(folder: &Path) -> io::Result<()> {
    std::env::set_current_dir(folder)
        .or_else(|_| fs::create_dir_all(folder).and_then(|()| std::env::set_current_dir(folder)))?;
    std::env::current_dir().map(drop)
}

/// What the program finds as its environment. Of two with one name, the secret counts.
fn with_secrets(
    known: impl Iterator<Item = (OsString, OsString)>,
    secrets: &[CString],
) -> Vec<CString> {
    let name = |entry: &CString| entry.as_bytes().split(|byte| *byte == b'=').next().map(Vec::from);
    let is_replaced = |known: &OsString| {
        secrets.iter().any(|secret| name(secret).as_deref() == Some(known.as_bytes()))
    };
    let known = known.filter(|(name, _)| !is_replaced(name));
    // The kernel gave them to us, so there is no NUL byte in them.
    let known = known.filter_map(|(name, value)| {
        CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()).ok()
    });
    known.chain(secrets.iter().cloned()).collect()
}

/// A terminal belongs to the user in it and has its size before the program looks.
fn settle_terminal(spec: &Spec) -> io::Result<()> {
    let Some(process) = spec.process().as_ref().filter(|process| process.terminal() == Some(true))
    else {
        return Ok(());
    };
    let terminal = io::stdin();
    nix::unistd::fchown(&terminal, Some(nix::unistd::geteuid()), None)?;
    if let Some(size) = process.console_size() {
        let cells = |count: u64| u16::try_from(count).unwrap_or(u16::MAX);
        let size = TerminalSize { rows: cells(size.height()), columns: cells(size.width()) };
        size.give_to(terminal.as_fd())?;
    }
    Ok(())
}

/// The program's path and its arguments, as this user finds them in this root.
fn command(spec: &Spec) -> Result<(CString, Vec<CString>), ShimError> {
    let process =
        spec.process().as_ref().ok_or_else(|| ShimError::refused("there is no process"))?;
    let args = process.args().as_deref().unwrap_or_default();
    let program = args.first().ok_or_else(|| ShimError::refused("there is no command"))?;
    let variables = process.env().iter().flatten();
    let path =
        variables.filter_map(|entry| entry.strip_prefix("PATH=")).next_back().unwrap_or_default();
    let found: Vec<PathBuf> = candidates(program, path).filter(|path| is_file(path)).collect();
    if found.is_empty() {
        return Err(ShimError::Refused(format!("`{program}` {NOT_IN_IMAGE}")));
    }
    let may =
        |path: &PathBuf| faccessat(AT_FDCWD, path, AccessFlags::X_OK, AtFlags::AT_EACCESS).is_ok();
    let Some(path) = found.into_iter().find(may) else {
        return Err(ShimError::Refused(format!("`{program}` {NOT_EXECUTABLE}")));
    };
    let text = |bytes: &[u8]| {
        CString::new(bytes)
            .map_err(|_| ShimError::Refused(format!("`{program}` has an argument with a NUL byte")))
    };
    let args = args.iter().map(|arg| text(arg.as_bytes())).collect::<Result<_, _>>()?;
    Ok((text(path.as_os_str().as_bytes())?, args))
}

fn candidates(program: &str, path: &str) -> impl Iterator<Item = PathBuf> {
    // With a slash it is a path, relative to the working folder or absolute.
    let folders = if program.contains('/') { "" } else { path };
    folders.split(':').map(move |folder| Path::new(folder).join(program))
}

fn is_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_take_the_place_of_variables() {
        let known = [("A", "1"), ("PASSWORD", "old"), ("PASSWORD_2", "x")];
        let known = known.map(|(name, value)| (name.into(), value.into()));
        let secret = CString::new("PASSWORD=a=b").expect("no NUL byte");
        let environment = with_secrets(known.into_iter(), &[secret]);
        let shown: Vec<_> = environment.iter().map(|entry| entry.to_str().expect("text")).collect();
        assert_eq!(shown, ["A=1", "PASSWORD_2=x", "PASSWORD=a=b"]);
    }

    #[test]
    fn a_working_folder_is_inside_the_root() {
        use nix::sched::{CloneFlags, unshare};
        use nix::unistd::{chroot, fchdir};

        unshare(CloneFlags::CLONE_FS).expect("a root of this thread's own");
        let (root, outside) =
            (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
        let machine = fs::File::open("/").expect("open");
        std::env::set_current_dir(outside.path()).expect("entered");
        chroot(root.path()).expect("root");
        let found = [enter(Path::new(".")), enter(Path::new("/made/anew"))];
        fchdir(&machine).and_then(|()| chroot(".")).expect("back");
        assert!(found[0].is_err() && found[1].is_ok(), "{found:?}");
    }

    fn spec(program: &str) -> Spec {
        let process = serde_json::json!({
            "cwd": "/", "user": {"uid": 0, "gid": 0}, "args": [program], "env": ["PATH=/usr/bin:/bin"],
        });
        let spec = serde_json::json!({"ociVersion": "1.0.2", "process": process});
        serde_json::from_value(spec).expect("a spec")
    }

    #[test]
    fn the_program_is_found_as_a_shell_would() {
        assert!(command(&spec("/bin/sh")).is_ok());
        assert!(
            command(&spec("no-such-program"))
                .expect_err("absent")
                .to_string()
                .contains("no-such-program")
        );
        assert!(
            command(&spec("/etc/passwd"))
                .expect_err("no program")
                .to_string()
                .contains("may not be executed")
        );
    }
}
