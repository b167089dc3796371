//! Chaos on real processes and containers: a short run, as CI can afford it.
//!
//! Long ones are `cargo xtask chaos --minutes 30`. What judges the run has tests of its own in
//! `tools/chaos`, with bad histories that it must object to; here it meets a real cluster.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cluster_chaos::{Fault, Options, Verdict};
use cluster_tests::{Cluster, install};

/// Room for an image, its containers and the log.
const DISK: u64 = 512 << 20;
/// Fixed, so that the same faults meet the same nodes in every run.
const SEED: u64 = 5;
/// A slow machine needs several runs for the operations that a fast one does in the first.
const RUNS_MAX: usize = 4;

#[test]
fn a_minute_of_chaos() {
    let mut verdicts = Vec::new();
    for _ in 0..RUNS_MAX {
        verdicts.push(run_for_a_minute());
        if missing_coverage(&verdicts).is_empty() {
            return;
        }
    }
    panic!("too few operations in {RUNS_MAX} runs: {:?}", missing_coverage(&verdicts));
}

/// What all runs together did too rarely. A checker that saw nothing has nothing to object to.
fn missing_coverage(verdicts: &[Verdict]) -> Vec<String> {
    let total = |count: &dyn Fn(&Verdict) -> u64| verdicts.iter().map(count).sum::<u64>();
    let requests = [("create", 5), ("update", 50), ("remove", 5), ("read", 200), ("drain", 2)]
        .map(|(noun, least)| (noun, total(&|verdict: &Verdict| verdict.acknowledged(noun)), least));
    let others = [
        ("visits", total(&Verdict::visits), 201),
        ("counter increments", total(&Verdict::counted), 101),
        ("judged samples", total(&Verdict::judged_samples), 21),
    ];
    let missing = requests.into_iter().chain(others).filter(|(_, done, least)| done < least);
    missing.map(|(what, done, least)| format!("{what}: {done} of {least}")).collect()
}

/// One run on a new cluster, which must pass all checks.
fn run_for_a_minute() -> Verdict {
    let cluster = Cluster::bare("chaos", 3, 3, |options| options.disk = Some(DISK));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    let options = Options::new(SEED, Duration::from_secs(60));
    let mut story = String::new();
    let verdict =
        cluster_chaos::run(cluster.lab(), &options, &AtomicBool::new(false), &mut |line| {
            eprintln!("{line}");
            story.push_str(line);
        });
    let verdict = verdict.expect("the run is carried out");
    eprintln!("{verdict}");
    assert!(verdict.is_good(), "{verdict}\n{}", cluster.story());
    assert!(verdict.faults() >= 6, "{verdict}");
    for kind in ["power off", "kill -9"] {
        assert!(story.contains(kind), "the seed brings no {kind}: {story}");
    }
    verdict
}

/// Faults that are asked for come, and no others.
#[test]
fn a_leader_that_dies_again_and_again() {
    let cluster = Cluster::up("chaos", 3, 1);
    let mut options = Options::new(SEED, Duration::from_secs(20));
    options.faults = vec![Fault::Leader];
    let mut story = Vec::new();
    let verdict =
        cluster_chaos::run(cluster.lab(), &options, &AtomicBool::new(false), &mut |line| {
            story.push(line.to_owned());
        });
    let verdict = verdict.expect("the run is carried out");
    assert!(verdict.is_good(), "{verdict}\n{story:#?}\n{}", cluster.story());
    assert!(verdict.faults() >= 2, "{story:#?}");
    let others = ["worker-1", "power", "disk", "links"];
    assert!(!story.iter().any(|line| others.iter().any(|word| line.contains(word))), "{story:#?}");
}
