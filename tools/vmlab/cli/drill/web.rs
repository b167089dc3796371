//! The service `web`, with two replicas on port 80 of every worker.

use std::time::Instant;

use anyhow::{Result, ensure};
use cluster_vmlab::VirtualMachine;
use xtask::cluster::WebReplica;

use super::super::probe;
use super::{DrillContext, print_progress};

pub(super) const SERVICE: &str = "web";
pub(super) const REPLICAS: usize = 2;

/// Creates the service, and returns the name of a worker that runs a replica.
pub(super) fn create(drill: &DrillContext<'_>) -> Result<String> {
    let started = Instant::now();
    drill.create_service(SERVICE, &format!("--replicas {REPLICAS} --publish 80:80"))?;
    let replicas = wait_for_replicas(drill, None)?;
    ensure!(replicas[0].node != replicas[1].node, "the replicas are not spread: {replicas:?}");
    print_progress(started, "two replicas answer on port 80");
    Ok(replicas[0].node.clone())
}

/// Waits until all replicas respond. The worker `except` receives no requests, and its replicas do not count.
pub(super) fn wait_for_replicas(
    drill: &DrillContext<'_>,
    except: Option<&str>,
) -> Result<Vec<WebReplica>> {
    let workers = drill.workers();
    let targets = workers.iter().filter(|worker| except != Some(&worker.name()));
    let addresses: Vec<_> = targets.map(VirtualMachine::address).collect();
    let is_counted = |replica: &WebReplica| except != Some(&replica.node);
    let has_all =
        |seen: &[WebReplica]| seen.iter().filter(|replica| is_counted(replica)).count() >= REPLICAS;
    let seen = probe::wait_for_replicas(drill.lab, &addresses, drill.timeout(), has_all)?;
    Ok(seen.into_iter().filter(is_counted).collect())
}
