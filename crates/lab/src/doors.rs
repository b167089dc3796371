//! Loopback addresses of the machine that lead into the lab: to each manager, as the lab's context names
//! them, and to published ports. Each is served by a process of its own (`forward.rs`) that can be started
//! again at the same address.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::Value;

use crate::daemons::{manager_address, write_context};
use crate::error::{Error, Result};
use crate::forward::{self, Mapping};
use crate::netns::CLIENT;
use crate::node::{AGENT, Hall};
use crate::process::{Identity, wait_for};
use crate::role::Role;
use crate::state::{Exposed, State};

const ENDS_WITHIN: Duration = Duration::from_secs(2);

/// Opens an address for each manager and writes the machine's context, which names them.
pub(crate) fn open_managers(hall: &Hall<'_>, state: &mut State, context: &Value) -> Result<()> {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listen = vec![any; managers(state).len()];
    lead_to_managers(hall, state, context, &listen)
}

/// Opens them again after their process has died: where they were, since contexts that users keep name
/// these ports, unless somebody else has taken one.
pub(crate) fn reopen_managers(hall: &Hall<'_>, state: &mut State) -> Result<()> {
    let path = hall.folder.context();
    // Machines that run other people's programs have no context.
    if state.forwarders.first().is_some_and(|process| process.alive()) || !path.exists() {
        return Ok(());
    }
    let text = fs::read(&path).map_err(|source| Error::file("reading", &path, source))?;
    let context: Value =
        serde_json::from_slice(&text).map_err(|source| Error::BadState { path, source })?;
    let before = context["managers"].as_array().into_iter().flatten();
    let before: Vec<SocketAddr> =
        before.filter_map(|address| address.as_str()?.parse().ok()).collect();
    if before.len() == managers(state).len()
        && lead_to_managers(hall, state, &context, &before).is_ok()
    {
        return Ok(());
    }
    open_managers(hall, state, &context)
}

fn lead_to_managers(
    hall: &Hall<'_>,
    state: &mut State,
    context: &Value,
    listen: &[SocketAddr],
) -> Result<()> {
    let to = |(listen, target): (&SocketAddr, SocketAddr)| Mapping {
        listen: *listen,
        targets: vec![target],
    };
    let mappings: Vec<Mapping> = listen.iter().zip(managers(state)).map(to).collect();
    let (process, bound) = serve(hall, state, &mappings)?;
    // The first process is the managers'.
    match state.forwarders.first_mut() {
        Some(first) => *first = process,
        None => state.forwarders.push(process),
    }
    write_context(&hall.folder.context(), context, &bound)
}

/// Opens an address that leads to a published port; returns it, which differs when port 0 was asked for.
pub(crate) fn expose(
    hall: &Hall<'_>,
    state: &mut State,
    listen: SocketAddr,
    port: u16,
) -> Result<SocketAddr> {
    let workers = state.nodes.iter().filter(|node| node.role == Role::Worker);
    let targets = workers.map(|node| SocketAddr::from((node.address, port))).collect();
    let (process, bound) = serve(hall, state, &[Mapping { listen, targets }])?;
    state.forwarders.push(process);
    let listen = bound[0];
    state.exposed.retain(|exposed| exposed.listen != listen);
    state.exposed.push(Exposed { listen, port, process });
    Ok(listen)
}

/// Opens again what is closed of the published ports.
pub(crate) fn reexpose(hall: &Hall<'_>, state: &mut State) -> Result<()> {
    let closed = state.exposed.iter().filter(|exposed| !exposed.process.alive());
    let closed: Vec<Exposed> = closed.cloned().collect();
    closed.iter().try_for_each(|door| expose(hall, state, door.listen, door.port).map(|_| ()))
}

/// Makes them lead to the workers' addresses of now.
pub(crate) fn lead_anew(hall: &Hall<'_>, state: &mut State) -> Result<()> {
    for door in &state.exposed {
        door.process.kill()?;
        wait_for(ENDS_WITHIN, || (!door.process.alive()).then_some(()));
    }
    reexpose(hall, state)
}

fn serve(
    hall: &Hall<'_>,
    state: &State,
    mappings: &[Mapping],
) -> Result<(Identity, Vec<SocketAddr>)> {
    let cgroup = hall.cgroups.create(&state.name, "forward", AGENT)?;
    forward::start(&state.helper, &hall.switch.namespace(CLIENT), &cgroup, mappings)
}

fn managers(state: &State) -> Vec<SocketAddr> {
    let managers = state.nodes.iter().filter(|node| node.role == Role::Manager);
    managers.map(manager_address).collect()
}
