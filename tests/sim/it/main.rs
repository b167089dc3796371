//! Tests of the simulation: runs are deterministic, many seeds pass, every fault is injected, and deliberate bugs are
//! detected.
//!
//! The work is split into many small tests to keep all cores busy. `cargo xtask sim` runs more seeds.

mod second_copies;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use cluster_model::mutants::Mutant;
use cluster_sim::faults::FAULT_KINDS;
use cluster_sim::sim::{Drill, Options, RunReport, run_in_subprocess};

fn simulate(options: Options) -> RunReport {
    let program = Path::new(env!("CARGO_BIN_EXE_cluster-sim"));
    run_in_subprocess(program, options).expect("the run returns a report")
}

fn assert_seed_passes(seed: u64) -> RunReport {
    assert_passes(Options::seed(seed))
}

fn assert_passes(options: Options) -> RunReport {
    let report = simulate(options);
    assert_eq!(report.failure, None, "seed {}: {:#?}", report.seed, report.story);
    report
}

#[test]
fn same_seed_gives_the_same_run() {
    let first = simulate(Options::seed(7));
    let other = simulate(Options::seed(8));
    let again = simulate(Options::seed(7));
    assert_eq!(first.hash, again.hash, "{:#?}\n{:#?}", first.story, again.story);
    assert_ne!(first.hash, other.hash);
}

#[test]
fn runs_without_faults_pass() {
    for seed in 1..6 {
        let report = assert_passes(Options { calm: true, ..Options::seed(seed) });
        assert!(report.faults.is_empty());
    }
}

#[test]
fn mass_reconnect_to_overloaded_managers_replaces_no_task() {
    for seed in [1, 2] {
        assert_passes(Options { overload: true, ..Options::seed(seed) });
    }
}

#[test]
fn regression_seeds_pass() {
    // A rollout's deadline included time that the new leader's clock had skipped.
    for seed in [67, 78, 202] {
        assert_seed_passes(seed);
    }
    // A leader whose clock invalidated its own certificate requested streams without any back-off.
    assert_seed_passes(5235);
    // The clock was set back while a joining manager had the log but was not yet a member.
    assert_seed_passes(46);
}

/// Seed 48 is a regression test: bytes that a killed manager had not synced were treated as durable, and then lost in a
/// power cut.
mod seeds {
    use super::{Range, assert_seed_passes};

    fn assert_seeds_pass(seeds: Range<u64>) {
        seeds.for_each(|seed| drop(assert_seed_passes(seed)));
    }

    #[test]
    fn seeds_1_to_15_pass() {
        assert_seeds_pass(1..16);
    }

    #[test]
    fn seeds_16_to_30_pass() {
        assert_seeds_pass(16..31);
    }

    #[test]
    fn seeds_31_to_45_pass() {
        assert_seeds_pass(31..46);
    }

    #[test]
    fn seeds_46_to_60_pass() {
        assert_seeds_pass(46..61);
    }
}

#[test]
fn every_fault_kind_is_injected() {
    let mut injected: BTreeMap<String, u64> = BTreeMap::new();
    for seed in 100..130 {
        for (kind, count) in assert_seed_passes(seed).faults {
            *injected.entry(kind).or_default() += count;
        }
    }
    for kind in FAULT_KINDS {
        assert!(injected.contains_key(kind), "{kind} was never injected: {injected:?}");
    }
}

mod clusters_come_through_every_drill {
    use super::{Drill, Options, assert_passes};

    fn assert_drill_passes(drill: Drill) {
        for seed in 1..5 {
            let report = assert_passes(Options { drill: Some(drill), ..Options::seed(seed) });
            assert_eq!(report.faults.get(drill.name()), Some(&1));
        }
    }

    macro_rules! drills {
        ($($test:ident: $drill:ident),* $(,)?) => {
            $(#[test]
            fn $test() {
                assert_drill_passes(Drill::$drill);
            })*

            /// This fails to compile if a drill has no test.
            const _: fn(Drill) = |drill| match drill {
                $(Drill::$drill => (),)*
            };
        };
    }

    drills! {
        put_back: PutBack,
        bridge: Bridge,
        dead_voter: DeadVoter,
        wrong_date: WrongDate,
    }
}

/// The mutants that are quick to detect. `cargo xtask sim --mutants` checks all of them.
mod deliberate_bugs {
    use super::{Mutant, Options, simulate};

    /// Asserts that one of a hundred seeds from `first` on detects the mutant. `first` is a seed that once detected it.
    /// If it no longer does after a change to the product, the test only takes longer.
    fn assert_detected(mutant: Mutant, first: u64) {
        let detects = |seed: &u64| {
            simulate(Options { mutant: Some(mutant), ..Options::seed(*seed) }).failure.is_some()
        };
        let found = (first..first + 100).find(detects);
        let seed = found.unwrap_or_else(|| panic!("{} was not detected", mutant.name()));
        println!("{}: found by seed {seed}, after {} others", mutant.name(), seed - first);
    }

    macro_rules! bugs {
        ($($test:ident: $mutant:ident, $first:literal;)*) => {
            $(#[test]
            fn $test() {
                assert_detected(Mutant::$mutant, $first);
            })*
        };
    }

    mod of_managers {
        use super::{Mutant, assert_detected};

        bugs! {
            impure_apply: ImpureApply, 1;
            lost_wake_up: LostWakeUp, 1;
            node_stays_down: NodeStaysDown, 6;
            forgotten_compare: ForgottenCompare, 10;
        }
    }

    mod of_consensus {
        use super::{Mutant, assert_detected};

        bugs! {
            ack_before_sync: AckBeforeSync, 1;
            joint_left_alone: JointLeftAlone, 8;
            snapshot_failure_is_fatal: SnapshotFailureIsFatal, 10;
        }
    }

    mod of_workers {
        use super::{Mutant, assert_detected};

        bugs! {
            forgotten_containers: ForgottenContainers, 3;
            one_address_for_all: OneAddressForAll, 1;
            copied_too_early: CopiedTooEarly, 4;
        }
    }
}
