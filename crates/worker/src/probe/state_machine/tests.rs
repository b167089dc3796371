use cluster_model::spec::{Probe, ProbeAction};
use proptest::prelude::*;

use super::*;

fn probe(interval_ms: u64, retries: u32, start_period_ms: u64) -> Probe {
    Probe {
        interval_ms,
        retries,
        start_period_ms,
        start_interval_ms: 500,
        ..Probe::new(ProbeAction::Tcp { port: 80 })
    }
}

fn plan(startup: Option<Probe>, liveness: Option<Probe>, readiness: Option<Probe>) -> ProbePlan {
    ProbePlan { startup, liveness, readiness, keep_unhealthy: false }
}

#[test]
fn keep_unhealthy_plan_never_stops_the_task() {
    let probe =
        Probe { interval_ms: 1_000, retries: 2, ..Probe::new(ProbeAction::Tcp { port: 80 }) };
    let plan = plan(None, Some(probe), None).into_readiness_only();
    let mut machine = ProbeStateMachine::new(plan, 0);
    machine.record_result(ProbeKind::Readiness, 1_100, failure());
    assert_eq!(machine.status(), ProbeStatus::Starting);
    machine.record_result(ProbeKind::Readiness, 2_100, failure());
    assert_eq!(machine.status(), ProbeStatus::NeverHealthy("refused".into()));
    machine.record_result(ProbeKind::Readiness, 3_100, Ok(()));
    assert_eq!(machine.status(), ProbeStatus::Ready);
    machine.record_result(ProbeKind::Readiness, 4_100, failure());
    machine.record_result(ProbeKind::Readiness, 5_100, failure());
    assert_eq!(machine.status(), ProbeStatus::NotReady("refused".into()));
}

fn failure() -> Result<(), String> {
    Err("refused".to_owned())
}

/// Drives the machine until `until_ms` as the real driver would. `passes` supplies the result of each check.
fn run(
    machine: &mut ProbeStateMachine,
    now_ms: &mut u64,
    until_ms: u64,
    passes: impl Fn(ProbeKind, u64) -> bool,
) {
    let mut scheduled: Vec<(ProbeKind, u64)> = Vec::new();
    loop {
        for (kind, delay) in machine.next_checks(*now_ms) {
            if !scheduled.iter().any(|(other, _)| *other == kind) {
                scheduled.push((kind, *now_ms + delay));
            }
        }
        scheduled.sort_by_key(|(_, at)| *at);
        let Some((kind, at)) = scheduled.first().copied().filter(|(_, at)| *at <= until_ms) else {
            *now_ms = until_ms;
            return;
        };
        scheduled.remove(0);
        *now_ms = at;
        machine.record_result(kind, at, if passes(kind, at) { Ok(()) } else { failure() });
        if matches!(machine.status(), ProbeStatus::Unhealthy(_)) {
            return;
        }
    }
}

#[test]
fn liveness_alone_controls_start_readiness_and_termination() {
    let mut machine = ProbeStateMachine::new(plan(None, Some(probe(1000, 3, 0)), None), 0);
    let mut now = 0;
    run(&mut machine, &mut now, 90, |_, _| true);
    assert_eq!(machine.status(), ProbeStatus::Starting);
    run(&mut machine, &mut now, 200, |_, _| true);
    assert_eq!(machine.status(), ProbeStatus::Ready, "a fast start is detected early");
    // Two failures stay below the threshold of three.
    run(&mut machine, &mut now, 2300, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::Ready);
    run(&mut machine, &mut now, 4000, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::Unhealthy("refused".into()));
}

#[test]
fn start_period_ignores_failures_and_checks_faster() {
    let mut machine = ProbeStateMachine::new(plan(None, Some(probe(60_000, 1, 8000)), None), 0);
    let mut now = 0;
    run(&mut machine, &mut now, 7900, |_, at| at > 7000);
    assert_eq!(machine.status(), ProbeStatus::Ready);
    // After the first success, failures count even within the start period.
    let mut machine = ProbeStateMachine::new(plan(None, Some(probe(1000, 1, 8000)), None), 0);
    machine.record_result(ProbeKind::Liveness, 100, Ok(()));
    machine.record_result(ProbeKind::Liveness, 1100, failure());
    assert!(matches!(machine.status(), ProbeStatus::Unhealthy(_)));
}

#[test]
fn startup_probe_gates_other_probes() {
    let all = plan(Some(probe(1000, 5, 0)), Some(probe(1000, 1, 0)), Some(probe(1000, 2, 0)));
    let mut machine = ProbeStateMachine::new(all.clone(), 0);
    assert_eq!(
        machine.next_checks(0).iter().map(|(kind, _)| *kind).collect::<Vec<_>>(),
        [ProbeKind::Startup]
    );
    let mut now = 0;
    run(&mut machine, &mut now, 4000, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::Starting);
    machine.record_result(ProbeKind::Startup, 4100, Ok(()));
    assert!(matches!(machine.status(), ProbeStatus::ReadinessUnknown), "no readiness result yet");
    assert_eq!(machine.next_checks(4100).len(), 2);
    machine.record_result(ProbeKind::Readiness, 4200, Ok(()));
    assert_eq!(machine.status(), ProbeStatus::Ready);

    let mut machine = ProbeStateMachine::new(all, 0);
    let mut now = 0;
    run(&mut machine, &mut now, 60_000, |_, _| false);
    assert!(matches!(machine.status(), ProbeStatus::Unhealthy(_)));
    assert!((5000..7000).contains(&now), "after the first interval and five failures: {now}");
}

#[test]
fn readiness_failures_never_stop_the_task() {
    let mut machine = ProbeStateMachine::new(plan(None, None, Some(probe(1000, 2, 0))), 0);
    let mut now = 0;
    run(&mut machine, &mut now, 60_000, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::Starting);
    run(&mut machine, &mut now, 62_000, |_, _| true);
    assert_eq!(machine.status(), ProbeStatus::Ready);
    run(&mut machine, &mut now, 63_100, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::Ready);
    run(&mut machine, &mut now, 80_000, |_, _| false);
    assert_eq!(machine.status(), ProbeStatus::NotReady("refused".into()));
    run(&mut machine, &mut now, 81_100, |_, _| true);
    assert_eq!(machine.status(), ProbeStatus::Ready);
}

#[test]
fn missed_checks_are_neutral_and_starting_has_reason() {
    let mut machine = ProbeStateMachine::new(plan(None, Some(probe(1000, 1, 0)), None), 0);
    machine.record_result(ProbeKind::Liveness, 100, Ok(()));
    for _ in 0..100 {
        machine.record_missed(ProbeKind::Liveness, "no shim");
    }
    assert_eq!(machine.status(), ProbeStatus::Ready);
    assert_eq!(machine.starting_reason(), None, "the task is running");

    let mut machine = ProbeStateMachine::new(plan(None, None, Some(probe(1000, 5, 0))), 0);
    machine.record_result(ProbeKind::Readiness, 100, failure());
    assert_eq!(machine.starting_reason(), None, "early failures are not reported");
    for at in [300, 700] {
        machine.record_result(ProbeKind::Readiness, at, failure());
    }
    assert_eq!(machine.starting_reason().as_deref(), Some("readiness: refused"));
    machine.record_missed(ProbeKind::Readiness, "no shim");
    assert_eq!(machine.starting_reason().as_deref(), Some("readiness: not known: no shim"));
    machine.record_result(ProbeKind::Readiness, 5000, Ok(()));
    assert_eq!(machine.starting_reason(), None);
}

#[test]
fn liveness_does_not_wait_for_readiness() {
    let both = plan(None, Some(probe(1000, 2, 0)), Some(probe(1000, 2, 0)));
    let mut machine = ProbeStateMachine::new(both, 0);
    let mut now = 0;
    run(&mut machine, &mut now, 10_000, |kind, _| kind == ProbeKind::Liveness);
    assert_eq!(machine.status(), ProbeStatus::Starting, "not ready, but alive");
    run(&mut machine, &mut now, 20_000, |_, _| false);
    assert!(matches!(machine.status(), ProbeStatus::Unhealthy(_)));
}

#[test]
fn adopted_task_that_never_passed_keeps_receiving_traffic() {
    let (never_healthy, not_ready) =
        (ProbeStatus::NeverHealthy("refused".into()), ProbeStatus::NotReady("refused".into()));
    for (was_ready, passes_first, expected) in
        [(true, false, &never_healthy), (true, true, &not_ready), (false, false, &not_ready)]
    {
        let plan = plan(None, Some(probe(1000, 2, 0)), None).into_readiness_only();
        let (mut machine, mut now) =
            (ProbeStateMachine::for_adopted_container(plan, 5000, was_ready), 5000);
        run(&mut machine, &mut now, 7000, |_, _| passes_first);
        run(&mut machine, &mut now, 20_000, |_, _| false);
        assert_eq!(machine.status(), *expected);
    }
}

#[test]
fn adopted_task_skips_the_startup_phase() {
    let all = plan(Some(probe(1000, 5, 0)), Some(probe(1000, 2, 60_000)), None);
    let mut machine = ProbeStateMachine::for_adopted_container(all, 5000, true);
    assert_eq!(machine.status(), ProbeStatus::Ready);
    assert_eq!(machine.next_checks(5000), [(ProbeKind::Liveness, 1000)]);
    let mut now = 5000;
    run(&mut machine, &mut now, 8000, |_, _| false);
    assert!(matches!(machine.status(), ProbeStatus::Unhealthy(_)), "no second start period");
}

fn probes() -> impl Strategy<Value = Option<Probe>> {
    let times = (1u64..5000, 1u32..5, 0u64..10_000);
    proptest::option::of(
        times.prop_map(|(interval, retries, start)| probe(interval, retries, start)),
    )
}

proptest! {
    /// For any combination of probes, a healthy task soon becomes ready and stays ready. A task becomes unhealthy if
    /// and only if its liveness or startup probe fails.
    #[test]
    fn verdicts_follow_from_results(
        startup in probes(), liveness in probes(), readiness in probes(), dies_at in 0u64..40_000,
    ) {
        let plan = plan(startup, liveness, readiness);
        prop_assume!(!plan.is_empty());
        let mut machine = ProbeStateMachine::new(plan.clone(), 0);
        let mut now = 0;
        run(&mut machine, &mut now, 2000, |_, _| true);
        prop_assert_eq!(machine.status(), ProbeStatus::Ready);
        run(&mut machine, &mut now, 100_000, |_, _| true);
        prop_assert_eq!(machine.status(), ProbeStatus::Ready);

        let mut machine = ProbeStateMachine::new(plan.clone(), 0);
        let mut now = 0;
        run(&mut machine, &mut now, 200_000, |_, at| at < dies_at);
        let is_unhealthy = matches!(machine.status(), ProbeStatus::Unhealthy(_));
        let never_started = plan.startup.is_some() && !starts_before(&plan, dies_at);
        prop_assert_eq!(is_unhealthy, plan.liveness.is_some() || never_started);
    }

    /// The status never returns to `Starting`, and `Unhealthy` is final.
    #[test]
    fn status_transitions_are_monotonic(
        startup in probes(), liveness in probes(), readiness in probes(),
        results in prop::collection::vec((0usize..3, any::<bool>(), 1u64..3000), 0..60),
    ) {
        let mut machine = ProbeStateMachine::new(plan(startup, liveness, readiness), 0);
        let mut now = 0;
        let mut before = machine.status();
        for (kind, passes, elapsed) in results {
            now += elapsed;
            let kind = [ProbeKind::Startup, ProbeKind::Liveness, ProbeKind::Readiness][kind];
            machine.record_result(kind, now, if passes { Ok(()) } else { failure() });
            let after = machine.status();
            if matches!(before, ProbeStatus::Unhealthy(_)) {
                prop_assert_eq!(&after, &before);
            }
            if before != ProbeStatus::Starting {
                prop_assert_ne!(&after, &ProbeStatus::Starting);
            }
            before = after;
        }
    }
}

/// Returns whether the startup probe succeeds before the task begins to fail at `dies_at`.
fn starts_before(plan: &ProbePlan, dies_at: u64) -> bool {
    let startup_only = ProbePlan { startup: plan.startup.clone(), ..ProbePlan::default() };
    let mut machine = ProbeStateMachine::new(startup_only, 0);
    let mut now = 0;
    run(&mut machine, &mut now, dies_at.saturating_sub(1), |_, _| true);
    machine.status() != ProbeStatus::Starting
}
