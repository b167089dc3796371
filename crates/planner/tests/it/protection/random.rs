//! Commands, reports and faults in any order: no needed copy is thrown away, and users can end every state.

use cluster_model::volume::change::Earlier;
use cluster_model::volume::copies::Cause;
use cluster_model::volume::restoring::Snapshot;
use cluster_model::{Availability, State};
use proptest::prelude::*;

use super::interrupted::{dump, target};
use super::restores::files;
use super::*;

const NODES: u64 = 4;
const VOLUMES: [&str; 2] = ["data", "log"];

#[derive(Clone, Debug)]
enum Op {
    Wait(u64),
    /// Of the part's home, or else of this node.
    Cut(Option<u64>),
    Join(u64),
    Drain(u64),
    Remove(u64),
    Scale(u32),
    Copies(bool),
    Ship {
        is_late: bool,
        home_failed: bool,
    },
    Ready {
        is_late: bool,
        fails: bool,
    },
    Finish {
        fails: bool,
    },
    TakeOver,
    Move(u64),
    Restore(u8),
    Cancel,
    Reset,
}

fn op() -> impl Strategy<Value = Op> {
    let (node, rarely) = (|| 1..=NODES, || prop::bool::weighted(0.2));
    prop_oneof![
        4 => prop_oneof![Just(4_000), Just(31_000), Just(11 * 60_000)].prop_map(Op::Wait),
        3 => prop::option::of(node()).prop_map(Op::Cut),
        3 => node().prop_map(Op::Join),
        1 => node().prop_map(Op::Drain),
        1 => node().prop_map(Op::Remove),
        1 => (0..=1u32).prop_map(Op::Scale),
        1 => any::<bool>().prop_map(Op::Copies),
        4 => (rarely(), rarely()).prop_map(|(is_late, home_failed)| Op::Ship { is_late, home_failed }),
        4 => (rarely(), rarely()).prop_map(|(is_late, fails)| Op::Ready { is_late, fails }),
        3 => rarely().prop_map(|fails| Op::Finish { fails }),
        2 => Just(Op::TakeOver),
        1 => node().prop_map(Op::Move),
        3 => (0..4u8).prop_map(Op::Restore),
        1 => Just(Op::Cancel),
        1 => Just(Op::Reset),
    ]
}

fn find<'a>(world: &'a World, volume: &str) -> Option<&'a Part> {
    world.state.volume(volume)?.parts.get(&FIRST)
}

/// None where the operation does not apply. Refusals are as good as any other end.
fn step(world: &mut World, volume: &str, op: &Op) -> Option<()> {
    let (part, at_ms, name) = (find(world, volume)?.clone(), world.now_ms, volume.to_owned());
    let ticket = world.log.len() as u64;
    let said = |fails: bool| fails.then(|| "no way".to_owned());
    let of_part = |change| Command::ChangeData {
        change: DataChange::of_part(volume, FIRST, part.epoch, change),
        at_ms,
    };
    let command = match *op {
        Op::Wait(ms) => {
            world.advance(ms);
            return None;
        }
        Op::Cut(node) => {
            world.cut_off(node.map_or(part.home, NodeId));
            world.advance(4_000);
            return None;
        }
        Op::Join(node) => {
            let id = world.state.node(NodeId(node))?.id;
            world.join(id, 1024 * MIB);
            return None;
        }
        Op::Drain(node) => {
            world.availability(NodeId(node), Availability::Drain);
            return None;
        }
        Op::Scale(replicas) => {
            world.scale(DB, replicas);
            return None;
        }
        Op::Remove(node) => Command::RemoveNode { id: NodeId(node), force: true, at_ms },
        Op::Copies(second_copy) => {
            let mut spec = world.state.volume(volume)?.spec.clone();
            spec.protection.second_copy = second_copy;
            Command::UpdateVolume { name, spec }
        }
        Op::Ship { is_late, home_failed } => {
            let ticket = part.second.as_ref().filter(|_| !world.state.is_away(&part))?.ticket;
            let state =
                if is_late { CopyState::Late { as_of_ms: None } } else { CopyState::Current };
            of_part(PartChange::Shipped { ticket, state, trouble: None, home_failed })
        }
        Op::Ready { is_late, fails } => of_part(PartChange::Ready {
            order: part.takeover()?.order,
            is_late,
            error: said(fails),
        }),
        Op::Finish { fails } => {
            // As workers get their orders.
            let restore = part
                .restore
                .iter()
                .filter(|it| it.node.is_some() && it.is_dump() == part.is_held());
            let run = part.backups.run.iter().map(|run| run.ticket);
            let ticket = restore.map(|it| it.ticket).chain(run).next()?;
            of_part(PartChange::Finished {
                ticket,
                error: said(fails),
                backup: (!fails).then(backups::made),
            })
        }
        Op::TakeOver => {
            let parts =
                VOLUMES.iter().filter(|it| find(world, it).is_some()).map(|it| world.at(it));
            let change = DataChange::OrderTakeover {
                parts: parts.collect(),
                cause: Cause::Off,
                accepts_loss: true,
            };
            Command::ChangeData { change, at_ms }
        }
        Op::Move(to) => {
            Command::MovePart { volume: name, part: FIRST, to: Some(NodeId(to)), ticket, at_ms }
        }
        Op::Restore(kind) => {
            let kept = vec![Snapshot {
                number: 1,
                at_ms,
                service: DB,
                of_revision: 1,
                before_revision: 2,
            }];
            world.apply(of_part(PartChange::Snapshots { kept, for_room: false })).ok()?;
            let from = match kind {
                0 => files(),
                1 => dump(),
                2 => Earlier::Snapshot(1),
                _ => Earlier::Aside(part.asides.last()?.number),
            };
            of_part(PartChange::Restore { from, node: None, home_is_off: true, ticket })
        }
        Op::Cancel => {
            let restores = vec![(world.at(volume), part.restore.as_ref()?.ticket)];
            Command::ChangeData { change: DataChange::CancelRestores { restores }, at_ms }
        }
        Op::Reset => Command::ResetPart { volume: name, part: FIRST, at_ms },
    };
    world.apply(command).ok().map(drop)
}

fn check(before: &State, after: &World, volume: &str, op: &Op) {
    let Some(part) = find(after, volume) else { return };
    assert!(
        part.second.iter().all(|it| it.epoch > part.epoch && it.node != part.home),
        "{part:#?}"
    );
    let mut tasks = part.tasks.iter().filter_map(|id| after.state.task(*id));
    assert!(tasks.all(|task| task.node == Some(part.home)), "{part:#?}");
    let is_of_copy = |node| node == part.home || part.second.iter().any(|it| it.node == node);
    assert!(part.backups.run.iter().all(|run| is_of_copy(run.node)), "{part:#?}");
    let Some(old) = before.volume(volume).and_then(|it| it.parts.get(&FIRST)) else { return };
    assert!(old.epoch <= part.epoch, "{old:#?} {part:#?}");
    assert!(old.epoch == part.epoch || old.tasks.is_disjoint(&part.tasks), "{old:#?} {part:#?}");
    let keeps_asides =
        old.asides.iter().all(|it| part.asides.iter().any(|new| new.number == it.number));
    assert!(keeps_asides || matches!(op, Op::Remove(_) | Op::Reset), "{old:#?} {part:#?}");
}

fn run(ops: &[(bool, Op)], volumes: &[&str]) {
    let mut world = World::with_nodes(NODES);
    world.disks.is_unchecked = true;
    world.change(target("/backups")).expect("set");
    for volume in volumes {
        world.protected_volume(volume, Protection { backup_every_ms: 600_000, ..copied() });
    }
    world.create(DB.0, database(1, volumes));
    world.protect(2);
    volumes.iter().for_each(|volume| world.ship(volume, CopyState::Current));
    for (is_first, op) in ops {
        let before = world.state.clone();
        step(&mut world, volumes[if *is_first { 0 } else { volumes.len() - 1 }], op);
        world.protect(1);
        volumes.iter().for_each(|volume| check(&before, &world, volume, op));
    }
    // Nodes that are down stay so. A restore on a new one brings the service back, whatever was under way.
    let new = NodeId(NODES + 1);
    world.join(new, 1024 * MIB);
    world.scale(DB, 1);
    for round in 0..12 {
        for volume in volumes {
            step(&mut world, volume, &Op::Ship { is_late: false, home_failed: false });
            step(&mut world, volume, &Op::Ready { is_late: false, fails: false });
            step(&mut world, volume, &Op::Finish { fails: false });
            if find(&world, volume)
                .is_some_and(|part| (part.home != new || part.is_closed()) && round > 1)
            {
                let (from, node) = (files(), Some(new));
                let restore = PartChange::Restore {
                    from,
                    node,
                    home_is_off: true,
                    ticket: 1_000_000 + round,
                };
                world.change_part(volume, restore).ok();
                world.protect(1);
                step(&mut world, volume, &Op::Finish { fails: false });
            }
        }
        world.advance(31_000);
        world.protect(1);
    }
    let parts: Vec<_> = volumes.iter().map(|volume| find(&world, volume)).collect();
    assert!(world.runs_on().is_some(), "{parts:#?} {:#?}", world.holders(DB));
    world.check_replay();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn whatever_happens_data_is_kept_and_the_service_can_come_back(
        ops in prop::collection::vec((any::<bool>(), op()), 1..40),
        volumes in 1..=VOLUMES.len(),
    ) {
        run(&ops, &VOLUMES[..volumes]);
    }
}
