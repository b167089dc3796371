//! Port forwarding from the host's loopback addresses into the lab: to each manager (as listed in the lab's context
//! file) and to published ports. The addresses are served by forwarder processes (`forwarder.rs`), which can be
//! restarted on the same addresses.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::Value;

use crate::daemons::{manager_address, write_context};
use crate::error::{LabError, Result};
use crate::forwarder::{self, PortMapping};
use crate::netns::CLIENT;
use crate::node::{AGENT_CGROUP, NodeDriver};
use crate::process::{ProcessHandle, wait_for};
use crate::role::NodeRole;
use crate::state::{ExposedPort, LabState};

const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Forwards a loopback port to each manager, and writes the host's context file with these ports.
pub(crate) fn forward_managers(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
    context: &Value,
) -> Result<()> {
    let ephemeral = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listen = vec![ephemeral; manager_addresses(state).len()];
    start_manager_forwarder(driver, state, context, &listen)
}

/// Restarts the managers' forwarder if it has died. The previous ports are reused, because users' context files refer
/// to them. If another process has taken one of these ports, new ports are chosen.
pub(crate) fn restore_manager_forwarder(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
) -> Result<()> {
    let path = driver.paths.context_file();
    // Labs that run third-party software have no context file.
    if state.forwarders.first().is_some_and(|process| process.is_alive()) || !path.exists() {
        return Ok(());
    }
    let text = fs::read(&path).map_err(|source| LabError::file("reading", &path, source))?;
    let context: Value =
        serde_json::from_slice(&text).map_err(|source| LabError::InvalidJson { path, source })?;
    let previous = context["managers"].as_array().into_iter().flatten();
    let previous: Vec<SocketAddr> =
        previous.filter_map(|address| address.as_str()?.parse().ok()).collect();
    if previous.len() == manager_addresses(state).len()
        && start_manager_forwarder(driver, state, &context, &previous).is_ok()
    {
        return Ok(());
    }
    forward_managers(driver, state, &context)
}

fn start_manager_forwarder(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
    context: &Value,
    listen: &[SocketAddr],
) -> Result<()> {
    let to_mapping = |(listen, target): (&SocketAddr, SocketAddr)| PortMapping {
        listen: *listen,
        targets: vec![target],
    };
    let mappings: Vec<PortMapping> =
        listen.iter().zip(manager_addresses(state)).map(to_mapping).collect();
    let (process, bound) = start_forwarder(driver, state, &mappings)?;
    // The first entry is always the managers' forwarder.
    match state.forwarders.first_mut() {
        Some(first) => *first = process,
        None => state.forwarders.push(process),
    }
    write_context(&driver.paths.context_file(), context, &bound)
}

/// Forwards `listen` to a published port. Returns the bound address, which differs from `listen` if its port is 0.
pub(crate) fn expose(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
    listen: SocketAddr,
    port: u16,
) -> Result<SocketAddr> {
    let workers = state.nodes.iter().filter(|node| node.role == NodeRole::Worker);
    let targets = workers.map(|node| SocketAddr::from((node.address, port))).collect();
    let (process, bound) = start_forwarder(driver, state, &[PortMapping { listen, targets }])?;
    state.forwarders.push(process);
    let listen = bound[0];
    state.exposed.retain(|exposed| exposed.listen != listen);
    state.exposed.push(ExposedPort { listen, port, process });
    Ok(listen)
}

/// Restarts the dead forwarders of published ports.
pub(crate) fn restart_dead_port_forwarders(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
) -> Result<()> {
    let dead = state.exposed.iter().filter(|exposed| !exposed.process.is_alive());
    let dead: Vec<ExposedPort> = dead.cloned().collect();
    dead.iter()
        .try_for_each(|exposed| expose(driver, state, exposed.listen, exposed.port).map(|_| ()))
}

/// Restarts the forwarders of all published ports, so that they use the workers' current addresses.
pub(crate) fn restart_all_port_forwarders(
    driver: &NodeDriver<'_>,
    state: &mut LabState,
) -> Result<()> {
    for exposed in &state.exposed {
        exposed.process.kill()?;
        wait_for(EXIT_TIMEOUT, || (!exposed.process.is_alive()).then_some(()));
    }
    restart_dead_port_forwarders(driver, state)
}

fn start_forwarder(
    driver: &NodeDriver<'_>,
    state: &LabState,
    mappings: &[PortMapping],
) -> Result<(ProcessHandle, Vec<SocketAddr>)> {
    let cgroup = driver.cgroups.create(&state.name, "forward", AGENT_CGROUP)?;
    forwarder::start(&state.helper_binary, &driver.switch.namespace(CLIENT), &cgroup, mappings)
}

fn manager_addresses(state: &LabState) -> Vec<SocketAddr> {
    let managers = state.nodes.iter().filter(|node| node.role == NodeRole::Manager);
    managers.map(manager_address).collect()
}
