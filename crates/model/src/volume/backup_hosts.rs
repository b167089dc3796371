//! The host names under which a cluster stores backups.
//!
//! A cluster that was recovered from a snapshot has the same ids as the original, which may still be running and using
//! the same backup target. restic applies retention by host name, so with equal names, each cluster would delete the
//! other's backups. Each recovery therefore appends `@` and its timestamp to all host names, as in `db-1@50@70`. These
//! suffixes also identify the ancestors of the cluster that wrote a backup.

const SEPARATOR: char = '@';

/// Returns the host name for `name` in a cluster that descends from these recoveries.
pub fn host_name(name: &str, recoveries_ms: &[u64]) -> String {
    recoveries_ms.iter().fold(name.to_owned(), |host, at_ms| format!("{host}{SEPARATOR}{at_ms}"))
}

/// Whether the host name `other` equals `own`, or is the name that `own` had before some recovery.
pub fn is_same_or_ancestor(other: &str, own: &str) -> bool {
    own.strip_prefix(other).is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATOR))
}

/// Whether `other` belongs to a cluster that is neither the cluster of `own` nor one of its ancestors. The two names
/// may refer to different volumes.
pub fn is_from_other_cluster(other: &str, own: &str) -> bool {
    fn recoveries(host: &str) -> &str {
        host.find(SEPARATOR).map_or("", |start| &host[start..])
    }
    !is_same_or_ancestor(recoveries(other), recoveries(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_cluster_inherits_only_ancestor_backups() {
        assert_eq!(host_name("db-1", &[]), "db-1");
        let own = host_name("db-1", &[50, 70]);
        for (other, is_inherited, is_foreign) in [
            ("db-1", true, false),
            ("db-1@50", true, false),
            ("db-1@50@70", true, false),
            ("db-9@50", false, false),
            ("db-1@5", false, true),
            ("db-1@50@60", false, true),
            ("db-1@50@70@90", false, true),
        ] {
            assert_eq!(is_same_or_ancestor(other, &own), is_inherited, "{other}");
            assert_eq!(is_from_other_cluster(other, &own), is_foreign, "{other}");
        }
        assert!(!is_same_or_ancestor("db-1", "db-12"));
    }
}
