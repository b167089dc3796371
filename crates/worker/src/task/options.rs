//! From the options of a service to those of the runtime. Pure.

use cluster_model::spec::ContainerOptions;
use cluster_runtime::{LogRotation, Mount, Options, Ulimit};

/// Processes and threads of a task that names no limit: far more than servers have, and few enough
/// for a machine to survive a program that forks without end.
pub const PIDS_DEFAULT: u64 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "security option {text}: containers of this runtime have no SELinux labels; leave it out"
    )]
    Label { text: String },
    #[error("security option {text} is unknown")]
    Security { text: String },
}

pub fn options(wanted: &ContainerOptions) -> Result<Options, Error> {
    let ulimit = |limit: &cluster_model::spec::Ulimit| Ulimit {
        name: limit.name.clone(),
        soft: limit.soft,
        hard: limit.hard,
    };
    let mut options = Options {
        cap_add: wanted.cap_add.clone(),
        cap_drop: wanted.cap_drop.clone(),
        ulimits: wanted.ulimits.iter().map(ulimit).collect(),
        sysctls: wanted.sysctls.clone(),
        init: wanted.init,
        devices: wanted.devices.clone(),
        groups: wanted.groups.clone(),
        tty: wanted.tty,
        oom_score_adj: wanted.oom_score_adj,
        shm_size_bytes: (wanted.shm_size_bytes > 0).then_some(wanted.shm_size_bytes),
        privileged: wanted.privileged,
        ..Options::default()
    };
    for text in &wanted.security_opts {
        match text.split_once('=').unwrap_or((text, "")) {
            ("no-new-privileges", value) => options.no_new_privileges = value != "false",
            ("seccomp", "unconfined") => options.seccomp_unconfined = true,
            ("systempaths", "unconfined") => options.system_paths_unconfined = true,
            ("apparmor", profile) => options.apparmor = Some(profile.to_owned()),
            ("label", "disable") => {}
            ("label", _) => return Err(Error::Label { text: text.clone() }),
            _ => return Err(Error::Security { text: text.clone() }),
        }
    }
    Ok(options)
}

pub fn pids(wanted: &ContainerOptions) -> Option<u64> {
    Some(wanted.pids_limit.unwrap_or(PIDS_DEFAULT)).filter(|limit| *limit > 0)
}

pub fn log(wanted: &ContainerOptions) -> LogRotation {
    let defaults = LogRotation::default();
    let log = wanted.log;
    LogRotation {
        max_bytes: if log.max_size_bytes == 0 { defaults.max_bytes } else { log.max_size_bytes },
        max_files: if log.max_files == 0 { defaults.max_files } else { log.max_files },
    }
}

/// Nothing there can be executed unless the user says so.
pub fn tmpfs(wanted: &ContainerOptions) -> impl Iterator<Item = Mount> {
    wanted.tmpfs.iter().map(|mount| Mount::Tmpfs {
        target: (&mount.target).into(),
        size: None,
        mode: None,
        options: ["noexec".to_owned()].into_iter().chain(mount.options.iter().cloned()).collect(),
    })
}

/// Gives a tmpfs the mode 1777, as 0.2.0 always did, if it belongs to root and the container runs as another user.
/// Otherwise it would inherit the mode of the image's directory, which usually lets only the owner write. A `mode=`
/// among the mount's options still takes precedence.
pub fn default_tmpfs_modes(mounts: &mut [Mount], user: Option<&str>, legacy_defaults: bool) {
    let name = user.and_then(|user| user.split(':').next()).unwrap_or_default();
    let is_root = matches!(name, "" | "0" | "root");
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
    fn tmpfs_of_root_is_writable_for_other_users() {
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
            default_tmpfs_modes(&mut mounts, user, legacy_defaults);
            assert_eq!(mounts, [mount(expected)], "{user:?} {option}");
        }
    }

    fn security(texts: &[&str]) -> Result<Options, Error> {
        let security_opts = texts.iter().map(|text| (*text).to_owned()).collect();
        options(&ContainerOptions { security_opts, ..ContainerOptions::default() })
    }

    #[test]
    fn security_options_by_docker_s_names() {
        let all = ["no-new-privileges", "seccomp=unconfined", "apparmor=mine", "label=disable"];
        let options = security(&all).unwrap();
        assert!(options.no_new_privileges && options.seccomp_unconfined);
        assert_eq!(options.apparmor.as_deref(), Some("mine"));
        assert_eq!(security(&["no-new-privileges=false"]).unwrap(), Options::default());
        assert!(security(&["label=type:x"]).unwrap_err().to_string().contains("label=type:x"));
    }

    #[test]
    fn processes_and_logs_are_bounded_unless_told_otherwise() {
        let mut wanted = ContainerOptions::default();
        assert_eq!((pids(&wanted), log(&wanted)), (Some(PIDS_DEFAULT), LogRotation::default()));
        wanted.pids_limit = Some(0);
        wanted.log.max_files = 1;
        assert_eq!((pids(&wanted), log(&wanted).max_files), (None, 1));
    }
}
