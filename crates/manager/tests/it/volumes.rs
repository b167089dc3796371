//! Volumes: workers hear which copy a task gets, and what there is to move.

use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as dispatcher;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::worker_message::Item as Said;
use cluster_pb::types::v1 as types;

use crate::harness::{Cluster, spec};

pub fn with_volume() -> types::ServiceSpec {
    let mut wanted = spec("db", 1, 0);
    let container = wanted.task.as_mut().unwrap().container.as_mut().unwrap();
    container.mounts = vec![types::Mount {
        kind: types::mount::Kind::Volume.into(),
        source: "data".into(),
        target: "/data".into(),
        ..Default::default()
    }];
    wanted
}

#[tokio::test]
async fn nobody_goes_back_to_data_that_was_removed() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    // Without tasks an update is over at once.
    let idle = types::ServiceSpec { replicas: 0, ..with_volume() };
    let request = control::CreateServiceRequest { spec: Some(idle), ..Default::default() };
    let created = control.create_service(request).await.unwrap().into_inner();
    let request = control::UpdateServiceRequest {
        id: created.id.clone(),
        version: created.version,
        spec: Some(spec("db", 0, 0)),
        ..Default::default()
    };
    let version = control.update_service(request).await.unwrap().into_inner().version;
    let request = control::RemoveVolumeRequest { name: "data".into() };
    control.remove_volume(request).await.unwrap();
    let back = control::RollBackServiceRequest { id: created.id, version, ..Default::default() };
    let refused = control.roll_back_service(back.clone()).await.unwrap_err();
    assert!(refused.message().contains("gone with its data"), "{refused}");
    let request = control::CreateVolumeRequest { name: "data".into(), ..Default::default() };
    control.create_volume(request).await.unwrap();
    control.roll_back_service(back).await.unwrap();
}

#[tokio::test]
async fn data_moves_while_its_task_goes_on() {
    let cluster = Cluster::new().await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    let request = control::CreateServiceRequest { spec: Some(with_volume()), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    let task = home.run(1).await.remove(0);
    let given = home.heard.assignments[&task].volumes[0].clone();
    let copy = given.copy.expect("a copy of its own");
    assert_eq!((copy.part.as_str(), copy.epoch, given.written, given.alone), ("1", 1, false, true));

    let mut other = two.ready(&cluster.managers[0]).await;
    let request = control::MoveVolumeRequest {
        volume: "data".into(),
        node: "worker-2".into(),
        ..Default::default()
    };
    let moved = cluster.control(0).move_volume(request).await.unwrap().into_inner();
    assert_eq!(moved.part, "data/1");
    home.until("what to send", |known| !known.volume_work.send.is_empty()).await;
    let send = home.heard.volume_work.send[0].clone();
    assert_eq!((send.last, &send.node_id), (false, &two.id));
    other.until("what to take in", |known| !known.volume_work.receive.is_empty()).await;
    let receive = &other.heard.volume_work.receive[0];
    assert_eq!((receive.ticket, &receive.images[..]), (send.ticket, &["web:1".to_owned()][..]));
    home.copied(send.ticket, false).await;
    home.until("the task's end", |known| known.desired(&task) == Some("shutdown")).await;
    assert!(home.heard.volume_work.send.is_empty(), "nothing is copied while it ends");
    home.becomes(&task, "shutdown").await;
    home.until("the last copy", |known| known.volume_work.send.iter().any(|one| one.last)).await;
    assert!(other.heard.assignments.is_empty(), "its data is not there yet");
    home.copied(send.ticket, true).await;
    other.until("the task", |known| !known.assignments.is_empty()).await;
    let given = other.heard.assignments.values().next().unwrap().volumes[0].clone();
    assert_eq!((given.copy, given.written), (send.to, true));
    home.until("what to throw away", |known| !known.volume_work.discard.is_empty()).await;
    assert_eq!(home.heard.volume_work.discard, [copy]);
}

#[tokio::test]
async fn the_volumes_of_a_task_move_and_stay_together() {
    let cluster = Cluster::new().await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    let mut wanted = with_volume();
    let mounts = &mut wanted.task.as_mut().unwrap().container.as_mut().unwrap().mounts;
    mounts.push(types::Mount { source: "log".into(), target: "/log".into(), ..mounts[0].clone() });
    let request = control::CreateServiceRequest { spec: Some(wanted), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    home.run(1).await;
    let _other = two.ready(&cluster.managers[0]).await;
    let request = |volume: &str, node: &str| control::MoveVolumeRequest {
        volume: volume.into(),
        node: node.into(),
        ..Default::default()
    };
    let moved = cluster.control(0).move_volume(request("data", "worker-2")).await.unwrap();
    assert_eq!(moved.into_inner().companions, ["log/1"]);
    home.until("both moves", |known| known.volume_work.send.len() == 2).await;
    cluster.control(0).move_volume(request("log", "worker-2")).await.unwrap();
    cluster.control(0).move_volume(request("log", "")).await.unwrap();
    home.until("the end of both", |known| known.volume_work.send.is_empty()).await;
    // A script that names each volume in turn finds the later ones done.
    for node in ["", "worker-1"] {
        let repeated = cluster.control(0).move_volume(request("data", node)).await.unwrap();
        assert_eq!(repeated.into_inner().home, "worker-1");
    }

    cluster.control(0).move_volume(request("data", "worker-2")).await.unwrap();
    home.until("both moves", |known| known.volume_work.send.len() == 2).await;
    let ticket = home.heard.volume_work.send[0].ticket;
    let copied = vec![dispatcher::CopiedPart { ticket, last: false, error: "disk full".into() }];
    home.send(Said::VolumeReport(dispatcher::VolumeReport { copied, ..Default::default() })).await;
    home.until("the failure of both", |known| known.volume_work.send.is_empty()).await;
}

/// It would stop, and wait for a node.
#[tokio::test]
async fn no_task_is_stopped_for_a_move_that_it_cannot_follow() {
    let cluster = Cluster::new().await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut home = one.ready(&cluster.managers[0]).await;
    let _other = two.ready(&cluster.managers[0]).await;
    let mut wanted = with_volume();
    wanted.task.as_mut().unwrap().constraints = vec!["node.hostname==worker-1".into()];
    let request = control::CreateServiceRequest { spec: Some(wanted), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    home.run(1).await;
    let request = control::MoveVolumeRequest {
        volume: "data".into(),
        node: "worker-2".into(),
        ..Default::default()
    };
    let refused = cluster.control(0).move_volume(request).await.unwrap_err();
    let why = "worker-2 cannot take db.1: it does not meet constraint node.hostname==worker-1";
    assert!(refused.message().contains(why), "{refused}");
    // The only volume of a task cannot have moved along with another.
    for node in ["", "worker-1"] {
        let (volume, node) = ("data".to_owned(), node.to_owned());
        let request = control::MoveVolumeRequest { volume, node, ..Default::default() };
        cluster.control(0).move_volume(request).await.unwrap_err();
    }
}

#[tokio::test]
async fn nodes_say_what_their_data_takes() {
    let cluster = Cluster::new().await;
    let mut one = cluster.worker("worker-1").await;
    one.has_images = true;
    let mut home = one.ready(&cluster.managers[0]).await;
    // Made by the same command, it has the same id.
    let mut wanted = with_volume();
    let mounts = &mut wanted.task.as_mut().unwrap().container.as_mut().unwrap().mounts;
    mounts.push(types::Mount { source: "log".into(), target: "/log".into(), ..mounts[0].clone() });
    let request =
        control::CreateServiceRequest { spec: Some(wanted), keep_tag: true, ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    let task = home.run(1).await.remove(0);
    let copy = home.heard.assignments[&task].volumes[0].copy.clone();
    let part = dispatcher::MeasuredPart {
        copy: copy.clone(),
        used_bytes: Some(3 << 20),
        lacks_room: "the disk is full".into(),
        ..Default::default()
    };
    let reply = dispatcher::ImageReply { parts: vec![part], ..Default::default() };
    let request = control::ListVolumesRequest { measured: true, ..Default::default() };
    let mut control = cluster.control(0);
    let (listed, asked) = tokio::join!(control.list_volumes(request), home.answer(reply));
    let Some(Ask::Measure(wanted)) = asked.ask else { panic!("{asked:?}") };
    assert_eq!(wanted.parts[0].copy, copy);
    let mut volumes = listed.unwrap().into_inner().volumes;
    assert_eq!(volumes[1].parts[0].used_bytes, None);
    let part = volumes.remove(0).parts.remove(0);
    assert_eq!((part.used_bytes, part.lacks_room.as_str()), (Some(3 << 20), "the disk is full"));
    // Nobody else waits for nodes.
    let listed = cluster.control(0).list_volumes(control::ListVolumesRequest::default()).await;
    assert_eq!(listed.unwrap().into_inner().volumes[0].parts[0].used_bytes, None);
}
