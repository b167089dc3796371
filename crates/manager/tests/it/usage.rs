//! What workers measure, through any manager.

use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::{ServiceId, TaskId};
use cluster_pb::control::v1::{
    DiskSpace, GetUsageRequest, GetUsageResponse, InUse, ListWarningsRequest,
};
use cluster_pb::dispatcher::v1::worker_message::Item as Said;
use cluster_pb::dispatcher::v1::{Usage, UsageSum};
use nix::sys::signal::Signal;

use crate::harness::{Cluster, eventually, hang_timeout};

fn sum(id: u64, memory_bytes: u64) -> UsageSum {
    UsageSum { id, count: 1, in_use: Some(InUse { memory_bytes, ..Default::default() }) }
}

fn measured(service: &str, memory_bytes: u64, age_ms: u64) -> Said {
    let services = vec![sum(service.parse::<ServiceId>().unwrap().0, memory_bytes)];
    Said::Usage(Usage { age_ms, services, ..Default::default() })
}

async fn ask(cluster: &Cluster, manager: usize, service: &str) -> GetUsageResponse {
    let request = GetUsageRequest { service: service.into(), nodes: false };
    cluster.control(manager).get_usage(request).await.unwrap().into_inner()
}

/// Waits until the only service has so much memory, and lacks so many tasks. Returns the notices.
async fn shows(cluster: &Cluster, manager: usize, expected: (Option<u64>, u32)) -> Vec<String> {
    eventually(&format!("{expected:?}"), async || {
        let GetUsageResponse { services, notices, .. } = ask(cluster, manager, "").await;
        let shown = (services[0].in_use.map(|it| it.memory_bytes), services[0].unmeasured);
        (shown == expected).then_some(notices)
    })
    .await
}

#[tokio::test]
async fn reports_of_disks_and_certificates_reach_other_managers() {
    let mut cluster = Cluster::with_lease(1, Duration::from_secs(60)).await;
    let spare = cluster.spare().await;
    let worker = cluster.worker("worker-1").await;
    let session = worker.ready(&cluster.managers[spare]).await;
    let disk = Some(DiskSpace { free_bytes: 4, size_bytes: 100 });
    let usage = Usage { disk, overdue_certificate_not_after: Some(1), ..Default::default() };
    let listed = eventually("warnings about the worker", async || {
        session.send(Said::Usage(usage.clone())).await;
        let listed = cluster.control(0).list_warnings(ListWarningsRequest::default()).await;
        let mut listed = listed.ok()?.into_inner();
        listed.warnings.retain(|it| it.object == "node worker-1");
        (!listed.warnings.is_empty()).then_some(listed)
    })
    .await;
    let kinds: Vec<_> = listed.warnings.iter().map(|it| it.kind.as_str()).collect();
    assert_eq!(kinds, ["node_disk_almost_full", "node_certificate_not_renewed"]);
    assert!(listed.additional_texts.concat().contains("worker-1 is 96 % full"), "{listed:?}");
    eventually("the disks of both managers", async || {
        let managers = cluster.info(0).await?.managers;
        managers.iter().all(|it| it.disk.is_some_and(|disk| disk.size_bytes > 0)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn sums_come_from_all_managers_count_once_and_outlast_a_hung_manager() {
    // Long enough that no task is lost while a manager hangs.
    let cluster = Cluster::with_lease(3, Duration::from_secs(60)).await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut first = one.ready(&cluster.managers[1]).await;
    let mut second = two.ready(&cluster.managers[2]).await;
    let web = cluster.service("web", 2, 0).await;
    first.run(1).await;
    second.run(1).await;
    first.send(measured(&web, 1, 0)).await;
    second.send(measured(&web, 20, 60_000)).await;
    let notices = shows(&cluster, 0, (Some(1), 1)).await;
    assert_eq!(notices, ["no numbers from worker-2: nothing measured lately"]);
    second.send(measured(&web, 20, 0)).await;
    assert!(shows(&cluster, 0, (Some(21), 0)).await.is_empty());

    // Its old session is still open, so two managers have numbers of it.
    let moved = one.ready(&cluster.managers[2]).await;
    moved.send(measured(&web, 300, 0)).await;
    shows(&cluster, 2, (Some(320), 0)).await;

    // No worker needs this one any more.
    cluster.managers[1].signal(Signal::SIGSTOP);
    assert!(shows(&cluster, 0, (Some(320), 0)).await.is_empty());
    // But this one; and with it the majority is gone.
    cluster.managers[2].signal(Signal::SIGSTOP);
    // The stopped managers never continue, so any answer proves that they are not waited for.
    let answer = tokio::time::timeout(hang_timeout(), ask(&cluster, 0, "")).await;
    let GetUsageResponse { services, notices, .. } = answer.expect("the request hangs");
    assert_eq!((services[0].in_use, services[0].unmeasured), (None, 2));
    let named = "no numbers from worker-1, worker-2: manager ";
    assert!(notices.iter().any(|notice| notice.starts_with(named)), "{notices:?}");
}

#[tokio::test]
async fn tasks_are_asked_for_only_by_who_watches_them_and_older_workers_are_named() {
    let cluster = Cluster::new().await;
    let (new, mut old) = (cluster.worker("new").await, cluster.worker("old").await);
    old.understands = ClusterVersion::V0_2;
    let mut session = new.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    let task: TaskId = session.run(1).await[0].parse().unwrap();
    let _old = old.ready(&cluster.managers[0]).await;

    assert_eq!(ask(&cluster, 0, "").await.notices[0], "no numbers from old: older release");
    session.until("a watch", |known| !known.watches.is_empty()).await;
    assert!(!session.heard.watches[0].by_task);

    assert_eq!(ask(&cluster, 0, "web").await.tasks[0].in_use, None);
    session.until("a watch by task", |known| known.watches.iter().any(|it| it.by_task)).await;
    let tasks = vec![sum(task.0 ^ 1, 1), sum(task.0, 5)];
    session.send(Said::Usage(Usage { by_task: true, tasks, ..Default::default() })).await;
    let row = eventually("its numbers", async || {
        ask(&cluster, 0, "web").await.tasks.pop().filter(|row| row.in_use.is_some())
    })
    .await;
    assert_eq!((&*row.name, &*row.node_name, row.in_use), ("web.1", "new", sum(0, 5).in_use));
}
