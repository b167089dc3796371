//! Removes services of a stack in the reverse order of their dependencies, so that each service can flush its last
//! writes before its dependencies stop.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::stack::{DEPENDS_ON_LABEL, group_by_stop_order};
use cluster_pb::control::v1::RemoveServiceRequest;
use cluster_pb::types::v1 as pb;
use cluster_wire::states::{HasState, NodeState, is_terminal};

use super::cluster_objects::name_of;
use super::rm::ignore_not_found;
use crate::invocation::Invocation;

/// The stop grace period of a service that sets none.
const DEFAULT_GRACE_MS: u64 = 10_000;
/// Time allowed for a worker to learn of a removal and to report the task's exit.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Removes the services group by group. It does not wait for the tasks of the services that are removed last.
pub async fn remove_services(
    services: Vec<&pb::Service>,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let groups = group_by_stop_order(services, name_of, depends_on);
    for (index, group) in groups.iter().enumerate() {
        for service in group {
            let request = RemoveServiceRequest { service: service.id.clone(), version: None };
            ignore_not_found(client.remove_service(request).await.map(drop))?;
            invocation.printer.message(&format!("service {} is removed", name_of(service)));
        }
        if index + 1 < groups.len() {
            wait_for_exit(group, client, invocation).await?;
        }
    }
    Ok(())
}

fn depends_on(service: &pb::Service) -> Vec<&str> {
    let label = service.spec.as_ref().and_then(|spec| spec.labels.get(DEPENDS_ON_LABEL));
    label.into_iter().flat_map(|names| names.split(',')).collect()
}

/// Waits until the tasks of these services have exited, or their stop timeout has passed. Tasks on nodes that are down
/// are ignored.
async fn wait_for_exit(
    services: &[&pb::Service],
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let timeout = services.iter().copied().map(stop_timeout).max().unwrap_or_default();
    let nodes = client.all_nodes(false).await?;
    let ids: BTreeSet<&String> = services.iter().map(|service| &service.id).collect();
    let is_stopping = |task: &&pb::Task| {
        !is_terminal(task)
            && ids.contains(&task.service_id)
            && nodes.iter().any(|node| node.id == task.node_id && node.is(NodeState::Ready))
    };
    let started = Instant::now();
    loop {
        let tasks = client.all_tasks("", "", false).await?;
        let Some(task) = tasks.iter().find(is_stopping) else { return Ok(()) };
        let waited = started.elapsed();
        if waited >= timeout {
            invocation.printer.message(&format!(
                "notice: a task of {} on {} has not stopped after {} s; the services that it depends on are removed \
                 anyway",
                task.service_name,
                task.node_name,
                waited.as_secs()
            ));
            return Ok(());
        }
        tokio::time::sleep((waited / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// The longest time that a task of this service takes to stop.
fn stop_timeout(service: &pb::Service) -> Duration {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let grace_ms = task.and_then(|task| task.container.as_ref()?.stop_grace_period_ms);
    Duration::from_millis(task.map_or(0, |task| task.drain_timeout_ms))
        + Duration::from_millis(grace_ms.unwrap_or(DEFAULT_GRACE_MS))
        + REPORT_TIMEOUT
}
