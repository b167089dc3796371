//! Users cancel restores.

use cluster_model::volume::change::Earlier;
use cluster_model::volume::restoring::Snapshot;

use super::backups::backed_up;
use super::copies::{copied_world, lose_home};
use super::interrupted::{dump, target};
use super::restores::{files, restore};
use super::*;

fn cancel(world: &mut World, volumes: &[&str]) -> Result<Reply, Refusal> {
    let of = |volume: &&str| {
        let restore = world.part(volume).restore.as_ref().expect("it is being restored");
        (world.at(volume), restore.ticket)
    };
    let restores = volumes.iter().map(of).collect();
    world.change(DataChange::CancelRestores { restores })
}

#[test]
fn cancelled_restore_discards_its_copy_and_the_task_starts_on_the_old_data() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let (home, epoch) = (world.part("data").home, world.part("data").epoch);
    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    assert_eq!(world.runs_on(), None);
    let stale = vec![(world.at("data"), 4)];
    world.change(DataChange::CancelRestores { restores: stale }).expect_err("another restore");

    cancel(&mut world, &["data"]).expect("cancelled");
    assert!(world.state.discards().any(|(node, copy)| node == home && copy.epoch > epoch));
    let late = PartChange::Finished { ticket: 5, error: None, backup: None };
    world.change_part("data", late).expect_err("its report counts no more");
    world.protect(1);
    assert_eq!((world.runs_on(), world.part("data").epoch), (Some(home), epoch));
}

#[test]
fn restore_into_an_empty_part_is_not_cancelled_and_the_way_back_works() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let home = lose_home(&mut world);
    restore(&mut world, dump(), true).expect("begun");
    world.protect(2);
    let number = world.part("data").asides[0].number;
    let refusal = cancel(&mut world, &["data"]).expect_err("it would be empty").to_string();
    assert!(refusal.contains(&format!("volume restore data/1~{number}")), "{refusal}");
    world.join(home, 1024 * MIB);
    restore(&mut world, Earlier::Aside(number), false).expect("it replaces the first");
}

#[test]
fn no_restore_of_a_task_is_cancelled_if_one_cannot_be() {
    let mut world = copied_world(3, &["data", "log"]);
    world.change(target("/backups")).expect("set");
    restore(&mut world, files(), false).expect("begun");
    let kept =
        vec![Snapshot { number: 1, at_ms: 1, service: DB, of_revision: 1, before_revision: 2 }];
    world.change_part("log", PartChange::Snapshots { kept, for_room: false }).expect("reported");
    let from = Earlier::Snapshot(1);
    let in_place = PartChange::Restore { from, node: None, home_is_off: false, ticket: 6 };
    world.change_part("log", in_place).expect("begun");
    let refusal = cancel(&mut world, &["data", "log"]).expect_err("in place").to_string();
    assert!(refusal.contains("log/1 is being replaced in one step"), "{refusal}");
    assert!(world.part("data").restore.is_some());
}
