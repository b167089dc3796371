//! Tests of the `driver_opts` keys that configure volume protection.

use cluster_pb::control::v1::{CreateServiceRequest, UpdateVolumeRequest, Volume, VolumePart};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};

use super::{WEB, deployed_specs, run};
use crate::testing::fake::ManagerScript;

fn compose_file(options: &str) -> String {
    format!("{WEB}    volumes: ['db:/data']\nvolumes: {{db: {{driver_opts: {{{options}}}}}}}\n")
}

/// Returns a script with a plain directory volume whose backups were configured manually.
fn with_existing_volume() -> ManagerScript {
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
    ManagerScript { volumes: vec![volume], ..ManagerScript::default() }
}

#[test]
fn new_volume_spec_is_sent_with_its_service() {
    let spec =
        deployed_specs(&compose_file("copies: 2, max_loss: 10s, backup-keep: '7d,4w'")).remove(0);
    let volume = spec.task.unwrap().container.unwrap().mounts.remove(0).volume.unwrap();
    let protection = volume.protection.unwrap();
    assert_eq!(
        (protection.copies, protection.max_loss_ms, protection.backup_keep.as_str()),
        (2, 10_000, "7d,4w")
    );
    assert!(volume.options.is_empty());
    let (output, _manager) =
        run(ManagerScript::default(), &compose_file("max-loss: 0"), &["deploy"]);
    assert!(
        output.err.contains("compose.yaml:6: volumes.db.driver_opts.max-loss"),
        "{}",
        output.err
    );
}

#[test]
fn deploy_updates_only_keys_in_the_file() {
    let (output, manager) =
        run(with_existing_volume(), &compose_file("copies: 2, size: 1G"), &["deploy", "--detach"]);
    assert!(
        output.code == 0 && output.err.contains("notice: shop_db/1 is converted"),
        "{}",
        output.err
    );
    let spec = manager.received::<UpdateVolumeRequest>().remove(0).spec.unwrap();
    let protection = spec.protection.unwrap();
    assert_eq!(
        (spec.size_bytes, protection.copies, protection.backup_every_ms),
        (1 << 30, 2, 3_600_000)
    );
    let service = manager.received::<CreateServiceRequest>().remove(0).spec.unwrap();
    let mount_spec = service.task.unwrap().container.unwrap().mounts.remove(0).volume.unwrap();
    assert_eq!((mount_spec.size_bytes, mount_spec.protection), (0, None));
}

#[test]
fn manual_settings_are_preserved() {
    for options in ["", "backup-every: 60m"] {
        let (output, manager) =
            run(with_existing_volume(), &compose_file(options), &["deploy", "--detach"]);
        assert_eq!(
            (output.code, manager.received::<UpdateVolumeRequest>().len()),
            (0, 0),
            "{}",
            output.err
        );
    }
}

#[test]
fn diff_and_dry_run_show_change_without_applying_it() {
    for args in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (output, manager) =
            run(with_existing_volume(), &compose_file("backup-every: 'off'"), args);
        let row = output
            .out
            .lines()
            .find(|line| line.contains("shop_db") && line.contains("backup-every"));
        let cells: Vec<&str> = row.expect(&output.out).split_whitespace().collect();
        assert!(cells.ends_with(&["backup-every", "1h", "off"]), "{}", output.out);
        assert!(manager.received::<UpdateVolumeRequest>().is_empty());
    }
}
