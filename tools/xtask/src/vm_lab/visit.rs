//! What a visitor on the machines' network sees of published ports.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use cluster_vmlab::VmLab;

use crate::cluster::{Replica, ask_within, parse_replica};

use super::client::Client;

const PORT: u16 = 80;
/// A machine without power says nothing; looking for replicas, the next one is asked soon.
const LOOK_WITHIN: Duration = Duration::from_secs(1);
const BETWEEN_LOOKS: Duration = Duration::from_millis(200);
const BETWEEN_VISITS: Duration = Duration::from_millis(300);

/// Asks these workers until the replicas seen satisfy `enough`, and returns them.
pub fn until(
    lab: &VmLab,
    workers: &[Ipv4Addr],
    within: Duration,
    enough: impl Fn(&[Replica]) -> bool + Sync,
) -> Result<Vec<Replica>> {
    let begin = Instant::now();
    let seen = lab.inside(|| {
        let mut seen = BTreeMap::new();
        let mut trouble = String::new();
        while begin.elapsed() < within {
            for worker in workers {
                match ask_within(SocketAddr::from((*worker, PORT)), "/", LOOK_WITHIN) {
                    Ok(body) => match parse_replica(&body) {
                        Some(replica) => drop(seen.insert(replica.task.clone(), replica)),
                        None => trouble = format!("{worker} answered {body:?}"),
                    },
                    Err(error) => trouble = format!("{worker}: {error}"),
                }
            }
            let replicas: Vec<Replica> = seen.values().cloned().collect();
            if enough(&replicas) {
                return Ok(replicas);
            }
            thread::sleep(BETWEEN_LOOKS);
        }
        Err((seen, trouble))
    })?;
    match seen {
        Ok(seen) => Ok(seen),
        Err((seen, trouble)) => bail!(
            "not within {within:?}: answers came from {:?}; the last failure: {trouble}",
            seen.into_values().collect::<Vec<_>>()
        ),
    }
}

/// How requests went while something was done.
#[derive(Debug, Default)]
pub struct Visits {
    pub made: usize,
    /// Answered by another worker than the one asked first, as a load balancer would arrange.
    pub elsewhere: usize,
    /// Answered by none.
    pub lost: Vec<String>,
}

impl Visits {
    /// Sends one request, beginning with the next client in turn. Each client has another worker.
    pub fn add(&mut self, clients: &[Client<'_>]) {
        let order = clients.iter().cycle().skip(self.made % clients.len()).take(clients.len());
        let failures = order.map_while(|client| client.get("/").err());
        let failures: Vec<String> = failures.map(|error| format!("{error:#}")).collect();
        self.made += 1;
        if failures.len() == clients.len() {
            self.lost.push(failures.join(", "));
        } else if !failures.is_empty() {
            self.elsewhere += 1;
        }
    }
}

/// Repeats `request` on another thread while `act` runs.
pub fn repeat_during(
    mut request: impl FnMut() + Send,
    act: impl FnOnce() -> Result<()>,
) -> Result<()> {
    thread::scope(|scope| {
        // Dropping the sender ends the thread, also if `act` panics.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(BETWEEN_VISITS) == Err(RecvTimeoutError::Timeout) {
                request();
            }
        });
        act()
    })
}
