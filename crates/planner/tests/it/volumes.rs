//! Tests of services with named volumes. A slot runs on the home of its part, or stays pending.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::spec::{
    AttachmentSpec, Mount, MountKind, ServiceMode, ServiceSpec, UpdateOrder, UpdatePolicy,
};
use cluster_model::volume::PartName;
use cluster_model::{Command, NodeAvailability, NodeId, ObservedState, ServiceId};

use crate::node_resources::edit_node;
use crate::world::{MIB, TestWorld, spec};

fn spec_with_volume(name: &str, replicas: u32, volume: &str) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    let kind = MountKind::Volume { name: volume.into() };
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    spec
}

/// Returns the nodes of the serving tasks, in slot order.
fn task_nodes(world: &TestWorld, service: ServiceId) -> Vec<Option<NodeId>> {
    let mut running = world.serving_tasks(service);
    running.sort_by_key(|task| task.slot);
    running.iter().map(|task| task.node).collect()
}

#[test]
fn updates_keep_slots_on_their_home_nodes() {
    let mut world = TestWorld::with_nodes(5);
    let db = world.create(1, spec_with_volume("db", 3, "data"));
    world.settle();
    let homes = task_nodes(&world, db);
    assert_eq!(homes.len(), 3);
    for round in 1..=3 {
        world.update_service(db, |spec| spec.task.force_update = round);
        world.settle();
        assert_eq!(task_nodes(&world, db), homes, "round {round}");
    }
}

#[test]
fn slot_waits_for_its_home_and_explains_why() {
    let mut world = TestWorld::with_nodes(3);
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db)[0].expect("placed");
    world.disconnect(home);
    world.advance_time(60_000);
    world.settle();
    let pending = world.slot_task(db, 1);
    assert_eq!(pending.node, None);
    let reason = pending.status.details.message.clone().expect("has a message");
    let home_name = &world.state.node(home).expect("exists").name;
    assert!(reason.contains(&format!("the data of volume data is on {home_name}")), "{reason}");
    assert!(reason.contains("down"), "{reason}");
    world.join(home, 1 << 30);
    world.settle();
    assert_eq!(task_nodes(&world, db), [Some(home)]);
}

#[test]
fn recreated_service_is_placed_with_its_data() {
    let mut world = TestWorld::with_nodes(4);
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db);
    world.apply(Command::RemoveService { id: db, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    // Fill the cluster, so that the home is not the scheduler's first choice.
    let filler = world.create(2, spec("filler", 9));
    world.settle();
    assert_eq!(world.serving_tasks(filler).len(), 9);
    let db = world.create(3, spec_with_volume("db", 1, "data"));
    let backup = world.create(4, spec_with_volume("backup", 1, "data"));
    world.settle();
    assert_eq!(task_nodes(&world, db), home);
    assert_eq!(task_nodes(&world, backup), home, "another service goes where the data is");
}

#[test]
fn drain_moves_volume_data_with_the_task() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 2, "data"));
    world.settle();
    let before = task_nodes(&world, db);
    world.set_availability(before[0].expect("placed"), NodeAvailability::Drain);
    world.settle();
    let after = task_nodes(&world, db);
    assert_eq!((after.len(), after[1]), (2, before[1]));
    assert_ne!(after[0], before[0]);
    // A discard is a leftover copy of a part that its node has yet to delete.
    assert_eq!(world.state.discards().count(), 0, "nothing is left behind");
    // No other node is available, so the tasks stay.
    for node in after.iter().flatten() {
        world.set_availability(*node, NodeAvailability::Drain);
    }
    world.settle();
    assert_eq!(task_nodes(&world, db), after);
    world.set_availability(after[0].expect("placed"), NodeAvailability::Active);
    world.settle();
    let final_nodes = task_nodes(&world, db);
    assert_eq!(final_nodes, [after[0], after[0]], "the second slot's data moved too");
}

#[test]
fn task_keeps_running_while_its_transfer_fails() {
    let mut world = TestWorld::with_nodes(2);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db)[0].expect("placed");
    world.disks.transfers_fail = true;
    world.set_availability(home, NodeAvailability::Drain);
    for _ in 0..5 {
        world.settle();
        assert_eq!(task_nodes(&world, db), [Some(home)]);
        let blockers = cluster_planner::explain::drain(&world.state, home, world.now_ms);
        assert!(blockers.iter().any(|line| line.contains("once more: no way")), "{blockers:?}");
        let wake_ms = world.wake_at_ms.expect("a retry is scheduled");
        world.advance_time(wake_ms.saturating_sub(world.now_ms));
    }
    world.disks.transfers_fail = false;
    world.settle_with_timers();
    assert!(task_nodes(&world, db)[0].is_some_and(|node| node != home));
    assert!(cluster_planner::explain::drain(&world.state, home, world.now_ms).is_empty());
}

#[test]
fn drain_explains_why_data_cannot_move() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    world.set_label(NodeId(2), "disk", "ssd");
    let mut spec = spec_with_volume("db", 1, "data");
    spec.task.placement.constraints = vec!["node.labels.disk==ssd".parse().expect("parses")];
    let db = world.create(1, spec);
    world.settle();
    world.set_availability(NodeId(2), NodeAvailability::Drain);
    world.settle();
    assert_eq!(task_nodes(&world, db), [Some(NodeId(2))]);
    let blockers = cluster_planner::explain::drain(&world.state, NodeId(2), world.now_ms);
    let reason = "2 nodes do not meet constraint node.labels.disk==ssd; 1 node drained; the data of volume data is on \
               node-2";
    assert!(blockers[0].contains(reason), "{blockers:?}");
}

/// A manual move is rejected if the source is down, or if the destination is drained and would not keep the data.
#[test]
fn move_from_down_or_to_drained_node_is_rejected() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db)[0].expect("placed");
    let others: Vec<NodeId> =
        world.state.nodes().map(|node| node.id).filter(|id| *id != home).collect();
    let part =
        world.state.volume("data").expect("created").parts.keys().next().copied().expect("one");
    let move_to = |world: &mut TestWorld, to| {
        // The operation id is an arbitrary id for the move.
        let (volume, operation_id, at_ms) = ("data".to_owned(), 7, world.now_ms);
        world.apply(Command::MovePart { volume, part, to: Some(to), operation_id, at_ms })
    };
    world.set_availability(others[0], NodeAvailability::Drain);
    let error = move_to(&mut world, others[0]).unwrap_err().to_string();
    assert!(error.contains("drained"), "{error}");
    world.disconnect(home);
    world.advance_time(60_000);
    world.settle();
    let error = move_to(&mut world, others[1]).unwrap_err().to_string();
    assert!(error.contains("is down"), "{error}");
}

/// If either node goes down, the data stays on its home and the part records the reason.
#[test]
fn move_fails_when_either_node_goes_down() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db)[0].expect("placed");
    let other = world.state.nodes().map(|node| node.id).find(|id| *id != home).expect("another");
    let first_part = |world: &TestWorld| {
        let volume = world.state.volume("data").expect("created");
        volume.parts.iter().next().map(|(name, part)| (*name, part.clone())).expect("one")
    };
    for (operation_id, lost_node) in [(7, other), (8, home)] {
        let (volume, to, at_ms) = ("data".to_owned(), Some(other), world.now_ms);
        let (part_name, _) = first_part(&world);
        let command = Command::MovePart { volume, part: part_name, to, operation_id, at_ms };
        world.apply(command).expect("the move starts");
        world.disconnect(lost_node);
        world.settle();
        assert!(first_part(&world).1.transfer.is_some(), "the node may return in time");
        world.advance_time(60_000);
        let (_, part) = first_part(&world);
        let reason = part.transfer_failure.expect("has an error").message;
        let lost_name = &world.state.node(lost_node).expect("exists").name;
        assert!(reason.contains(&format!("{lost_name} went down")), "{reason}");
        assert_eq!((part.home, part.transfer), (home, None));
        world.join(lost_node, 1 << 30);
        world.settle();
        assert_eq!(task_nodes(&world, db), [Some(home)], "the task runs on the home again");
        assert_eq!(world.state.discards().count(), 0, "nothing is left of the copy");
    }
}

#[test]
fn two_tasks_never_write_the_same_data() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let mut spec = spec_with_volume("db", 2, "data");
    spec.update = UpdatePolicy { order: UpdateOrder::StartFirst, canary: 1, ..spec.update };
    let db = world.create(1, spec);
    world.settle();
    world.update_service(db, |spec| spec.task.force_update = 1);
    for _ in 0..100 {
        world.run_planner();
        world.step_agents();
        for slot in [1, 2] {
            let tasks = world.state.tasks_of_slot(db, slot);
            let running = tasks.filter(|task| task.status.state == ObservedState::Running).count();
            assert!(running <= 1, "{running} tasks run in slot {slot}");
        }
    }
    world.settle_with_timers();
    assert_eq!(world.serving_count(db, 2), 2, "the update does not wait for a promotion");
}

#[test]
fn drain_never_moves_task_to_an_empty_directory() {
    let mut world = TestWorld::with_nodes(2);
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    world.settle();
    let home = task_nodes(&world, db);
    world.set_availability(home[0].expect("placed"), NodeAvailability::Drain);
    world.settle();
    assert_eq!(task_nodes(&world, db), home);
    world.set_availability(home[0].expect("placed"), NodeAvailability::Active);
    world.settle();
    assert_eq!(task_nodes(&world, db), home);
}

/// This matters during an upgrade: older workers do not keep a separate part for each slot, and would mix up the slots'
/// data.
#[test]
fn parts_are_placed_only_on_workers_that_support_them() {
    let mut world = TestWorld::with_nodes(2);
    edit_node(&mut world, NodeId(1), |node| node.worker.version = ClusterVersion::V0_1);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 2, "data"));
    world.settle();
    assert_eq!(task_nodes(&world, db), [Some(NodeId(2)); 2]);
}

fn spec_in_network_of(name: &str, owner: &str) -> ServiceSpec {
    let mut spec = spec_with_volume(name, 1, "media");
    let network = AttachmentSpec { network: format!("service:{owner}"), aliases: Vec::new() };
    spec.task.container.options.networks = vec![network];
    spec
}

/// A typical media server: the downloader uses the network namespace of a VPN service, and shares a volume with other
/// services.
#[test]
fn network_namespace_owner_moves_to_the_data() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("media");
    let reader = world.create(1, spec_with_volume("reader", 1, "media"));
    let vpn = world.create(2, spec("vpn", 1));
    world.settle();
    let home = task_nodes(&world, reader);
    let first_vpn_task = world.slot_task(vpn, 1).id;
    assert_ne!(task_nodes(&world, vpn), home);
    let downloader = world.create(3, spec_in_network_of("loader", "vpn"));
    for _ in 0..20 {
        world.run_planner();
        assert!(!world.serving_tasks(vpn).is_empty(), "the VPN serves throughout the move");
        world.step_agents();
    }
    world.settle();
    assert_eq!((task_nodes(&world, vpn), task_nodes(&world, downloader)), (home.clone(), home));
    assert_ne!(world.slot_task(vpn, 1).id, first_vpn_task);
    assert_eq!(world.slot_tasks(vpn).len(), 1);
}

#[test]
fn namespace_owner_with_other_users_stays_with_a_hint() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("media");
    let reader = world.create(1, spec_with_volume("reader", 1, "media"));
    let vpn = world.create(2, spec("vpn", 1));
    let mut other = spec_in_network_of("other", "vpn");
    other.task.container.mounts.clear();
    world.settle();
    world.create(3, other);
    world.settle();
    let before = task_nodes(&world, vpn);
    let downloader = world.create(4, spec_in_network_of("loader", "vpn"));
    world.settle();
    assert_eq!((task_nodes(&world, vpn), task_nodes(&world, downloader)), (before, vec![]));
    let home = task_nodes(&world, reader)[0].expect("placed");
    let home_name = &world.state.node(home).expect("exists").name;
    let message =
        world.slot_task(downloader, 1).status.details.message.clone().expect("has a message");
    let remedy = format!("the constraint node.hostname=={home_name} brings vpn there");
    assert!(message.ends_with(&remedy), "{message}");
}

#[test]
fn sized_volumes_are_placed_by_free_disk_space() {
    let mut world = TestWorld::with_nodes(3);
    for node in 1..=3 {
        let mut description = world.state.node(NodeId(node)).expect("exists").description.clone();
        description.worker.volume_capacity_bytes = Some(100 << 30);
        let (id, at_ms) = (NodeId(node), world.now_ms);
        world.apply(Command::NodeReady { id, description: Box::new(description), at_ms }).unwrap();
    }
    world.create_sized_volume("data", 60 << 30);
    let db = world.create(1, spec_with_volume("db", 4, "data"));
    world.settle();
    let mut homes = task_nodes(&world, db);
    homes.sort_unstable();
    homes.dedup();
    assert_eq!((world.serving_tasks(db).len(), homes.len()), (3, 3), "one for each node");
    let pending =
        world.slot_tasks(db).into_iter().find(|task| task.node.is_none()).expect("pending");
    let reason = pending.status.details.message.clone().expect("has a message");
    assert!(reason.contains("no room on the disk"), "{reason}");
}

#[test]
fn services_created_together_share_one_home() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let mut job = spec_with_volume("job", 1, "data");
    job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    let services = [
        world.create(1, spec_with_volume("api", 1, "data")),
        world.create(2, job),
        world.create(3, spec_with_volume("web", 1, "data")),
    ];
    world.settle();
    let nodes: BTreeSet<_> =
        services.iter().flat_map(|id| world.tasks(*id)).map(|task| task.node).collect();
    assert_eq!(nodes.len(), 1, "{nodes:?}");
}

#[test]
fn slots_with_data_are_placed_first() {
    let mut world = TestWorld::with_nodes(2);
    let mut db_spec = spec_with_volume("db", 2, "data");
    db_spec.task.reservations.memory_bytes = 600 << 20;
    let db = world.create(1, db_spec.clone());
    world.settle();
    let [Some(first_home), Some(second_home)] = task_nodes(&world, db)[..] else {
        panic!("two nodes")
    };
    world.apply(Command::RemoveService { id: db, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    // The first slot's data is lost, and the next best node for that slot is the second slot's home.
    world.apply(Command::RemoveNode { id: first_home, force: true, at_ms: world.now_ms }).unwrap();
    world.join(NodeId(3), 1 << 30);
    let db = world.create(2, db_spec);
    world.settle();
    assert_eq!(task_nodes(&world, db), [Some(NodeId(3)), Some(second_home)]);
}

/// A service also uses the volumes that its tasks of older revisions still mount.
#[test]
fn services_sharing_a_volume_are_replanned_together() {
    let mut world = TestWorld::with_nodes(2);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 1, "data"));
    let backup = world.create(2, spec_with_volume("backup", 1, "data"));
    let web = world.create(3, spec("web", 1));
    world.settle();
    world.update_service(backup, |spec| spec.task.container.mounts.clear());
    let before = world.state.clone();
    world.update_service(db, |spec| spec.task.force_update = 1);
    let affected = |world: &TestWorld| {
        let changes = world.state.changes(&before);
        cluster_planner::affected_services(&before, &world.state, &changes)
    };
    assert_eq!(affected(&world), BTreeSet::from([db, backup]));
    world.scale(web, 2);
    assert_eq!(affected(&world), BTreeSet::from([db, backup, web]));
}

/// Data in transit already reserves capacity on its destination for the tasks that will follow.
#[test]
fn drain_spreads_moved_volumes_over_nodes() {
    let mut world = TestWorld::with_nodes(3);
    let home = world.state.nodes().next().expect("exists").id;
    for other in world.state.nodes().map(|node| node.id).skip(1).collect::<Vec<_>>() {
        world.set_availability(other, NodeAvailability::Pause);
    }
    let mut services = Vec::new();
    for number in 1..=4 {
        let name = format!("data{number}");
        world.create_volume(&name);
        let mut spec = spec_with_volume(&format!("db{number}"), 1, &name);
        spec.task.reservations.memory_bytes = 250 * MIB;
        services.push(world.create(number, spec));
    }
    world.settle();
    for other in world.state.nodes().map(|node| node.id).skip(1).collect::<Vec<_>>() {
        world.set_availability(other, NodeAvailability::Active);
    }
    world.set_availability(home, NodeAvailability::Drain);
    world.settle();
    let mut homes: Vec<_> = services.iter().flat_map(|id| task_nodes(&world, *id)).collect();
    homes.sort_unstable();
    homes.dedup();
    assert_eq!((homes.len(), homes.contains(&Some(home))), (2, false), "{homes:?}");
    assert!(services.iter().all(|id| world.serving_tasks(*id).len() == 1));
}

#[test]
fn moving_a_part_stops_all_its_tasks() {
    let mut world = TestWorld::with_nodes(3);
    world.create_volume("data");
    let first = world.create(1, spec_with_volume("first", 2, "data"));
    world.settle();
    // The third slot of `second` initially shares the part of slot 1, and would get its own part once `first` is
    // removed.
    let second = world.create(2, spec_with_volume("second", 3, "data"));
    world.settle();
    world.apply(Command::RemoveService { id: first, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    let home = world.slot_task(second, 1).node.expect("placed");
    assert_eq!(world.slot_task(second, 3).node, Some(home));
    let to = (1..=3).map(NodeId).find(|node| *node != home);
    let (volume, part, operation_id, at_ms) = ("data".into(), PartName::Slot(1), 7, world.now_ms);
    world.apply(Command::MovePart { volume, part, to, operation_id, at_ms }).unwrap();
    world.settle();
    assert_eq!(world.state.transfers().count(), 0, "the move has completed");
    assert_eq!((world.slot_task(second, 1).node, world.serving_tasks(second).len()), (to, 3));
}

/// Replicas move one at a time even during a replica's final data sync, when its replacement cannot be placed on any
/// node yet.
#[test]
fn replicas_with_data_move_one_at_a_time() {
    let mut world = TestWorld::with_nodes(2);
    let nodes: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    world.set_availability(nodes[1], NodeAvailability::Pause);
    world.create_volume("data");
    let db = world.create(1, spec_with_volume("db", 3, "data"));
    world.settle();
    world.set_availability(nodes[1], NodeAvailability::Active);
    world.set_availability(nodes[0], NodeAvailability::Drain);
    for _ in 0..200 {
        world.run_planner();
        let serving = world.tasks(db).iter().filter(|task| task.is_serving()).count();
        assert!(serving >= 2, "{serving} serve");
        world.step_agents();
    }
    assert_eq!(task_nodes(&world, db), [Some(nodes[1]); 3]);
}
