//! Tests that secrets and configs are sent to the workers whose tasks use them.

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as types;

use crate::harness::{TestCluster, spec};

#[tokio::test]
async fn secrets_reach_only_workers_that_need_them() {
    let cluster = TestCluster::new().await;
    let kind = i32::from(types::FileKind::Secret);
    let create = control::CreateFileRequest {
        kind,
        name: "key".into(),
        content: b"a\0b".to_vec(),
        ..Default::default()
    };
    cluster.control(0).create_file(create).await.unwrap();
    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let mut busy_session = worker_1.connect(&cluster.managers[0]).await;
    let mut service = spec("web", 1, 0);
    let container = service.task.as_mut().unwrap().container.as_mut().unwrap();
    let file_use = types::FileUse {
        kind,
        name: "key".into(),
        target: "/run/secrets/key".into(),
        ..Default::default()
    };
    let options = types::ContainerOptions { files: vec![file_use], ..Default::default() };
    container.options = Some(Box::new(options));
    let request = control::CreateServiceRequest { spec: Some(service), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    busy_session.wait_for("the task", |view| !view.assignments.is_empty()).await;
    assert_eq!(busy_session.view.files, [b"a\0b"], "the secret arrives before the task");

    let (name, content) = ("key".to_owned(), b"new".to_vec());
    let update = control::UpdateFileRequest { kind, name, content, keep_services: false };
    let updated = cluster.control(0).update_file(update).await.unwrap().into_inner();
    assert_eq!((updated.version, updated.rolling), (2, vec!["web".to_owned()]));
    busy_session.wait_for("the new version", |view| view.files.last().unwrap() == b"new").await;
    let idle_session = worker_2.connect(&cluster.managers[0]).await;
    assert!(idle_session.view.files.is_empty());
    let read = control::ReadConfigRequest { name: "key".into(), version: 0 };
    cluster.control(0).read_config(read).await.expect_err("secrets cannot be read back");
}
