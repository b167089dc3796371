//! Tests of placement: constraints, spread levels, strategies, affinities, host ports and generic resources. A *spread
//! level* is one label key in `spread_over`, and a *branch* is the set of nodes with the same value for that key.

use cluster_model::node::GenericCapacity;
use cluster_model::spec::{
    Affinity, AffinityTarget, AttachmentSpec, PlacementStrategy, PortSpec, ServiceSpec,
};
use cluster_model::{
    ApplyError, Command, DesiredState, NodeAvailability, NodeId, ObservedState, RolloutAction,
    ServiceId,
};

use crate::node_resources::edit_node;
use crate::world::{MIB, TestWorld, spec};

fn world_with_racks(racks: &[&str]) -> TestWorld {
    let mut world = TestWorld::with_nodes(racks.len() as u64);
    for (node, rack) in (1..).zip(racks) {
        if !rack.is_empty() {
            world.set_label(NodeId(node), "rack", rack);
        }
    }
    world
}

fn spec_spread_over(name: &str, replicas: u32, keys: &[&str]) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.task.placement.spread_over = keys.iter().map(|key| key.parse().expect("a key")).collect();
    spec
}

fn pending_message(world: &TestWorld, service: ServiceId) -> String {
    let pending = world.slot_tasks(service).into_iter().find(|task| task.node.is_none());
    pending
        .expect("a task is pending")
        .status
        .details
        .message
        .as_deref()
        .expect("has a reason")
        .to_owned()
}

#[test]
fn task_is_pending_until_labels_meet_constraints() {
    let mut world = TestWorld::with_nodes(2);
    let mut web = spec("web", 1);
    web.task.placement.constraints = ["node.labels.kernel>=5.4.0", "node.labels.zone in (a, b)"]
        .map(|text| text.parse().expect("parses"))
        .into();
    let web = world.create(1, web);
    world.settle();
    assert_eq!(
        pending_message(&world, web),
        "no suitable node: 2 nodes do not meet constraint node.labels.kernel>=5.4.0"
    );
    world.set_label(NodeId(2), "kernel", "5.15.0-91-generic");
    world.set_label(NodeId(2), "zone", "b");
    world.settle();
    assert_eq!(world.tasks_per_node(web), [0, 1]);
}

#[test]
fn empty_label_exists_and_missing_label_does_not() {
    let mut world = TestWorld::with_nodes(3);
    world.set_label(NodeId(2), "rack", "");
    world.set_label(NodeId(3), "rack", "a");
    // A spread level makes the scheduler rank all nodes. Their labels are read once for both services.
    for (id, rule, expected) in [(1, "exists", [0, 2, 2]), (2, "!exists", [4, 0, 0])] {
        let mut web = spec_spread_over(&format!("web-{id}"), 4, &["node.labels.rack"]);
        let constraint = format!("node.labels.rack {rule}");
        web.task.placement.constraints = vec![constraint.parse().expect("parses")];
        let web = world.create(id, web);
        world.settle();
        assert_eq!(world.tasks_per_node(web), expected, "{rule}");
    }
}

#[test]
fn racks_get_tasks_in_proportion_to_capacity() {
    let mut world = world_with_racks(&["a", "b", "b"]);
    let web = world.create(1, spec_spread_over("web", 4, &["node.labels.rack"]));
    world.settle();
    // The ideal shares are 4/3 and 8/3.
    assert_eq!(world.tasks_per_node(web), [1, 2, 1]);
    world.scale(web, 9);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 3, 3]);
}

#[test]
fn equal_zones_get_equal_task_counts() {
    let mut world = world_with_racks(&["a", "a", "b", "b"]);
    let web = world.create(1, spec_spread_over("web", 10, &["node.labels.rack"]));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 2, 3, 2]);
    // When one zone is lost, all tasks run in the other.
    for node in [1, 2] {
        world.disconnect(NodeId(node));
    }
    world.advance_time(crate::world::LEASE_MS + 1);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [0, 0, 5, 5]);
}

#[test]
fn zone_shares_follow_cpu_capacity() {
    let mut world = world_with_racks(&["a", "b"]);
    edit_node(&mut world, NodeId(1), |node| node.capacity.cpu_nanos = 7_000_000_000);
    edit_node(&mut world, NodeId(2), |node| node.capacity.cpu_nanos = 3_000_000_000);
    let web = world.create(1, spec_spread_over("web", 10, &["node.labels.rack"]));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [7, 3]);
}

#[test]
fn two_level_spread_handles_unlabelled_and_full_branches() {
    let mut world = world_with_racks(&["a", "a", "b", ""]);
    for (node, row) in [(1, "x"), (2, "y"), (3, "x"), (4, "x")] {
        world.set_label(NodeId(node), "row", row);
    }
    let keys = ["node.labels.rack", "node.labels.row"];
    let web = world.create(1, spec_spread_over("web", 4, &keys));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [1, 1, 1, 1]);
    // The unlabelled node is full, so its share goes to the other nodes.
    let mut large = spec_spread_over("large", 8, &keys);
    large.task.reservations.memory_bytes = 256 * MIB;
    world.join(NodeId(4), 200 * MIB);
    let large = world.create(2, large);
    world.settle();
    assert_eq!(world.tasks_per_node(large), [3, 2, 3, 0]);
}

#[test]
fn scale_up_rebalances_without_blocking_other_services() {
    let mut world = world_with_racks(&["a", "b", "b"]);
    for node in [2, 3] {
        world.set_availability(NodeId(node), NodeAvailability::Pause);
    }
    let web = world.create(1, spec_spread_over("web", 9, &["node.labels.rack"]));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [9, 0, 0]);
    for node in [2, 3] {
        world.set_availability(NodeId(node), NodeAvailability::Active);
    }
    let other = world.create(2, spec("other", 1));
    world.scale(web, 15);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [9, 3, 3]);
    assert_eq!(world.serving_tasks(other).len(), 1);
}

#[test]
fn bin_pack_fills_one_node_before_the_next() {
    let mut world = TestWorld::with_nodes(3);
    let mut web = spec("web", 5);
    web.task.reservations.memory_bytes = 300 * MIB;
    web.task.placement.strategy = Some(PlacementStrategy::BinPack);
    let web = world.create(1, web);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 2, 0]);
    // Bin packing picks the fullest node with free capacity, but spread levels take precedence.
    let mut small = spec_spread_over("small", 2, &["node.hostname"]);
    small.task.placement.strategy = Some(PlacementStrategy::BinPack);
    small.task.reservations.memory_bytes = 10 * MIB;
    let small = world.create(2, small);
    world.settle();
    assert_eq!(world.tasks_per_node(small), [1, 1, 0]);
}

#[test]
fn affinities_are_preferences_not_constraints() {
    let mut world = TestWorld::with_nodes(3);
    world.set_label(NodeId(3), "disk", "ssd");
    let mut data = spec("data", 1);
    let ssd = AffinityTarget::Node("node.labels.disk==ssd".parse().expect("parses"));
    data.task.placement.affinities = vec![Affinity { target: ssd, weight: 50 }];
    let data = world.create(1, data);
    world.settle();
    assert_eq!(world.tasks_per_node(data), [0, 0, 1]);
    let data_affinity =
        |weight| vec![Affinity { target: AffinityTarget::Service("data".into()), weight }];
    let mut near = spec("near", 2);
    near.task.placement.affinities = data_affinity(100);
    let near = world.create(2, near);
    let mut far = spec("far", 4);
    far.task.placement.affinities = data_affinity(-1);
    let far = world.create(3, far);
    world.settle();
    assert_eq!(world.tasks_per_node(near), [0, 0, 2]);
    assert_eq!(world.tasks_per_node(far), [2, 2, 0]);
    for node in [1, 2] {
        world.set_availability(NodeId(node), NodeAvailability::Drain);
    }
    world.settle();
    assert_eq!(world.tasks_per_node(far), [0, 0, 4], "an affinity is not a constraint");
}

#[test]
fn self_affinity_colocates_tasks() {
    let mut world = TestWorld::with_nodes(3);
    let own = AffinityTarget::Service("web".into());
    let mut web = spec("web", 4);
    web.task.placement.affinities = vec![Affinity { target: own, weight: 10 }];
    let web = world.create(1, web);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [4, 0, 0]);
}

#[test]
fn max_per_node_is_enforced_and_explained() {
    let mut world = TestWorld::with_nodes(2);
    let mut web = spec("web", 3);
    web.task.placement.max_per_node = 1;
    let web = world.create(1, web);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 2);
    assert_eq!(
        pending_message(&world, web),
        "no suitable node: 2 nodes have the 1 task of the service allowed per node"
    );
    world.join(NodeId(3), 1024 * MIB);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [1, 1, 1]);
    // The old task that is being replaced in the same slot does not count toward the limit.
    world.set_image(web, "web:2");
    world.settle_with_timers();
    let revision = world.state.service(web).expect("exists").revision;
    assert!(world.serving_tasks(web).iter().all(|task| task.revision == revision));
}

#[test]
fn host_port_is_held_until_exit_is_reported() {
    let mut world = TestWorld::with_nodes(2);
    let mut web = spec("web", 3);
    web.task.host_ports = vec![PortSpec::new(8080, 80)];
    let web = world.create(1, web);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 2);
    assert_eq!(
        pending_message(&world, web),
        "no suitable node: 2 nodes have a task on host port 8080"
    );
    world.scale(web, 2);
    world.settle();
    // The next task that needs the port is pending while the previous owner is stopping.
    let mut next = spec("next", 1);
    next.task.host_ports = vec![PortSpec::new(8080, 80)];
    let next = world.create(2, next);
    let stopping = world.slot_task(web, 2);
    let (task, node) = (stopping.id, stopping.node.expect("placed"));
    world.scale(web, 1);
    world.run_planner();
    assert_eq!(world.state.task(task).expect("exists").desired, DesiredState::Remove);
    let name = world.state.node(node).expect("exists").name.clone();
    let expected = format!("waits for room: web.2 on {name} is stopping");
    assert_eq!(pending_message(&world, next), expected);
    world.step_agent(node);
    world.settle();
    assert_eq!(world.slot_task(next, 1).node, Some(node));
}

#[test]
fn mesh_port_and_host_port_conflict() {
    let mut mesh = spec("mesh", 1);
    mesh.ports = vec![PortSpec::new(8080, 80)];
    let mut web = spec("web", 1);
    web.task.host_ports = vec![PortSpec::new(8080, 80)];
    for (first, second) in [(&mesh, &web), (&web, &mesh)] {
        let mut world = TestWorld::with_nodes(2);
        world.create(1, first.clone());
        let (id, at_ms) = (ServiceId(2), world.now_ms);
        let spec = std::sync::Arc::new(second.clone());
        let refused = world.apply(Command::create_service(id, spec, at_ms));
        let taken = ApplyError::PortTaken { port: 8080, service: first.name.clone() };
        assert_eq!(refused, Err(taken));
    }
}

#[test]
fn generic_resources_are_counted_and_assigned_exclusively() {
    let mut world = TestWorld::with_nodes(2);
    edit_node(&mut world, NodeId(1), |node| {
        let names = ["gpu2", "gpu0", "gpu1"].map(str::to_owned).into();
        node.generic.insert("gpu".into(), GenericCapacity::Named(names));
        node.generic.insert("licence".into(), GenericCapacity::Count(4));
    });
    let mut web = spec("web", 3);
    web.task.generic = [("gpu".to_owned(), 1), ("licence".to_owned(), 2)].into();
    let web = world.create(1, web);
    world.settle();
    let names: Vec<_> =
        world.serving_tasks(web).iter().map(|task| task.extras.generic[0].1.clone()).collect();
    assert_eq!(names, [["gpu0"], ["gpu1"]]);
    assert_eq!(
        pending_message(&world, web),
        "no suitable node: 1 node has insufficient gpu (wants 1, 0 free); \
         1 node has insufficient licence (wants 2, 0 free)"
    );
    let task = world.slot_task(web, 1).id;
    world.exit_task(task, ObservedState::Failed);
    world.settle_with_timers();
    let mut names: Vec<_> =
        world.serving_tasks(web).iter().map(|task| task.extras.generic[0].1.clone()).collect();
    names.sort();
    assert_eq!(names, [["gpu0"], ["gpu1"]], "a name is free again when its task has ended");
}

#[test]
fn repeated_failures_penalize_node_for_that_revision_only() {
    let mut world = TestWorld::with_nodes(1);
    let web = world.create(1, spec("web", 5));
    world.settle();
    for slot in 1..=5 {
        let task = world.slot_task(web, slot).id;
        world.exit_task(task, ObservedState::Failed);
    }
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(web), [5], "the only node is used despite the failures");
    world.join(NodeId(2), 1024 * MIB);
    world.scale(web, 12);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [5, 7], "node 1 is avoided although it has fewer tasks");
    let other = world.create(2, spec("other", 4));
    world.scale(other, 6);
    world.settle();
    assert!(world.tasks_per_node(other)[0] >= 3, "{:?}", world.tasks_per_node(other));
    // The penalty expires after five minutes.
    world.advance_time(301_000);
    world.scale(web, 14);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [7, 7]);
}

#[test]
fn pending_tasks_of_two_revisions_are_spread_together() {
    let mut world = world_with_racks(&["a", "b"]);
    world.set_availability(NodeId(1), NodeAvailability::Pause);
    // Load node 2, so that rack `a` wins ties.
    world.create(1, spec("other", 4));
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Active);
    let web = world.create(2, spec_spread_over("web", 4, &["node.labels.rack"]));
    world.settle();
    world.set_image(web, "web:2");
    // The first updated task must serve for the settle time before other slots are updated.
    world.settle();
    world.apply_rollout_action(web, RolloutAction::Pause).expect("paused");
    // Wait, because an early exit would count as a failure of the task's revision.
    world.advance_time(10_000);
    for node in [1, 2] {
        world.set_availability(NodeId(node), NodeAvailability::Pause);
    }
    for task in world.serving_tasks(web).iter().map(|task| task.id).collect::<Vec<_>>() {
        world.exit_task(task, ObservedState::Complete);
    }
    world.settle_with_timers();
    let count_pending = |revision| {
        let tasks = world.slot_tasks(web);
        tasks.iter().filter(|task| task.node.is_none() && task.revision == revision).count()
    };
    assert_eq!((count_pending(1), count_pending(2)), (3, 1));
    for node in [1, 2] {
        world.set_availability(NodeId(node), NodeAvailability::Active);
    }
    world.run_planner();
    assert_eq!(world.tasks_per_node(web), [2, 2]);
}

#[test]
fn later_placement_updates_the_pending_reason() {
    let mut world = TestWorld::with_nodes(1);
    let spec_reserving = |name: &str, cores: u64, memory_mib: u64| {
        let mut spec = spec(name, 1);
        spec.task.reservations.cpu_nanos = cores * 1_000_000_000;
        spec.task.reservations.memory_bytes = memory_mib * MIB;
        spec
    };
    let first = world.create(1, spec_reserving("first", 0, 600));
    world.settle();
    let huge = world.create(2, spec_reserving("huge", 2, 2000));
    world.settle();
    assert!(pending_message(&world, huge).contains("insufficient memory"));
    world.now_ms += 1_000;
    let late = world.create(3, spec_reserving("late", 3, 600));
    world.settle();
    world.scale(first, 0);
    // Each pass asserts that a second pass would find no more changes.
    world.settle();
    assert_eq!(world.serving_tasks(late).len(), 1);
    assert!(pending_message(&world, huge).contains("CPU"), "{}", pending_message(&world, huge));
}

#[test]
fn shared_network_namespace_requires_colocation() {
    let mut world = TestWorld::with_nodes(4);
    let mut app = spec("app", 2);
    app.task.container.options.networks =
        vec![AttachmentSpec { network: "service:way".into(), ..AttachmentSpec::default() }];
    let app = world.create(1, app);
    world.settle();
    let waiting = world.slot_tasks(app);
    let reason = waiting[0].status.details.message.clone().expect("has a message");
    assert!(reason.contains("no container of way, whose network it uses"), "{reason}");
    let owner = world.create(2, spec("way", 1));
    world.settle();
    let owner_node = world.serving_tasks(owner)[0].node;
    let nodes: Vec<_> = world.serving_tasks(app).iter().map(|task| task.node).collect();
    assert_eq!(nodes, [owner_node, owner_node]);
}
