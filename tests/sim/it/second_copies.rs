//! Simulations with second copies (volume replicas): the cluster survives each failure scenario, and each mutant
//! violates the invariant that guards against it.

use cluster_model::mutants::Mutant;
use cluster_sim::sim::{Options, Ordeal};

use crate::{assert_passes, simulate};

/// Returns the options of a run with only this scenario.
fn scenario_options(ordeal: Ordeal) -> Options {
    Options { data: true, ..Options::seed(ordeal as u64) }
}

macro_rules! ordeals {
    ($($test:ident: $ordeal:ident, $reaches:literal;)*) => {
        $(#[test]
        fn $test() {
            let report = assert_passes(scenario_options(Ordeal::$ordeal));
            assert_eq!(report.faults.get(Ordeal::$ordeal.name()), Some(&1));
            assert!(report.states.contains_key($reaches), "{:?}", report.states);
        })*

        /// This fails to compile if a scenario has no test.
        const _: fn(Ordeal) = |ordeal| match ordeal {
            $(Ordeal::$ordeal => (),)*
        };
    };
}

ordeals! {
    a_move_loses_nothing: Move, "moves-of-data";
    a_drain_loses_nothing: Drain, "moves-of-data";
    a_rollback_keeps_what_it_replaces: Rollback, "rollbacks-of-data";
    a_home_without_power_is_taken_over: HomeLosesPower, "takeovers";
    a_home_that_is_cut_off_is_taken_over: HomeIsCutOff, "takeovers";
    a_home_that_reaches_only_its_copy_is_taken_over: HomeLosesManagers, "takeovers";
    a_home_without_a_worker_is_taken_over: HomeLosesWorker, "takeovers";
    a_late_copy_waits_for_its_owner: LateCopy, "takeovers-of-late-copies";
    a_copy_takes_over_after_its_own_power_cut: BothLosePower, "takeovers";
    tasks_go_on_without_their_copy: CopyLosesPower, "conversions";
    tasks_go_on_without_managers: ManagersAreAway, "conversions";
    a_drained_copy_is_replaced_by_one_that_takes_over: CopyIsDrained, "replacements-of-copies";
    tasks_go_on_through_pauses: ServersPause, "conversions";
    a_slow_home_without_managers_is_taken_over: SlowHomeLosesManagers, "takeovers";
    a_takeover_outlasts_its_leaders: LeadersChange, "takeovers";
    a_rolled_back_home_yields_to_its_copy: DiskIsRolledBack, "takeovers";
    a_clone_is_refused_and_disturbs_nothing: DiskIsCloned, "conversions";
}

macro_rules! bugs {
    ($($test:ident: $mutant:ident, $ordeal:ident, $invariant:literal;)*) => {
        $(#[test]
        fn $test() {
            let report = simulate(Options { mutant: Some(Mutant::$mutant), ..scenario_options(Ordeal::$ordeal) });
            let failure = report.failure.unwrap_or_default();
            assert!(failure.contains($invariant), "{failure}: {:#?}", report.story);
        })*
    };
}

bugs! {
    finds_a_late_copy_that_takes_over: LateCopyTakesOver, LateCopy, "younger than max-loss";
    finds_a_takeover_that_is_too_early: TakeoverTooEarly, HomeLosesManagers, "one container of a slot";
    finds_two_writers_on_slow_servers: TakeoverTooEarly, SlowHomeLosesManagers, "one container of a slot";
    finds_an_old_epoch: OldEpochAccepted, HomeLosesPower, "epochs only grow";
    finds_an_answer_before_the_sync: AnswerBeforeSync, Move, "durable and whole";
    finds_an_answer_after_the_order: AnswerAfterOrder, HomeLosesManagers, "one container of a slot";
    finds_an_image_that_is_removed_early: ImageRemovedEarly, Move, "data ends only";
    finds_a_copy_that_is_dropped_early: CopyDroppedEarly, CopyIsDrained, "no planned operation";
}
