//! Verifies that a converged service listens on the target ports of its routes and published ports.
//!
//! A rollout checks these ports on each new task, but that is not enough: routes and published ports change without a
//! rollout, and the first task of a service replaces no other task. The workers are queried directly, because a task's
//! status may predate the change.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::closed_ports::Port as ClosedPort;
use cluster_pb::control::v1::exec_response::Item;
use cluster_pb::control::v1::{ExecStart, ListTasksRequest};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::update_policy::FailureAction;
use cluster_wire::Code;
use cluster_wire::states::{DesiredState, HasState};

use super::WaitArgs;
use crate::output::Printer;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout for a port to open, equal to the default progress deadline of a rollout. The full timeout applies
/// even if the task already listens on another port, because programs such as a JVM open a management port long before
/// they serve requests.
const PORT_OPEN_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of tasks that are checked. Replicas are identical, except that standby replicas may not listen.
const MAX_CHECKED_TASKS: usize = 16;

/// The service's ports before the change. Use the default value for a new or unchanged service.
#[derive(Default)]
pub struct PortBaseline {
    pub(super) published: Vec<pb::PortSpec>,
    /// Whether the service replaces another service. If so, it already has clients, so its first revision is checked
    /// like an update.
    pub(super) is_replacement: bool,
}

/// Waits until some task listens on each [required port](required_ports), and warns of other closed ports.
pub async fn verify_ports(
    service: &pb::Service,
    baseline: &PortBaseline,
    client: &mut Client,
    printer: &mut Printer,
    wait_args: &WaitArgs,
) -> Result<(), Error> {
    let required = required_ports(service, &baseline.published);
    let published = published_ports(service).into_iter().map(|port| port.target);
    let ports: BTreeSet<u32> = published.chain(required.iter().copied()).collect();
    // Managers before 0.4.0, which `lists_warnings` detects, cannot check ports, so the check is skipped.
    if ports.is_empty() || service.desired == 0 || service.completed > 0 || !client.lists_warnings()
    {
        return Ok(());
    }
    let spec = service.spec.clone().unwrap_or_default();
    let name = &spec.name;
    let is_enforced = !required.is_empty()
        && spec.update.is_none_or(|policy| policy.failure_action() != FailureAction::Continue);
    // A first revision need not listen yet: a script may create a service before the database that it waits for.
    let must_listen = baseline.is_replacement || service.revision > 1;
    let is_fatal = |entry: &&ClosedPort| {
        is_enforced && required.contains(&entry.port) && (entry.listens_elsewhere || must_listen)
    };
    let (started_at, mut announced_timeout, mut last_port_error) = (Instant::now(), None, None);
    loop {
        let (error, default_timeout) = match closed_ports(&service.id, &ports, client).await {
            Ok(closed) => {
                let Some(port) = closed.iter().find(is_fatal) else {
                    let closed_required =
                        closed.iter().find(|entry| required.contains(&entry.port));
                    if let Some(port) = closed_required.or(closed.first()) {
                        printer.message(&format!(
                            "warning: service {name}: {}",
                            one_line(&port.message)
                        ));
                    }
                    return Ok(());
                };
                let message =
                    format!("service {name} is not reachable: {}", one_line(&port.message));
                let hint = "the service keeps its new settings; correct the port or the program, or allow a slow start \
                            with --wait-timeout";
                last_port_error
                    .insert((Error::refused(message).hint(hint), PORT_OPEN_TIMEOUT))
                    .clone()
            }
            Err(_) if !is_enforced => return Ok(()),
            Err(error) if error.code == Some(Code::NotFound) => return Err(error),
            Err(error) => {
                let message = format!("failed to check the ports of service {name}: {error}");
                let hint = format!(
                    "the service keeps its new settings; see `clusterctl service ps {name}`"
                );
                let check_error = (Error::timed_out(message).hint(hint), wait_args.wait_timeout());
                last_port_error.clone().unwrap_or(check_error)
            }
        };
        let timeout = wait_args.wait_timeout.unwrap_or(default_timeout);
        if started_at.elapsed() >= timeout {
            return Err(error);
        }
        if !wait_args.is_quiet() && announced_timeout.replace(timeout) != Some(timeout) {
            printer.message(&format!("{error}; waiting up to {} s", timeout.as_secs()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Warns if a failed change has left the service unreachable: a rollback restores neither routes nor published ports.
pub(super) async fn warn_if_unreachable(
    service: &pb::Service,
    baseline: &PortBaseline,
    client: &mut Client,
    printer: &mut Printer,
) {
    let required = required_ports(service, &baseline.published);
    // Managers before 0.4.0, which `lists_warnings` detects, cannot check ports.
    if required.is_empty() || !client.lists_warnings() {
        return;
    }
    let closed = closed_ports(&service.id, &required, client).await.unwrap_or_default();
    if let Some(port) = closed.iter().find(|port| port.listens_elsewhere) {
        let name = service.spec.as_ref().map_or("", |spec| &spec.name);
        printer.message(&format!(
            "warning: service {name} is not reachable: {}",
            one_line(&port.message)
        ));
    }
}

/// Returns the TCP ports that a service publishes, on all nodes or in host mode.
pub(super) fn published_ports(service: &pb::Service) -> Vec<pb::PortSpec> {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let ports = [&service.ports[..], task.map_or(&[], |task| &task.host_ports)].concat();
    ports.into_iter().filter(|port| port.protocol() != pb::port_spec::Protocol::Udp).collect()
}

/// Returns the container ports on which the service must listen: the targets of its routes, and the targets of
/// published ports that have changed. Other published ports may be unused on purpose, such as a debugger's port.
fn required_ports(service: &pb::Service, before: &[pb::PortSpec]) -> BTreeSet<u32> {
    let routes = service.routing.iter().flat_map(|routing| &routing.routes);
    let routed = routes.filter(|route| route.redirect.is_empty()).map(|route| route.port);
    let current = published_ports(service);
    let is_only_port = before.len() == 1 && current.len() == 1;
    let retargeted = current.iter().filter(|new| {
        let mut replaced =
            before.iter().filter(|old| is_only_port || old.published == new.published);
        replaced.clone().next().is_some() && replaced.all(|old| old.target != new.target)
    });
    routed.chain(retargeted.map(|port| port.target)).collect()
}

/// Returns the ports on which none of the responding tasks listens. Fails if no task responds.
async fn closed_ports(
    service: &str,
    ports: &BTreeSet<u32>,
    client: &mut Client,
) -> Result<Vec<ClosedPort>, Error> {
    let request = ListTasksRequest { service: service.to_owned(), ..Default::default() };
    let tasks = client.list_tasks(request).await?.tasks;
    let ready = tasks.iter().filter(|task| task.ready && task.is(DesiredState::Running));
    let mut remaining: Vec<u32> = ports.iter().copied().collect();
    let mut result = Err(Error::refused("no task is ready"));
    for task in ready.take(MAX_CHECKED_TASKS) {
        let response =
            tokio::time::timeout(RESPONSE_TIMEOUT, check_task_ports(task, &remaining, client))
                .await;
        match response.unwrap_or_else(|_| Err(Error::timed_out("the worker did not respond"))) {
            Ok(closed) if closed.is_empty() => return Ok(closed),
            Ok(closed) => {
                remaining = closed.iter().map(|port| port.port).collect();
                result = Ok(closed);
            }
            // The error code is dropped, because the caller would mistake a task's `NotFound` for a removed service.
            Err(error) => result = result.or(Err(Error::refused(error.message))),
        }
    }
    result
}

/// Returns the `ports` on which the task does not listen. Workers before 0.4.0 cannot check ports, so all ports of
/// their tasks count as open.
async fn check_task_ports(
    task: &pb::Task,
    ports: &[u32],
    client: &mut Client,
) -> Result<Vec<ClosedPort>, Error> {
    let (target, check_ports) = (task.id.clone(), ports.to_vec());
    let start = ExecStart { target, list_processes: true, check_ports, ..Default::default() };
    let (_requests, mut responses) = match client.exec(start).await {
        Err(error) if error.code == Some(Code::OlderWorker) => return Ok(Vec::new()),
        streams => streams?,
    };
    let mut closed = None;
    while let Some(response) =
        responses.message().await.map_err(|status| Error::from_status(&status))?
    {
        match response.item {
            Some(Item::ClosedPorts(report)) => closed = Some(report.ports),
            Some(Item::Processes(_)) => closed = Some(Vec::new()),
            Some(Item::Ended(ended)) => return closed.ok_or_else(|| Error::refused(ended.reason)),
            _ => {}
        }
    }
    Err(Error::unreachable("the connection closed before the worker responded"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retargeted_published_ports_are_required() {
        let specs = |ports: &[(u32, u32)]| -> Vec<pb::PortSpec> {
            let spec =
                |&(published, target)| pb::PortSpec { published, target, ..Default::default() };
            ports.iter().map(spec).collect()
        };
        let required = |before, after| {
            let service = pb::Service { ports: specs(after), ..Default::default() };
            Vec::from_iter(required_ports(&service, &specs(before)))
        };
        assert_eq!(required(&[(8080, 80)], &[(8080, 81)]), [81]);
        assert_eq!(required(&[(8080, 80)], &[(8081, 81)]), [81]);
        assert_eq!(required(&[(8080, 80), (9229, 9229)], &[(8080, 81), (9229, 9229)]), [81]);
        assert!(required(&[(8080, 80)], &[(8080, 80), (9229, 9229)]).is_empty());
        assert!(required(&[(8080, 80)], &[(8081, 80)]).is_empty());
        assert!(required(&[], &[(9229, 9229)]).is_empty());
    }
}
