//! Explanations, as people read them.

use cluster_model::ClusterVersion;
use cluster_model::network::{DEFAULT, NetworkSpec};
use cluster_model::node::Encryption;
use cluster_model::{
    Availability, Command, DrainPolicy, NetworkId, NodeId, NodeSpec, Observed, TaskId,
};
use cluster_planner::explain;

use crate::world::{MIB, World, spec};

#[test]
fn a_pending_task_names_obstacles_examples_and_what_would_help() {
    let mut world = World::with_nodes(7);
    for node in 1..=6 {
        world.label(NodeId(node), "rack", "b");
    }
    world.label(NodeId(7), "rack", "a");
    world.join(NodeId(7), 300 * MIB);
    let mut web = spec("web", 1);
    web.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    web.task.reservations.memory_bytes = 500 * MIB;
    let web = world.create(1, web);
    world.settle();
    let task = world.holder(web, 1).id;
    let said = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        said.verdict,
        "pending: no suitable node: 6 nodes do not meet constraint node.labels.rack==a; \
         1 node has insufficient memory (wants 500 MiB, 300 MiB free)"
    );
    assert_eq!(said.obstacles.len(), 2);
    assert_eq!((said.obstacles[0].count, said.obstacles[0].examples.len()), (6, 5));
    assert_eq!(said.obstacles[1].examples, ["node-7"]);
    assert_eq!(
        said.remedies,
        [
            "label a node: clusterctl node update --label-add rack=a NODE",
            "lower --reserve-memory to at most 300 MiB",
            "add a node: `clusterctl cluster token --role worker` prints how",
        ]
    );
}

#[test]
fn a_spec_that_older_workers_do_not_understand_waits_for_a_newer_one() {
    let mut world = World::with_nodes(2);
    for node in [NodeId(1), NodeId(2)] {
        let mut description = world.state.node(node).expect("known").description.clone();
        description.worker.version = ClusterVersion(0);
        let (description, at_ms) = (Box::new(description), world.now_ms);
        world.apply(Command::NodeReady { id: node, description, at_ms }).expect("ready");
    }
    let mut web = spec("web", 1);
    web.task.container.options.init = true;
    let web = world.create(1, web);
    world.settle();
    let task = world.holder(web, 1).id;
    let said = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        said.verdict,
        "pending: no suitable node: 2 nodes run an older release, which does not know all options of \
         this container"
    );
    assert_eq!(said.remedies[0], "upgrade the worker of node-1");

    let mut description = world.state.node(NodeId(2)).expect("known").description.clone();
    description.worker.version = ClusterVersion::CURRENT;
    let (description, at_ms) = (Box::new(description), world.now_ms);
    world.apply(Command::NodeReady { id: NodeId(2), description, at_ms }).expect("ready");
    world.settle();
    assert_eq!(world.holder(web, 1).node, Some(NodeId(2)));
}

#[test]
fn a_task_of_an_encrypted_network_waits_for_a_node_that_encrypts() {
    let mut world = World::with_nodes(2);
    let network = NetworkSpec { name: DEFAULT.into(), encrypted: Some(true), ..Default::default() };
    let create = Command::CreateNetwork {
        id: NetworkId(1),
        spec: network,
        pool: "10.192.0.0/10".parse().expect("a range"),
        at_ms: world.now_ms,
    };
    world.apply(create).expect("created");
    let web = world.create(1, spec("web", 1));
    world.settle();
    let task = world.holder(web, 1).id;
    let said = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        said.verdict,
        "pending: no suitable node: 2 nodes lack WireGuard, which encrypted networks need"
    );
    assert!(said.remedies[0].starts_with("install WireGuard on node-1 "), "{said:?}");

    let mut description = world.state.node(NodeId(2)).expect("known").description.clone();
    let public_key = "ab".repeat(32);
    description.worker.encryption = Some(Encryption { public_key, by_kernel: false });
    let (description, at_ms) = (Box::new(description), world.now_ms);
    world.apply(Command::NodeReady { id: NodeId(2), description, at_ms }).expect("ready");
    world.settle();
    assert_eq!(world.holder(web, 1).node, Some(NodeId(2)));
}

#[test]
fn a_placed_task_is_compared_with_the_next_best_node() {
    let mut world = World::with_nodes(3);
    let web = world.create(1, spec("web", 2));
    world.settle();
    let task = world.holder(web, 1).id;
    let said = explain::task(&world.state, task, world.now_ms);
    assert_eq!(
        said.verdict,
        "on node-1, chosen from 3 suitable nodes: as good as node-3, and first by id"
    );
    let mut other = spec("other", 2);
    other.task.placement.constraints = vec!["node.hostname==node-1".parse().expect("parses")];
    world.create(2, other);
    world.settle();
    let said = explain::task(&world.state, task, world.now_ms);
    assert!(
        said.verdict.contains("node-3 would be chosen now: fewest tasks (0; node-1 has 2)"),
        "{said:?}"
    );
    world.availability(NodeId(3), Availability::Pause);
    let said = explain::task(&world.state, task, world.now_ms);
    assert!(said.verdict.contains("fewest tasks of the service (0; node-2 has 1)"), "{said:?}");
    assert_eq!(said.obstacles[0].why, "paused");
    let said = explain::task(&world.state, TaskId(1), world.now_ms);
    assert!(said.verdict.contains("no such task"));
}

#[test]
fn a_crash_loop_shows_as_such() {
    let mut world = World::with_nodes(1);
    let web = world.create(1, spec("web", 1));
    for _ in 0..4 {
        world.settle_through_waits();
        let task = world.holder(web, 1).id;
        world.ends(task, Observed::Failed);
        world.plan();
    }
    let task = world.holder(web, 1).id;
    let said = explain::task(&world.state, task, world.now_ms);
    assert!(said.verdict.contains("crash loop: restarted 4 times in a row"), "{said:?}");
    assert!(
        said.verdict.contains("starts in 5 s") || said.verdict.contains("starts in 4 s"),
        "{said:?}"
    );
}

#[test]
fn a_drain_says_what_it_waits_for() {
    let mut world = World::with_nodes(2);
    let web = world.create(1, spec("web", 4));
    world.settle();
    let node = world.holder(web, 1).node.expect("placed");
    let deadline_at_ms = Some(world.now_ms + 60_000);
    let spec = NodeSpec {
        availability: Availability::Drain,
        drain: DrainPolicy { deadline_at_ms, force: false },
        ..NodeSpec::default()
    };
    let version = world.state.node(node).expect("known").version;
    let command =
        cluster_model::Command::UpdateNode { id: node, version, spec, at_ms: world.now_ms };
    world.apply(command).expect("updated");
    world.plan();
    let mut said = explain::drain(&world.state, node, world.now_ms);
    said.sort();
    assert_eq!(
        said,
        [
            "web.1 goes on until it is ready on node-2, where it is assigned, at most 60 s more",
            "web.3 goes on until slot 1 has moved, 1 at a time, at most 60 s more",
        ]
    );
    world.settle();
    assert!(explain::drain(&world.state, node, world.now_ms).is_empty());
}

#[test]
fn a_restart_is_recommended_where_it_spreads_the_tasks() {
    let mut world = World::with_nodes(2);
    world.availability(NodeId(2), Availability::Pause);
    let web = world.create(1, spec("web", 4));
    world.settle();
    world.availability(NodeId(2), Availability::Active);
    let remedies = |world: &World| -> Vec<String> {
        let tasks = world.holders(web).into_iter();
        tasks.flat_map(|task| explain::task(&world.state, task.id, world.now_ms).remedies).collect()
    };
    assert_eq!(remedies(&world), ["place its tasks anew: clusterctl service restart web"; 4]);
    world.update(web, |spec| spec.task.force_update += 1);
    world.settle_through_waits();
    assert_eq!(world.spread(web), [2, 2]);
    assert!(remedies(&world).is_empty());
}

#[test]
fn nobody_is_sent_where_the_tasks_do_not_start() {
    let mut world = World::with_nodes(2);
    let web = world.create(1, spec("web", 1));
    world.plan();
    let task = world.holder(web, 1);
    let (id, first) = (task.id, task.node);
    world.ends(id, Observed::Rejected);
    world.settle_through_waits();
    let task = world.holder(web, 1);
    assert_ne!(task.node, first);
    let said = explain::task(&world.state, task.id, world.now_ms);
    assert!(
        said.verdict.contains("on the other suitable nodes its tasks did not start"),
        "{said:?}"
    );
}
