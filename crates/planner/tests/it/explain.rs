//! Tests of the explanations that users see for tasks and drains.

use cluster_model::ClusterVersion;
use cluster_model::network::{DEFAULT_NETWORK, NetworkSpec};
use cluster_model::node::NodeEncryption;
use cluster_model::{
    Command, DrainPolicy, NetworkId, NodeAvailability, NodeId, NodeSpec, ObservedState, TaskId,
};
use cluster_planner::explain;

use crate::world::{MIB, TestWorld, spec};

#[test]
fn pending_task_lists_obstacles_examples_and_remedies() {
    let mut world = TestWorld::with_nodes(7);
    for node in 1..=6 {
        world.set_label(NodeId(node), "rack", "b");
    }
    world.set_label(NodeId(7), "rack", "a");
    world.join(NodeId(7), 300 * MIB);
    let mut web = spec("web", 1);
    web.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    web.task.reservations.memory_bytes = 500 * MIB;
    let web = world.create(1, web);
    world.settle();
    let task = world.slot_task(web, 1).id;
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        explanation.verdict,
        "pending: no suitable node: 6 nodes do not meet constraint node.labels.rack==a; \
         1 node has insufficient memory (wants 500 MiB, 300 MiB free)"
    );
    assert_eq!(explanation.obstacles.len(), 2);
    assert_eq!((explanation.obstacles[0].count, explanation.obstacles[0].examples.len()), (6, 5));
    assert_eq!(explanation.obstacles[1].examples, ["node-7"]);
    assert_eq!(
        explanation.remedies,
        [
            "label a node: clusterctl node update --label-add rack=a NODE",
            "lower --reserve-memory to at most 300 MiB",
            "add a node: `clusterctl cluster token --role worker` prints how",
        ]
    );
}

#[test]
fn task_with_newer_options_waits_for_upgraded_worker() {
    let mut world = TestWorld::with_nodes(2);
    for node in [NodeId(1), NodeId(2)] {
        let mut description = world.state.node(node).expect("exists").description.clone();
        description.worker.version = ClusterVersion(0);
        let (description, at_ms) = (Box::new(description), world.now_ms);
        world.apply(Command::NodeReady { id: node, description, at_ms }).expect("ready");
    }
    let mut web = spec("web", 1);
    web.task.container.options.init = true;
    let web = world.create(1, web);
    world.settle();
    let task = world.slot_task(web, 1).id;
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        explanation.verdict,
        "pending: no suitable node: 2 nodes run an older release, which does not know all options of \
         this container"
    );
    assert_eq!(explanation.remedies[0], "upgrade the worker of node-1");

    let mut description = world.state.node(NodeId(2)).expect("exists").description.clone();
    description.worker.version = ClusterVersion::CURRENT;
    let (description, at_ms) = (Box::new(description), world.now_ms);
    world.apply(Command::NodeReady { id: NodeId(2), description, at_ms }).expect("ready");
    world.settle();
    assert_eq!(world.slot_task(web, 1).node, Some(NodeId(2)));
}

#[test]
fn task_on_encrypted_network_waits_for_wireguard() {
    let mut world = TestWorld::with_nodes(2);
    let network =
        NetworkSpec { name: DEFAULT_NETWORK.into(), encrypted: Some(true), ..Default::default() };
    let create = Command::CreateNetwork {
        id: NetworkId(1),
        spec: network,
        pool: "10.192.0.0/10".parse().expect("a range"),
        at_ms: world.now_ms,
    };
    world.apply(create).expect("created");
    let web = world.create(1, spec("web", 1));
    world.settle();
    let task = world.slot_task(web, 1).id;
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        explanation.verdict,
        "pending: no suitable node: 2 nodes lack WireGuard, which encrypted networks need"
    );
    assert!(explanation.remedies[0].starts_with("install WireGuard on node-1 "), "{explanation:?}");

    let mut description = world.state.node(NodeId(2)).expect("exists").description.clone();
    let public_key = "ab".repeat(32);
    description.worker.encryption = Some(NodeEncryption { public_key, by_kernel: false });
    let (description, at_ms) = (Box::new(description), world.now_ms);
    world.apply(Command::NodeReady { id: NodeId(2), description, at_ms }).expect("ready");
    world.settle();
    assert_eq!(world.slot_task(web, 1).node, Some(NodeId(2)));
}

#[test]
fn placed_task_is_compared_with_next_best_node() {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", 2));
    world.settle();
    let task = world.slot_task(web, 1).id;
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        explanation.verdict,
        "on node-1, chosen from 3 suitable nodes: as good as node-3, and first by id"
    );
    let mut other = spec("other", 2);
    other.task.placement.constraints = vec!["node.hostname==node-1".parse().expect("parses")];
    world.create(2, other);
    world.settle();
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert!(
        explanation.verdict.contains("node-3 would be chosen now: fewest tasks (0; node-1 has 2)"),
        "{explanation:?}"
    );
    world.set_availability(NodeId(3), NodeAvailability::Pause);
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert!(
        explanation.verdict.contains("fewest tasks of the service (0; node-2 has 1)"),
        "{explanation:?}"
    );
    assert_eq!(explanation.obstacles[0].reason, "paused");
    let explanation = explain::task(&world.state, TaskId(1), world.now_ms);
    assert!(explanation.verdict.contains("no such task"));
}

#[test]
fn crash_loop_is_explained() {
    let mut world = TestWorld::with_nodes(1);
    let web = world.create(1, spec("web", 1));
    for _ in 0..4 {
        world.settle_with_timers();
        let task = world.slot_task(web, 1).id;
        world.exit_task(task, ObservedState::Failed);
        world.run_planner();
    }
    let task = world.slot_task(web, 1).id;
    let explanation = explain::task(&world.state, task, world.now_ms);
    assert!(
        explanation.verdict.contains("crash loop: restarted 4 times in a row"),
        "{explanation:?}"
    );
    assert!(
        explanation.verdict.contains("starts in 5 s")
            || explanation.verdict.contains("starts in 4 s"),
        "{explanation:?}"
    );
}

#[test]
fn drain_explains_its_remaining_tasks() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 4));
    world.settle();
    let node = world.slot_task(web, 1).node.expect("placed");
    let deadline_at_ms = Some(world.now_ms + 60_000);
    let spec = NodeSpec {
        availability: NodeAvailability::Drain,
        drain: DrainPolicy { deadline_at_ms, force: false, keeps_volumes: false },
        ..NodeSpec::default()
    };
    let version = world.state.node(node).expect("exists").version;
    let command =
        cluster_model::Command::UpdateNode { id: node, version, spec, at_ms: world.now_ms };
    world.apply(command).expect("updated");
    world.run_planner();
    let mut explanation = explain::drain(&world.state, node, world.now_ms);
    explanation.sort();
    assert_eq!(
        explanation,
        [
            "web.1 goes on until it is ready on node-2, where it is assigned, at most 60 s more",
            "web.3 goes on until slot 1 has moved, 1 at a time, at most 60 s more",
        ]
    );
    world.settle();
    assert!(explain::drain(&world.state, node, world.now_ms).is_empty());
}

#[test]
fn restart_is_recommended_if_it_rebalances_tasks() {
    let mut world = TestWorld::with_nodes(2);
    world.set_availability(NodeId(2), NodeAvailability::Pause);
    let web = world.create(1, spec("web", 4));
    world.settle();
    world.set_availability(NodeId(2), NodeAvailability::Active);
    let remedies = |world: &TestWorld| -> Vec<String> {
        let tasks = world.slot_tasks(web).into_iter();
        tasks.flat_map(|task| explain::task(&world.state, task.id, world.now_ms).remedies).collect()
    };
    assert_eq!(remedies(&world), ["reschedule its tasks: clusterctl service restart web"; 4]);
    world.update_service(web, |spec| spec.task.force_update += 1);
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(web), [2, 2]);
    assert!(remedies(&world).is_empty());
}

#[test]
fn nodes_that_rejected_the_task_are_not_recommended() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 1));
    world.run_planner();
    let task = world.slot_task(web, 1);
    let (id, rejecting_node) = (task.id, task.node);
    world.exit_task(id, ObservedState::Rejected);
    world.settle_with_timers();
    let task = world.slot_task(web, 1);
    assert_ne!(task.node, rejecting_node);
    let explanation = explain::task(&world.state, task.id, world.now_ms);
    assert!(
        explanation.verdict.contains("on the other suitable nodes its tasks did not start"),
        "{explanation:?}"
    );
}
