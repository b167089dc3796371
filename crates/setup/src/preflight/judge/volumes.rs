//! What volumes need beyond a folder. A node runs tasks without any of it, so nothing here fails.

use super::{Verdict, bad, ok};
use crate::preflight::Level;
use crate::preflight::facts::{Facts, ImageTrial};

pub(super) fn rsync(facts: &Facts) -> Option<Verdict> {
    match facts.worker.as_ref()?.rsync {
        true => ok("installed"),
        false => {
            bad(Level::Warn, "not installed: volumes stay on this node", "`apt install rsync`")
        }
    }
}

pub(super) fn loop_devices(facts: &Facts) -> Option<Verdict> {
    let lacks = "no volumes with a size on this node";
    match &facts.worker.as_ref()?.ext4 {
        ImageTrial::Works => ok("an image was mounted"),
        ImageTrial::NotInstalled => {
            let seen = format!("mkfs.ext4 is not installed: {lacks}");
            bad(Level::Warn, seen, "`apt install e2fsprogs`")
        }
        ImageTrial::Fails(why) => bad(
            Level::Warn,
            format!("{lacks}: {why}"),
            "`modprobe loop`; a node that is a container needs /dev/loop-control and /dev/loop*",
        ),
    }
}

pub(super) fn btrfs(facts: &Facts) -> Option<Verdict> {
    let lacks = "no snapshots or second copies on this node";
    match &facts.worker.as_ref()?.btrfs {
        ImageTrial::Works => ok("an image was mounted"),
        ImageTrial::NotInstalled => {
            bad(Level::Warn, format!("not installed: {lacks}"), "`apt install btrfs-progs`")
        }
        ImageTrial::Fails(why) => bad(
            Level::Warn,
            format!("{lacks}: {why}"),
            "`modprobe btrfs`, or use a kernel that has it; it also needs loop devices",
        ),
    }
}

pub(super) fn restic(facts: &Facts) -> Option<Verdict> {
    match facts.restic {
        true => ok("installed"),
        false => bad(Level::Warn, "not installed: no backups from here", "`apt install restic`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::judge::sample::worker_spoiled;

    #[test]
    fn a_missing_package_is_told_from_a_kernel_that_refuses() {
        let missing = worker_spoiled("btrfs", |w| w.btrfs = ImageTrial::NotInstalled);
        assert!(missing.level == Level::Warn && missing.fix.contains("install btrfs-progs"));
        let unknown = ImageTrial::Fails("unknown filesystem type 'btrfs'".into());
        let refused = worker_spoiled("btrfs", |w| w.btrfs = unknown.clone());
        assert!(
            refused.seen.contains("unknown filesystem") && refused.fix.contains("modprobe btrfs")
        );
        let none = worker_spoiled("loop", |w| w.ext4 = ImageTrial::Fails("no device".into()));
        assert!(none.level == Level::Warn && none.fix.contains("modprobe loop"));
    }
}
