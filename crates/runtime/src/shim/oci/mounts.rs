//! Builds a container's mount list from the default mounts, the device mounts and the caller's mounts.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::shim::oci::OciTemplate;
use crate::shim::rootfs::EMPTY_DIR;
use crate::shim::{OciBackend, userns};
use crate::spec::Mount;

/// Docker's default size of `/dev/shm`.
const DEFAULT_SHM_BYTES: u64 = 64 << 20;

/// Returns all mounts in mount order. A caller's mount replaces a default or device mount with the same target. A
/// nested mount always comes after its parent, regardless of the order in the spec.
pub fn build(template: &OciTemplate<'_>) -> Vec<Value> {
    let requested = template.mounts;
    let mut mounts = default_mounts(template);
    mounts.extend(template.devices.mounts.iter().cloned());
    let target_of =
        |mount: &Value| mount["destination"].as_str().map(Path::new).map(Path::to_owned);
    mounts.retain(|existing| {
        requested.iter().all(|mount| Some(mount.target()) != target_of(existing).as_deref())
    });
    mounts.extend(requested.iter().map(|mount| to_oci_mount(template, mount)));
    // The sort is stable, so the later of two mounts with the same target remains the visible one.
    mounts.sort_by_key(|mount| target_of(mount).map(|path| path.components().count()));
    mounts
}

fn default_mounts(template: &OciTemplate<'_>) -> Vec<Value> {
    let options = &template.spec.options;
    let access = if options.privileged { "rw" } else { "ro" };
    let shm_size = format!("size={}", options.shm_size_bytes.unwrap_or(DEFAULT_SHM_BYTES));
    let dev_options = ["nosuid", "strictatime", "mode=755", "size=65536k"];
    let devpts_options = ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"];
    let restricted = ["nosuid", "noexec", "nodev"];
    let cgroup_options = ["nosuid", "noexec", "nodev", "relatime", access];
    let sysfs = if template.first_host_id.is_some() {
        let source = template.root.with_file_name(userns::SYSFS_DIR);
        json!({"source": source, "destination": "/sys", "type": "bind", "options": ["bind"]})
    } else {
        mount_entry("sysfs", "/sys", "sysfs", &["nosuid", "noexec", "nodev", access])
    };
    let mut mounts = vec![
        mount_entry("proc", "/proc", "proc", &restricted),
        mount_entry("tmpfs", "/dev", "tmpfs", &dev_options),
        mount_entry("devpts", "/dev/pts", "devpts", &devpts_options),
        sysfs,
        mount_entry("cgroup", "/sys/fs/cgroup", "cgroup", &cgroup_options),
        mount_entry("mqueue", "/dev/mqueue", "mqueue", &restricted),
        mount_entry(
            "shm",
            "/dev/shm",
            "tmpfs",
            &["nosuid", "noexec", "nodev", "mode=1777", &shm_size],
        ),
    ];
    if !options.privileged
        && !options.system_paths_unconfined
        && template.backend != OciBackend::Sandbox
    {
        mounts.extend(thermal_throttle_masks(template.root));
    }
    if options.join_namespaces_of.is_some() {
        // `join_namespaces_of` is set if this container joins another container's PID namespace. Omit the cgroup mount:
        // on cgroup v1, libcontainer looks up its own cgroups in the host's `/proc`. It would use its PID from the
        // joined namespace, and so would read the cgroups of the wrong process.
        mounts.retain(|mount| mount["type"] != "cgroup");
    }
    mounts
}

/// Returns mounts that hide each CPU's thermal throttling counters, a side channel that reveals other containers'
/// computations.
///
/// The directories are hidden by bind mounts instead of the OCI spec's `maskedPaths`, for speed. A host may have
/// hundreds of CPUs, and bind-mounting an empty directory is several times faster than mounting an empty file system,
/// as the backends do for `maskedPaths`.
fn thermal_throttle_masks(root: &Path) -> impl Iterator<Item = Value> {
    let empty = root.with_file_name(EMPTY_DIR);
    let cpus = fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten();
    let counter_dirs = cpus.map(|entry| entry.path().join("thermal_throttle"));
    counter_dirs.filter(|path| path.exists()).map(move |path| {
        let options = ["bind", "ro", "nosuid", "nodev", "noexec"];
        json!({"source": empty, "destination": path, "type": "bind", "options": options})
    })
}

fn mount_entry(source: &str, target: &str, kind: &str, options: &[&str]) -> Value {
    json!({"source": source, "destination": target, "type": kind, "options": options})
}

fn bind_options(
    template: &OciTemplate<'_>,
    source: &Path,
    target: &Path,
    ro: bool,
) -> Vec<&'static str> {
    if template.first_host_id.is_some() {
        // The staged source already has its flags, which a user namespace cannot change.
        return vec!["rbind", "rprivate"];
    }
    if ro && template.backend == OciBackend::Sandbox {
        // runsc cannot make submounts read-only, so they are left out.
        return vec!["bind", "rprivate", "ro"];
    }
    let mut options = vec!["rbind", "rprivate", if ro { "ro" } else { "rw" }];
    if ro && crate::sys::supports_mount_setattr() && source.is_dir() {
        // Make submounts read-only as well. A file has none, and crun 1.8 rejects the option for it.
        options.push("rro");
    }
    // A volume may contain device nodes, which must stay unusable when no device rules are enforced.
    let nodev = !template.enforces_device_rules && !template.spec.options.privileged;
    if nodev && !source.starts_with("/dev") && !target.starts_with("/dev") {
        // This option is not recursive, because the source may be the host's root, which includes `/dev/null`.
        options.push("nodev");
    }
    options
}

fn to_oci_mount(template: &OciTemplate<'_>, mount: &Mount) -> Value {
    match mount {
        Mount::Bind { source, target, ro }
        | Mount::Volume { host_path: source, target, ro, .. } => {
            let options = bind_options(template, source, target, *ro);
            json!({"source": source, "destination": target, "type": "bind", "options": options})
        }
        Mount::Tmpfs { target, size, mode, options: extra_options } => {
            let mut options = vec![
                "nosuid".to_owned(),
                "nodev".to_owned(),
                format!("mode={:o}", mode.unwrap_or(0o1777) & 0o7777),
            ];
            options.extend(size.map(|bytes| format!("size={bytes}")));
            for option in extra_options {
                // The later of two opposite options must win, but gVisor obeys `noexec` in any position.
                let opposite =
                    option.strip_prefix("no").map_or(format!("no{option}"), str::to_owned);
                options.retain(|earlier| *earlier != opposite);
                options.push(option.clone());
            }
            json!({"source": "tmpfs", "destination": target, "type": "tmpfs", "options": options})
        }
    }
}
