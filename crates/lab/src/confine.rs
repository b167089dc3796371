//! Sandboxes a lab's managers as their systemd unit (`deploy/systemd`) does, but without systemd.
//!
//! *Flow.* A node's init process starts `__confine DATA -- PROGRAM ARG…` instead of the manager, where `DATA` is the
//! manager's data directory. That command restricts the file system view (`mounts.rs`), switches to a user without
//! capabilities, installs a seccomp filter (`syscalls.rs`), and then executes the program under the same pid.
//!
//! The tests below list the unit's settings that are not applied here, with the reasons.

mod mounts;
mod syscalls;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::prctl::set_no_new_privs;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};

/// The manager's uid and gid, taken from systemd's range for dynamic users.
const MANAGER_UID: u32 = 64_711;
/// The directory for a copy of the manager's program, in the node's private /run.
const PROGRAM_COPY_DIR: &str = "/run/programs";

/// Entry point of `__confine DATA -- PROGRAM ARG…`. Returns an exit code only on failure.
pub fn confine_main(args: &[String]) -> i32 {
    let [data_dir, dashes, program, args @ ..] = args else { return 2 };
    if dashes != "--" {
        return 2;
    }
    let error = match confine(Path::new(data_dir), Path::new(program)) {
        Ok(executable) => Command::new(executable).arg0(program).args(args).exec(),
        Err(error) => error,
    };
    // stderr is redirected to the agent's log.
    let _ = writeln!(io::stderr(), "error: starting {program} in its sandbox: {error}");
    1
}

/// Enters the sandbox, and returns the path of `program` in it.
fn confine(data_dir: &Path, program: &Path) -> io::Result<PathBuf> {
    prepare_data_dir(data_dir)?;
    let executable = prepare_executable(program)?;
    mounts::restrict_mounts(data_dir, &executable)?;
    umask(Mode::from_bits_truncate(0o077));
    syscalls::drop_capabilities()?;
    let (user, group) = (Uid::from_raw(MANAGER_UID), Gid::from_raw(MANAGER_UID));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    set_no_new_privs()?;
    syscalls::install_seccomp_filter()?;
    Ok(executable)
}

/// Returns a path of `program` that the manager's user may execute, and that has no symbolic link into a hidden
/// directory. A program that was built with a strict umask is copied, so that the user's file keeps its mode.
fn prepare_executable(program: &Path) -> io::Result<PathBuf> {
    if fs::metadata(program)?.mode() & 0o005 == 0o005 {
        return program.canonicalize();
    }
    let copy = Path::new(PROGRAM_COPY_DIR).join(program.file_name().unwrap_or_default());
    fs::create_dir_all(PROGRAM_COPY_DIR)?;
    fs::copy(program, &copy)?;
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))?;
    Ok(copy)
}

/// Makes the manager's user the owner of the data directory. As in systemd, the contents are skipped if the directory
/// already has that owner.
fn prepare_data_dir(data_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(data_dir)?;
    fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700))?;
    match fs::metadata(data_dir)?.uid() {
        MANAGER_UID => Ok(()),
        _ => chown_recursive(data_dir),
    }
}

/// Changes the owner recursively. The directory itself comes last, because its owner marks the work as complete: if a
/// power-off interrupts this function, the next start runs it again.
fn chown_recursive(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| chown_recursive(&entry?.path()))?;
    }
    lchown(path, Some(MANAGER_UID), Some(MANAGER_UID))
}

#[cfg(test)]
mod tests {
    const UNIT: &str = include_str!("../../../deploy/systemd/cluster-manager.service");

    /// Settings of the unit that `confine` applies.
    const APPLIED: [&str; 23] = [
        "User",
        "Group",
        "StateDirectory",
        "StateDirectoryMode",
        "UMask",
        "NoNewPrivileges",
        "CapabilityBoundingSet",
        "AmbientCapabilities",
        "ProtectSystem",
        "ProtectHome",
        "PrivateTmp",
        "PrivateDevices",
        "PrivateMounts",
        "ProtectKernelTunables",
        "ProtectControlGroups",
        "ProtectProc",
        "RestrictAddressFamilies",
        "RestrictNamespaces",
        "RestrictRealtime",
        "RestrictSUIDSGID",
        "LockPersonality",
        "MemoryDenyWriteExecute",
        "SystemCallArchitectures",
    ];

    /// Settings that are implied by having no capabilities and only @system-service without @privileged.
    const IMPLIED: [&str; 7] = [
        "ProtectHostname",
        "ProtectClock",
        "ProtectKernelModules",
        "ProtectKernelLogs",
        "SystemCallFilter",
        "SystemCallErrorNumber",
        "LimitNOFILE",
    ];

    /// Settings that are not applied, because the manager depends on neither. `PrivateUsers` maps other file owners to
    /// `nobody`, and `RemoveIPC` removes leftover shared memory when the manager exits.
    const OMITTED: [&str; 2] = ["PrivateUsers", "RemoveIPC"];

    /// Settings that control supervision and memory handling rather than privileges.
    const SUPERVISION: [&str; 15] = [
        "OOMScoreAdjust",
        "LimitCORE",
        "MemorySwapMax",
        "Type",
        "Environment",
        "EnvironmentFile",
        "ExecStart",
        "TimeoutStartSec",
        "TimeoutStopSec",
        "WatchdogSec",
        "ManagedOOMPreference",
        "Restart",
        "RestartSec",
        "RestartPreventExitStatus",
        "WantedBy",
    ];

    #[test]
    fn every_unit_setting_is_accounted_for() {
        let service_section = UNIT.split("[Service]").nth(1).unwrap();
        let names = service_section.lines().filter(|line| !line.starts_with('#'));
        let names = names.filter_map(|line| Some(line.split_once('=')?.0));
        let known = [&APPLIED[..], &IMPLIED, &OMITTED, &SUPERVISION].concat();
        let unknown: Vec<&str> = names.filter(|name| !known.contains(name)).collect();
        assert!(unknown.is_empty(), "apply these settings to the lab's managers too: {unknown:?}");
    }
}
