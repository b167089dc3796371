//! Detects data loss with a stateful counter service, which must never return the same number twice.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;

use super::client::{ChaosClient, Control, RequestError, classify_error};
use super::{COUNTER_SERVICE, LoadState, http_probe, spec};
use crate::check::RuleViolation;
use crate::error::Result;
use crate::history::{OpOutcome, RejectionReason};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the counter's spec: one task with a volume that moves with the task.
pub(super) fn service_spec(image: &str) -> types::ServiceSpec {
    let mut counter = spec::service(COUNTER_SERVICE, image, 1);
    let container = counter.task.get_or_insert_default().container.get_or_insert_default();
    container.env = vec!["COUNT_FILE=/data/count".to_owned()];
    container.mounts = vec![types::Mount {
        kind: types::mount::Kind::Volume.into(),
        source: COUNTER_SERVICE.to_owned(),
        target: "/data".to_owned(),
        ..Default::default()
    }];
    counter.ports = vec![types::PortSpec { published: 0, target: 80, ..Default::default() }];
    counter
}

/// Requests numbers in a loop, rotating through the workers.
pub(super) async fn run(shared: Arc<LoadState>, targets: Vec<SocketAddr>) {
    for target in targets.iter().cycle() {
        if shared.is_finished() || shared.removing_services.load(Ordering::Acquire) {
            return;
        }
        let before = shared.lock().max_counter;
        let response =
            tokio::time::timeout(REQUEST_TIMEOUT, http_probe::get(*target, "/count")).await;
        // A request without a response may still have incremented the counter, so gaps are allowed.
        if let Ok(Ok(body)) = response {
            let number = body.trim().parse().unwrap_or(0);
            let mut records = shared.lock();
            if number <= before {
                let detail =
                    format!("{COUNTER_SERVICE} says {number} after somebody heard {before}");
                records.violations.push(RuleViolation::new("data", detail));
            }
            records.max_counter = records.max_counter.max(number);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes the counter's volume, which is unused once the service is removed.
pub(super) async fn remove_volume(client: &mut ChaosClient, timeout: Duration) -> Result<()> {
    let removed = client.retry(timeout, "removing the volume", async |client| {
        let request = pb::RemoveVolumeRequest { name: COUNTER_SERVICE.to_owned() };
        let removed = client
            .send_once(request, async |mut control: Control, request| {
                control.remove_volume(request).await
            })
            .await;
        match removed {
            Ok(_) => Ok(()),
            Err(error) if is_not_found(&error) => Ok(()),
            Err(error) => Err(error),
        }
    });
    removed.await
}

fn is_not_found(error: &RequestError) -> bool {
    classify_error(error) == OpOutcome::Rejected(RejectionReason::NotFound)
}
