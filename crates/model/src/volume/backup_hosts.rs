//! The host names under which a cluster stores backups.
//!
//! A recovered cluster has the ids of the original, which may still run and use the same target. restic applies the
//! retention by host name, so each recovery appends `@TIME` to all of them. A name thus also says from which clusters
//! its writer descends.

const SEPARATOR: char = '@';

/// The host name for `name` in a cluster that descends from these recoveries.
pub fn host(name: &str, recoveries_ms: &[u64]) -> String {
    recoveries_ms.iter().fold(name.to_owned(), |host, at_ms| format!("{host}{SEPARATOR}{at_ms}"))
}

/// The name that a host had before the last recovery.
pub fn predecessor(host: &str) -> &str {
    host.rsplit_once(SEPARATOR).map_or(host, |(earlier, _)| earlier)
}

/// Whether `other` is the host `own`, or its name before some recovery.
pub fn is_same_or_ancestor(other: &str, own: &str) -> bool {
    own.strip_prefix(other).is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATOR))
}

/// Whether `other` belongs to a cluster from which the cluster of `own` does not descend. They may name different volumes.
pub fn is_of_other_cluster(other: &str, own: &str) -> bool {
    fn recoveries(host: &str) -> &str {
        host.find(SEPARATOR).map_or("", |start| &host[start..])
    }
    !is_same_or_ancestor(recoveries(other), recoveries(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_cluster_inherits_only_the_backups_of_its_ancestors() {
        assert_eq!(host("db-1", &[]), "db-1");
        let own = host("db-1", &[50, 70]);
        assert_eq!(predecessor(&own), "db-1@50");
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
            assert_eq!(is_of_other_cluster(other, &own), is_foreign, "{other}");
        }
        assert!(!is_same_or_ancestor("db-1", "db-12"));
    }
}
