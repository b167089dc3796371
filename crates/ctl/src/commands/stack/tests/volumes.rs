//! Keys of `driver_opts` that protect volumes.

use cluster_pb::control::v1::{CreateServiceRequest, UpdateVolumeRequest, Volume, VolumePart};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};

use super::{WEB, run, specs};
use crate::testing::fake::Script;

fn text(options: &str) -> String {
    format!("{WEB}    volumes: ['db:/data']\nvolumes: {{db: {{driver_opts: {{{options}}}}}}}\n")
}

/// A folder whose backups were set by hand.
fn present() -> Script {
    let protection =
        VolumeProtection { copies: 1, backup_every_ms: 3_600_000, ..Default::default() };
    let spec = Some(VolumeSpec { protection: Some(protection), ..Default::default() });
    let parts = vec![VolumePart {
        name: "1".into(),
        node: "worker-2".into(),
        tasks: 1,
        ..Default::default()
    }];
    let volume = Volume { name: "shop_db".into(), spec, parts, ..Default::default() };
    Script { volumes: vec![volume], ..Script::default() }
}

#[test]
fn a_new_volume_comes_with_its_service() {
    let spec = specs(&text("copies: 2, max_loss: 10s, backup-keep: '7d,4w'")).remove(0);
    let volume = spec.task.unwrap().container.unwrap().mounts.remove(0).volume.unwrap();
    let set = volume.protection.unwrap();
    assert_eq!((set.copies, set.max_loss_ms, set.backup_keep.as_str()), (2, 10_000, "7d,4w"));
    assert!(volume.options.is_empty());
    let (ran, _manager) = run(Script::default(), &text("max-loss: 0"), &["deploy"]);
    assert!(ran.err.contains("compose.yaml:6: volumes.db.driver_opts.max-loss"), "{}", ran.err);
}

#[test]
fn a_changed_file_updates_the_keys_that_it_has() {
    let (ran, manager) = run(present(), &text("copies: 2, size: 1G"), &["deploy", "--detach"]);
    assert!(ran.code == 0 && ran.err.contains("notice: shop_db/1 is converted"), "{}", ran.err);
    let spec = manager.sent::<UpdateVolumeRequest>().remove(0).spec.unwrap();
    let set = spec.protection.unwrap();
    assert_eq!((spec.size_bytes, set.copies, set.backup_every_ms), (1 << 30, 2, 3_600_000));
    let service = manager.sent::<CreateServiceRequest>().remove(0).spec.unwrap();
    let described = service.task.unwrap().container.unwrap().mounts.remove(0).volume.unwrap();
    assert_eq!((described.size_bytes, described.protection), (0, None));
}

#[test]
fn what_was_set_by_hand_stays() {
    for options in ["", "backup-every: 60m"] {
        let (ran, manager) = run(present(), &text(options), &["deploy", "--detach"]);
        assert_eq!((ran.code, manager.sent::<UpdateVolumeRequest>().len()), (0, 0), "{}", ran.err);
    }
}

#[test]
fn plans_show_the_change_and_make_none() {
    for words in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (ran, manager) = run(present(), &text("backup-every: 'off'"), words);
        let row =
            ran.out.lines().find(|line| line.contains("shop_db") && line.contains("backup-every"));
        let cells: Vec<&str> = row.expect(&ran.out).split_whitespace().collect();
        assert!(cells.ends_with(&["backup-every", "1h", "off"]), "{}", ran.out);
        assert!(manager.sent::<UpdateVolumeRequest>().is_empty());
    }
}
