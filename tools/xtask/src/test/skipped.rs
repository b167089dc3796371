//! Tests that may skip themselves where everything else has to run, and why.
//!
//! A test that cannot do its work on this machine prints a line `SKIPPED: why` and returns.

/// What such a line begins with.
const WORD: &str = "SKIPPED: ";

/// The end of the test's name, and what is missing in a fresh clone.
const ACCEPTED: &[(&str, &str)] = &[
    (
        "a_cluster_of_0_1_0_is_upgraded_under_load",
        "the programs of 0.1.0, 19 MB, are not in the repository",
    ),
    ("a_cluster_of_0_2_0_is_upgraded_under_load", "nor are those of 0.2.0"),
    ("a_cluster_of_0_3_0_is_upgraded_under_load", "nor are those of 0.3.0"),
    ("every_feature_of_0_3_0_survives_a_rolling_upgrade", "it needs the same programs"),
    ("a_clusterctl_of_0_2_0_changes_the_image_and_leaves_the_routes", "the same programs"),
    ("_keeps_its_meaning", "the same programs, of each release"),
    (
        "files_of_others_mean_what_they_mean_to_compose",
        "other people's Compose files are not in the repository: not all may be published",
    ),
    ("files_of_others_are_planned_by_real_managers", "the same files"),
    ("stacks_of_others_are_deployed_as_sent_and_a_second_deploy_changes_nothing", "the same files"),
    ("labels_of_others_make_these_routes", "the same files"),
    ("traefik_labels_of_others_become_routes_or_are_refused_by_name", "the same files"),
    (
        "the_profile_is_docker_s_but_for_the_listed_differences",
        "Docker's own profile is not in the repository",
    ),
    (
        "a_segment_far_ahead_ends_no_connection_to_the_outside",
        "the tests of Docker Swarm load IPVS, and the tested rule is not used beside it",
    ),
    ("beside_ufw_itself", FIREWALLS),
    ("beside_firewalld_itself", FIREWALLS),
    ("nodes_get_in_where_ufw_is_once_its_commands_were_typed", FIREWALLS),
    ("nodes_get_in_where_firewalld_is_once_its_commands_were_typed", FIREWALLS),
];
const FIREWALLS: &str =
    "firewalls are not installed where systemd would start them, see `setup::firewalls`";

/// Why a test that printed this did not do its work, if it says so.
pub fn reason(output: &str) -> Option<&str> {
    output.lines().find_map(|line| line.trim_start().strip_prefix(WORD))
}

/// Whether the test called `name` may skip itself everywhere.
pub fn is_accepted(name: &str) -> bool {
    ACCEPTED.iter().any(|(end, _)| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_a_line_of_its_own() {
        assert_eq!(reason("running 1 test\nSKIPPED: no runc\nok"), Some("no runc"));
        assert_eq!(reason("it says SKIPPED: for this"), None);
    }

    #[test]
    fn only_listed_tests_may_skip_themselves_everywhere() {
        assert!(is_accepted("cluster-network::it firewall::beside_ufw_itself"));
        assert!(!is_accepted("cluster-network::it firewall::beside_ufw"));
    }
}
