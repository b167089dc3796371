//! Detects panics that a test did not notice, in its background tasks or in the processes that it started.
//!
//! Labs clear the environment of their nodes, so `cluster_tests::LabCluster` checks the nodes' own panic records.

use cluster_tests::cluster::LAB_PANIC;

/// The environment variable that names the file in which our binaries record panics
/// (`cluster_daemon::panics::PATH_VARIABLE`).
pub const RECORD_VARIABLE: &str = "CLUSTER_PANIC_LOG";

/// Name suffixes of the tests that cause a panic on purpose.
const EXPECTED_PANICS: &[&str] = &[
    "duplicate_metric_name_panics",
    "panic_fails_only_its_own_task",
    "task_is_restarted_with_a_delay_until_it_completes",
    "replication_resumes_after_panic_on_primary",
    "second_copy_reports_a_panic_and_recovers",
    "panic_in_move_is_reported_as_failure",
    "restarting_task_recovers_from_errors_and_panics",
];

/// Returns the first panic in a test's panic record or on its stderr, unless the test expects one. A failed test has
/// printed its own panic, so in that case only a lab's panic report counts on stderr.
pub fn find_unexpected(test: &str, passed: bool, record: &str, stderr: &str) -> Option<String> {
    // The simulation detects panics itself, and tolerates the panics of its deliberate bugs.
    if test.starts_with("cluster-sim::") {
        return None;
    }
    let printed = stderr.lines().filter(|line| {
        line.contains(LAB_PANIC)
            || (passed && line.contains("thread '") && line.contains(" panicked at "))
    });
    let first = record.lines().chain(printed).next().map(str::to_owned);
    first.filter(|_| !EXPECTED_PANICS.iter().any(|suffix| test.ends_with(suffix)))
}
