//! Volumes that are no folders of the cluster's: data of a server, another file system, memory. The options are those of
//! Docker's `local` driver.

use std::fs;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::TaskId;

use super::mount_refs::Claim;
use super::propagation::share;
use super::{is_mounted, unmount_at};
use crate::dirs::VolumeDirs;
use crate::error::MountError;
use crate::node::LocalNode;
use crate::orders::GivenVolume;

/// Without it a server that does not respond would keep a task from ever being reported.
const MOUNT_SECONDS: &str = "30";

/// One task mounts what is shared, another unmounts it.
static SHARING: Mutex<()> = Mutex::new(());

/// Where it is mounted for a task. What is in memory is the same for all tasks of a node, as in Docker: programs have
/// their sockets there.
pub fn folder(data: &VolumeDirs, task: TaskId, given: &GivenVolume) -> PathBuf {
    shared(data, given).unwrap_or_else(|| data.mounts(task).join(&given.name))
}

/// None: each task mounts it by itself.
pub fn shared(data: &VolumeDirs, given: &GivenVolume) -> Option<PathBuf> {
    let is_shared =
        given.copy.is_none() && given.options.get("type").is_some_and(|kind| kind == "tmpfs");
    is_shared.then(|| data.shared_mount(&given.name))
}

/// The task that claimed it has ended.
pub fn release(data: &VolumeDirs, claim: &Claim) {
    let _turn = lock(&SHARING);
    let folder = claim.copy();
    if folder.starts_with(data.shared_mount("")) && claim.is_only() {
        unmount_at(folder);
        // The last one goes with the folder of all.
        let _ = folder.parent().map(fs::remove_dir);
    }
}

/// Callers claim a shared mount before.
pub fn mount(node: &LocalNode, task: TaskId, given: &GivenVolume) -> Result<PathBuf, MountError> {
    let name = &given.name;
    let folder = folder(&node.data, task, given);
    let failed = |source| MountError::Folder { name: name.clone(), source };
    let _turn = shared(&node.data, given).map(|_| lock(&SHARING));
    fs::create_dir_all(&folder).map_err(failed)?;
    if is_mounted(&folder).map_err(failed)? {
        return Ok(folder);
    }
    if let Err(error) = folder.ancestors().nth(2).map_or(Ok(()), share) {
        tracing::debug!(%error, "what is unmounted may stay in use");
    }
    let option = |key: &str| given.options.get(key).map(String::as_str).unwrap_or_default();
    let options = with_addresses(option("type"), option("o"), option("device"), address);
    let options = options.map_err(|(host, source)| {
        let name = name.clone();
        MountError::Address { name, host, source }
    })?;
    let device = device(&node.allowed_binds, option("type"), &options, option("device"))
        .map_err(|problem| MountError::Mount { name: name.clone(), problem })?;
    // Without helpers, as Docker does it: what the options say is what the kernel gets.
    let mut command = Command::new("timeout");
    command.args(["--kill-after=5", MOUNT_SECONDS, "mount", "-i", "-t", option("type")]);
    if !options.is_empty() {
        command.args(["-o", &options]);
    }
    let output = command.arg("--").arg(device).arg(&folder).output().map_err(failed)?;
    if output.status.success() {
        return Ok(folder);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let problem = match said.trim() {
        "" => format!("no answer within {MOUNT_SECONDS} s"),
        said => said.lines().next().unwrap_or_default().to_owned(),
    };
    Err(MountError::Mount { name: name.clone(), problem })
}

/// What to mount. A task that may bind only some folders of the node gets no other part of it as a volume either.
fn device(allowed: &[PathBuf], kind: &str, options: &str, device: &str) -> Result<PathBuf, String> {
    /// Nothing of the node is in them.
    const FROM_ELSEWHERE: [&str; 6] = ["ceph", "cifs", "nfs", "nfs4", "smb3", "tmpfs"];
    /// With them the type says nothing.
    const OF_FOLDERS: [&str; 4] = ["bind", "rbind", "move", "remount"];
    let of_folder = options.split(',').any(|option| OF_FOLDERS.contains(&option.trim()));
    if allowed.is_empty() || FROM_ELSEWHERE.contains(&kind) && !of_folder {
        return Ok(device.into());
    }
    let resolved = Path::new(device).canonicalize();
    let resolved = resolved.map_err(|error| format!("{device}: {error}"))?;
    match of_folder && allowed.iter().any(|folder| resolved.starts_with(folder)) {
        true => Ok(resolved),
        false => {
            Err(format!("{device}: the worker was started with --allow-bind for other folders"))
        }
    }
}

/// The kernel knows no names of hosts, but for what it tells a server of CIFS that it was called.
fn with_addresses(
    kind: &str,
    options: &str,
    device: &str,
    address: impl Fn(&str) -> io::Result<IpAddr>,
) -> Result<String, (String, io::Error)> {
    let find = |host: &str| match address(host) {
        Ok(address) => Ok(format!("addr={address}")),
        Err(error) => Err((host.to_owned(), error)),
    };
    let mut found = Vec::new();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        found.push(match option.strip_prefix("addr=") {
            Some(host) => find(host)?,
            None => option.to_owned(),
        });
    }
    let has_address = |option: &String| option.starts_with("addr=") || option.starts_with("ip=");
    if ["cifs", "smb3"].contains(&kind) && !found.iter().any(has_address) {
        let host = device.trim_start_matches(['/', '\\']).split(['/', '\\']).next();
        found.extend(host.map(find).transpose()?);
    }
    Ok(found.join(","))
}

fn address(host: &str) -> io::Result<IpAddr> {
    let found: Vec<IpAddr> = (host, 0).to_socket_addrs()?.map(|found| found.ip()).collect();
    preferred(&found).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// As Docker does: many servers let in by addresses of IPv4 alone.
fn preferred(found: &[IpAddr]) -> Option<IpAddr> {
    found.iter().find(|address| address.is_ipv4()).or(found.first()).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_open_no_folder_that_may_not_be_bound() {
        let (allowed, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (inside, outside) = (allowed.path().join("data"), other.path().display().to_string());
        std::fs::create_dir(&inside).unwrap();
        let (inside, folders) =
            (inside.display().to_string(), [allowed.path().canonicalize().unwrap()]);
        let may = |kind, options, source: &str| device(&folders, kind, options, source).is_ok();
        assert!(may("none", "bind", &inside) && may("nfs", "addr=10.0.0.9,rw", ":/export"));
        for options in ["bind", "rw,rbind", "move"] {
            assert!(!may("none", options, &outside) && !may("nfs", options, &outside), "{options}");
        }
        assert!(!may("overlay", "lowerdir=/", "overlay") && !may("ext4", "", "/dev/null"));
        assert!(device(&[], "none", "bind", &outside).is_ok());
    }

    #[test]
    fn the_kernel_is_given_addresses_for_names() {
        let address = |host: &str| match host {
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
            let given = with_addresses(kind, options, device, address);
            assert_eq!(given.expect("known"), expected, "{kind} {options} {device}");
        }
        let unknown = with_addresses("cifs", "", "//gone/films", address).expect_err("unknown");
        assert_eq!(unknown.0, "gone");
        let (four, six) =
            (IpAddr::from([10, 0, 0, 9]), IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 9]));
        assert_eq!(preferred(&[six, four]), Some(four));
        assert_eq!(preferred(&[six]), Some(six));
    }
}
