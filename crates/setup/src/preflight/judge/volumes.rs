//! What volumes need beyond a folder. A node runs tasks without any of it, so nothing here fails.

use super::{Verdict, bad, ok};
use crate::preflight::Level;
use crate::preflight::facts::{Facts, ImageTrial, Restic};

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
        ImageTrial::TimedOut => timed_out(),
        ImageTrial::Fails(why) => bad(
            Level::Warn,
            format!("{lacks}: {why}"),
            "`modprobe loop`; a node that is a container needs /dev/loop-control and /dev/loop*",
        ),
    }
}

pub(super) fn btrfs(facts: &Facts) -> Option<Verdict> {
    let lacks = "no snapshots or second copies on this node";
    let (seen, fix) = match &facts.worker.as_ref()?.btrfs {
        ImageTrial::Works => return ok("an image was mounted"),
        ImageTrial::NotInstalled => {
            (format!("not installed: {lacks}"), "install btrfs-progs and restart the worker")
        }
        ImageTrial::TimedOut => return timed_out(),
        ImageTrial::Fails(why) => (
            format!("{lacks}: {why}"),
            "`modprobe btrfs`, or use a kernel that has it; it also needs loop devices",
        ),
    };
    // Red Hat removed both the module and the programs in RHEL 8. Its kernels are named like 5.14.0-503.el9.x86_64.
    let is_enterprise_linux = !facts.kernel.contains("uek")
        && facts
            .kernel
            .split(".el")
            .skip(1)
            .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let fix = match is_enterprise_linux {
        true => {
            "Red Hat's kernels have no btrfs; volumes with snapshots or a second copy are placed on other nodes"
        }
        false => fix,
    };
    bad(Level::Warn, seen, fix)
}

fn timed_out() -> Option<Verdict> {
    let fix = "run `clusterctl doctor` again when the machine is less busy";
    bad(Level::Warn, "unknown: creating or mounting a test image timed out", fix)
}

pub(super) fn restic(facts: &Facts) -> Option<Verdict> {
    let (major, minor) = cluster_restic::MIN_VERSION;
    let download =
        format!("{major}.{minor} or later from https://github.com/restic/restic/releases");
    let (seen, fix) = match &facts.restic {
        Restic::Usable(None) => return ok("installed"),
        Restic::Usable(Some(version)) => return ok(format!("version {version}")),
        Restic::NotInstalled => (
            "not installed".to_owned(),
            format!("install the package restic (on Red Hat from EPEL), or {download}"),
        ),
        Restic::TooOld(version) => {
            let seen = format!("version {version} is too old to open the backups of newer ones");
            return bad(Level::Warn, seen, format!("install {download}"));
        }
        Restic::Fails(why) => (why.clone(), format!("install {download}")),
    };
    bad(Level::Warn, format!("{seen}: no backups from here"), fix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::Role;
    use crate::preflight::judge::sample::{spoiled, worker_spoiled};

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

    #[test]
    fn a_timeout_is_not_blamed_on_the_kernel() {
        let check = worker_spoiled("btrfs", |w| w.btrfs = ImageTrial::TimedOut);
        assert!(check.seen.contains("timed out") && !check.fix.contains("modprobe"), "{check:?}");
    }

    #[test]
    fn red_hat_is_not_told_to_install_btrfs() {
        let check = spoiled(Role::Worker, "btrfs", |facts| {
            facts.kernel = "5.14.0-503.11.1.el9_5.x86_64".into();
            facts.worker.as_mut().unwrap().btrfs = ImageTrial::NotInstalled;
        });
        assert!(check.fix.starts_with("Red Hat's kernels have no btrfs"), "{check:?}");
    }

    #[test]
    fn an_old_restic_is_reported_with_the_version_needed() {
        let check =
            spoiled(Role::Worker, "restic", |facts| facts.restic = Restic::TooOld("0.12.1".into()));
        assert_eq!(check.level, Level::Warn);
        assert!(check.seen.contains("0.12.1 is too old") && check.fix.contains("0.14 or later"));
    }
}
