//! Secrets and configs go to the workers whose tasks use them.

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as types;

use crate::harness::{Cluster, spec};

#[tokio::test]
async fn secrets_go_to_workers_whose_tasks_use_them_and_to_no_others() {
    let cluster = Cluster::new().await;
    let kind = i32::from(types::FileKind::Secret);
    let create = control::CreateFileRequest {
        kind,
        name: "key".into(),
        content: b"a\0b".to_vec(),
        ..Default::default()
    };
    cluster.control(0).create_file(create).await.unwrap();
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut busy = one.ready(&cluster.managers[0]).await;
    let mut wanted = spec("web", 1, 0);
    let container = wanted.task.as_mut().unwrap().container.as_mut().unwrap();
    let using = types::FileUse {
        kind,
        name: "key".into(),
        target: "/run/secrets/key".into(),
        ..Default::default()
    };
    let options = types::ContainerOptions { files: vec![using], ..Default::default() };
    container.options = Some(Box::new(options));
    let request = control::CreateServiceRequest { spec: Some(wanted), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    busy.until("the task", |known| !known.assignments.is_empty()).await;
    assert_eq!(busy.heard.files, [b"a\0b"], "it comes before the task");

    let (name, content) = ("key".to_owned(), b"new".to_vec());
    let update = control::UpdateFileRequest { kind, name, content, keep_services: false };
    let updated = cluster.control(0).update_file(update).await.unwrap().into_inner();
    assert_eq!((updated.version, updated.rolling), (2, vec!["web".to_owned()]));
    busy.until("the new version", |known| known.files.last().unwrap() == b"new").await;
    let idle = two.ready(&cluster.managers[0]).await;
    assert!(idle.heard.files.is_empty());
    let read = control::ReadConfigRequest { name: "key".into(), version: 0 };
    cluster.control(0).read_config(read).await.expect_err("nobody reads secrets back");
}
