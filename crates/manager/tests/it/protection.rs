//! Second copies, snapshots and backups, as users ask for them.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::dispatcher::v1 as dispatcher;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;

use crate::harness::{Cluster, eventually, refusal, spec};
use crate::volumes::with_volume;

fn protected(protection: Option<types::VolumeProtection>) -> Option<types::VolumeSpec> {
    Some(types::VolumeSpec { size_bytes: 200 << 20, protection, ..Default::default() })
}

fn copies(copies: u32, snapshots: Option<u32>) -> Option<types::VolumeProtection> {
    Some(types::VolumeProtection { copies, snapshots, ..Default::default() })
}

fn creation(protection: Option<types::VolumeProtection>) -> control::CreateVolumeRequest {
    let spec = protected(protection);
    control::CreateVolumeRequest { name: "data".into(), spec, ..Default::default() }
}

fn target(to: &str) -> control::UpdateDataSettingsRequest {
    control::UpdateDataSettingsRequest { backup_to: Some(to.into()), ..Default::default() }
}

#[track_caller]
fn assert_refused((code, message): (Code, String), expected: Code, words: &str) {
    assert!(code == expected && message.contains(words), "{code:?}: {message}");
}

#[tokio::test]
async fn an_update_keeps_the_protection_that_it_does_not_name() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    control.create_volume(creation(copies(2, Some(5)))).await.unwrap();
    for (asked, kept) in [
        // As programs of earlier releases send it.
        (None, copies(2, Some(5))),
        (copies(0, Some(0)), copies(2, Some(0))),
        (copies(1, Some(0)), None),
        (copies(0, Some(0)), None),
    ] {
        let request = control::UpdateVolumeRequest { name: "data".into(), spec: protected(asked) };
        control.update_volume(request).await.unwrap();
        let listed = control.list_volumes(control::ListVolumesRequest::default()).await.unwrap();
        assert_eq!(listed.into_inner().volumes[0].spec, protected(kept));
    }
}

#[tokio::test]
async fn backups_need_a_place_and_their_key_never_changes() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let regular = types::VolumeProtection { backup_every_ms: 60_000, ..Default::default() };
    let regular = creation(Some(regular));
    let refused = refusal(control.create_volume(regular.clone()).await);
    assert_refused(refused, Code::InvalidField, "--backup-to");
    let ask = control::GetBackupKeyRequest {};
    assert_refused(refusal(control.get_backup_key(ask).await), Code::NotNow, "--backup-to");
    let refused = refusal(control.update_data_settings(target("backups")).await);
    assert_refused(refused, Code::InvalidField, "backup_to");

    let refused = refusal(control.update_data_settings(target("/var/tmp/backups")).await);
    assert_refused(refused, Code::InvalidField, "backups in /var/tmp would be lost");

    // No manager can write there.
    control.update_data_settings(target("/dev/null/one")).await.unwrap();
    let key = control.get_backup_key(ask).await.unwrap().into_inner();
    control.create_volume(regular).await.unwrap();
    let refused = refusal(control.update_data_settings(target("")).await);
    assert_refused(refused, Code::InvalidField, "turn those off first");
    control.update_data_settings(target("/dev/null/other")).await.unwrap();
    assert_eq!(control.get_backup_key(ask).await.unwrap().into_inner(), key);
}

#[tokio::test]
async fn what_cannot_be_done_for_a_part_is_refused_with_what_can() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    control.create_volume(creation(copies(2, None))).await.unwrap();
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    let service = control.create_service(request).await.unwrap().into_inner();
    home.run(1).await;

    let takeover = control::TakeOverVolumeRequest { volume: "data".into(), ..Default::default() };
    let refused = refusal(control.take_over_volume(takeover.clone()).await);
    assert_refused(refused, Code::NotNow, "data/1 has no second copy");
    let mut other = two.ready(&cluster.managers[0]).await;
    other.until("the second copy", |known| !known.volume_work.hold.is_empty()).await;
    let refused = refusal(control.take_over_volume(takeover).await);
    assert_refused(refused, Code::NotNow, "worker-1, which is not down");

    let backup = control::BackUpVolumeRequest { volume: "data".into(), ..Default::default() };
    assert_refused(refusal(control.back_up_volume(backup).await), Code::NotNow, "--backup-to");
    control.update_data_settings(target("/dev/null/backups")).await.unwrap();
    let stored = |id: &str, method: &str| {
        let (id, method) = (id.to_owned(), method.to_owned());
        Some(Source::Backup(control::Backup { id, method, ..Default::default() }))
    };
    for (source, code, words) in [
        (None, Code::InvalidField, "`source`"),
        (stored("latest", "snapshot"), Code::InvalidField, "`backup.id`"),
        (stored("00ff00ff", "dump"), Code::InvalidField, "`restore_command`"),
        (Some(Source::Snapshot(7)), Code::NotFound, "7 of data/1"),
        (Some(Source::SetAside(7)), Code::NotFound, "data/1~7"),
    ] {
        let request =
            control::RestoreVolumeRequest { volume: "data".into(), source, ..Default::default() };
        assert_refused(refusal(control.restore_volume(request).await), code, words);
    }
    let aside =
        control::RemoveSetAsideRequest { volume: "data".into(), part: "1".into(), number: 7 };
    assert_refused(refusal(control.remove_set_aside(aside).await), Code::NotFound, "data/1~7");
    // As clusterctl 0.3.0 sends it.
    let reset = control::ResetVolumeRequest { volume: "data".into(), part: "1~7".into() };
    assert_refused(refusal(control.reset_volume(reset).await), Code::NotFound, "set-aside data");
    let back = control::RollBackDataRequest { id: service.id, ..Default::default() };
    assert_refused(
        refusal(control.roll_back_data(back).await),
        Code::NotNow,
        "no earlier revision",
    );
}

#[tokio::test]
async fn replacement_of_a_second_copy_is_forecast_and_listed() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    control.create_volume(creation(copies(2, None))).await.unwrap();
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    control.create_service(request).await.unwrap();
    home.run(1).await;
    let mut second = two.ready(&cluster.managers[0]).await;
    second.until("the second copy", |known| !known.volume_work.hold.is_empty()).await;
    // A copy without data would be replaced at once.
    home.until("the order to ship", |known| !known.volume_work.ship.is_empty()).await;
    let (ticket, current) =
        (home.heard.volume_work.ship[0].ticket, dispatcher::shipped_part::State::Current);
    let shipped =
        vec![dispatcher::ShippedPart { ticket, state: current.into(), ..Default::default() }];
    home.send(Item::VolumeReport(dispatcher::VolumeReport { shipped, ..Default::default() })).await;
    home.until("the current copy", |known| {
        known.volume_work.ship.iter().flat_map(|it| &it.known).any(|it| it.state() == current)
    })
    .await;
    let three = cluster.worker("worker-3").await;
    let mut third = three.ready(&cluster.managers[0]).await;

    let request = control::GetNodeRequest { node: "worker-2".into(), stale: false };
    let node = control.get_node(request).await.unwrap().into_inner().node.unwrap();
    let drain = control::UpdateNodeRequest {
        id: node.id,
        version: node.version,
        availability: "drain".into(),
        ..Default::default()
    };
    let change = Some(control::forecast_request::Change::Node(drain.clone()));
    let request = control::ForecastRequest { change, then: Vec::new() };
    // The third worker may have its session before the state records it as ready.
    let second_copies = crate::harness::eventually("a node for the replacement", async || {
        let copies = control.forecast(request.clone()).await.unwrap().into_inner().second_copies;
        copies.iter().all(|copy| !copy.to_node_name.is_empty()).then_some(copies)
    })
    .await;
    let expected = control::SecondCopyMove {
        part: "data/1".into(),
        from_node_name: "worker-2".into(),
        to_node_name: "worker-3".into(),
    };
    assert_eq!(second_copies, [expected]);

    control.update_node(drain).await.unwrap();
    third.until("the replacement", |known| !known.volume_work.hold.is_empty()).await;
    let listed = control.list_volumes(control::ListVolumesRequest::default()).await.unwrap();
    let part = listed.into_inner().volumes.remove(0).parts.remove(0);
    assert_eq!(part.replacement.unwrap().node, "worker-3");
}

#[tokio::test]
async fn running_task_leaves_its_port_while_it_reads_a_dump() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    control.update_data_settings(target("/dev/null/backups")).await.unwrap();
    let published = types::ServiceSpec { ports: spec("db", 1, 5432).ports, ..with_volume() };
    let request = control::CreateServiceRequest { spec: Some(published), ..Default::default() };
    let id = control.create_service(request).await.unwrap().into_inner().id;
    home.run(1).await;
    home.until("the backend", |known| known.backends.get(&id).is_some_and(|it| it.len() == 1))
        .await;
    let running = control::GetServiceRequest { service: id.clone(), ..Default::default() };
    let counted = control.get_service(running.clone()).await.unwrap().into_inner();
    assert_eq!(counted.service.unwrap().running, 1);

    let (backup_id, method) = ("00ff00ff".to_owned(), "dump".to_owned());
    let dump = control::Backup { id: backup_id, method, ..Default::default() };
    let request = control::RestoreVolumeRequest {
        volume: "data".into(),
        source: Some(Source::Backup(dump)),
        restore_command: "read".into(),
        ..Default::default()
    };
    let ticket = control.restore_volume(request.clone()).await.unwrap().into_inner().ticket;
    home.until("the withdrawal", |known| known.backends[&id].is_empty()).await;
    home.until("the order", |known| !known.volume_work.restore.is_empty()).await;
    home.until("the isolation", |known| known.volume_work.isolate.len() == 1).await;
    let counted = control.get_service(running).await.unwrap().into_inner();
    assert_eq!(counted.service.unwrap().running, 0);
    let listed = control.list_tasks(control::ListTasksRequest::default()).await.unwrap();
    let task = listed.into_inner().tasks.remove(0);
    assert!(!task.ready && task.message.contains("until data/1 is restored"), "{task:?}");

    let finished = vec![dispatcher::FinishedWork { ticket, ..Default::default() }];
    home.send(Item::VolumeReport(dispatcher::VolumeReport { finished, ..Default::default() }))
        .await;
    home.until("the backend again", |known| known.backends[&id].len() == 1).await;
    home.until("the end of the isolation", |known| known.volume_work.isolate.is_empty()).await;

    let cancel = control::CancelRestoreRequest { volume: "data".into(), part: String::new() };
    let refused = refusal(control.cancel_restore(cancel.clone()).await);
    assert_refused(refused, Code::NotNow, "data/1 is not being restored");
    control.restore_volume(request).await.unwrap();
    home.until("the second withdrawal", |known| known.backends[&id].is_empty()).await;
    let cancelled = control.cancel_restore(cancel).await.unwrap().into_inner();
    assert_eq!((cancelled.parts, cancelled.warnings.len()), (vec!["data/1".to_owned()], 1));
    home.until("the end of the restore", |known| {
        let work = &known.volume_work;
        known.backends[&id].len() == 1 && work.restore.is_empty() && work.isolate.is_empty()
    })
    .await;
}

#[tokio::test]
async fn volumes_that_need_btrfs_are_refused_where_no_worker_has_it() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let mut red_hat = cluster.worker("worker-1").await;
    red_hat.lacks_btrfs = true;
    let mut home = red_hat.ready(&cluster.managers[0]).await;
    let refused = refusal(control.create_volume(creation(copies(2, None))).await);
    assert_refused(refused, Code::NotNow, "no worker can use btrfs");
    let mut spec = with_volume();
    let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
    container.mounts[0].volume = protected(copies(1, Some(3)));
    let request = control::CreateServiceRequest { spec: Some(spec), ..Default::default() };
    let refused = refusal(control.create_service(request).await);
    assert_refused(refused, Code::NotNow, "no worker can use btrfs");

    control.create_volume(creation(None)).await.unwrap();
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    control.create_service(request).await.unwrap();
    home.run(1).await;
    let debian = cluster.worker("worker-2").await;
    let _session = debian.ready(&cluster.managers[0]).await;
    let update =
        control::UpdateVolumeRequest { name: "data".into(), spec: protected(copies(2, None)) };
    let refused = refusal(control.update_volume(update).await);
    assert_refused(refused, Code::NotNow, "on worker-1, which cannot use btrfs");
}

#[tokio::test]
async fn node_removal_names_data_with_a_second_copy_separately() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    control.create_volume(creation(copies(2, None))).await.unwrap();
    // The task's other volume has no second copy, which prevents a takeover.
    let mut wanted = with_volume();
    let mounts = &mut wanted.task.as_mut().unwrap().container.as_mut().unwrap().mounts;
    mounts.push(types::Mount {
        source: "logs".into(),
        target: "/logs".into(),
        ..mounts[0].clone()
    });
    let request = control::CreateServiceRequest { spec: Some(wanted), ..Default::default() };
    control.create_service(request).await.unwrap();
    home.run(1).await;
    let _second = two.ready(&cluster.managers[0]).await;
    home.until("the order to ship", |known| !known.volume_work.ship.is_empty()).await;
    let (ticket, current) =
        (home.heard.volume_work.ship[0].ticket, dispatcher::shipped_part::State::Current);
    let shipped =
        vec![dispatcher::ShippedPart { ticket, state: current.into(), ..Default::default() }];
    home.send(Item::VolumeReport(dispatcher::VolumeReport { shipped, ..Default::default() })).await;
    home.until("the current copy", |known| {
        known.volume_work.ship.iter().flat_map(|it| &it.known).any(|it| it.state() == current)
    })
    .await;
    drop(home);
    let message = eventually("the node to be down", async || {
        let request = control::RemoveNodeRequest { node: "worker-1".into(), force: false };
        let (code, message) = refusal(control.remove_node(request).await);
        (code == Code::HasData).then_some(message)
    })
    .await;
    let expected =
        "has the only copy of logs/1; it is the home of data/1 (current second copy on worker-2";
    assert!(message.contains(expected), "{message}");
}
