//! HTTP probes, one for each worker, which send requests to the web service through the mesh.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::LoadState;

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: u64 = 64 << 10;
/// Time after a worker's last fault from which that fault no longer explains a failed request.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const MAX_REASONS: usize = 5;

/// Statistics of the HTTP requests that were sent through one worker.
#[derive(Clone, Debug, Default)]
pub struct ProbeStats {
    pub succeeded: u64,
    pub failed: u64,
    /// Number of failures while the worker had no recent fault. The backend task may still have been killed.
    pub failed_without_fault: u64,
    pub longest_gap: Duration,
    /// A sample of the errors that `failed_without_fault` counts.
    pub reasons: Vec<String>,
}

pub(super) async fn run(shared: Arc<LoadState>, node: String, target: SocketAddr) {
    let mut last_success = Instant::now();
    while !shared.is_finished() {
        let settled = shared.fault_tracker.time_since_fault(&node) > SETTLE_TIME;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, probe(target)).await;
        let response = response.unwrap_or_else(|_| Err("no answer in time".to_owned()));
        if shared.removing_services.load(Ordering::Acquire) {
            return;
        }
        {
            let mut records = shared.lock();
            let stats = records.probe_stats.entry(node.clone()).or_default();
            match response {
                Ok(()) => {
                    stats.succeeded += 1;
                    stats.longest_gap = stats.longest_gap.max(last_success.elapsed());
                    last_success = Instant::now();
                }
                Err(reason) => {
                    stats.failed += 1;
                    if settled && shared.fault_tracker.time_since_fault(&node) > SETTLE_TIME {
                        stats.failed_without_fault += 1;
                        if stats.reasons.len() < MAX_REASONS && !stats.reasons.contains(&reason) {
                            stats.reasons.push(reason);
                        }
                    }
                }
            }
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Sends one GET request. Succeeds if a task of the web service returned a complete response.
async fn probe(target: SocketAddr) -> Result<(), String> {
    match get(target, "/").await? {
        body if body.contains(super::WEB_SERVICE) => Ok(()),
        body => Err(format!("another service answered: {body}")),
    }
}

/// Sends a GET request and returns the body if the status is 200.
pub(super) async fn get(target: SocketAddr, path: &str) -> Result<String, String> {
    let to_message = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect(target).await.map_err(to_message)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(to_message)?;
    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await.map_err(to_message)?;
    let response = String::from_utf8_lossy(&response);
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 200") => Ok(body.to_owned()),
        Some((head, _)) => Err(head.lines().next().unwrap_or_default().to_owned()),
        None => Err("the answer was cut off".to_owned()),
    }
}
