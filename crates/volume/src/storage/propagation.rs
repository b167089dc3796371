//! Where the machine's mounts are private, each shim keeps those that it was started with: what is unmounted here would
//! stay mounted there, and keep its room, for as long as any container runs.

use std::fs;
use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};

/// Lets everybody follow what is mounted and unmounted in the folder, as systemd does for whole machines. Blocking.
pub fn share(folder: &Path) -> io::Result<()> {
    // Mounts belong to the calling thread's namespace, which in tests is not that of the main thread.
    if !is_private(&fs::read_to_string("/proc/thread-self/mountinfo")?, folder) {
        return Ok(());
    }
    let none = None::<&str>;
    mount(Some(folder), folder, none, MsFlags::MS_BIND, none)?;
    Ok(mount(none, folder, none, MsFlags::MS_SHARED, none)?)
}

/// Nobody follows its mounts, and there are none yet.
fn is_private(mountinfo: &str, folder: &Path) -> bool {
    let mut around: Option<(&str, bool)> = None;
    let folder = folder.display().to_string();
    let folder = folder.replace('\\', "\\134").replace(' ', "\\040");
    for line in mountinfo.lines() {
        // 36 35 98:0 /root /mount/point rw,noatime shared:1 - ext3 /dev/root rw
        let fields: Vec<&str> = line.split(' ').collect();
        let Some(point) = fields.get(4) else { continue };
        if point.strip_prefix(&folder).is_some_and(|below| below.starts_with('/')) {
            return false;
        }
        let is_around = Path::new(&folder).starts_with(point);
        if is_around && around.is_none_or(|(known, _)| known.len() <= point.len()) {
            let more = fields.iter().skip(6).take_while(|field| **field != "-");
            around = Some((point, more.into_iter().any(|field| field.starts_with("shared:"))));
        }
    }
    around.is_some_and(|(_, is_shared)| !is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_private_folder_without_mounts_is_shared() {
        let root = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n";
        let disk = "30 22 8:2 / /my\\040data rw shared:7 master:1 - ext4 /dev/sda2 rw\n";
        let copy = "31 22 7:0 / /var/parts/db-1/1-1 rw - ext4 /dev/loop0 rw\n";
        let is_private =
            |lines: &[&str], folder: &str| is_private(&lines.concat(), folder.as_ref());
        assert!(is_private(&[root, disk], "/var/parts"));
        assert!(is_private(&[root, copy], "/var/part"));
        assert!(!is_private(&[root, copy], "/var/parts"), "they would be hidden");
        assert!(!is_private(&[root, disk], "/my data/parts"));
        assert!(!is_private(&[&root.replace("rw -", "rw shared:1 -")], "/var/parts"));
    }
}
