//! Rollout gates: their requirements, and rollouts of tasks that run long before they are ready.

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{Route, Routing};
use cluster_model::rollout_gate::RolloutGate;
use cluster_model::spec::{FailureAction, Mode, Order, PortSpec, UpdatePolicy};
use cluster_model::{
    Availability, Command, Desired, Observed, RolloutState, ServiceId, StatusReport,
};

use crate::world::{CRASH, UNREADY, World, spec};

const FAILED_GATE: &str = "ended before it had been ready for the update's monitor time";
const WAS_READY: &str = "was ready before it failed";

fn world(replicas: u32, update: UpdatePolicy) -> (World, ServiceId) {
    let mut world = World::with_nodes(2);
    let mut spec = spec("web", replicas);
    spec.update = update;
    spec.ports = vec![PortSpec::new(80, 80), PortSpec::new(443, 443)];
    let web = world.create(1, spec);
    world.settle();
    world.advance(10_000);
    (world, web)
}

/// Reports a state of the task in a slot. A running task is ready.
fn report(world: &mut World, web: ServiceId, slot: u32, state: Observed, message: &str) {
    let task = world.holder(web, slot);
    let report = StatusReport {
        message: Some(message.into()),
        readiness: task.status.readiness + 1,
        ..StatusReport::new(task.id, state, world.now_ms)
    };
    let reports =
        vec![(task.node.expect("a node"), cluster_model::testing::with_conditions(report))];
    world.apply(Command::RecordStatus { reports }).expect("recorded");
}

fn newest_gate(world: &World, web: ServiceId) -> Option<RolloutGate> {
    let task = world.tasks(web).into_iter().max_by_key(|task| task.revision).expect("a task");
    RolloutGate::for_task(&world.state, world.state.service(web).expect("the service"), task)
}

#[test]
fn a_gate_requires_only_the_checks_and_ports_that_worked_before() {
    let closed = "port 443 is published, but nothing listens on it in the container";
    let loopback = "port 443 is published, but its program listens on 127.0.0.1 only";
    for (message, requires_health, ports) in [
        (String::new(), true, vec![80, 443]),
        ("unhealthy: exit code 1".into(), false, vec![80, 443]),
        ("not healthy yet".into(), false, vec![]),
        (closed.into(), true, vec![]),
        (format!("{loopback} (open ports: 80)"), true, vec![80]),
        (format!("unhealthy: (x); {closed} (its programs listen on 22, 80)"), false, vec![80]),
    ] {
        let (mut world, web) = world(1, UpdatePolicy::default());
        report(&mut world, web, 1, Observed::Running, &message);
        world.set_image(web, UNREADY);
        world.plan();
        let gate = newest_gate(&world, web).expect("a gate");
        assert_eq!(
            (gate.requires_health, gate.published_ports),
            (requires_health, ports),
            "{message}"
        );
    }
}

#[test]
fn an_earlier_task_without_conditions_does_not_prove_that_a_check_works() {
    let (mut world, web) = world(1, UpdatePolicy::default());
    let drained = world.holder(web, 1).node.expect("a node");
    world.availability(drained, Availability::Drain);
    world.live(10_000);
    assert!(world.tasks(web).iter().any(|task| task.status.state == Observed::Shutdown));
    report(&mut world, web, 1, Observed::Running, "unhealthy: exit code 127");
    world.set_image(web, UNREADY);
    world.plan();
    assert!(!newest_gate(&world, web).expect("a gate").requires_health);
}

#[test]
fn an_unused_published_port_does_not_exempt_the_default_port_of_a_route() {
    let (mut world, web, mut spec) = (World::with_nodes(1), ServiceId(1), spec("web", 1));
    spec.ports = vec![PortSpec::new(9229, 9229)];
    let create = Command::from(ServiceWrite {
        routing: Some(Routing { routes: vec![Route::new("example.com")], scaling: None }),
        ..ServiceWrite::new(ServiceChange::Create { id: web, spec: spec.into() }, 0)
    });
    world.apply(create).expect("created");
    world.settle();
    let closed = "port 9229 is published, but nothing listens on it (its programs listen on 3000)";
    report(&mut world, web, 1, Observed::Running, closed);
    world.set_image(web, UNREADY);
    world.plan();
    assert_eq!(newest_gate(&world, web).expect("a gate").routed_ports, [3000]);
}

#[test]
fn repeated_bad_releases_are_compared_with_the_last_good_one() {
    let (mut world, web) = world(1, UpdatePolicy::default());
    world.set_image(web, UNREADY);
    world.live(1_000);
    // These are more releases than the history of a slot keeps.
    for _ in 0..7 {
        world.update(web, |spec| spec.task.force_update += 1);
        world.live(1_000);
    }
    assert!(newest_gate(&world, web).expect("a gate").requires_health);
    world.update(web, |spec| spec.update.failure_action = FailureAction::Continue);
    assert_eq!(newest_gate(&world, web), None);
}

#[test]
fn a_task_that_fails_its_gate_after_the_monitor_time_pauses_the_rollout() {
    let (mut world, web) = world(2, UpdatePolicy::default());
    world.set_image(web, UNREADY);
    world.live(20_000);
    assert_eq!(world.serving(web, 1), 1);
    report(&mut world, web, 1, Observed::Failed, FAILED_GATE);
    world.live(1_000);
    assert_eq!((world.rollout(web).state, world.serving(web, 1)), (RolloutState::Paused, 2));
}

#[test]
fn the_delay_and_the_monitor_time_begin_when_a_task_is_ready() {
    let (mut world, web) = world(2, UpdatePolicy { delay_ms: 3_000, ..UpdatePolicy::default() });
    world.set_image(web, UNREADY);
    world.live(20_000);
    report(&mut world, web, 1, Observed::Running, "");
    world.live(2_500);
    assert_eq!(world.holder(web, 2).revision, 1);
    world.live(20_000);
    report(&mut world, web, 2, Observed::Running, "");
    world.live(4_500);
    assert_eq!(world.rollout(web).state, RolloutState::Running);
    world.live(1_000);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

#[test]
fn an_update_replaces_a_task_that_is_not_ready_before_one_that_serves() {
    let (mut world, web) = world(2, UpdatePolicy::default());
    world.set_image(web, UNREADY);
    world.live(1_000);
    report(&mut world, web, 1, Observed::Running, "");
    world.live(3_000);
    world.update(web, |spec| spec.task.force_update += 1);
    world.live(3_000);
    assert_eq!((world.holder(web, 1).revision, world.holder(web, 2).revision), (2, 3));
}

#[test]
fn a_completed_automatic_rollback_names_its_cause() {
    for order in [Order::StartFirst, Order::StopFirst] {
        let failure_action = FailureAction::Rollback;
        let (mut world, web) =
            world(2, UpdatePolicy { order, failure_action, ..UpdatePolicy::default() });
        world.set_image(web, CRASH);
        world.settle_through_waits();
        assert_eq!(world.rollout(web).state, RolloutState::Completed);
        let message = world.state.service(web).expect("the service").rollout_message();
        assert!(message.ends_with("of slot 1: exit code 1"), "{message}");
    }
}

#[test]
fn an_old_task_that_is_still_starting_does_not_lift_the_gate() {
    let (mut world, web) = world(2, UpdatePolicy::default());
    report(
        &mut world,
        web,
        1,
        Observed::Running,
        "port 80 is published, but nothing listens on it",
    );
    world.set_image(web, UNREADY);
    world.plan();
    assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, [80, 443]);
}

#[test]
fn throttled_tasks_have_no_idle_timeout_and_rollbacks_require_only_ports() {
    let (mut world, web) = world(1, UpdatePolicy::default());
    world.update(web, |spec| spec.task.limits.cpu_nanos = 30_000_000);
    world.plan();
    assert_eq!(newest_gate(&world, web).expect("a gate").idle_timeout_ms, None);
    world.settle_through_waits();
    world.roll_back(web).expect("rolled back");
    world.plan();
    let service = world.state.service(web).expect("the service");
    let mut tasks = world.tasks(web).into_iter();
    let gate =
        tasks.find_map(|task| RolloutGate::for_task(&world.state, service, task)).expect("a gate");
    assert_eq!((gate.requires_health, gate.published_ports), (false, vec![80, 443]));
}

#[test]
fn the_loss_of_the_only_old_task_does_not_lift_the_gate() {
    let (mut world, web) =
        world(1, UpdatePolicy { order: Order::StartFirst, ..UpdatePolicy::default() });
    world.set_image(web, UNREADY);
    world.live(1_000);
    world.ends(world.running(web)[0].id, Observed::Lost);
    world.live(1_000);
    assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, [80, 443]);
}

#[test]
fn restart_of_the_old_task_does_not_lift_the_gate() {
    for (last_message, ports) in [(WAS_READY, vec![80, 443]), ("", vec![])] {
        let (mut world, web) = world(1, UpdatePolicy::default());
        report(&mut world, web, 1, Observed::Failed, last_message);
        world.live(10_000);
        report(&mut world, web, 1, Observed::Running, "port 80 is published, but nothing listens");
        world.set_image(web, UNREADY);
        world.plan();
        assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, ports);
    }
}

#[test]
fn loss_of_a_gated_task_does_not_complete_the_rollout() {
    let (mut world, web) = world(1, UpdatePolicy::default());
    world.set_image(web, UNREADY);
    world.live(1_000);
    let nodes: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    nodes.into_iter().for_each(|node| world.availability(node, Availability::Pause));
    world.ends(world.holder(web, 1).id, Observed::Lost);
    world.live(20_000);
    assert_eq!(world.rollout(web).state, RolloutState::Running);
}

#[test]
fn update_that_adds_a_replica_keeps_the_old_task_until_the_new_one_is_ready() {
    let (mut world, web) = world(1, UpdatePolicy::default());
    world.update(web, |spec| {
        spec.mode = Mode::Replicated { replicas: 2 };
        spec.task.container.image = UNREADY.into();
    });
    world.live(20_000);
    assert_eq!(world.serving(web, 1), 1);
}

#[test]
fn scaling_down_removes_a_gated_task_before_one_that_serves() {
    let (mut world, web) = world(2, UpdatePolicy::default());
    world.set_image(web, UNREADY);
    world.live(1_000);
    world.update(web, |spec| spec.mode = Mode::Replicated { replicas: 1 });
    world.plan();
    let removed = world.tasks(web).into_iter().filter(|task| task.desired == Desired::Remove);
    assert_eq!(removed.map(|task| task.slot).max(), Some(1));
}

#[test]
fn change_of_placement_completes_although_a_lost_slot_has_no_node() {
    let (mut world, web) = world(2, UpdatePolicy::default());
    let nodes: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    nodes.into_iter().for_each(|node| world.availability(node, Availability::Pause));
    world.ends(world.holder(web, 2).id, Observed::Lost);
    world.live(1_000);
    world.update(web, |spec| {
        spec.task.placement.constraints =
            vec!["node.labels.absent!=1".parse().expect("a constraint")];
    });
    world.live(20_000);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}
