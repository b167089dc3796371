//! Log targets: what is refused, what workers receive, and what users see of their reports.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::CreateLogTargetRequest as Create;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::worker_message::Item as Said;
use cluster_pb::types::v1::FileKind;
use cluster_wire::Code;

use crate::harness::{Cluster, eventually, refusal};
use cluster_model::ClusterVersion;

const SECRET: i32 = FileKind::Secret as i32;

fn target(name: &str, url: &str) -> Create {
    Create { name: name.into(), url: url.into(), ..Create::default() }
}

async fn secret(cluster: &Cluster, name: &str, content: &str) {
    let (name, content) = (name.to_owned(), content.into());
    let create = control::CreateFileRequest { kind: SECRET, name, content, ..Default::default() };
    cluster.control(0).create_file(create).await.unwrap();
}

async fn list(cluster: &Cluster, manager: usize) -> control::ListLogTargetsResponse {
    let request = control::ListLogTargetsRequest::default();
    cluster.control(manager).list_log_targets(request).await.unwrap().into_inner()
}

#[tokio::test]
async fn what_cannot_work_is_refused_without_repeating_credentials() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    secret(&cluster, "token", "s3cret").await;
    cluster.service("loki", 0, 3100).await;
    let good = || target("logs", "loki+https://me:s3cret@logs.example/s3cret");
    let with_secret = |name: &str, create| Create { header_secret: name.into(), ..create };
    let with_ca = |ca: &str, create| Create { ca: ca.into(), ..create };
    for (create, says) in [
        (target("logs", "https://me:s3cret@logs.example"), "field `url`: begin with"),
        (target("a b", "loki+https://logs.example"), "field `name`"),
        (target("logs", "loki+http://loki:9"), "none leads to its port 9"),
        (with_secret("other", good()), "no such secret"),
        (with_secret("token", good()), "has no header in line 1"),
        (with_secret("token", target("logs", "syslog+tls://logs.example")), "no headers"),
        (with_ca("s3cret", good()), "in PEM"),
        (with_ca("-----BEGIN PRIVATE KEY-----\ns3cret", good()), "private key"),
        (with_ca("x", target("logs", "loki+http://logs.example")), "plain http"),
    ] {
        let (_, message) = refusal(control.create_log_target(create).await);
        assert!(message.contains(says) && !message.contains("s3cret"), "{message}");
    }
    control.create_log_target(good()).await.unwrap();
    assert_eq!(refusal(control.create_log_target(good()).await).0, Code::NameTaken);
    assert!(
        !format!("{:?}{}", list(&cluster, 0).await, cluster.managers[0].told()).contains("s3cret")
    );
    for number in 1..8 {
        control
            .create_log_target(Create { name: format!("more-{number}"), ..good() })
            .await
            .unwrap();
    }
    let ninth = control.create_log_target(Create { name: "ninth".into(), ..good() }).await;
    assert!(refusal(ninth).1.contains("at most 8"));
}

#[tokio::test]
async fn workers_follow_a_targets_secret_and_its_service() {
    let cluster = Cluster::new().await;
    let mut control = cluster.control(0);
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[0]).await;
    secret(&cluster, "login", "X-Key: 1").await;
    let loki = cluster.service("loki", 0, 3100).await;
    let inside = Create { header_secret: "login".into(), ..target("a", "loki+http://loki:8080") };
    control.create_log_target(inside).await.unwrap();
    control.create_log_target(target("b", "otlp+http://127.0.0.1:4318")).await.unwrap();
    session.until("both targets", |known| known.log_orders.len() == 2).await;
    let excluded = |order: &pb::LogOrder| order.filter.clone().unwrap().excluded;
    let orders = &session.heard.log_orders;
    assert_eq!((orders[0].published_port, excluded(&orders[0])), (Some(3100), vec!["loki".into()]));
    assert_eq!((orders[1].published_port, excluded(&orders[1])), (None, vec![]));
    cluster.service("collector", 0, 4318).await;
    session.until("its own service", |known| excluded(&known.log_orders[1]) == ["collector"]).await;
    let remove = control::RemoveServiceRequest { service: loki, ..Default::default() };
    control.remove_service(remove).await.unwrap();
    session.until("no port", |known| known.log_orders[0].published_port == Some(0)).await;

    let update = |content: &str| control::UpdateFileRequest {
        kind: SECRET,
        name: "login".into(),
        content: content.into(),
        keep_services: false,
    };
    assert!(refusal(control.update_file(update("2")).await).1.contains("has no header"));
    control.update_file(update("X-Key: 2")).await.unwrap();
    session.until("the new version", |known| known.log_orders[0].headers == b"X-Key: 2").await;
    let remove =
        control::RemoveFileRequest { kind: SECRET, name: "login".into(), ..Default::default() };
    assert!(refusal(control.remove_file(remove.clone()).await).1.contains("log target a"));
    let target = control::RemoveLogTargetRequest { name: "a".into() };
    control.remove_log_target(target.clone()).await.unwrap();
    assert_eq!(refusal(control.remove_log_target(target).await).0, Code::NotFound);
    session.until("one target", |known| known.log_orders.len() == 1).await;
    control.remove_file(remove).await.unwrap();
}

#[tokio::test]
async fn any_manager_adds_up_the_reports_of_all_workers_and_names_older_ones() {
    let cluster = Cluster::of(3).await;
    cluster
        .control(0)
        .create_log_target(target("logs", "loki+https://logs.example"))
        .await
        .unwrap();
    let mut sessions = Vec::new();
    for (manager, error) in [(0, ""), (1, "HTTP 401\n")] {
        let worker = cluster.worker(&format!("worker-{manager}")).await;
        let mut session = worker.ready(&cluster.managers[manager]).await;
        session.until("the target", |known| !known.log_orders.is_empty()).await;
        let (id, error) = (session.heard.log_orders[0].id, error.to_owned());
        let progress =
            pb::LogProgress { id, error, sent_lines: 10, lost_lines: 3, ..Default::default() };
        session.send(Said::LogReport(pb::LogReport { targets: vec![progress] })).await;
        sessions.push(session);
    }
    let mut older = cluster.worker("older").await;
    older.understands = ClusterVersion::V0_2;
    let older = older.ready(&cluster.managers[0]).await;
    assert!(older.heard.log_orders.is_empty());
    let shown = eventually("both reports", async || {
        let mut listed = list(&cluster, 2).await;
        listed.targets.pop().filter(|it| it.nodes == 2 && listed.older_nodes == ["older"])
    })
    .await;
    assert_eq!((shown.sent_lines, shown.lost_lines), (20, 6));
    let failing = control::FailingNode { node_name: "worker-1".into(), error: "HTTP 401".into() };
    assert_eq!(shown.failing, [failing]);

    sessions.pop().unwrap().fall_silent();
    eventually("one report", async || {
        (list(&cluster, 2).await.targets[0].nodes == 1).then_some(())
    })
    .await;
}
