//! A change of the backup target.

use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as dispatcher;
use cluster_pb::dispatcher::v1::worker_message::Item;

use crate::harness::Cluster;
use crate::volumes::with_volume;

/// No manager can write to these paths.
const FIRST: &str = "/dev/null/first";
const SECOND: &str = "/dev/null/second";

fn target(to: &str) -> control::UpdateDataSettingsRequest {
    control::UpdateDataSettingsRequest { backup_to: Some(to.into()), ..Default::default() }
}

#[tokio::test]
async fn part_with_a_manual_backup_at_the_former_target_outlives_its_node() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let worker = cluster.worker("worker-1").await;
    let mut home = worker.ready(&cluster.managers[0]).await;
    control.update_data_settings(target(FIRST)).await.unwrap();
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    control.create_service(request).await.unwrap();
    home.run(1).await;

    let request = control::BackUpVolumeRequest { volume: "data".into(), ..Default::default() };
    let ticket = control.back_up_volume(request).await.unwrap().into_inner().ticket;
    home.until("the order", |known| !known.volume_work.back_up.is_empty()).await;
    let (id, method) = ("00ff00ff".to_owned(), "in-use".to_owned());
    let backup = Some(control::Backup { id, method, ..Default::default() });
    let finished = vec![dispatcher::FinishedWork { ticket, backup, ..Default::default() }];
    home.send(Item::VolumeReport(dispatcher::VolumeReport { finished, ..Default::default() }))
        .await;
    home.until("the end of the backup", |known| known.volume_work.back_up.is_empty()).await;

    control.update_data_settings(target(SECOND)).await.unwrap();
    let request = control::RemoveNodeRequest { node: "worker-1".into(), force: true };
    control.remove_node(request).await.unwrap();
    let listed = control.list_volumes(control::ListVolumesRequest::default()).await.unwrap();
    let parts = listed.into_inner().volumes.remove(0).parts;
    assert!(parts.iter().any(|part| part.lost && part.former_backup_target == FIRST), "{parts:?}");
}
