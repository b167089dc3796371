//! Short chaos runs on real processes and containers, sized for CI.
//!
//! Use `cargo xtask chaos --minutes 30` for long runs. The checkers have unit tests in `tools/chaos`, with invalid
//! histories that they must reject. Here they check a real cluster.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cluster_chaos::{ChaosOptions, ChaosVerdict, Fault};
use cluster_tests::{Cluster, install};

/// Disk size of each node: enough for an image, its containers and the log.
const DISK_BYTES: u64 = 512 << 20;
/// The seed is fixed, so that every run injects the same faults into the same nodes.
const SEED: u64 = 5;
/// A slow host needs several runs to complete as many operations as a fast host does in one.
const MAX_RUNS: usize = 4;

#[test]
fn cluster_survives_a_minute_of_chaos() {
    let mut verdicts = Vec::new();
    for _ in 0..MAX_RUNS {
        verdicts.push(run_for_a_minute());
        if missing_coverage(&verdicts).is_empty() {
            return;
        }
    }
    panic!("too few operations in {MAX_RUNS} runs: {:?}", missing_coverage(&verdicts));
}

/// Lists the kinds of operation that all runs together performed too rarely. A checker without input passes trivially.
fn missing_coverage(verdicts: &[ChaosVerdict]) -> Vec<String> {
    let total = |count: &dyn Fn(&ChaosVerdict) -> u64| verdicts.iter().map(count).sum::<u64>();
    let requests = [("create", 5), ("update", 50), ("remove", 5), ("read", 200), ("drain", 2)].map(
        |(operation, minimum)| {
            (operation, total(&|verdict: &ChaosVerdict| verdict.acknowledged(operation)), minimum)
        },
    );
    let other_counts = [
        ("visits", total(&ChaosVerdict::successful_probes), 201),
        ("counter increments", total(&ChaosVerdict::max_counter), 101),
        ("judged samples", total(&ChaosVerdict::checked_samples), 21),
    ];
    let missing =
        requests.into_iter().chain(other_counts).filter(|(_, actual, minimum)| actual < minimum);
    missing.map(|(name, actual, minimum)| format!("{name}: {actual} of {minimum}")).collect()
}

/// Runs chaos once on a new cluster, and asserts that all checks pass.
fn run_for_a_minute() -> ChaosVerdict {
    let cluster =
        Cluster::without_images("chaos", 3, 3, |options| options.disk_bytes = Some(DISK_BYTES));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let options = ChaosOptions::new(SEED, Duration::from_secs(60));
    let mut log = String::new();
    let verdict =
        cluster_chaos::run(cluster.lab(), &options, &AtomicBool::new(false), &mut |line| {
            eprintln!("{line}");
            log.push_str(line);
        });
    let verdict = verdict.expect("the run completes");
    eprintln!("{verdict}");
    assert!(verdict.passed(), "{verdict}\n{}", cluster.log_tails());
    assert!(verdict.faults() >= 6, "{verdict}");
    for kind in ["power off", "kill -9"] {
        assert!(log.contains(kind), "the seed injects no {kind}: {log}");
    }
    verdict
}

/// The run injects only the requested kinds of fault.
#[test]
fn cluster_survives_repeated_leader_kills() {
    let cluster = Cluster::up("chaos", 3, 1);
    let mut options = ChaosOptions::new(SEED, Duration::from_secs(20));
    options.faults = vec![Fault::Leader];
    let mut log = Vec::new();
    let verdict =
        cluster_chaos::run(cluster.lab(), &options, &AtomicBool::new(false), &mut |line| {
            log.push(line.to_owned());
        });
    let verdict = verdict.expect("the run completes");
    assert!(verdict.passed(), "{verdict}\n{log:#?}\n{}", cluster.log_tails());
    assert!(verdict.faults() >= 2, "{log:#?}");
    let other_faults = ["worker-1", "power", "disk", "links"];
    assert!(
        !log.iter().any(|line| other_faults.iter().any(|word| line.contains(word))),
        "{log:#?}"
    );
}
