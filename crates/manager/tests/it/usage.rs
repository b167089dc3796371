//! Tests that the workers' usage reports are available through any manager.

use std::time::Duration;

use cluster_model::{ServiceId, TaskId};
use cluster_pb::control::v1::{
    DiskSpace, GetUsageRequest, GetUsageResponse, InUse, ListWarningsRequest,
};
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::dispatcher::v1::{Usage, UsageSum};
use nix::sys::signal::Signal;

use crate::harness::{TestCluster, eventually, hang_timeout};

fn usage_sum(id: u64, memory_bytes: u64) -> UsageSum {
    UsageSum { id, count: 1, in_use: Some(InUse { memory_bytes, ..Default::default() }) }
}

fn usage_report(service: &str, memory_bytes: u64, age_ms: u64) -> ToManager {
    let services = vec![usage_sum(service.parse::<ServiceId>().unwrap().0, memory_bytes)];
    ToManager::Usage(Usage { age_ms, services, ..Default::default() })
}

async fn get_usage(cluster: &TestCluster, manager: usize, service: &str) -> GetUsageResponse {
    let request = GetUsageRequest { service: service.into(), ..Default::default() };
    cluster.control(manager).get_usage(request).await.unwrap().into_inner()
}

/// Waits until the only service has the expected memory usage and number of unmeasured tasks. Returns the notices.
async fn wait_for_usage(
    cluster: &TestCluster,
    manager: usize,
    expected: (Option<u64>, u32),
) -> Vec<String> {
    eventually(&format!("{expected:?}"), async || {
        let GetUsageResponse { services, notices, .. } = get_usage(cluster, manager, "").await;
        let actual = (services[0].in_use.map(|total| total.memory_bytes), services[0].unmeasured);
        (actual == expected).then_some(notices)
    })
    .await
}

#[tokio::test]
async fn disk_and_certificate_reports_reach_other_managers() {
    let mut cluster = TestCluster::with_lease(1, Duration::from_secs(60)).await;
    let spare = cluster.add_spare().await;
    let worker = cluster.join_worker("worker-1").await;
    let session = worker.connect(&cluster.managers[spare]).await;
    let disk = Some(DiskSpace { free_bytes: 4, size_bytes: 100 });
    let usage = Usage { disk, overdue_certificate_not_after: Some(1), ..Default::default() };
    let listed = eventually("warnings about the worker", async || {
        session.send(ToManager::Usage(usage.clone())).await;
        let listed = cluster.control(0).list_warnings(ListWarningsRequest::default()).await;
        let mut listed = listed.ok()?.into_inner();
        listed.warnings.retain(|warning| warning.object == "node worker-1");
        (!listed.warnings.is_empty()).then_some(listed)
    })
    .await;
    let kinds: Vec<_> = listed.warnings.iter().map(|warning| warning.kind.as_str()).collect();
    assert_eq!(kinds, ["node_disk_almost_full", "node_certificate_not_renewed"]);
    assert!(listed.additional_texts.concat().contains("worker-1 is 96 % full"), "{listed:?}");
    eventually("the disks of both managers", async || {
        let managers = cluster.info(0).await?.managers;
        managers
            .iter()
            .all(|manager| manager.disk.is_some_and(|disk| disk.size_bytes > 0))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn usage_is_deduplicated_and_tolerates_hung_managers() {
    // The lease is long enough that no task is lost while a manager hangs.
    let cluster = TestCluster::with_lease(3, Duration::from_secs(60)).await;
    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let mut first = worker_1.connect(&cluster.managers[1]).await;
    let mut second = worker_2.connect(&cluster.managers[2]).await;
    let web = cluster.create_service("web", 2, 0).await;
    first.run_tasks(1).await;
    second.run_tasks(1).await;
    first.send(usage_report(&web, 1, 0)).await;
    second.send(usage_report(&web, 20, 60_000)).await;
    let notices = wait_for_usage(&cluster, 0, (Some(1), 1)).await;
    assert_eq!(notices, ["no numbers from worker-2: nothing measured lately"]);
    second.send(usage_report(&web, 20, 0)).await;
    assert!(wait_for_usage(&cluster, 0, (Some(21), 0)).await.is_empty());

    // The worker's old session is still open, so two managers have a report from it.
    let new_session = worker_1.connect(&cluster.managers[2]).await;
    new_session.send(usage_report(&web, 300, 0)).await;
    wait_for_usage(&cluster, 2, (Some(320), 0)).await;

    // `managers[1]` has only an outdated report, so suspending it changes nothing.
    cluster.managers[1].signal(Signal::SIGSTOP);
    assert!(wait_for_usage(&cluster, 0, (Some(320), 0)).await.is_empty());
    // `managers[2]` has the current reports of both workers. Suspending it also loses the quorum.
    cluster.managers[2].signal(Signal::SIGSTOP);
    // The suspended managers never resume, so any response proves that the request does not block on them.
    let response = tokio::time::timeout(hang_timeout(), get_usage(&cluster, 0, "")).await;
    let GetUsageResponse { services, notices, .. } = response.expect("the request hangs");
    assert_eq!((services[0].in_use, services[0].unmeasured), (None, 2));
    let prefix = "no numbers from worker-1, worker-2: manager ";
    assert!(notices.iter().any(|notice| notice.starts_with(prefix)), "{notices:?}");
}

#[tokio::test]
async fn task_usage_is_on_demand() {
    let cluster = TestCluster::new().await;
    let new_worker = cluster.join_worker("new").await;
    let mut session = new_worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    let task: TaskId = session.run_tasks(1).await[0].parse().unwrap();

    get_usage(&cluster, 0, "").await;
    session.wait_for("a watch", |view| !view.usage_watches.is_empty()).await;
    assert!(!session.view.usage_watches[0].by_task);

    assert_eq!(get_usage(&cluster, 0, "web").await.tasks[0].in_use, None);
    session
        .wait_for("a watch by task", |view| view.usage_watches.iter().any(|watch| watch.by_task))
        .await;
    let tasks = vec![usage_sum(task.0 ^ 1, 1), usage_sum(task.0, 5)];
    session.send(ToManager::Usage(Usage { by_task: true, tasks, ..Default::default() })).await;
    let row = eventually("the task's usage", async || {
        get_usage(&cluster, 0, "web").await.tasks.pop().filter(|row| row.in_use.is_some())
    })
    .await;
    assert_eq!((&*row.name, &*row.node_name, row.in_use), ("web.1", "new", usage_sum(0, 5).in_use));
}
