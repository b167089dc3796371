//! The service `web`, with two replicas on port 80 of every worker.

use std::time::Instant;

use anyhow::{Result, ensure};
use cluster_vmlab::Machine;

use crate::cluster::Replica;

use super::super::visit;
use super::{Drill, report};

pub(super) const SERVICE: &str = "web";
pub(super) const REPLICAS: usize = 2;

/// Creates the service, and returns the name of a worker that runs a replica.
pub(super) fn create(drill: &Drill<'_>) -> Result<String> {
    let begin = Instant::now();
    drill.create(SERVICE, &format!("--replicas {REPLICAS} --publish 80:80"))?;
    let replicas = wait(drill, None)?;
    ensure!(replicas[0].node != replicas[1].node, "the replicas are not spread: {replicas:?}");
    report(begin, "two replicas answer on port 80");
    Ok(replicas[0].node.clone())
}

/// Waits until all replicas answer. The worker `except` is not asked, and its replicas do not count.
pub(super) fn wait(drill: &Drill<'_>, except: Option<&str>) -> Result<Vec<Replica>> {
    let workers = drill.workers();
    let asked = workers.iter().filter(|worker| except != Some(&worker.name()));
    let addresses: Vec<_> = asked.map(Machine::address).collect();
    let counts = |replica: &Replica| except != Some(&replica.node);
    let enough = |seen: &[Replica]| seen.iter().filter(|it| counts(it)).count() >= REPLICAS;
    let seen = visit::until(drill.lab, &addresses, drill.timeout(), enough)?;
    Ok(seen.into_iter().filter(counts).collect())
}
