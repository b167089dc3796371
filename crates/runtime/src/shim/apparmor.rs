//! AppArmor profiles of containers.

use std::fs;

use crate::spec::{Options, capabilities};

/// Comes with the worker's packages.
const PROFILE: &str = "cluster-container";
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";

/// The one asked for, else the one for containers where it is loaded. It keeps profiles for the
/// machine's programs away from those in the container, which have the same paths.
pub fn of(options: &Options) -> Option<String> {
    if let Some(pid) = options.beside {
        // Only who has the same one may look at the other's processes.
        let path = format!("/proc/{pid}/attr/apparmor/current");
        return named(&fs::read_to_string(path).unwrap_or_default());
    }
    match options.apparmor.as_deref() {
        Some("unconfined") => None,
        None if options.privileged => None,
        Some(profile) => Some(profile.to_owned()),
        None => {
            let loaded = fs::read_to_string(LOADED).unwrap_or_default();
            let is_ours = |line: &str| line.split(' ').next() == Some(PROFILE);
            loaded.lines().any(is_ours).then(|| PROFILE.to_owned())
        }
    }
}

/// Whether a container with these options and this profile could reach the node's files by tracing a toolbox, which
/// joins its PID namespace before it has left the node's root directory. A privileged container has that access anyway.
pub fn can_trace_toolbox(options: &Options, profile: Option<&str>) -> bool {
    profile.is_none()
        && !options.privileged
        && capabilities::of(options, u64::MAX).contains(&"CAP_SYS_PTRACE")
}

/// Has this process go on under the profile, which programs take on when they are executed: what stands by a program
/// is never executed, and others in the container may look at it. Where that fails, they may not.
pub fn take_on(profile: Option<&str>) {
    if let Some(profile) = profile {
        let _ = fs::write(
            "/proc/thread-self/attr/apparmor/current",
            format!("changeprofile {profile}"),
        );
    }
}

/// From what the kernel says of a process: `cluster-container (enforce)`, `unconfined`.
fn named(current: &str) -> Option<String> {
    let current = current.trim_end_matches(['\0', '\n']);
    let (profile, _mode) = current.rsplit_once(" (")?;
    (profile != "unconfined").then(|| profile.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Texts of the kernel's `aa_getprocattr`.
    #[test]
    fn a_toolbox_has_the_profile_of_whom_it_is_beside() {
        assert_eq!(named("cluster-container (enforce)\n").as_deref(), Some("cluster-container"));
        assert_eq!(named("a b (complain)\n").as_deref(), Some("a b"));
        assert_eq!((named("unconfined\n"), named("")), (None, None));
    }

    #[test]
    fn only_a_profile_keeps_sys_ptrace_away_from_a_toolbox() {
        for name in ["SYS_PTRACE", "cap_sys_ptrace", "ALL"] {
            let options = Options { cap_add: vec![name.to_owned()], ..Options::default() };
            assert!(can_trace_toolbox(&options, None), "{name}");
            assert!(!can_trace_toolbox(&options, Some(PROFILE)), "{name}");
        }
        assert!(!can_trace_toolbox(&Options::default(), None));
        assert!(!can_trace_toolbox(&Options { privileged: true, ..Options::default() }, None));
    }
}
