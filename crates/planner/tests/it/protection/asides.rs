//! Users remove data that was set aside.

use cluster_model::ClusterVersion;
use cluster_model::volume::change::Earlier;

use super::backups::backed_up;
use super::restores::{files, restore};
use super::*;
use crate::holdings::equip;

#[test]
fn aside_is_removed_unless_a_restore_reads_it_or_its_worker_is_too_old() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let (home, epoch) = (world.part("data").home, world.part("data").epoch);
    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    world.disks.begin_anew();
    world.finish("data", None);
    let number = world.part("data").asides[0].number;
    let remove = |world: &mut World| world.change_part("data", PartChange::RemoveAside { number });

    restore(&mut world, Earlier::Aside(number), false).expect("begun");
    remove(&mut world).expect_err("it is being read");
    world.finish("data", Some("no way"));

    let understands = world.state.node(home).expect("it is there").description.worker.version;
    equip(&mut world, home, |it| it.worker.version = ClusterVersion::V0_3);
    let refusal = remove(&mut world).expect_err("it would keep the data").to_string();
    assert!(refusal.contains("upgrade the worker"), "{refusal}");
    equip(&mut world, home, |it| it.worker.version = understands);

    remove(&mut world).expect("removed");
    let part = world.part("data");
    assert!(part.asides.is_empty() && part.removed_asides == [number]);
    assert!(world.state.discards().any(|(_, copy)| copy.epoch == epoch));
    world.check_discards();
    assert!(matches!(remove(&mut world), Err(Refusal::NotFound { .. })));
}
