//! Detects the cgroup hierarchies and probes whether cgroups can be created below the worker's parent cgroup.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};

use crate::preflight::facts::{CgroupLayout, UnifiedCgroup};

/// Mount point of the host's v2 hierarchy, or the directory that contains the v1 mount points.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The cgroup v1 controllers that the runtime uses.
const V1_CONTROLLERS: [&str; 5] = ["cpu", "memory", "pids", "freezer", "devices"];

pub(super) fn probe(parent: &Path) -> CgroupLayout {
    match fs::read_to_string("/proc/self/mountinfo") {
        Ok(mounts) => detect_layout(&mounts, Path::new(CGROUP_ROOT), parent),
        Err(_) => CgroupLayout::None,
    }
}

fn detect_layout(mountinfo: &str, root: &Path, parent: &Path) -> CgroupLayout {
    let (mut v1_hierarchies, mut v2_mount_point) = (Vec::new(), None);
    for line in mountinfo.lines() {
        let Some((mount_fields, fs_fields)) = line.split_once(" - ") else { continue };
        let Some(mount_point) = mount_fields.split(' ').nth(4) else { continue };
        let mut fs_fields = fs_fields.split(' ');
        match fs_fields.next() {
            Some("cgroup2") => {
                v2_mount_point = v2_mount_point.or_else(|| Some(PathBuf::from(mount_point)))
            }
            Some("cgroup") => v1_hierarchies
                .push((fs_fields.nth(1).unwrap_or_default(), PathBuf::from(mount_point))),
            _ => {}
        }
    }
    let find_v1_mount = |name: &str| {
        v1_hierarchies.iter().find(|(options, _)| options.split(',').any(|option| option == name))
    };
    // Decide which version owns the controllers. If v2 is mounted at `root`, v2 owns them, even if legacy software also
    // mounts v1 hierarchies. If v2 is mounted elsewhere (a hybrid host), v1 owns them.
    if v2_mount_point.as_deref() != Some(root)
        && V1_CONTROLLERS.iter().any(|name| find_v1_mount(name).is_some())
    {
        let probe_controller = |name: &&'static str| {
            let result = match find_v1_mount(name) {
                Some((_, mount_point)) => try_create_child(&nearest_existing(mount_point, parent)),
                None => Err("not mounted".to_owned()),
            };
            (*name, result)
        };
        return CgroupLayout::V1(V1_CONTROLLERS.iter().map(probe_controller).collect());
    }
    match v2_mount_point {
        Some(mount_point) => {
            let v1_mounts =
                v1_hierarchies.into_iter().map(|(_, mount_point)| mount_point).collect();
            CgroupLayout::V2(UnifiedCgroup {
                v1_mounts,
                ..probe_unified(nearest_existing(&mount_point, parent))
            })
        }
        None => CgroupLayout::None,
    }
}

/// Returns the directory of the parent cgroup in this hierarchy, or its nearest existing ancestor.
fn nearest_existing(mount: &Path, parent: &Path) -> PathBuf {
    let target = mount.join(parent.strip_prefix("/").unwrap_or(parent));
    let ancestors = target.ancestors().take_while(|dir| dir.starts_with(mount));
    ancestors.into_iter().find(|dir| dir.is_dir()).unwrap_or(mount).to_owned()
}

fn probe_unified(dir: PathBuf) -> UnifiedCgroup {
    let read_controllers = |name: &str| -> BTreeSet<String> {
        let text = fs::read_to_string(dir.join(name)).unwrap_or_default();
        text.split_whitespace().map(str::to_owned).collect()
    };
    // Only the host's root cgroup may both contain processes and enable controllers for its children. It is the only
    // cgroup without a `cgroup.type` file.
    let is_root = !dir.join("cgroup.type").exists();
    let is_empty = fs::read_to_string(dir.join("cgroup.procs")).is_ok_and(|text| text.is_empty());
    let writable = access(&dir.join("cgroup.subtree_control"), AccessFlags::W_OK).is_ok();
    UnifiedCgroup {
        available_controllers: read_controllers("cgroup.controllers"),
        enabled_controllers: read_controllers("cgroup.subtree_control"),
        create_probe: try_create_child(&dir),
        can_enable_controllers: writable && (is_root || is_empty),
        v1_mounts: Vec::new(),
        dir,
    }
}

fn try_create_child(dir: &Path) -> Result<(), String> {
    let scratch = dir.join(format!("cluster-preflight-{}", std::process::id()));
    let result = fs::create_dir(&scratch).and_then(|()| fs::remove_dir(&scratch));
    result.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hierarchy_with_the_controllers_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let mount_point = dir.path().display();
        let v2 = format!("30 1 0:26 / {mount_point} rw - cgroup2 none rw\n");
        let v1 = format!("31 1 0:27 / {mount_point} rw - cgroup none rw,memory\n");
        let systemd_v1 =
            format!("32 1 0:28 / {mount_point}/systemd rw - cgroup none rw,name=systemd\n");
        let detect = |mounts: &str, root: &Path| detect_layout(mounts, root, Path::new("/cluster"));
        let elsewhere = Path::new("/elsewhere");
        assert_eq!(detect("", elsewhere), CgroupLayout::None);
        let layout = detect(&format!("{v2}{v1}"), elsewhere);
        let CgroupLayout::V1(controllers) = layout else { panic!("{layout:?}") };
        assert!(controllers.contains(&("memory", Ok(()))));
        assert!(controllers.contains(&("pids", Err("not mounted".to_owned()))));
        // systemd's own hierarchy has no controllers.
        let layout = detect(&format!("{systemd_v1}{v2}"), elsewhere);
        let CgroupLayout::V2(unified) = layout else { panic!("{layout:?}") };
        assert_eq!(unified.v1_mounts, [dir.path().join("systemd")]);
        let layout = detect(&format!("{v1}{v2}"), dir.path());
        assert!(matches!(layout, CgroupLayout::V2(_)), "{layout:?}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn nearest_existing_parent_cgroup_is_probed() {
        let dir = tempfile::tempdir().unwrap();
        let (mount, parent) = (dir.path(), dir.path().join("cluster"));
        fs::create_dir(&parent).unwrap();
        fs::write(parent.join("cgroup.type"), "domain\n").unwrap();
        fs::write(parent.join("cgroup.procs"), "").unwrap();
        fs::write(parent.join("cgroup.controllers"), "cpu memory\n").unwrap();
        fs::write(parent.join("cgroup.subtree_control"), "\n").unwrap();
        assert_eq!(nearest_existing(mount, Path::new("/cluster/deep/er")), parent);
        let cgroup = probe_unified(parent.clone());
        assert_eq!(cgroup.available_controllers, ["cpu", "memory"].map(str::to_owned).into());
        assert!(cgroup.enabled_controllers.is_empty() && cgroup.can_enable_controllers);
        fs::write(parent.join("cgroup.procs"), "1\n").unwrap();
        assert!(!probe_unified(parent).can_enable_controllers, "the cgroup contains a process");
    }
}
