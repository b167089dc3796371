//! The final steps inside the container with the libcontainer backend: confine the process, then execute its command.
//!
//! Installing a seccomp filter requires either `CAP_SYS_ADMIN` or `no_new_privs`, and the latter breaks setuid
//! programs. The spec for libcontainer therefore omits capabilities. The process arrives here as the container's user
//! with all capabilities, installs the filter, and then drops them.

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

use super::error::{ErrorContext as _, ShimError};
use crate::exec::TerminalSize;
use crate::legacy::{NOT_EXECUTABLE, NOT_IN_IMAGE};
use crate::shim::mount_targets::DEV_STAGING_PATH;
use crate::shim::seccomp::SeccompFilter;
use crate::shim::{executable, init, reaper};
use crate::sys;

/// The shell's exit code for a command that exists but cannot be executed.
const EXIT_CANNOT_EXECUTE: i32 = 126;
/// The shell's exit code for a command that does not exist.
const EXIT_NOT_FOUND: i32 = 127;

/// The kind of process that the executor starts, which determines where a failed `execve` is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessRole {
    /// The container's init process. No caller is waiting when its command fails to execute, so the error goes to the
    /// container's log.
    Init,
    /// An exec. The error is returned to the process that started the exec.
    Exec,
    /// An exec that runs below a reaper, a process that reaps the exec's orphaned descendants. The reaper receives the
    /// failure as its child's exit code.
    ExecWithReaper,
}

/// The restrictions and settings that the executor applies to a process before it runs the command.
#[derive(Clone)]
pub struct ProcessConfinement {
    /// The seccomp filter, or `None` to allow all system calls.
    pub seccomp_filter: Option<SeccompFilter>,
    /// The capability sets that the process keeps.
    pub capabilities: LinuxCapabilities,
    /// Capabilities that executables may gain from file capabilities, or `None` if `no_new_privs` is set.
    pub bounding_set: Option<Vec<&'static str>>,
    /// Whether the built-in init runs as PID 1 and supervises the command.
    pub uses_init: bool,
    /// Whether PID 1 only waits, and the command is started later by the exec of a client that attaches.
    pub waits_for_attach: bool,
    /// Whether the executable may still be missing at creation, because files are added before the start.
    pub command_added_later: bool,
    /// Whether the container spec has its own mount for `/dev`, which must be moved from its staging path into place.
    pub has_custom_dev: bool,
    /// Working directory of the container's command.
    pub working_dir: PathBuf,
    /// Secret environment variables as `NAME=value`. They are never written to the container's state files.
    pub secret_env: Vec<CString>,
}

/// Confines the process, then executes its command as libcontainer would.
#[derive(Clone)]
pub struct ConfiningExecutor {
    confinement: ProcessConfinement,
    role: ProcessRole,
}

impl ConfiningExecutor {
    /// Creates an executor that applies `confinement`.
    pub fn new(confinement: ProcessConfinement, role: ProcessRole) -> Self {
        Self { confinement, role }
    }

    /// Blocks all signals in the built-in init, so that they stay pending until the init waits for them. Otherwise the
    /// kernel would discard signals that PID 1 receives earlier, and a stop request would be lost.
    fn block_signals(&self) -> Result<(), ShimError> {
        let uses_builtin_init = self.confinement.uses_init || self.confinement.waits_for_attach;
        if self.role != ProcessRole::Init || !uses_builtin_init {
            return Ok(());
        }
        SigSet::all().thread_block().context("block signals")
    }

    /// Stops later host mounts from propagating into the container: a disk mounted below a bind source would otherwise
    /// appear in the container, writable. Also moves a custom `/dev` mount from its staging path into place.
    ///
    /// This is done here because the root and the mounts of CDI files have no propagation option. libcontainer can only
    /// make all mounts private before it mounts anything, and that would keep alive mounts that the host unmounts in
    /// the meantime.
    fn make_mounts_private(&self) -> Result<(), ShimError> {
        if self.role != ProcessRole::Init {
            return Ok(());
        }
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)
            .context("make the mounts private")?;
        if self.confinement.has_custom_dev {
            mount(Some(DEV_STAGING_PATH), "/dev", none, MsFlags::MS_MOVE, none)
                .context("mount /dev")?;
        }
        Ok(())
    }

    /// Enters the working directory and creates it if needed, as runc does, because a mounted volume may not contain
    /// it.
    fn enter_working_dir(&self) -> Result<(), ShimError> {
        if self.role != ProcessRole::Init {
            return Ok(());
        }
        let dir = &self.confinement.working_dir;
        enter_dir(dir).context(format_args!("enter the working directory {}", dir.display()))
    }

    fn confine(&self) -> Result<(), ShimError> {
        if let Some(filter) = &self.confinement.seccomp_filter {
            filter.install().context("install the system call filter")?;
        }
        drop_privileges(&self.confinement.capabilities, create_syscall().as_ref())
            .context("drop capabilities")
    }
}

impl Executor for ConfiningExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (program, args) = match resolve_command(spec) {
            Ok(resolved) => resolved,
            Err(reason) if self.role == ProcessRole::Init => {
                let _ = writeln!(io::stderr(), "{reason}");
                std::process::exit(EXIT_NOT_FOUND);
            }
            Err(reason) => return Err(ExecutorError::Other(reason.to_string())),
        };
        // Never execute the command if the seccomp filter is not installed.
        if self.confinement.seccomp_filter.is_some() && !sys::has_seccomp_filter() {
            return Err(ExecutorError::Other("the system call filter is missing".to_owned()));
        }
        let environment = with_secrets(std::env::vars_os(), &self.confinement.secret_env);
        let execute = || {
            // Avoid `execvpe`, which passes files of unknown format to a shell.
            let Err(errno) = execve(&program, &args, &environment);
            format!("execute {}: {}", program.to_string_lossy(), errno.desc())
        };
        if self.role == ProcessRole::Exec {
            return Err(ExecutorError::Other(execute()));
        }
        let process = spec.process().as_ref();
        let profile = process.and_then(|process| process.apparmor_profile().as_deref());
        let execute_or_log = || {
            let _ = writeln!(io::stderr(), "cannot {}", execute());
            EXIT_CANNOT_EXECUTE
        };
        if self.role == ProcessRole::ExecWithReaper {
            let Err(reason) = reaper::supervise(profile, execute_or_log);
            return Err(ExecutorError::Other(format!("supervise the command: {reason}")));
        }
        if self.confinement.waits_for_attach {
            let Err(reason) = init::wait_for_exec(profile);
            let _ = writeln!(io::stderr(), "cannot wait for a client to attach: {reason}");
            std::process::exit(EXIT_CANNOT_EXECUTE);
        }
        if self.confinement.uses_init {
            let Err(reason) = init::supervise(profile, execute_or_log);
            let _ = writeln!(io::stderr(), "cannot supervise the command: {reason}");
            std::process::exit(EXIT_CANNOT_EXECUTE);
        }
        std::process::exit(execute_or_log())
    }

    /// Confines the process and checks its command. Runs once, as the container's user and inside its root, before the
    /// container is reported as created.
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let terminal_ready = configure_terminal(spec).context("set up the terminal");
        let mounts_ready = terminal_ready.and_then(|()| self.make_mounts_private());
        let dir_ready = mounts_ready.and_then(|()| self.enter_working_dir());
        let signals_ready = dir_ready.and_then(|()| self.block_signals());
        let result =
            signals_ready.and_then(|()| self.confine()).and_then(|()| {
                match resolve_command(spec) {
                    Err(_)
                        if self.role == ProcessRole::Init
                            && self.confinement.command_added_later =>
                    {
                        Ok(())
                    }
                    Err(reason) => Err(reason),
                    Ok((program, _)) => {
                        let path = Path::new(std::ffi::OsStr::from_bytes(program.as_bytes()));
                        executable::check(path, self.confinement.bounding_set.as_deref())
                    }
                }
            });
        result.map_err(|error| ExecutorValidationError::ArgValidationError(error.to_string()))
    }
}

/// Enters `dir`, creating it if needed. Rejects a directory outside the root, as libcontainer and runc do: an image
/// could name `/proc/self/fd/7`, which may be a host directory that this process still has open.
fn enter_dir(dir: &Path) -> io::Result<()> {
    std::env::set_current_dir(dir)
        .or_else(|_| fs::create_dir_all(dir).and_then(|()| std::env::set_current_dir(dir)))?;
    std::env::current_dir().map(drop)
}

/// Returns the command's environment. A secret overrides an inherited variable of the same name.
fn with_secrets(
    inherited: impl Iterator<Item = (OsString, OsString)>,
    secrets: &[CString],
) -> Vec<CString> {
    let variable_name =
        |entry: &CString| entry.as_bytes().split(|byte| *byte == b'=').next().map(Vec::from);
    let is_replaced = |inherited: &OsString| {
        secrets.iter().any(|secret| variable_name(secret).as_deref() == Some(inherited.as_bytes()))
    };
    let inherited = inherited.filter(|(name, _)| !is_replaced(name));
    // These variables came from the kernel, so they contain no NUL bytes.
    let inherited = inherited.filter_map(|(name, value)| {
        CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()).ok()
    });
    inherited.chain(secrets.iter().cloned()).collect()
}

/// Sets the terminal's owner to the container's user, and sets its size before the program can query it.
fn configure_terminal(spec: &Spec) -> io::Result<()> {
    let Some(process) = spec.process().as_ref().filter(|process| process.terminal() == Some(true))
    else {
        return Ok(());
    };
    let terminal = io::stdin();
    nix::unistd::fchown(&terminal, Some(nix::unistd::geteuid()), None)?;
    if let Some(size) = process.console_size() {
        let to_u16 = |count: u64| u16::try_from(count).unwrap_or(u16::MAX);
        let size = TerminalSize { rows: to_u16(size.height()), columns: to_u16(size.width()) };
        size.apply_to(terminal.as_fd())?;
    }
    Ok(())
}

/// Returns the path of the executable and its arguments. The lookup uses the current user and root.
fn resolve_command(spec: &Spec) -> Result<(CString, Vec<CString>), ShimError> {
    let process =
        spec.process().as_ref().ok_or_else(|| ShimError::refused("there is no process"))?;
    let args = process.args().as_deref().unwrap_or_default();
    let program = args.first().ok_or_else(|| ShimError::refused("there is no command"))?;
    let variables = process.env().iter().flatten();
    let search_path =
        variables.filter_map(|entry| entry.strip_prefix("PATH=")).next_back().unwrap_or_default();
    let existing: Vec<PathBuf> =
        candidate_paths(program, search_path).filter(|path| is_file(path)).collect();
    if existing.is_empty() {
        return Err(ShimError::Refused(format!("`{program}` {NOT_IN_IMAGE}")));
    }
    let is_executable =
        |path: &PathBuf| faccessat(AT_FDCWD, path, AccessFlags::X_OK, AtFlags::AT_EACCESS).is_ok();
    let Some(path) = existing.into_iter().find(is_executable) else {
        return Err(ShimError::Refused(format!("`{program}` {NOT_EXECUTABLE}")));
    };
    let to_cstring = |bytes: &[u8]| {
        CString::new(bytes)
            .map_err(|_| ShimError::Refused(format!("`{program}` has an argument with a NUL byte")))
    };
    let args = args.iter().map(|arg| to_cstring(arg.as_bytes())).collect::<Result<_, _>>()?;
    Ok((to_cstring(path.as_os_str().as_bytes())?, args))
}

fn candidate_paths(program: &str, search_path: &str) -> impl Iterator<Item = PathBuf> {
    // A name with a slash is an absolute path or is relative to the working directory, so `PATH` is not searched.
    let dirs = if program.contains('/') { "" } else { search_path };
    dirs.split(':').map(move |dir| Path::new(dir).join(program))
}

fn is_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_override_inherited_variables() {
        let inherited = [("A", "1"), ("PASSWORD", "old"), ("PASSWORD_2", "x")];
        let inherited = inherited.map(|(name, value)| (name.into(), value.into()));
        let secret = CString::new("PASSWORD=a=b").expect("no NUL byte");
        let environment = with_secrets(inherited.into_iter(), &[secret]);
        let entries: Vec<_> =
            environment.iter().map(|entry| entry.to_str().expect("text")).collect();
        assert_eq!(entries, ["A=1", "PASSWORD_2=x", "PASSWORD=a=b"]);
    }

    #[test]
    fn working_directory_outside_the_root_is_rejected() {
        use nix::sched::{CloneFlags, unshare};
        use nix::unistd::{chroot, fchdir};

        unshare(CloneFlags::CLONE_FS).expect("unshare the thread's root");
        let (root, outside) =
            (tempfile::tempdir().expect("dir"), tempfile::tempdir().expect("dir"));
        let host_root = fs::File::open("/").expect("open");
        std::env::set_current_dir(outside.path()).expect("entered");
        chroot(root.path()).expect("root");
        let results = [enter_dir(Path::new(".")), enter_dir(Path::new("/made/anew"))];
        fchdir(&host_root).and_then(|()| chroot(".")).expect("restore the root");
        assert!(results[0].is_err() && results[1].is_ok(), "{results:?}");
    }

    fn spec(program: &str) -> Spec {
        let process = serde_json::json!({
            "cwd": "/", "user": {"uid": 0, "gid": 0}, "args": [program], "env": ["PATH=/usr/bin:/bin"],
        });
        let spec = serde_json::json!({"ociVersion": "1.0.2", "process": process});
        serde_json::from_value(spec).expect("a spec")
    }

    #[test]
    fn program_lookup_follows_shell_rules() {
        assert!(resolve_command(&spec("/bin/sh")).is_ok());
        assert!(
            resolve_command(&spec("no-such-program"))
                .expect_err("absent")
                .to_string()
                .contains("no-such-program")
        );
        assert!(
            resolve_command(&spec("/etc/passwd"))
                .expect_err("no program")
                .to_string()
                .contains("may not be executed")
        );
    }
}
