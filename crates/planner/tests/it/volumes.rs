//! Services with named volumes: a slot runs where its data is, or waits.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::spec::{Attachment, Mode, Mount, MountKind, Order, ServiceSpec, UpdatePolicy};
use cluster_model::volume::PartName;
use cluster_model::{Availability, Command, NodeId, Observed, ServiceId};

use crate::holdings::equip;
use crate::world::{MIB, World, spec};

fn with_volume(name: &str, replicas: u32, volume: &str) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    let kind = MountKind::Volume { name: volume.into() };
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    spec
}

/// The nodes of the running tasks, in the order of their slots.
fn nodes(world: &World, service: ServiceId) -> Vec<Option<NodeId>> {
    let mut running = world.running(service);
    running.sort_by_key(|task| task.slot);
    running.iter().map(|task| task.node).collect()
}

#[test]
fn updates_leave_a_slot_with_its_data() {
    let mut world = World::with_nodes(5);
    let db = world.create(1, with_volume("db", 3, "data"));
    world.settle();
    let homes = nodes(&world, db);
    assert_eq!(homes.len(), 3);
    for round in 1..=3 {
        world.update(db, |spec| spec.task.force_update = round);
        world.settle();
        assert_eq!(nodes(&world, db), homes, "round {round}");
    }
}

#[test]
fn a_slot_waits_for_its_node_and_says_so() {
    let mut world = World::with_nodes(3);
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db)[0].expect("placed");
    world.cut_off(home);
    world.advance(60_000);
    world.settle();
    let waiting = world.holders(db);
    assert_eq!((waiting.len(), waiting[0].node), (1, None));
    let why = waiting[0].status.details.message.clone().expect("said");
    let name = &world.state.node(home).expect("known").name;
    assert!(why.contains(&format!("the data of volume data is on {name}")), "{why}");
    assert!(why.contains("down"), "{why}");
    world.join(home, 1 << 30);
    world.settle();
    assert_eq!(nodes(&world, db), [Some(home)]);
}

#[test]
fn a_service_that_comes_back_finds_its_data() {
    let mut world = World::with_nodes(4);
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db);
    world.apply(Command::RemoveService { id: db, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    // The home is the fullest node by now.
    let filler = world.create(2, spec("filler", 9));
    world.settle();
    assert_eq!(world.running(filler).len(), 9);
    let db = world.create(3, with_volume("db", 1, "data"));
    let backup = world.create(4, with_volume("backup", 1, "data"));
    world.settle();
    assert_eq!(nodes(&world, db), home);
    assert_eq!(nodes(&world, backup), home, "another service goes where the data is");
}

#[test]
fn a_drain_takes_the_data_along() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 2, "data"));
    world.settle();
    let before = nodes(&world, db);
    world.availability(before[0].expect("placed"), Availability::Drain);
    world.settle();
    let after = nodes(&world, db);
    assert_eq!((after.len(), after[1]), (2, before[1]));
    assert_ne!(after[0], before[0]);
    assert_eq!(world.state.discards().count(), 0, "nothing is left behind");
    // Nobody else can take them: they stay.
    for node in after.iter().flatten() {
        world.availability(*node, Availability::Drain);
    }
    world.settle();
    assert_eq!(nodes(&world, db), after);
    world.availability(after[0].expect("placed"), Availability::Active);
    world.settle();
    let both = nodes(&world, db);
    assert_eq!(both, [after[0], after[0]], "the other one's data came along");
}

#[test]
fn a_task_goes_on_while_its_data_does_not_get_away() {
    let mut world = World::with_nodes(2);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db)[0].expect("placed");
    world.disks.cut_off = true;
    world.availability(home, Availability::Drain);
    for _ in 0..5 {
        world.settle();
        assert_eq!(nodes(&world, db), [Some(home)]);
        let waits = cluster_planner::explain::drain(&world.state, home, world.now_ms);
        assert!(waits.iter().any(|line| line.contains("once more: no way")), "{waits:?}");
        let wake_ms = world.wake_at_ms.expect("it is tried again");
        world.advance(wake_ms.saturating_sub(world.now_ms));
    }
    world.disks.cut_off = false;
    world.settle_through_waits();
    assert!(nodes(&world, db)[0].is_some_and(|node| node != home));
    assert!(cluster_planner::explain::drain(&world.state, home, world.now_ms).is_empty());
}

#[test]
fn a_drain_says_what_keeps_data_from_other_nodes() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    world.label(NodeId(2), "disk", "ssd");
    let mut spec = with_volume("db", 1, "data");
    spec.task.placement.constraints = vec!["node.labels.disk==ssd".parse().expect("parses")];
    let db = world.create(1, spec);
    world.settle();
    world.availability(NodeId(2), Availability::Drain);
    world.settle();
    assert_eq!(nodes(&world, db), [Some(NodeId(2))]);
    let waits = cluster_planner::explain::drain(&world.state, NodeId(2), world.now_ms);
    let why = "2 nodes do not meet constraint node.labels.disk==ssd; 1 node drained; the data of volume data is on \
               node-2";
    assert!(waits[0].contains(why), "{waits:?}");
}

/// By hand, data goes neither from where nobody can copy it nor to where it would not stay.
#[test]
fn volumes_are_not_moved_in_vain() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db)[0].expect("placed");
    let others: Vec<NodeId> =
        world.state.nodes().map(|node| node.id).filter(|id| *id != home).collect();
    let part = world.state.volume("data").expect("made").parts.keys().next().copied().expect("one");
    let move_to = |world: &mut World, to| {
        let (volume, ticket, at_ms) = ("data".to_owned(), 7, world.now_ms);
        world.apply(Command::MovePart { volume, part, to: Some(to), ticket, at_ms })
    };
    world.availability(others[0], Availability::Drain);
    let refused = move_to(&mut world, others[0]).unwrap_err().to_string();
    assert!(refused.contains("drained"), "{refused}");
    world.cut_off(home);
    world.advance(60_000);
    world.settle();
    let refused = move_to(&mut world, others[1]).unwrap_err().to_string();
    assert!(refused.contains("is down"), "{refused}");
}

/// Whichever of the two nodes goes, the data stays at home, and whoever moved it is told why.
#[test]
fn a_move_ends_with_one_of_its_nodes() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db)[0].expect("placed");
    let other = world.state.nodes().map(|node| node.id).find(|id| *id != home).expect("another");
    let part = |world: &World| {
        let volume = world.state.volume("data").expect("made");
        volume.parts.iter().next().map(|(name, part)| (*name, part.clone())).expect("one")
    };
    for (ticket, gone) in [(7, other), (8, home)] {
        let (volume, to, at_ms) = ("data".to_owned(), Some(other), world.now_ms);
        let (part_name, _) = part(&world);
        let moving = Command::MovePart { volume, part: part_name, to, ticket, at_ms };
        world.apply(moving).expect("it begins");
        world.cut_off(gone);
        world.settle();
        assert!(part(&world).1.transfer.is_some(), "it may come back in time");
        world.advance(60_000);
        let (_, kept) = part(&world);
        let why = kept.trouble.expect("told").message;
        let name = &world.state.node(gone).expect("known").name;
        assert!(why.contains(&format!("{name} went down")), "{why}");
        assert_eq!((kept.home, kept.transfer), (home, None));
        world.join(gone, 1 << 30);
        world.settle();
        assert_eq!(nodes(&world, db), [Some(home)], "its task goes on there");
        assert_eq!(world.state.discards().count(), 0, "nothing is left of the copy");
    }
}

#[test]
fn two_tasks_never_write_the_same_data() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let mut spec = with_volume("db", 2, "data");
    spec.update = UpdatePolicy { order: Order::StartFirst, canary: 1, ..spec.update };
    let db = world.create(1, spec);
    world.settle();
    world.update(db, |spec| spec.task.force_update = 1);
    for _ in 0..100 {
        world.plan();
        world.agents();
        for slot in [1, 2] {
            let tasks = world.state.tasks_of_slot(db, slot);
            let running = tasks.filter(|task| task.status.state == Observed::Running).count();
            assert!(running <= 1, "{running} tasks run in slot {slot}");
        }
    }
    world.settle_through_waits();
    assert_eq!(world.serving(db, 2), 2, "it does not wait for a promotion");
}

#[test]
fn a_drain_does_not_lead_to_an_empty_folder() {
    let mut world = World::with_nodes(2);
    let db = world.create(1, with_volume("db", 1, "data"));
    world.settle();
    let home = nodes(&world, db);
    world.availability(home[0].expect("placed"), Availability::Drain);
    world.settle();
    assert_eq!(nodes(&world, db), home);
    world.availability(home[0].expect("placed"), Availability::Active);
    world.settle();
    assert_eq!(nodes(&world, db), home);
}

/// During an upgrade: older workers would mix the data of slots up.
#[test]
fn data_goes_where_the_worker_keeps_parts_apart() {
    let mut world = World::with_nodes(2);
    equip(&mut world, NodeId(1), |node| node.worker.version = ClusterVersion::V0_1);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 2, "data"));
    world.settle();
    assert_eq!(nodes(&world, db), [Some(NodeId(2)); 2]);
}

fn in_network_of(name: &str, owner: &str) -> ServiceSpec {
    let mut spec = with_volume(name, 1, "media");
    let network = Attachment { network: format!("service:{owner}"), aliases: Vec::new() };
    spec.task.container.options.networks = vec![network];
    spec
}

/// As a home media server has it: the program that downloads is in the network of a VPN, and shares a folder with
/// others.
#[test]
fn whose_network_is_used_comes_to_the_data() {
    let mut world = World::with_nodes(3);
    world.create_volume("media");
    let reader = world.create(1, with_volume("reader", 1, "media"));
    let vpn = world.create(2, spec("vpn", 1));
    world.settle();
    let home = nodes(&world, reader);
    let first = world.holder(vpn, 1).id;
    assert_ne!(nodes(&world, vpn), home);
    let loader = world.create(3, in_network_of("loader", "vpn"));
    for _ in 0..20 {
        world.plan();
        assert!(!world.running(vpn).is_empty(), "it goes on until it runs there");
        world.agents();
    }
    world.settle();
    assert_eq!((nodes(&world, vpn), nodes(&world, loader)), (home.clone(), home));
    assert_ne!(world.holder(vpn, 1).id, first);
    assert_eq!(world.holders(vpn).len(), 1);
}

#[test]
fn whose_network_others_use_stays_and_the_way_out_is_told() {
    let mut world = World::with_nodes(3);
    world.create_volume("media");
    let reader = world.create(1, with_volume("reader", 1, "media"));
    let vpn = world.create(2, spec("vpn", 1));
    let mut other = in_network_of("other", "vpn");
    other.task.container.mounts.clear();
    world.settle();
    world.create(3, other);
    world.settle();
    let before = nodes(&world, vpn);
    let loader = world.create(4, in_network_of("loader", "vpn"));
    world.settle();
    assert_eq!((nodes(&world, vpn), nodes(&world, loader)), (before, vec![]));
    let home = nodes(&world, reader)[0].expect("placed");
    let home = &world.state.node(home).expect("known").name;
    let said = world.holder(loader, 1).status.details.message.clone().expect("said");
    let way = format!("the constraint node.hostname=={home} brings vpn there");
    assert!(said.ends_with(&way), "{said}");
}

#[test]
fn volumes_with_a_size_go_where_the_disk_has_room() {
    let mut world = World::with_nodes(3);
    for node in 1..=3 {
        let mut description = world.state.node(NodeId(node)).expect("known").description.clone();
        description.worker.volume_capacity_bytes = Some(100 << 30);
        let (id, at_ms) = (NodeId(node), world.now_ms);
        world.apply(Command::NodeReady { id, description: Box::new(description), at_ms }).unwrap();
    }
    world.create_volume_of("data", 60 << 30);
    let db = world.create(1, with_volume("db", 4, "data"));
    world.settle();
    let mut homes = nodes(&world, db);
    homes.sort_unstable();
    homes.dedup();
    assert_eq!((world.running(db).len(), homes.len()), (3, 3), "one for each node");
    let waiting = world.holders(db).into_iter().find(|task| task.node.is_none()).expect("waits");
    let why = waiting.status.details.message.clone().expect("said");
    assert!(why.contains("no room on the disk"), "{why}");
}

#[test]
fn services_that_begin_together_share_one_place() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let mut job = with_volume("job", 1, "data");
    job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    let all = [
        world.create(1, with_volume("api", 1, "data")),
        world.create(2, job),
        world.create(3, with_volume("web", 1, "data")),
    ];
    world.settle();
    let nodes: BTreeSet<_> =
        all.iter().flat_map(|id| world.tasks(*id)).map(|task| task.node).collect();
    assert_eq!(nodes.len(), 1, "{nodes:?}");
}

#[test]
fn a_slot_with_data_gets_its_node_before_one_that_may_go_anywhere() {
    let mut world = World::with_nodes(2);
    let mut all = with_volume("db", 2, "data");
    all.task.reservations.memory_bytes = 600 << 20;
    let db = world.create(1, all.clone());
    world.settle();
    let [Some(first), Some(second)] = nodes(&world, db)[..] else { panic!("two nodes") };
    world.apply(Command::RemoveService { id: db, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    // The first slot's data is lost, and the next best node for it is the second's home.
    world.apply(Command::RemoveNode { id: first, force: true, at_ms: world.now_ms }).unwrap();
    world.join(NodeId(3), 1 << 30);
    let db = world.create(2, all);
    world.settle();
    assert_eq!(nodes(&world, db), [Some(NodeId(3)), Some(second)]);
}

/// What a service has is also what its tasks still have of older revisions.
#[test]
fn whoever_shares_data_is_looked_at_when_it_moves() {
    let mut world = World::with_nodes(2);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 1, "data"));
    let backup = world.create(2, with_volume("backup", 1, "data"));
    let web = world.create(3, spec("web", 1));
    world.settle();
    world.update(backup, |spec| spec.task.container.mounts.clear());
    let before = world.state.clone();
    world.update(db, |spec| spec.task.force_update = 1);
    let concerned = |world: &World| {
        let changes = world.state.changes(&before);
        cluster_planner::concerned(&before, &world.state, &changes)
    };
    assert_eq!(concerned(&world), BTreeSet::from([db, backup]));
    world.scale(web, 2);
    assert_eq!(concerned(&world), BTreeSet::from([db, backup, web]));
}

/// Data on its way takes room already: the tasks come after it.
#[test]
fn a_drain_spreads_what_it_moves() {
    let mut world = World::with_nodes(3);
    let home = world.state.nodes().next().expect("there").id;
    for other in world.state.nodes().map(|node| node.id).skip(1).collect::<Vec<_>>() {
        world.availability(other, Availability::Pause);
    }
    let mut services = Vec::new();
    for number in 1..=4 {
        let name = format!("data{number}");
        world.create_volume(&name);
        let mut spec = with_volume(&format!("db{number}"), 1, &name);
        spec.task.reservations.memory_bytes = 250 * MIB;
        services.push(world.create(number, spec));
    }
    world.settle();
    for other in world.state.nodes().map(|node| node.id).skip(1).collect::<Vec<_>>() {
        world.availability(other, Availability::Active);
    }
    world.availability(home, Availability::Drain);
    world.settle();
    let mut homes: Vec<_> = services.iter().flat_map(|id| nodes(&world, *id)).collect();
    homes.sort_unstable();
    homes.dedup();
    assert_eq!((homes.len(), homes.contains(&Some(home))), (2, false), "{homes:?}");
    assert!(services.iter().all(|id| world.running(*id).len() == 1));
}

#[test]
fn a_part_that_moves_stops_all_who_have_it() {
    let mut world = World::with_nodes(3);
    world.create_volume("data");
    let first = world.create(1, with_volume("first", 2, "data"));
    world.settle();
    // Its third slot begins with another one's part, and would get its own once the first service is gone.
    let second = world.create(2, with_volume("second", 3, "data"));
    world.settle();
    world.apply(Command::RemoveService { id: first, at_ms: world.now_ms, version: None }).unwrap();
    world.settle();
    let home = world.holder(second, 1).node.expect("placed");
    assert_eq!(world.holder(second, 3).node, Some(home));
    let to = (1..=3).map(NodeId).find(|node| *node != home);
    let (volume, part, ticket, at_ms) = ("data".into(), PartName::Slot(1), 7, world.now_ms);
    world.apply(Command::MovePart { volume, part, to, ticket, at_ms }).unwrap();
    world.settle();
    assert_eq!(world.state.transfers().count(), 0, "it has arrived");
    assert_eq!((world.holder(second, 1).node, world.running(second).len()), (to, 3));
}

/// Also while the last changes of one replica's data travel, which no node can take before.
#[test]
fn replicas_with_data_leave_one_after_the_other() {
    let mut world = World::with_nodes(2);
    let ids: Vec<_> = world.state.nodes().map(|node| node.id).collect();
    world.availability(ids[1], Availability::Pause);
    world.create_volume("data");
    let db = world.create(1, with_volume("db", 3, "data"));
    world.settle();
    world.availability(ids[1], Availability::Active);
    world.availability(ids[0], Availability::Drain);
    for _ in 0..200 {
        world.plan();
        let serving = world.tasks(db).iter().filter(|task| task.serves()).count();
        assert!(serving >= 2, "{serving} serve");
        world.agents();
    }
    assert_eq!(nodes(&world, db), [Some(ids[1]); 3]);
}
