//! Converts a service's container options to runtime options. Performs no I/O.

use cluster_model::spec::ContainerOptions;
use cluster_runtime::{LogRotation, Mount, RuntimeOptions, Ulimit};

/// Default limit on a task's processes and threads. It is far above the needs of typical servers, and low enough for
/// the host to survive a fork bomb.
pub const DEFAULT_PIDS_LIMIT: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum SecurityOptionError {
    #[error(
        "security option {text}: containers of this runtime have no SELinux labels; leave it out"
    )]
    SelinuxLabel { text: String },
    #[error("security option {text} is unknown")]
    Unknown { text: String },
}

pub fn runtime_options(spec: &ContainerOptions) -> Result<RuntimeOptions, SecurityOptionError> {
    let ulimit = |limit: &cluster_model::spec::Ulimit| Ulimit {
        name: limit.name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    };
    let mut options = RuntimeOptions {
        cap_add: spec.cap_add.clone(),
        cap_drop: spec.cap_drop.clone(),
        ulimits: spec.ulimits.iter().map(ulimit).collect(),
        sysctls: spec.sysctls.clone(),
        init: spec.init,
        devices: spec.devices.clone(),
        groups: spec.groups.clone(),
        tty: spec.tty,
        oom_score_adj: spec.oom_score_adj,
        shm_size_bytes: (spec.shm_size_bytes > 0).then_some(spec.shm_size_bytes),
        privileged: spec.privileged,
        runtime: spec.runtime.clone(),
        user_namespace: spec.user_namespace,
        ..RuntimeOptions::default()
    };
    for text in &spec.security_opts {
        match text.split_once('=').unwrap_or((text, "")) {
            ("no-new-privileges", value) => options.no_new_privileges = value != "false",
            ("seccomp", "unconfined") => options.seccomp_unconfined = true,
            ("systempaths", "unconfined") => options.system_paths_unconfined = true,
            ("apparmor", profile) => options.apparmor = Some(profile.to_owned()),
            ("label", "disable") => {}
            ("label", _) => return Err(SecurityOptionError::SelinuxLabel { text: text.clone() }),
            _ => return Err(SecurityOptionError::Unknown { text: text.clone() }),
        }
    }
    Ok(options)
}

pub fn pids_limit(spec: &ContainerOptions) -> Option<u64> {
    Some(spec.pids_limit.unwrap_or(DEFAULT_PIDS_LIMIT)).filter(|limit| *limit > 0)
}

pub fn log_rotation(spec: &ContainerOptions) -> LogRotation {
    let defaults = LogRotation::default();
    let log = spec.log;
    LogRotation {
        max_bytes: if log.max_size_bytes == 0 { defaults.max_bytes } else { log.max_size_bytes },
        max_files: if log.max_files == 0 { defaults.max_files } else { log.max_files },
    }
}

/// Returns the tmpfs mounts. They are `noexec` unless the user's mount options override that.
pub fn tmpfs_mounts(spec: &ContainerOptions) -> impl Iterator<Item = Mount> {
    spec.tmpfs.iter().map(|mount| Mount::Tmpfs {
        target: (&mount.target).into(),
        size: None,
        mode: None,
        options: ["noexec".to_owned()].into_iter().chain(mount.options.iter().cloned()).collect(),
    })
}

/// Sets mode 1777 on each tmpfs that belongs to root if the container runs as another user. Otherwise the tmpfs would
/// inherit the mode of the image's directory, which usually lets only root write.
///
/// With `legacy_defaults`, every tmpfs gets that mode, as in 0.2.0. A `mode=` among the mount's options still takes
/// precedence.
pub fn apply_default_tmpfs_modes(mounts: &mut [Mount], user: Option<&str>, legacy_defaults: bool) {
    let user_name = user.and_then(|user| user.split(':').next()).unwrap_or_default();
    let is_root = matches!(user_name, "" | "0" | "root");
    for mount in mounts {
        let Mount::Tmpfs { mode, options, .. } = mount else { continue };
        let has_owner =
            options.iter().any(|option| option.starts_with("uid=") || option.starts_with("gid="));
        if legacy_defaults || !(is_root || has_owner) {
            *mode = Some(0o1777);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_owned_tmpfs_is_writable_for_other_users() {
        for (user, option, legacy_defaults, expected) in [
            (Some("1000"), "noexec", false, Some(0o1777)),
            (Some("web:0"), "noexec", false, Some(0o1777)),
            (Some("1000"), "uid=1000", false, None),
            (Some("0:1000"), "noexec", false, None),
            (None, "noexec", false, None),
            (None, "noexec", true, Some(0o1777)),
        ] {
            let mount = |mode: Option<u32>| Mount::Tmpfs {
                target: "/root".into(),
                size: None,
                mode,
                options: vec![option.to_owned()],
            };
            let mut mounts = [mount(None)];
            apply_default_tmpfs_modes(&mut mounts, user, legacy_defaults);
            assert_eq!(mounts, [mount(expected)], "{user:?} {option}");
        }
    }

    fn parse_security_opts(texts: &[&str]) -> Result<RuntimeOptions, SecurityOptionError> {
        let security_opts = texts.iter().map(|text| (*text).to_owned()).collect();
        runtime_options(&ContainerOptions { security_opts, ..ContainerOptions::default() })
    }

    #[test]
    fn security_options_use_docker_names() {
        let all = ["no-new-privileges", "seccomp=unconfined", "apparmor=mine", "label=disable"];
        let options = parse_security_opts(&all).unwrap();
        assert!(options.no_new_privileges && options.seccomp_unconfined);
        assert_eq!(options.apparmor.as_deref(), Some("mine"));
        assert_eq!(
            parse_security_opts(&["no-new-privileges=false"]).unwrap(),
            RuntimeOptions::default()
        );
        assert!(
            parse_security_opts(&["label=type:x"])
                .unwrap_err()
                .to_string()
                .contains("label=type:x")
        );
    }

    #[test]
    fn pids_and_logs_are_limited_by_default() {
        let mut spec = ContainerOptions::default();
        assert_eq!(
            (pids_limit(&spec), log_rotation(&spec)),
            (Some(DEFAULT_PIDS_LIMIT), LogRotation::default())
        );
        spec.pids_limit = Some(0);
        spec.log.max_files = 1;
        assert_eq!((pids_limit(&spec), log_rotation(&spec).max_files), (None, 1));
    }
}
