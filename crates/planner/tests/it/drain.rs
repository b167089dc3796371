//! Tests of evicting tasks from nodes that are drained or no longer meet a constraint.

use cluster_model::spec::{
    CountOrPercent, DisconnectPolicy, Mount, MountKind, PortSpec, ServiceMode, ServiceSpec,
    UpdateOrder,
};
use cluster_model::task::RescheduleCause;
use cluster_model::{
    Command, DesiredState, DrainPolicy, NodeAvailability, NodeId, NodeSpec, ObservedState,
    RolloutState, ServiceId, Task, TaskId, TaskReason,
};
use cluster_planner::explain;

use crate::world::{
    BAD_IMAGE, CRASH_IMAGE, LEASE_MS, LONG_JOB_IMAGE, TestWorld, UNREADY_IMAGE, spec,
};

fn tasks_on_node(world: &TestWorld, web: ServiceId, node: u64) -> usize {
    world.slot_tasks(web).iter().filter(|task| task.node == Some(NodeId(node))).count()
}

#[test]
fn drain_moves_tasks_one_at_a_time() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 6));
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    for _ in 0..60 {
        world.run_planner();
        assert!(world.serving_tasks(web).len() >= 6, "no task stops before its replacement serves");
        assert!(world.slot_tasks(web).len() <= 7);
        world.step_agents();
    }
    assert_eq!(tasks_on_node(&world, web, 1), 0);
    assert_eq!(world.serving_tasks(web).len(), 6);
    let drain_reason = TaskReason::Reschedule(RescheduleCause::NodeDrained);
    assert_eq!(
        world.serving_tasks(web).iter().filter(|task| task.reason == drain_reason).count(),
        3
    );
    // Reactivating the node does not move tasks back.
    world.set_availability(NodeId(1), NodeAvailability::Active);
    world.settle();
    assert_eq!(tasks_on_node(&world, web, 1), 0);
}

#[test]
fn drain_moves_different_services_in_parallel() {
    let mut world = TestWorld::with_nodes(1);
    let services: Vec<ServiceId> =
        (1..=3).map(|id| world.create(id, spec(&format!("s{id}"), 2))).collect();
    world.settle();
    world.join(NodeId(2), 1 << 30);
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.run_planner();
    for service in services {
        assert_eq!(tasks_on_node(&world, service, 2), 1);
    }
}

/// Returns the IDs of the service's serving tasks.
fn serving_ids(world: &TestWorld, service: ServiceId) -> Vec<TaskId> {
    world.serving_tasks(service).iter().map(|task| task.id).collect()
}

#[test]
fn unplaceable_tasks_stay_and_drain_explains_why() {
    let mut world = TestWorld::with_nodes(1);
    let web = world.create(1, spec("web", 3));
    world.settle();
    let before = serving_ids(&world, web);
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.settle();
    assert_eq!(serving_ids(&world, web), before);
    let explanation = explain::drain(&world.state, NodeId(1), world.now_ms);
    let stays = "stays until another node can take it: no suitable node: 1 node drained; \
                 `clusterctl node drain --force` ends it all the same";
    assert_eq!(explanation, [1, 2, 3].map(|slot| format!("web.{slot} {stays}")));
    // With a deadline, the explanation no longer suggests `--force`.
    let deadline_at_ms = Some(world.now_ms + 5_000);
    drain(
        &mut world,
        NodeId(1),
        DrainPolicy { deadline_at_ms, force: false, keeps_volumes: false },
    );
    world.settle();
    let explanation = explain::drain(&world.state, NodeId(1), world.now_ms).join("\n");
    assert!(
        explanation.contains("; the drain's deadline ends it in 5 s")
            && !explanation.contains("--force")
    );
    // Cancelling the drain leaves no replacement tasks behind.
    world.set_availability(NodeId(1), NodeAvailability::Active);
    world.settle();
    assert_eq!((serving_ids(&world, web), world.slot_tasks(web).len()), (before, 3));
    // A node that joins unblocks the drain.
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.settle();
    world.join(NodeId(2), 1 << 30);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [0, 3]);
}

/// With one replica per node, a replica stops without a replacement as long as enough others run. Nodes are drained one
/// at a time.
#[test]
fn unplaceable_replica_stops_within_the_disruption_budget() {
    let mut world = TestWorld::with_nodes(3);
    let mut web = spec("web", 3);
    web.task.placement.max_per_node = 1;
    let web = world.create(1, web);
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [0, 1, 1]);
    world.set_availability(NodeId(2), NodeAvailability::Drain);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 2, "the second drain waits for the first");
    world.set_availability(NodeId(1), NodeAvailability::Active);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [1, 0, 1]);
}

/// If the image pull fails or the replacement never becomes healthy, the old task keeps serving.
#[test]
fn failing_replacement_keeps_the_old_task_serving() {
    for image in [BAD_IMAGE, UNREADY_IMAGE] {
        let mut world = TestWorld::with_nodes(2);
        world.images_fixed = true;
        let mut web = spec("web", 1);
        web.task.container.image = image.into();
        let web = world.create(1, web);
        world.settle();
        let before = serving_ids(&world, web);
        let old_node = world.slot_task(web, 1).node.expect("placed");
        world.images_fixed = false;
        world.set_availability(old_node, NodeAvailability::Drain);
        for _ in 0..100 {
            world.run_planner();
            // Only the other node's agent runs. The agent of the old task's node has nothing to report.
            world.step_agent(NodeId(3 - old_node.0));
            world.advance_time(2_000);
        }
        assert_eq!(serving_ids(&world, web), before, "{image}");
        let explanation = explain::drain(&world.state, old_node, world.now_ms);
        assert!(
            explanation.len() == 1 && explanation[0].starts_with("web.1 goes on until"),
            "{explanation:?}"
        );
        world.images_fixed = true;
        world.settle_with_timers();
        assert_eq!(
            (tasks_on_node(&world, web, old_node.0), world.serving_tasks(web).len()),
            (0, 1),
            "{image}"
        );
    }
}

#[test]
fn exclusive_task_stops_only_after_replacement_is_prepared() {
    // A database whose files are on a file server that every node has mounted.
    let nas_mount = Mount {
        kind: MountKind::Bind { source: "/mnt/nas/db".into() },
        target: "/data".into(),
        read_only: false,
    };
    let edits: [&dyn Fn(&mut ServiceSpec); 2] =
        [&|web| web.disconnect = DisconnectPolicy::Wait, &|web| {
            web.task.container.mounts = vec![nas_mount.clone()]
        }];
    for edit in edits {
        let mut world = TestWorld::with_nodes(2);
        let mut web = spec("web", 1);
        edit(&mut web);
        let web = world.create(1, web);
        world.settle();
        let old = world.slot_task(web, 1).clone();
        world.set_availability(old.node.expect("placed"), NodeAvailability::Drain);
        let mut was_prepared = false;
        for _ in 0..20 {
            world.run_planner();
            let next =
                world.tasks(web).into_iter().find(|task| task.id != old.id).expect("created");
            was_prepared |= next.status.state == ObservedState::Ready;
            let old = world.state.task(old.id).expect("exists");
            assert!(
                old.is_serving() || was_prepared,
                "stopped before the replacement was prepared: {next:?}"
            );
            let is_running = |task: &&&Task| task.status.state == ObservedState::Running;
            assert!(
                world.tasks(web).iter().filter(is_running).count() <= 1,
                "two tasks run at once"
            );
            world.step_agents();
        }
        assert_eq!(world.serving_tasks(web).len(), 1);
        assert_ne!(world.slot_task(web, 1).id, old.id);
    }
}

/// The constraint of the old revision allows no other node. An update removes that constraint and must complete.
#[test]
fn update_unblocks_drain_of_unplaceable_revision() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut world = TestWorld::with_nodes(2);
        world.set_label(NodeId(1), "rack", "a");
        let mut web = spec("web", 1);
        web.update.order = order;
        web.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
        let web = world.create(1, web);
        world.settle();
        world.set_availability(NodeId(1), NodeAvailability::Drain);
        world.settle();
        assert_eq!(world.serving_count(web, 1), 1);
        world.update_service(web, |spec| {
            spec.task.placement.constraints.clear();
            spec.task.container.image = "web:2".into();
        });
        world.settle_with_timers();
        assert_eq!(
            (tasks_on_node(&world, web, 1), world.serving_count(web, 2)),
            (0, 1),
            "{order:?}"
        );
        assert_eq!(world.rollout(web).state, RolloutState::Completed);
    }
}

#[test]
fn task_move_survives_node_loss_and_leader_change() {
    for lose_old in [true, false] {
        let mut world = TestWorld::with_nodes(3);
        let web = world.create(1, spec("web", 1));
        world.settle();
        let old = world.slot_task(web, 1).clone();
        world.set_availability(old.node.expect("placed"), NodeAvailability::Drain);
        world.run_planner();
        world.change_leader(99);
        let next =
            world.slot_tasks(web).into_iter().find(|task| task.id != old.id).expect("started");
        let lost = if lose_old { old.node } else { next.node };
        world.disconnect(lost.expect("placed"));
        world.advance_time(LEASE_MS + 1);
        world.settle_with_timers();
        assert_eq!((world.serving_tasks(web).len(), world.slot_tasks(web).len()), (1, 1));
        assert_eq!(tasks_on_node(&world, web, old.node.expect("placed").0), 0);
    }
}

#[test]
fn failing_tasks_do_not_block_a_drain() {
    let mut world = TestWorld::with_nodes(2);
    let mut bad = spec("bad", 2);
    bad.task.container.image = CRASH_IMAGE.into();
    let bad = world.create(1, bad);
    for _ in 0..30 {
        world.run_planner();
        world.step_agents();
    }
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    for _ in 0..30 {
        world.run_planner();
        world.step_agents();
    }
    assert_eq!(tasks_on_node(&world, bad, 1), 0);
    assert!(world.state.tasks_of_node(NodeId(1)).all(|task| !task.holds_resources()));
}

#[test]
fn label_change_moves_constrained_tasks() {
    let mut world = TestWorld::with_nodes(2);
    world.set_label(NodeId(1), "rack", "a");
    let mut spec = spec("web", 2);
    spec.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    let web = world.create(1, spec);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [2, 0]);
    world.set_label(NodeId(2), "rack", "a");
    world.set_label(NodeId(1), "rack", "b");
    world.settle();
    assert_eq!(world.tasks_per_node(web), [0, 2]);
    assert_eq!(world.serving_tasks(web).len(), 2);
    let reason = &world.slot_task(web, 1).reason;
    assert_eq!(*reason, TaskReason::Reschedule(RescheduleCause::ConstraintsNotMet));
}

#[test]
fn paused_node_keeps_tasks_and_accepts_none() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 2));
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Pause);
    world.scale(web, 4);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [1, 3]);
}

fn drain(world: &mut TestWorld, id: NodeId, policy: DrainPolicy) {
    let node = world.state.node(id).expect("exists");
    let spec =
        NodeSpec { availability: NodeAvailability::Drain, drain: policy, ..node.spec.clone() };
    let version = node.version;
    let at_ms = world.now_ms;
    world.apply(Command::UpdateNode { id, version, spec, at_ms }).expect("updated");
}

#[test]
fn larger_budget_moves_more_tasks_at_once() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("web", 8);
    spec.max_unavailable = CountOrPercent::Percent(25);
    let web = world.create(1, spec);
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.run_planner();
    assert_eq!((world.serving_tasks(web).len(), world.slot_tasks(web).len()), (8, 10));
    world.update_service(web, |spec| spec.max_unavailable = CountOrPercent::Count(3));
    world.run_planner();
    assert_eq!((world.serving_tasks(web).len(), world.slot_tasks(web).len()), (8, 11));
}

#[test]
fn stuck_replacement_blocks_drain_only_temporarily() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 4));
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.run_planner();
    // No agent runs, so the replacement never starts.
    assert_eq!(world.slot_tasks(web).len(), 5);
    world.advance_time(599_000);
    world.run_planner();
    assert_eq!(world.slot_tasks(web).len(), 5);
    world.advance_time(2_000);
    world.run_planner();
    assert_eq!((world.slot_tasks(web).len(), world.serving_tasks(web).len()), (6, 4));
}

#[test]
fn deadline_or_force_evicts_all_tasks() {
    for force in [false, true] {
        let mut world = TestWorld::with_nodes(2);
        let web = world.create(1, spec("web", 6));
        world.settle();
        let deadline_at_ms = (!force).then_some(world.now_ms + 60_000);
        drain(&mut world, NodeId(1), DrainPolicy { deadline_at_ms, force, keeps_volumes: false });
        world.run_planner();
        if !force {
            assert_eq!(tasks_on_node(&world, web, 1), 3);
            assert_eq!(world.wake_at_ms, deadline_at_ms);
            world.advance_time(60_000);
            world.run_planner();
        }
        assert_eq!(tasks_on_node(&world, web, 1), 0);
        world.settle();
        assert_eq!(world.serving_tasks(web).len(), 6);
    }
}

/// A drain lets running job tasks finish, and reschedules them only when its deadline passes.
#[test]
fn job_tasks_run_until_the_drain_deadline() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("job", 2);
    spec.mode = ServiceMode::ReplicatedJob { completions: 2, max_concurrent: 0 };
    spec.task.container.image = LONG_JOB_IMAGE.into();
    let job = world.create(1, spec);
    world.settle();
    assert_eq!(world.tasks_per_node(job), [1, 1]);
    let deadline_at_ms = Some(world.now_ms + 60_000);
    drain(
        &mut world,
        NodeId(1),
        DrainPolicy { deadline_at_ms, force: false, keeps_volumes: false },
    );
    world.settle();
    assert_eq!(world.tasks_per_node(job), [1, 1], "left to finish");
    world.advance_time(60_000);
    world.settle();
    assert_eq!(world.tasks_per_node(job), [0, 2]);
    assert!(world.serving_tasks(job).iter().all(|task| task.desired == DesiredState::Running));
    let task = world.slot_task(job, 1).id;
    world.exit_task(task, ObservedState::Complete);
}

#[test]
fn drain_before_a_reboot_keeps_only_global_tasks_with_host_ports() {
    let mut world = TestWorld::with_nodes(2);
    world.raise_version();
    let mut specs =
        ["mail", "logs"].map(|name| ServiceSpec { mode: ServiceMode::Global, ..spec(name, 0) });
    specs[0].task.host_ports.push(PortSpec {
        published: 25,
        target: 25,
        protocol: Default::default(),
        source: Default::default(),
    });
    let [mail, logs] = specs;
    let services = [world.create(1, mail), world.create(2, logs)];
    world.settle();
    for (keeps_volumes, expected) in [(true, [1, 0]), (false, [0, 0])] {
        drain(&mut world, NodeId(1), DrainPolicy { keeps_volumes, ..Default::default() });
        world.settle();
        assert_eq!(services.map(|service| tasks_on_node(&world, service, 1)), expected);
        assert_eq!(explain::drain(&world.state, NodeId(1), world.now_ms), [""; 0]);
    }
}
