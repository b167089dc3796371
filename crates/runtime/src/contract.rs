//! What every runtime has to do, as cases that run on any of them.
//!
//! A case takes a [`Bench`], which makes runtime objects and says how the world around them looks.
//! [`contract_tests!`](crate::contract_tests) makes one test of each case that a runtime has to pass. Cases that need
//! what it cannot do (see [`Caps`](crate::Caps)) are in groups that it leaves out.
//!
//! Cases never sleep for a fixed time; they wait for a value, at most [`PATIENCE`].

mod bench;
mod copy;
mod exec;
mod exec_control;
mod guarding;
mod image;
mod isolation;
mod lifecycle;
mod logs;
mod options;
mod process;
mod program;
mod recovery;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

pub use bench::{Bench, EmbeddedBench, SimulatedBench};

use crate::observe::Caps;

/// Longest wait for anything. It only stops a case that hangs.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// One case.
pub struct Case {
    /// Its name, the test's name.
    pub name: &'static str,
    /// Whether a runtime of these abilities has to pass it.
    pub applies: fn(&Caps) -> bool,
    /// The case itself; panics when the contract is broken.
    pub run: fn(Arc<dyn Bench>) -> Run,
}

/// A case under way.
pub type Run = Pin<Box<dyn Future<Output = ()> + Send>>;

/// All cases.
pub fn cases() -> Vec<Case> {
    [
        lifecycle::cases(),
        process::cases(),
        isolation::cases(),
        logs::cases(),
        image::cases(),
        options::cases(),
        exec::cases(),
        exec_control::cases(),
        copy::cases(),
        recovery::cases(),
        guarding::cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Fails unless the tests of a runtime are the cases that it has to pass.
pub async fn check_tests(tests: &[&str], bench: Arc<dyn Bench>) {
    let caps = bench.runtime().caps();
    bench.clear().await;
    for case in cases() {
        let (name, is_test) = (case.name, tests.contains(&case.name));
        assert_eq!(
            is_test,
            (case.applies)(&caps),
            "{name}: is it in the right group of contract_tests!?"
        );
    }
}

/// Runs one case and clears away everything it made, also when it fails.
pub async fn run_case(name: &str, bench: Arc<dyn Bench>) {
    let case =
        cases().into_iter().find(|case| case.name == name).expect("there is a case of this name");
    let bounded = tokio::time::timeout(PATIENCE * 2, (case.run)(bench.clone()));
    let outcome = std::panic::AssertUnwindSafe(bounded).catch_unwind().await;
    bench.clear().await;
    match outcome {
        Ok(ran) => ran.expect("the case ends in time"),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Waits for something that must happen.
async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(PATIENCE, future).await {
        Ok(value) => value,
        Err(_) => panic!("did not happen within {PATIENCE:?}: {what}"),
    }
}

/// Waits until a condition holds.
async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    within(what, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// A list of cases from async functions that take the bench.
macro_rules! case_list {
    ($($applies:expr => [$($name:ident),* $(,)?]),* $(,)?) => {
        pub fn cases() -> Vec<$crate::contract::Case> {
            vec![$($($crate::contract::Case {
                name: stringify!($name),
                applies: $applies,
                run: |bench| Box::pin($name(bench)),
            },)*)*]
        }
    };
}
use case_list;

/// Makes a test of each case: `contract_tests!(module_name, make_bench, [any, real, attended])`, where `make_bench` is
/// a function that gives an `Arc<dyn Bench>`. The groups are cases for any runtime, for those with real processes,
/// and for those whose execs wait for their user.
#[macro_export]
macro_rules! contract_tests {
    ($module:ident, $bench:expr, [$($group:ident),+]) => {
        mod $module {
            use super::*;
            $($crate::contract_tests!(@$group tests $bench);)+

            #[tokio::test]
            async fn every_case_that_applies_is_a_test() {
                let tests = [$($crate::contract_tests!(@$group names $bench)),+].concat();
                $crate::contract::check_tests(&tests, $bench()).await;
            }
        }
    };
    (@any $what:ident $bench:expr) => {
        $crate::contract_tests! { @$what $bench,
            an_exit_code_is_told, wait_is_repeatable_and_late, wait_may_be_dropped, a_kill_is_told_as_signal,
            stop_lets_it_end, stop_kills_after_the_grace, stop_of_a_created_one_is_quick, create_is_idempotent,
            start_is_idempotent, remove_is_idempotent, a_live_one_needs_force, unknown_ids_are_not_found,
            labels_select, events_wake, bad_specs_name_the_field, twenty_at_once, stats_cover_live_ones,
            logs_of_unknown_ids_fail, a_lease_may_be_armed_later, a_freeze_ends_when_asked_or_by_itself,
        }
    };
    (@attended $what:ident $bench:expr) => {
        $crate::contract_tests! { @$what $bench,
            a_program_may_come_before_the_start, a_kept_exec_leaves_no_zombies,
            an_attended_command_waits_for_its_user, a_container_beside_another_sees_it, a_lease_ends_a_container_beside,
        }
    };
    (@real $what:ident $bench:expr) => {
        $crate::contract_tests! { @$what $bench,
            // process
            commands_combine_as_docker_does, environment_folder_user_and_host_name, image_user_by_name,
            signals_reach_the_command, failed_creates_leave_nothing, nothing_is_left_after_remove,
            the_command_starts_only_at_start, what_cannot_be_executed_says_so,
            // isolation
            system_calls_are_filtered, capabilities_are_dockers, a_plain_user_holds_no_capability,
            read_only_root_is_read_only, mounts_are_there, limits_are_in_the_cgroup, limits_can_be_changed,
            the_pids_limit_holds, out_of_memory_of_the_command, out_of_memory_of_a_child, own_namespaces,
            network_namespace_by_path,
            // image
            programs_of_all_kinds_run, the_kernel_s_cryptography_is_closed,
            setuid_programs_and_file_capabilities_work, equal_layers_are_one,
            a_new_volume_is_as_in_the_image, a_new_volume_belongs_to_who_uses_it, a_volume_that_is_there_stays,
            the_image_s_volumes_are_writable, read_only_goes_all_the_way_down, a_mount_in_another_is_seen,
            a_volume_in_one_that_is_read_is_seen, why_a_program_does_not_run,
            mounts_go_where_links_of_the_image_lead, what_is_mounted_later_stays_outside,
            the_machine_s_dev_may_be_mounted, the_working_folder_is_made_in_a_volume,
            // options
            capabilities_are_added_and_dropped, limits_of_processes_hold, kernel_settings_are_its_own,
            groups_memory_and_score, nothing_is_gained_if_so_asked, filters_can_be_left_out,
            a_device_by_path, a_device_by_name, a_terminal_that_is_logged, privileged_is_the_machine_s_root,
            a_small_first_process, temporary_folders_take_options, an_open_input_has_no_end,
            // logs
            both_streams_are_kept, tail_and_since, follow_ends_with_the_container, follow_sees_rotation,
            long_and_unfinished_lines,
            // exec
            exec_gives_output_and_code, exec_reads_stdin, exec_is_as_confined_as_the_container,
            exec_has_its_own_user_and_environment, exec_needs_a_running_container, exec_of_nothing_says_so,
            a_dropped_exec_is_killed, a_whole_exec_ends_with_its_children, many_execs_at_once,
            an_exec_is_no_way_out,
            // copy
            files_go_in_and_out, copies_stay_in_the_container,
            // exec_control
            signals_reach_an_exec, an_exec_has_a_terminal_of_its_own, keys_of_a_terminal_are_signals,
            an_exec_goes_into_cgroups_of_the_container_s_own,
            // recovery
            a_running_one_is_found_again, a_created_one_is_found_and_started, an_exit_while_away_is_replayed,
            a_lost_shim_is_replaced_at_once, a_lost_shim_is_replaced_after_a_restart, shim_and_container_lost_while_away,
            shim_and_container_lost_while_watched, an_unfinished_create_is_swept, damaged_folders_do_not_stop_recovery,
            damaged_state_of_a_living_one, foreign_cgroups_are_swept, a_reboot_is_told, a_reused_pid_is_left_alone,
            recover_twice_changes_nothing, logs_survive_a_lost_shim,
            // guarding
            a_lease_ends_all_without_worker_and_shim, a_killed_guard_is_replaced, a_frozen_one_writes_nothing,
            a_freeze_ends_without_worker_and_shim, execs_and_signals_end_a_freeze,
        }
    };
    (@tests $bench:expr, $($name:ident),* $(,)?) => {
        $(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                $crate::contract::run_case(stringify!($name), $bench()).await;
            }
        )*
    };
    (@names $bench:expr, $($name:ident),* $(,)?) => { [$(stringify!($name)),*].as_slice() };
}
