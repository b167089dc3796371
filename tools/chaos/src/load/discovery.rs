//! Checks that tasks on every node can reach a service by name. Each worker runs the probe for its task.

use std::time::{Duration, Instant};

use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::exec_response::Item;
use futures::StreamExt as _;

use super::client::{ChaosClient, Control};
use super::{GLOBAL_SERVICE, WEB_SERVICE};
use crate::check::RuleViolation;
use crate::error::Result;

const PORT: u32 = 80;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Longer than a worker's timeout for probing an address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Probes until all nodes succeed or `timeout` expires, and returns the remaining failures.
pub(super) async fn check_all_nodes(
    client: &mut ChaosClient,
    timeout: Duration,
) -> Result<Vec<RuleViolation>> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut violations = Vec::new();
        let tasks = probe_tasks(client, timeout).await?;
        if tasks.is_empty() {
            violations.push(RuleViolation::new(
                "name",
                format!("no task of {GLOBAL_SERVICE} runs to ask"),
            ));
        }
        for (task, node) in tasks {
            if let Err(problem) = probe(client, &task).await {
                let problem = format!("a task on {node} does not reach {WEB_SERVICE}: {problem}");
                violations.push(RuleViolation::new("name", problem));
            }
        }
        if violations.is_empty() || Instant::now() > deadline {
            return Ok(violations);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the id and node name of each running task of the global service.
async fn probe_tasks(client: &mut ChaosClient, timeout: Duration) -> Result<Vec<(String, String)>> {
    let response = client.retry(timeout, "listing tasks", async |client| {
        let request =
            pb::ListTasksRequest { service: GLOBAL_SERVICE.to_owned(), ..Default::default() };
        client
            .send_once(request, async |mut control: Control, request| {
                control.list_tasks(request).await
            })
            .await
    });
    let running = response.await?.tasks.into_iter().filter(|task| task.observed_state == "running");
    Ok(running.map(|task| (task.id, task.node_name)).collect())
}

async fn probe(client: &mut ChaosClient, task: &str) -> std::result::Result<(), String> {
    let Some((_, mut control)) = client.pick_manager().await else {
        return Err("no manager answers".to_owned());
    };
    let name = pb::TryName { name: WEB_SERVICE.to_owned(), port: PORT };
    let start =
        pb::ExecStart { target: task.to_owned(), try_name: Some(name), ..Default::default() };
    let start = pb::ExecRequest { item: Some(pb::exec_request::Item::Start(start)) };
    // The exec session ends when the client closes its stream, so keep the stream open.
    let requests = futures::stream::iter([start]).chain(futures::stream::pending());
    let result = async {
        let mut responses = control.exec(requests).await?.into_inner();
        while let Some(response) = responses.message().await? {
            if let Some(Item::NameTried(report)) = response.item {
                return Ok(Some(report));
            }
        }
        Ok(None)
    };
    let result = tokio::time::timeout(PROBE_TIMEOUT, result).await;
    let result: std::result::Result<_, tonic::Status> = result.map_err(|_| "no answer in time")?;
    let report =
        result.map_err(|status| status.message().to_owned())?.ok_or("nothing was tried")?;
    if report.addresses.is_empty() {
        return Err("nobody has the name".to_owned());
    }
    let mut addresses = report.addresses.into_iter().chain(report.tasks);
    match addresses.find(|address| address.reaction != "accepts") {
        Some(address) => Err(format!("{} {}", address.address, address.reaction)),
        None => Ok(()),
    }
}
