//! Finds the panics that a test did not notice: those of background tasks, and those of the programs that it started.
//!
//! Labs clear the environment of their nodes, so `cluster_tests::Cluster` checks the nodes' own panic records.

use cluster_tests::cluster::LAB_PANIC;

/// Makes our programs record their panics in this file (`cluster_daemon::panics::PATH_VARIABLE`).
pub const RECORD_VARIABLE: &str = "CLUSTER_PANIC_LOG";

/// The ends of the names of tests that cause a panic on purpose.
const EXPECTED: &[&str] = &[
    "two_crates_cannot_register_one_name",
    "a_panic_is_a_failure_and_spares_the_others",
    "task_is_restarted_with_a_delay_until_it_completes",
    "replication_resumes_after_a_panic_on_the_home",
    "second_copy_reports_a_panic_and_recovers",
    "panic_in_a_move_is_reported_as_its_failure",
    "restarting_runs_until_success_through_errors_and_panics",
];

/// The first panic in a test's panic record or on its standard error, unless the test expects one. A test that has
/// not `passed` has panicked itself, so only a lab's report counts on its standard error.
pub fn find(test: &str, passed: bool, record: &str, stderr: &str) -> Option<String> {
    // The simulation fails for panics by itself, except for those of its deliberate bugs.
    if test.starts_with("cluster-sim::") {
        return None;
    }
    let printed = stderr.lines().filter(|line| {
        line.contains(LAB_PANIC)
            || (passed && line.contains("thread '") && line.contains(" panicked at "))
    });
    let first = record.lines().chain(printed).next().map(str::to_owned);
    first.filter(|_| !EXPECTED.iter().any(|end| test.ends_with(end)))
}
