//! The tests that may skip themselves even in a strict run, with the reasons.
//!
//! A test that cannot run on this host prints a line `SKIPPED: reason` and returns.

/// The prefix of the line with which a test reports that it was skipped.
const SKIP_PREFIX: &str = "SKIPPED: ";

/// Pairs of a test name's suffix and the reason why the test cannot run in a fresh clone.
const ALLOWED_SKIPS: &[(&str, &str)] = &[
    ("skips_releases_from_0_1_0", "the binaries of 0.1.0, 19 MB, are not in the repository"),
    ("skips_releases_from_0_2_0", "needs the binaries of 0.2.0"),
    ("skips_releases_from_0_3_0", "needs the binaries of 0.3.0"),
    ("upgrades_from_0_4_0_under_load", "needs the binaries of 0.4.0"),
    ("every_feature_of_0_4_0_survives_a_rolling_upgrade", "it needs the same programs"),
    ("old_clusterctl_update_preserves_routes", "needs the binaries of 0.2.0"),
    ("_preserves_behaviour", "needs the binaries of each release"),
    (
        "samples_match_docker_compose_output",
        "third-party Compose files are not in the repository: not all may be published",
    ),
    ("third_party_compose_files_are_planned", "needs third-party Compose files"),
    ("third_party_stacks_deploy_as_sent_and_idempotently", "needs third-party Compose files"),
    ("sample_labels_create_the_expected_routes", "needs third-party Compose files"),
    ("third_party_traefik_labels_are_converted_or_rejected", "needs third-party Compose files"),
    (
        "profile_matches_docker_except_for_listed_differences",
        "Docker's own profile is not in the repository",
    ),
    (
        "out_of_window_segment_keeps_external_connection_open",
        "the tests of Docker Swarm load IPVS, and the tested rule is not used while IPVS is loaded",
    ),
    ("_with_crun", "crun refuses hosts with hybrid cgroups; the virtual machines have cgroup v2"),
    (
        "_with_netstack",
        "Debian's runsc refuses its own network stack on recent kernels; the virtual machines have 6.1",
    ),
    ("egress_survives_real_ufw_reload", FIREWALL_REASON),
    ("egress_survives_real_firewalld_reload", FIREWALL_REASON),
    ("suggested_ufw_commands_open_node_ports", FIREWALL_REASON),
    ("suggested_firewalld_commands_open_node_ports", FIREWALL_REASON),
];
const FIREWALL_REASON: &str =
    "firewalls are not installed where systemd would start them, see `setup::firewalls`";

/// Returns the reason for skipping that a test printed, if any.
pub fn reason(output: &str) -> Option<&str> {
    output.lines().find_map(|line| line.trim_start().strip_prefix(SKIP_PREFIX))
}

/// Returns whether the test `name` may skip itself in a strict run.
pub fn is_allowed(name: &str) -> bool {
    ALLOWED_SKIPS.iter().any(|(suffix, _)| name.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_prefix_must_start_the_line() {
        assert_eq!(reason("running 1 test\nSKIPPED: no runc\nok"), Some("no runc"));
        assert_eq!(reason("it says SKIPPED: for this"), None);
    }

    #[test]
    fn only_listed_tests_may_be_skipped() {
        assert!(is_allowed("cluster-network::it firewall::egress_survives_real_ufw_reload"));
        assert!(!is_allowed("cluster-network::it firewall::egress_survives_real_ufw"));
    }
}
