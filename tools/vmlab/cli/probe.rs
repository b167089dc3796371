//! Probes published ports and routes as a client on the VMs' network.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use cluster_vmlab::VmLab;
use xtask::cluster::{WebReplica, http_get_with_timeout, parse_replica};

use super::client::HttpClient;

const PORT: u16 = 80;
/// A powered-off VM never responds, so the timeout is short and polling soon moves on to the next worker.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_INTERVAL: Duration = Duration::from_millis(300);

/// Polls these workers until the replicas that have responded satisfy `predicate`, and returns these replicas.
pub fn wait_for_replicas(
    lab: &VmLab,
    workers: &[Ipv4Addr],
    timeout: Duration,
    predicate: impl Fn(&[WebReplica]) -> bool + Sync,
) -> Result<Vec<WebReplica>> {
    let started = Instant::now();
    let seen = lab.in_namespace(|| {
        let mut seen = BTreeMap::new();
        let mut last_error = String::new();
        while started.elapsed() < timeout {
            for worker in workers {
                match http_get_with_timeout(SocketAddr::from((*worker, PORT)), "/", PROBE_TIMEOUT) {
                    Ok(body) => match parse_replica(&body) {
                        Some(replica) => drop(seen.insert(replica.task.clone(), replica)),
                        None => last_error = format!("{worker} responded with {body:?}"),
                    },
                    Err(error) => last_error = format!("{worker}: {error}"),
                }
            }
            let replicas: Vec<WebReplica> = seen.values().cloned().collect();
            if predicate(&replicas) {
                return Ok(replicas);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Err((seen, last_error))
    })?;
    match seen {
        Ok(seen) => Ok(seen),
        Err((seen, last_error)) => bail!(
            "timed out after {timeout:?}: responses came from {:?}; the last failure: {last_error}",
            seen.into_values().collect::<Vec<_>>()
        ),
    }
}

/// Statistics of the requests that were sent during a disruption.
#[derive(Debug, Default)]
pub struct RequestStats {
    pub sent: usize,
    /// Number of requests that succeeded only at another worker, as a load balancer would retry them.
    pub failed_over: usize,
    /// The errors of the requests that failed at every worker.
    pub lost: Vec<String>,
}

impl RequestStats {
    /// Sends one request, and tries the clients in round-robin order until one succeeds. Each client uses a different
    /// worker.
    pub fn send_request(&mut self, clients: &[HttpClient<'_>]) {
        let order = clients.iter().cycle().skip(self.sent % clients.len()).take(clients.len());
        let failures = order.map_while(|client| client.get("/").err());
        let failures: Vec<String> = failures.map(|error| format!("{error:#}")).collect();
        self.sent += 1;
        if failures.len() == clients.len() {
            self.lost.push(failures.join(", "));
        } else if !failures.is_empty() {
            self.failed_over += 1;
        }
    }
}

/// Repeats `request` on another thread while `action` runs.
pub fn repeat_during(
    mut request: impl FnMut() + Send,
    action: impl FnOnce() -> Result<()>,
) -> Result<()> {
    thread::scope(|scope| {
        // Dropping the sender stops the thread, even if `action` panics.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                request();
            }
        });
        action()
    })
}
