//! Computes a container's capabilities: Docker's defaults, modified by the container's options under Docker's rules.

use crate::spec::RuntimeOptions;

/// Docker's default capabilities.
pub const DEFAULT: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// All Linux capabilities, indexed by capability number.
pub const ALL: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

/// Returns the kernel's name for a capability given in any case, with or without the `CAP_` prefix.
pub fn canonical_name(text: &str) -> Option<&'static str> {
    let text = text.to_ascii_uppercase();
    let unprefixed = text.strip_prefix("CAP_").unwrap_or(&text);
    ALL.into_iter().find(|name| name.strip_prefix("CAP_") == Some(unprefixed))
}

/// Returns a container's capabilities. `grantable_mask` has a bit for each capability that this runtime can grant.
pub fn for_container(options: &RuntimeOptions, grantable_mask: u64) -> Vec<&'static str> {
    let canonical =
        |names: &[String]| names.iter().filter_map(|name| canonical_name(name)).collect::<Vec<_>>();
    let has_all_keyword =
        |names: &[String]| names.iter().any(|name| name.eq_ignore_ascii_case("ALL"));
    let (added, dropped) = (canonical(&options.cap_add), canonical(&options.cap_drop));
    let without_dropped = |names: &[&'static str]| -> Vec<&'static str> {
        names.iter().filter(|name| !dropped.contains(name)).copied().collect()
    };
    let mut names = if options.privileged {
        ALL.to_vec()
    } else if has_all_keyword(&options.cap_add) {
        without_dropped(&ALL)
    } else if has_all_keyword(&options.cap_drop) {
        added
    } else {
        let mut names = without_dropped(&DEFAULT);
        names.extend(added);
        names
    };
    names.retain(|name| {
        ALL.iter().position(|known| known == name).is_some_and(|bit| grantable_mask >> bit & 1 == 1)
    });
    names.sort_unstable();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(add: &[&str], drop: &[&str]) -> Vec<&'static str> {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let options = RuntimeOptions {
            cap_add: owned(add),
            cap_drop: owned(drop),
            ..RuntimeOptions::default()
        };
        for_container(&options, u64::MAX)
    }

    /// The rules of Docker's `--cap-add` and `--cap-drop`.
    #[test]
    fn cap_add_and_cap_drop_combine_as_in_docker() {
        assert_eq!(resolve(&[], &[]), DEFAULT);
        assert_eq!(resolve(&["NET_ADMIN"], &["ALL"]), ["CAP_NET_ADMIN"]);
        assert_eq!(resolve(&["cap_net_admin", "CHOWN"], &["MKNOD"]).len(), 14);
        assert_eq!(resolve(&["ALL"], &["SYS_ADMIN"]).len(), 40);
        assert_eq!(resolve(&["ALL"], &["ALL"]).len(), 41);
        assert_eq!(resolve(&["CHOWN"], &["CHOWN"]).len(), 14, "an addition wins");
        assert_eq!(
            for_container(&RuntimeOptions { privileged: true, ..RuntimeOptions::default() }, 0xff)
                .len(),
            8
        );
    }
}
