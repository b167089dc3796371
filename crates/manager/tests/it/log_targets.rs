//! Tests of log targets: validation, the configuration that workers receive, and the status that users see.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::CreateLogTargetRequest as CreateRequest;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::types::v1::FileKind;
use cluster_wire::Code;

use crate::harness::{TestCluster, eventually, expect_error};

const SECRET: i32 = FileKind::Secret as i32;

fn target_request(name: &str, url: &str) -> CreateRequest {
    CreateRequest { name: name.into(), url: url.into(), ..CreateRequest::default() }
}

async fn create_secret(cluster: &TestCluster, name: &str, content: &str) {
    let (name, content) = (name.to_owned(), content.into());
    let create = control::CreateFileRequest { kind: SECRET, name, content, ..Default::default() };
    cluster.control(0).create_file(create).await.unwrap();
}

async fn list_targets(cluster: &TestCluster, manager: usize) -> control::ListLogTargetsResponse {
    let request = control::ListLogTargetsRequest::default();
    cluster.control(manager).list_log_targets(request).await.unwrap().into_inner()
}

#[tokio::test]
async fn invalid_targets_are_rejected_without_leaking_credentials() {
    let cluster = TestCluster::new().await;
    let mut control = cluster.control(0);
    create_secret(&cluster, "token", "s3cret").await;
    cluster.create_service("loki", 0, 3100).await;
    let valid_request = || target_request("logs", "loki+https://me:s3cret@logs.example/s3cret");
    let with_secret = |name: &str, create| CreateRequest { header_secret: name.into(), ..create };
    let with_ca = |ca: &str, create| CreateRequest { ca: ca.into(), ..create };
    for (create, expected) in [
        (target_request("logs", "https://me:s3cret@logs.example"), "field `url`: begin with"),
        (target_request("a b", "loki+https://logs.example"), "field `name`"),
        (target_request("logs", "loki+http://loki:9"), "none leads to its port 9"),
        (with_secret("other", valid_request()), "no such secret"),
        (with_secret("token", valid_request()), "has no header in line 1"),
        (with_secret("token", target_request("logs", "syslog+tls://logs.example")), "no headers"),
        (with_ca("s3cret", valid_request()), "in PEM"),
        (with_ca("-----BEGIN PRIVATE KEY-----\ns3cret", valid_request()), "private key"),
        (with_ca("x", target_request("logs", "loki+http://logs.example")), "plain http"),
    ] {
        let (_, message) = expect_error(control.create_log_target(create).await);
        assert!(message.contains(expected) && !message.contains("s3cret"), "{message}");
    }
    control.create_log_target(valid_request()).await.unwrap();
    assert_eq!(expect_error(control.create_log_target(valid_request()).await).0, Code::NameTaken);
    assert!(
        !format!("{:?}{}", list_targets(&cluster, 0).await, cluster.managers[0].read_log())
            .contains("s3cret")
    );
    for number in 1..8 {
        control
            .create_log_target(CreateRequest { name: format!("more-{number}"), ..valid_request() })
            .await
            .unwrap();
    }
    let ninth =
        control.create_log_target(CreateRequest { name: "ninth".into(), ..valid_request() }).await;
    assert!(expect_error(ninth).1.contains("at most 8"));
}

#[tokio::test]
async fn workers_receive_changes_of_target_secret_and_service() {
    let cluster = TestCluster::new().await;
    let mut control = cluster.control(0);
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    create_secret(&cluster, "login", "X-Key: 1").await;
    let loki = cluster.create_service("loki", 0, 3100).await;
    let in_cluster = CreateRequest {
        header_secret: "login".into(),
        ..target_request("a", "loki+http://loki:8080")
    };
    control.create_log_target(in_cluster).await.unwrap();
    control.create_log_target(target_request("b", "otlp+http://127.0.0.1:4318")).await.unwrap();
    session.wait_for("both targets", |view| view.log_targets.len() == 2).await;
    // A `LogOrder` configures one target on a worker. It excludes the logs of the service that implements the target.
    let excluded_services = |order: &pb::LogOrder| order.filter.clone().unwrap().excluded;
    let orders = &session.view.log_targets;
    assert_eq!(
        (orders[0].published_port, excluded_services(&orders[0])),
        (Some(3100), vec!["loki".into()])
    );
    assert_eq!((orders[1].published_port, excluded_services(&orders[1])), (None, vec![]));
    cluster.create_service("collector", 0, 4318).await;
    session
        .wait_for("the collector to be excluded", |view| {
            excluded_services(&view.log_targets[1]) == ["collector"]
        })
        .await;
    let remove = control::RemoveServiceRequest { service: loki, ..Default::default() };
    control.remove_service(remove).await.unwrap();
    session.wait_for("no port", |view| view.log_targets[0].published_port == Some(0)).await;

    let update = |content: &str| control::UpdateFileRequest {
        kind: SECRET,
        name: "login".into(),
        content: content.into(),
        keep_services: false,
    };
    assert!(expect_error(control.update_file(update("2")).await).1.contains("has no header"));
    control.update_file(update("X-Key: 2")).await.unwrap();
    session.wait_for("the new version", |view| view.log_targets[0].headers == b"X-Key: 2").await;
    let remove_secret =
        control::RemoveFileRequest { kind: SECRET, name: "login".into(), ..Default::default() };
    assert!(
        expect_error(control.remove_file(remove_secret.clone()).await).1.contains("log target a")
    );
    let remove_target = control::RemoveLogTargetRequest { name: "a".into() };
    control.remove_log_target(remove_target.clone()).await.unwrap();
    assert_eq!(expect_error(control.remove_log_target(remove_target).await).0, Code::NotFound);
    session.wait_for("one target", |view| view.log_targets.len() == 1).await;
    control.remove_file(remove_secret).await.unwrap();
}

#[tokio::test]
async fn any_manager_aggregates_reports() {
    let cluster = TestCluster::with_managers(3).await;
    cluster
        .control(0)
        .create_log_target(target_request("logs", "loki+https://logs.example"))
        .await
        .unwrap();
    let mut sessions = Vec::new();
    for (manager, error) in [(0, ""), (1, "HTTP 401\n")] {
        let worker = cluster.join_worker(&format!("worker-{manager}")).await;
        let mut session = worker.connect(&cluster.managers[manager]).await;
        session.wait_for("the target", |view| !view.log_targets.is_empty()).await;
        let (id, error) = (session.view.log_targets[0].id, error.to_owned());
        let progress =
            pb::LogProgress { id, error, sent_lines: 10, lost_lines: 3, ..Default::default() };
        session.send(ToManager::LogReport(pb::LogReport { targets: vec![progress] })).await;
        sessions.push(session);
    }
    let status = eventually("both reports", async || {
        let mut listed = list_targets(&cluster, 2).await;
        listed.targets.pop().filter(|row| row.nodes == 2)
    })
    .await;
    assert_eq!((status.sent_lines, status.lost_lines), (20, 6));
    let failing = control::FailingNode { node_name: "worker-1".into(), error: "HTTP 401".into() };
    assert_eq!(status.failing, [failing]);

    sessions.pop().unwrap().stop_heartbeats();
    eventually("one report", async || {
        (list_targets(&cluster, 2).await.targets[0].nodes == 1).then_some(())
    })
    .await;
}
