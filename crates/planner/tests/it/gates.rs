//! Tests of rollout gates, and of rollouts whose tasks are slow to become ready. A *gate* requires a new task to pass
//! the health checks and to open the ports that worked in the previous revision.

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{Route, RoutingSpec};
use cluster_model::rollout_gate::RolloutGate;
use cluster_model::spec::{FailureAction, PortSpec, ServiceMode, UpdateOrder, UpdatePolicy};
use cluster_model::{
    Command, DesiredState, NodeAvailability, ObservedState, RolloutState, ServiceId, StatusReport,
};

use crate::world::{CRASH_IMAGE, TestWorld, UNREADY_IMAGE, spec};

const FAILED_GATE_MESSAGE: &str = "ended before it had been ready for the update's monitor time";
const WAS_READY_MESSAGE: &str = "was ready before it failed";

fn world_with_policy(replicas: u32, update: UpdatePolicy) -> (TestWorld, ServiceId) {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("web", replicas);
    spec.update = update;
    spec.ports = vec![PortSpec::new(80, 80), PortSpec::new(443, 443)];
    let web = world.create(1, spec);
    world.settle();
    world.advance_time(10_000);
    (world, web)
}

/// Reports a status for the task in `slot`. A task reported as running is also reported as ready.
fn report_status(
    world: &mut TestWorld,
    web: ServiceId,
    slot: u32,
    state: ObservedState,
    message: &str,
) {
    let task = world.slot_task(web, slot);
    let report = StatusReport {
        message: Some(message.into()),
        readiness_seq: task.status.readiness_seq + 1,
        ..StatusReport::new(task.id, state, world.now_ms)
    };
    let reports =
        vec![(task.node.expect("a node"), cluster_model::testing::with_conditions(report))];
    world.apply(Command::RecordStatus { reports }).expect("recorded");
}

fn newest_gate(world: &TestWorld, web: ServiceId) -> Option<RolloutGate> {
    let task = world.tasks(web).into_iter().max_by_key(|task| task.revision).expect("a task");
    RolloutGate::for_task(&world.state, world.state.service(web).expect("the service"), task)
}

#[test]
fn gate_requires_only_previously_working_checks_and_ports() {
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
        let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
        report_status(&mut world, web, 1, ObservedState::Running, &message);
        world.set_image(web, UNREADY_IMAGE);
        world.run_planner();
        let gate = newest_gate(&world, web).expect("a gate");
        assert_eq!(
            (gate.requires_health, gate.published_ports),
            (requires_health, ports),
            "{message}"
        );
    }
}

#[test]
fn task_without_conditions_does_not_prove_health_check() {
    let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
    let drained = world.slot_task(web, 1).node.expect("a node");
    world.set_availability(drained, NodeAvailability::Drain);
    world.run_for(10_000);
    assert!(world.tasks(web).iter().any(|task| task.status.state == ObservedState::Shutdown));
    report_status(&mut world, web, 1, ObservedState::Running, "unhealthy: exit code 127");
    world.set_image(web, UNREADY_IMAGE);
    world.run_planner();
    assert!(!newest_gate(&world, web).expect("a gate").requires_health);
}

#[test]
fn unused_published_port_does_not_exempt_routed_port() {
    let (mut world, web, mut spec) = (TestWorld::with_nodes(1), ServiceId(1), spec("web", 1));
    spec.ports = vec![PortSpec::new(9229, 9229)];
    let create = Command::from(ServiceWrite {
        routing: Some(RoutingSpec { routes: vec![Route::new("example.com")], scaling: None }),
        ..ServiceWrite::new(ServiceChange::Create { id: web, spec: spec.into() }, 0)
    });
    world.apply(create).expect("created");
    world.settle();
    let closed = "port 9229 is published, but nothing listens on it (its programs listen on 3000)";
    report_status(&mut world, web, 1, ObservedState::Running, closed);
    world.set_image(web, UNREADY_IMAGE);
    world.run_planner();
    assert_eq!(newest_gate(&world, web).expect("a gate").routed_ports, [3000]);
}

#[test]
fn repeated_bad_releases_are_compared_with_last_good_one() {
    let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    // Create more releases than a slot's task history retains.
    for _ in 0..7 {
        world.update_service(web, |spec| spec.task.force_update += 1);
        world.run_for(1_000);
    }
    assert!(newest_gate(&world, web).expect("a gate").requires_health);
    world.update_service(web, |spec| spec.update.failure_action = FailureAction::Continue);
    assert_eq!(newest_gate(&world, web), None);
}

#[test]
fn gate_failure_after_monitor_time_pauses_rollout() {
    let (mut world, web) = world_with_policy(2, UpdatePolicy::default());
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(20_000);
    assert_eq!(world.serving_count(web, 1), 1);
    report_status(&mut world, web, 1, ObservedState::Failed, FAILED_GATE_MESSAGE);
    world.run_for(1_000);
    assert_eq!((world.rollout(web).state, world.serving_count(web, 1)), (RolloutState::Paused, 2));
}

#[test]
fn delay_and_monitor_time_start_at_readiness() {
    let (mut world, web) =
        world_with_policy(2, UpdatePolicy { delay_ms: 3_000, ..UpdatePolicy::default() });
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(20_000);
    report_status(&mut world, web, 1, ObservedState::Running, "");
    world.run_for(2_500);
    assert_eq!(world.slot_task(web, 2).revision, 1);
    world.run_for(20_000);
    report_status(&mut world, web, 2, ObservedState::Running, "");
    world.run_for(4_500);
    assert_eq!(world.rollout(web).state, RolloutState::Running);
    world.run_for(1_000);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

#[test]
fn update_replaces_unready_tasks_first() {
    let (mut world, web) = world_with_policy(2, UpdatePolicy::default());
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    report_status(&mut world, web, 1, ObservedState::Running, "");
    world.run_for(3_000);
    world.update_service(web, |spec| spec.task.force_update += 1);
    world.run_for(3_000);
    assert_eq!((world.slot_task(web, 1).revision, world.slot_task(web, 2).revision), (2, 3));
}

#[test]
fn completed_automatic_rollback_names_its_cause() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let failure_action = FailureAction::Rollback;
        let (mut world, web) =
            world_with_policy(2, UpdatePolicy { order, failure_action, ..UpdatePolicy::default() });
        world.set_image(web, CRASH_IMAGE);
        world.settle_with_timers();
        assert_eq!(world.rollout(web).state, RolloutState::Completed);
        let message = world.state.service(web).expect("the service").rollout_message();
        assert!(message.ends_with("of slot 1: exit code 1"), "{message}");
    }
}

#[test]
fn starting_old_task_does_not_lift_the_gate() {
    let (mut world, web) = world_with_policy(2, UpdatePolicy::default());
    report_status(
        &mut world,
        web,
        1,
        ObservedState::Running,
        "port 80 is published, but nothing listens on it",
    );
    world.set_image(web, UNREADY_IMAGE);
    world.run_planner();
    assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, [80, 443]);
}

#[test]
fn throttled_tasks_have_no_idle_timeout_and_rollbacks_require_only_ports() {
    let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
    world.update_service(web, |spec| spec.task.limits.cpu_nanos = 30_000_000);
    world.run_planner();
    assert_eq!(newest_gate(&world, web).expect("a gate").idle_timeout_ms, None);
    world.settle_with_timers();
    world.roll_back(web).expect("rolled back");
    world.run_planner();
    let service = world.state.service(web).expect("the service");
    let mut tasks = world.tasks(web).into_iter();
    let gate =
        tasks.find_map(|task| RolloutGate::for_task(&world.state, service, task)).expect("a gate");
    assert_eq!((gate.requires_health, gate.published_ports), (false, vec![80, 443]));
}

#[test]
fn losing_the_only_old_task_keeps_the_gate() {
    let (mut world, web) = world_with_policy(
        1,
        UpdatePolicy { order: UpdateOrder::StartFirst, ..UpdatePolicy::default() },
    );
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    world.exit_task(world.serving_tasks(web)[0].id, ObservedState::Lost);
    world.run_for(1_000);
    assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, [80, 443]);
}

#[test]
fn restart_of_the_old_task_does_not_lift_the_gate() {
    for (last_message, ports) in [(WAS_READY_MESSAGE, vec![80, 443]), ("", vec![])] {
        let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
        report_status(&mut world, web, 1, ObservedState::Failed, last_message);
        world.run_for(10_000);
        report_status(
            &mut world,
            web,
            1,
            ObservedState::Running,
            "port 80 is published, but nothing listens",
        );
        world.set_image(web, UNREADY_IMAGE);
        world.run_planner();
        assert_eq!(newest_gate(&world, web).expect("a gate").published_ports, ports);
    }
}

#[test]
fn loss_of_a_gated_task_does_not_complete_the_rollout() {
    let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    let nodes: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    nodes.into_iter().for_each(|node| world.set_availability(node, NodeAvailability::Pause));
    world.exit_task(world.slot_task(web, 1).id, ObservedState::Lost);
    world.run_for(20_000);
    assert_eq!(world.rollout(web).state, RolloutState::Running);
}

#[test]
fn update_with_scale_up_keeps_old_task_until_ready() {
    let (mut world, web) = world_with_policy(1, UpdatePolicy::default());
    world.update_service(web, |spec| {
        spec.mode = ServiceMode::Replicated { replicas: 2 };
        spec.task.container.image = UNREADY_IMAGE.into();
    });
    world.run_for(20_000);
    assert_eq!(world.serving_count(web, 1), 1);
}

#[test]
fn scale_down_removes_gated_tasks_first() {
    let (mut world, web) = world_with_policy(2, UpdatePolicy::default());
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    world.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas: 1 });
    world.run_planner();
    let removed = world.tasks(web).into_iter().filter(|task| task.desired == DesiredState::Remove);
    assert_eq!(removed.map(|task| task.slot).max(), Some(1));
}

#[test]
fn placement_update_completes_despite_unplaceable_slot() {
    let (mut world, web) = world_with_policy(2, UpdatePolicy::default());
    let nodes: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    nodes.into_iter().for_each(|node| world.set_availability(node, NodeAvailability::Pause));
    world.exit_task(world.slot_task(web, 2).id, ObservedState::Lost);
    world.run_for(1_000);
    world.update_service(web, |spec| {
        spec.task.placement.constraints =
            vec!["node.labels.absent!=1".parse().expect("a constraint")];
    });
    world.run_for(20_000);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}
