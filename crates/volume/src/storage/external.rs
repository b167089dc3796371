//! External volumes, whose data the cluster does not manage: network shares, other file systems and tmpfs. They take
//! the options of Docker's `local` driver.

use std::fs;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::TaskId;

use super::mount_refs::MountRef;
use super::propagation::make_shared;
use super::{is_mounted, unmount_at};
use crate::dirs::VolumeDirs;
use crate::error::MountError;
use crate::node::LocalNode;
use crate::orders::AssignedVolume;

/// Without a timeout, an unresponsive server would prevent the task's status from ever being reported.
const MOUNT_TIMEOUT_SECONDS: &str = "30";

/// Serializes changes to shared mounts, because one task may mount a volume while another unmounts it.
static SHARED_MOUNT_LOCK: Mutex<()> = Mutex::new(());

/// Returns the volume's mount point for a task. As in Docker, all tasks of a node share a tmpfs volume, because
/// applications put their sockets there.
pub fn mount_point(dirs: &VolumeDirs, task: TaskId, volume: &AssignedVolume) -> PathBuf {
    shared_mount_point(dirs, volume)
        .unwrap_or_else(|| dirs.task_mounts_dir(task).join(&volume.name))
}

/// Returns the mount point of a shared volume, or `None` if each task mounts the volume separately.
pub fn shared_mount_point(dirs: &VolumeDirs, volume: &AssignedVolume) -> Option<PathBuf> {
    let is_shared =
        volume.copy.is_none() && volume.options.get("type").is_some_and(|kind| kind == "tmpfs");
    is_shared.then(|| dirs.shared_mount(&volume.name))
}

/// Unmounts a shared volume if the task that held this reference was its last user.
pub fn unmount_if_last_user(dirs: &VolumeDirs, mount_ref: &MountRef) {
    let _guard = lock(&SHARED_MOUNT_LOCK);
    let dir = mount_ref.copy_dir();
    if dir.starts_with(dirs.shared_mount("")) && mount_ref.is_exclusive() {
        unmount_at(dir);
        // This removes the parent directory only after the last shared mount.
        let _ = dir.parent().map(fs::remove_dir);
    }
}

/// Mounts an external volume. For a shared volume, the caller must already hold a mount reference.
pub fn mount(
    node: &LocalNode,
    task: TaskId,
    volume: &AssignedVolume,
) -> Result<PathBuf, MountError> {
    let name = &volume.name;
    let dir = mount_point(&node.dirs, task, volume);
    let prepare_error = |source| MountError::PrepareDirectory { name: name.clone(), source };
    let _guard = shared_mount_point(&node.dirs, volume).map(|_| lock(&SHARED_MOUNT_LOCK));
    fs::create_dir_all(&dir).map_err(prepare_error)?;
    if is_mounted(&dir).map_err(prepare_error)? {
        return Ok(dir);
    }
    if let Err(error) = dir.ancestors().nth(2).map_or(Ok(()), make_shared) {
        tracing::debug!(%error, "failed to make mounts shared; unmounted volumes may stay in use");
    }
    let option = |key: &str| volume.options.get(key).map(String::as_str).unwrap_or_default();
    let options = resolve_addresses(option("type"), option("o"), option("device"), resolve_host);
    let options = options.map_err(|(host, source)| {
        let name = name.clone();
        MountError::ResolveHost { name, host, source }
    })?;
    let device = mount_source(&node.allowed_binds, option("type"), &options, option("device"))
        .map_err(|reason| MountError::Mount { name: name.clone(), reason })?;
    // As in Docker, mount helpers are bypassed, so the kernel receives the options unchanged.
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", MOUNT_TIMEOUT_SECONDS, "mount", "-i", "-t", option("type")]);
    if !options.is_empty() {
        command.args(["-o", &options]);
    }
    let output = command.arg("--").arg(device).arg(&dir).output().map_err(prepare_error)?;
    if output.status.success() {
        return Ok(dir);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = match stderr.trim() {
        "" => format!("no answer within {MOUNT_TIMEOUT_SECONDS} s"),
        message => message.lines().next().unwrap_or_default().to_owned(),
    };
    Err(MountError::Mount { name: name.clone(), reason })
}

/// Returns the source to mount. If the worker restricts bind mounts to the directories in `allowed_binds`, a volume
/// must not expose any other files of the node either.
fn mount_source(
    allowed_binds: &[PathBuf],
    fs_type: &str,
    options: &str,
    device: &str,
) -> Result<PathBuf, String> {
    /// File system types that expose none of the node's files.
    const NON_LOCAL_TYPES: [&str; 6] = ["ceph", "cifs", "nfs", "nfs4", "smb3", "tmpfs"];
    /// With any of these options, the kernel ignores the file system type.
    const BIND_OPTIONS: [&str; 4] = ["bind", "rbind", "move", "remount"];
    let is_bind = options.split(',').any(|option| BIND_OPTIONS.contains(&option.trim()));
    if allowed_binds.is_empty() || NON_LOCAL_TYPES.contains(&fs_type) && !is_bind {
        return Ok(device.into());
    }
    let resolved = Path::new(device).canonicalize();
    let resolved = resolved.map_err(|error| format!("{device}: {error}"))?;
    if is_bind && allowed_binds.iter().any(|dir| resolved.starts_with(dir)) {
        Ok(resolved)
    } else {
        Err(format!("{device}: the worker was started with --allow-bind for other directories"))
    }
}

/// Resolves the host names in mount options to addresses. The kernel does not resolve names; it only passes a CIFS
/// server's name on to that server.
fn resolve_addresses(
    fs_type: &str,
    options: &str,
    device: &str,
    resolve: impl Fn(&str) -> io::Result<IpAddr>,
) -> Result<String, (String, io::Error)> {
    let addr_option = |host: &str| match resolve(host) {
        Ok(address) => Ok(format!("addr={address}")),
        Err(error) => Err((host.to_owned(), error)),
    };
    let mut resolved = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        resolved.push(match option.strip_prefix("addr=") {
            Some(host) => addr_option(host)?,
            None => option.to_owned(),
        });
    }
    let has_address = |option: &String| option.starts_with("addr=") || option.starts_with("ip=");
    if ["cifs", "smb3"].contains(&fs_type) && !resolved.iter().any(has_address) {
        let host = device.trim_start_matches(['/', '\\']).split(['/', '\\']).next();
        resolved.extend(host.map(addr_option).transpose()?);
    }
    Ok(resolved.join(","))
}

fn resolve_host(host: &str) -> io::Result<IpAddr> {
    let found: Vec<IpAddr> = (host, 0).to_socket_addrs()?.map(|found| found.ip()).collect();
    preferred_address(&found).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Prefers IPv4, as Docker does, because many servers allow clients by IPv4 address only.
fn preferred_address(addresses: &[IpAddr]) -> Option<IpAddr> {
    addresses.iter().find(|address| address.is_ipv4()).or(addresses.first()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_cannot_expose_directories_outside_allowed_binds() {
        let (allowed, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inside, outside) = (allowed.path().join("data"), other.path().display().to_string());
        std::fs::create_dir(&inside).unwrap();
        let (inside, allowed_dirs) =
            (inside.display().to_string(), [allowed.path().canonicalize().unwrap()]);
        let is_allowed = |kind, options, source: &str| {
            mount_source(&allowed_dirs, kind, options, source).is_ok()
        };
        assert!(
            is_allowed("none", "bind", &inside)
                && is_allowed("nfs", "addr=10.0.0.9,rw", ":/export")
        );
        for options in ["bind", "rw,rbind", "move"] {
            assert!(
                !is_allowed("none", options, &outside) && !is_allowed("nfs", options, &outside),
                "{options}"
            );
        }
        assert!(
            !is_allowed("overlay", "lowerdir=/", "overlay") && !is_allowed("ext4", "", "/dev/null")
        );
        assert!(mount_source(&[], "none", "bind", &outside).is_ok());
    }

    #[test]
    fn host_names_in_mount_options_are_resolved() {
        let resolve = |host: &str| match host {
            "nas.local" => Ok(IpAddr::from([10, 0, 0, 9])),
            host => host.parse().map_err(io::Error::other),
        };
        for (kind, options, device, expected) in [
            ("nfs", "addr=nas.local,rw,nfsvers=4", ":/films", "addr=10.0.0.9,rw,nfsvers=4"),
            ("nfs", "addr=fd00::9", ":/films", "addr=fd00::9"),
            ("cifs", "username=ada", "//nas.local/films", "username=ada,addr=10.0.0.9"),
            ("cifs", "", "//10.0.0.8/films/old", "addr=10.0.0.8"),
            ("cifs", "addr=nas.local", "//cloud.example/films", "addr=10.0.0.9"),
            ("tmpfs", "size=1m", "tmpfs", "size=1m"),
        ] {
            let resolved = resolve_addresses(kind, options, device, resolve);
            assert_eq!(resolved.expect("succeeds"), expected, "{kind} {options} {device}");
        }
        let unknown = resolve_addresses("cifs", "", "//gone/films", resolve).expect_err("unknown");
        assert_eq!(unknown.0, "gone");
        let (ipv4, ipv6) =
            (IpAddr::from([10, 0, 0, 9]), IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 9]));
        assert_eq!(preferred_address(&[ipv6, ipv4]), Some(ipv4));
        assert_eq!(preferred_address(&[ipv6]), Some(ipv6));
    }
}
