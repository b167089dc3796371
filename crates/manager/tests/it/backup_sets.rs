//! What a worker is told when a task is stopped for the backup of its two volumes.

use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as dispatcher;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_pb::types::v1 as types;

use crate::harness::Cluster;
use crate::volumes::with_volume;

#[tokio::test]
async fn a_set_is_read_after_its_repositories_were_opened_and_its_task_has_ended() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    // No manager can write there.
    let backup_to = Some("/dev/null/backups".to_owned());
    let settings = control::UpdateDataSettingsRequest { backup_to, ..Default::default() };
    control.update_data_settings(settings).await.unwrap();
    let mut spec = with_volume();
    let mounts = &mut spec.task.as_mut().unwrap().container.as_mut().unwrap().mounts;
    let (backup_stop, backup_every_ms) = (true, 24 * 60 * 60 * 1000);
    let protection =
        Some(types::VolumeProtection { backup_stop, backup_every_ms, ..Default::default() });
    mounts[0].volume = Some(types::VolumeSpec { protection, ..Default::default() });
    mounts.push(types::Mount { source: "log".into(), target: "/log".into(), ..mounts[0].clone() });
    let request = control::CreateServiceRequest { spec: Some(spec), ..Default::default() };
    control.create_service(request).await.unwrap();
    let task = home.run(1).await.remove(0);

    home.until("both repositories", |known| known.volume_work.back_up.len() == 2).await;
    let opening = home.heard.volume_work.back_up.clone();
    assert!(opening.iter().all(|item| item.work() == Work::Open), "{opening:?}");
    assert_eq!(home.heard.desired(&task), Some("running"));
    let finished = opening
        .iter()
        .map(|item| dispatcher::FinishedWork { ticket: item.ticket, ..Default::default() });
    let report = dispatcher::VolumeReport { finished: finished.collect(), ..Default::default() };
    home.send(Item::VolumeReport(report)).await;

    home.until("the task's end", |known| {
        known.desired(&task) == Some("shutdown") && known.volume_work.back_up.is_empty()
    })
    .await;
    home.becomes(&task, "shutdown").await;
    home.until("both backups", |known| known.volume_work.back_up.len() == 2).await;
    for item in &home.heard.volume_work.back_up {
        assert!(item.stopped && item.work() == Work::Backup, "{item:?}");
        assert!(opening.iter().all(|earlier| earlier.ticket != item.ticket));
        assert_eq!(item.set, ["data/1", "log/1"]);
    }
}
