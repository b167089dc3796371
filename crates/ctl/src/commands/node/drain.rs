//! `node drain NODE`: moves a node's tasks to other nodes, and shows progress until the node is empty. The managers run
//! the drain, so it continues if this command exits.
//!
//! A *forecast* is the managers' simulation of a change.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_input::duration;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::{
    ForecastRequest, ForecastResponse, ListVolumesRequest, UpdateNodeRequest, Volume, VolumePart,
};
use cluster_pb::types::v1 as pb;
use cluster_values::duration::milliseconds;
use cluster_wire::states::{HasState, NodeAvailability, NodeState, StateName};

use super::{get_node, require_worker, send_update};
use crate::commands::proposal::{ProposeArgs, change_set};
use crate::commands::service::{DryRun, show_forecast};
use crate::invocation::Invocation;
use crate::output::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The wait fails once the managers have been continuously unreachable for this long.
const MANAGER_RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of task warnings that are printed before a drain starts.
const MAX_WARNINGS: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "The node gets no new tasks. Its tasks stop a few at a time, once their \
                  replacements run elsewhere. Tasks that no other node can take keep running until \
                  --deadline or --force, and are pending from then on. Ctrl-C detaches: the drain \
                  continues. `clusterctl node undrain NODE` ends it.")]
pub struct NodeDrainArgs {
    /// Name, id, or at least its first six characters
    node: String,

    /// After this time, stop all remaining tasks, even if their replacements are not running yet (default: never)
    #[arg(long, value_name = "DURATION", value_parser = milliseconds, allow_hyphen_values = true)]
    deadline: Option<u64>,

    /// Stop all tasks at once, even if services become unavailable; overrides --deadline
    #[arg(long)]
    force: bool,

    /// Leave volumes, second copies and the tasks that cannot move on the node, as before a reboot
    #[arg(long, conflicts_with_all = ["force", "deadline"])]
    keep_volumes: bool,

    /// Return at once instead of waiting until the node is empty
    #[arg(long, short)]
    detach: bool,

    #[command(flatten)]
    propose: ProposeArgs,

    #[command(flatten)]
    dry_run: DryRun,
}

pub async fn run(args: &NodeDrainArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let node = get_node(&mut client, &args.node).await?;
    require_worker(&node, "drained")?;
    let request = UpdateNodeRequest {
        id: node.id.clone(),
        version: node.version,
        availability: NodeAvailability::Drain.name().to_owned(),
        labels: node.labels.clone(),
        drain_deadline_ms: args.deadline.filter(|_| !args.force),
        drain_force: Some(args.force),
        drain_keeps_volumes: args.keep_volumes,
        ..Default::default()
    };
    if args.dry_run.dry_run {
        let change = Change::Node(request);
        return show_forecast(invocation, &mut client, &args.dry_run, change).await;
    }
    if !args.force {
        // The forecast only adds warnings, so its failure does not prevent the drain.
        let warnings = match fetch_forecast(&mut client, request.clone()).await {
            Ok(forecast) => drain_warnings(&forecast, &node.name),
            Err(error) => vec![format!("the effects of the drain are not known: {error}")],
        };
        warnings.iter().for_each(|line| invocation.printer.message(line));
    }
    let deadline_ms = request.drain_deadline_ms;
    if args.propose.is_set() {
        let changes = change_set([Change::Node(request)]);
        if args
            .propose
            .submit_and_await_decision(invocation, &mut client, changes, args.detach, None)
            .await?
            .is_none()
        {
            return Ok(());
        }
    } else {
        send_update(&mut client, &node, request).await?;
    }
    invocation.printer.print_result(&node.id, &format!("node {} is draining", node.name))?;
    if let Some(deadline_ms) = deadline_ms {
        let (name, after) = (&node.name, duration::format_exact(deadline_ms));
        invocation.printer.message(&format!(
            "what is left on {name} after {after} is stopped, whether it runs elsewhere by then or not"
        ));
    }
    if args.detach {
        return Ok(());
    }
    let is_down = node.is(NodeState::Down);
    let name = node.name;
    let printer = &mut invocation.printer;
    tokio::select! {
        done = wait_until_empty(printer, &mut client, &node.id, &name, args.keep_volumes) => done?,
        _ = tokio::signal::ctrl_c() => {
            let line = format!(
                "detached; the drain continues: see `clusterctl node inspect {name}`"
            );
            printer.message(&line);
            return Ok(());
        }
    }
    if args.keep_volumes {
        printer.message(&format!("node {name} has only tasks that stay; `clusterctl node undrain {name}` lets it accept tasks again"));
        return Ok(());
    }
    report_leftovers(printer, &mut client, &name, is_down).await;
    Ok(())
}

/// Names the data that stays on the drained node.
async fn report_leftovers(printer: &mut Printer, client: &mut Client, name: &str, is_down: bool) {
    let volumes = match client.list_volumes(ListVolumesRequest::default()).await {
        Ok(response) => response.volumes,
        Err(error) => {
            printer.message(&format!("whether data stays on {name} is not known: {error}"));
            Vec::new()
        }
    };
    for (part, reason) in used_parts_left(&volumes, name) {
        printer.message(&format!("{part} stays on {name}: {reason}"));
    }
    let copies = parts_with_replica_on(&volumes, name);
    if !copies.is_empty() {
        printer.message(&format!(
            "the only second copy of {} is still on {name}, and falls behind while that node is off; \
             it moves once another node can hold it",
            copies.join(", ")
        ));
    }
    let unused = unused_parts_left(&volumes, name);
    if !unused.is_empty() {
        let parts = unused.join(", ");
        printer.message(&format!(
            "data that no service uses stays on {name}: {parts}; `clusterctl volume move PART NODE` takes it elsewhere"
        ));
    }
    if is_down {
        printer.message(&format!(
            "node {name} is down: containers that still run there stop only when it returns"
        ));
    }
    printer.message(&format!(
        "node {name} is empty; `clusterctl node undrain {name}` lets it accept \
                          tasks again"
    ));
}

/// Returns the forecast for the drain that `request` would begin.
pub async fn fetch_forecast(
    client: &mut Client,
    request: UpdateNodeRequest,
) -> Result<ForecastResponse, Error> {
    client.forecast(ForecastRequest { change: Some(Change::Node(request)), then: Vec::new() }).await
}

/// Returns a warning if the drain is too large for one forecast, so that a plan may omit some of its effects.
pub fn truncation_warning(forecast: &ForecastResponse, node: &str) -> Option<String> {
    forecast.truncated.then(|| {
        format!(
            "the drain is too large to predict completely, so it may affect further tasks and second copies; \
             `clusterctl node ps {node}` and `clusterctl volume ls` list them"
        )
    })
}

/// Returns a warning for each task that blocks the drain or whose move interrupts its service.
fn drain_warnings(forecast: &ForecastResponse, node: &str) -> Vec<String> {
    let blocked = forecast.pending.iter().filter(|step| step.from_node_name == node);
    let blocked =
        blocked.map(|step| format!("{}.{} {}", step.service_name, step.slot, step.reason));
    let interrupted = forecast.steps.iter().filter(|step| step.interrupts);
    let interrupted = interrupted.map(|step| {
        let (service, slot, to) = (&step.service_name, step.slot, &step.node_name);
        format!("{service}.{slot} stops before it starts on {to}")
    });
    let mut lines: Vec<String> = blocked.chain(interrupted).collect();
    let omitted = lines.len().saturating_sub(MAX_WARNINGS);
    if omitted > 0 {
        lines.truncate(MAX_WARNINGS);
        lines.push(format!(
            "and {omitted} more: `clusterctl node drain --dry-run {node}` names them"
        ));
    }
    lines.extend(truncation_warning(forecast, node));
    lines
}

/// Returns the volume parts that services use and that remain on the node, each with the reason.
fn used_parts_left(volumes: &[Volume], node: &str) -> Vec<(String, String)> {
    // A `plain` volume is a legacy volume: an ordinary directory on each node that used it.
    let used = volumes.iter().filter(|volume| !volume.services.is_empty() && !volume.plain);
    let parts = used.flat_map(|volume| {
        let local_parts = volume.parts.iter().filter(|part| is_left_on_node(part, node));
        // `trouble` is the error of a failed transfer to another node.
        let reason = |part: &VolumePart| match part.trouble.as_str() {
            "" if part.tasks == 0 => {
                "no task uses it now; it goes where the next one does".to_owned()
            }
            "" => "no other node can take its task, which waits for this one".to_owned(),
            error => error.to_owned(),
        };
        local_parts.map(move |part| (format!("{}/{}", volume.name, part.name), reason(part)))
    });
    parts.collect()
}

/// Returns the parts of unused volumes on the node. Users need to know about this data before they power the node off.
fn unused_parts_left(volumes: &[Volume], node: &str) -> Vec<String> {
    let unused = volumes.iter().filter(|volume| volume.services.is_empty());
    let parts = unused.flat_map(|volume| {
        let local_parts = volume.parts.iter().filter(|part| is_left_on_node(part, node));
        local_parts.map(|part| format!("{}/{}", volume.name, part.name))
    });
    parts.collect()
}

/// Returns the volume parts whose second copy (replica) is on the node.
fn parts_with_replica_on(volumes: &[Volume], node: &str) -> Vec<String> {
    let has_copy = |part: &&VolumePart| part.second.iter().any(|second| second.node == node);
    let parts = volumes.iter().flat_map(|volume| {
        volume.parts.iter().filter(has_copy).map(|part| format!("{}/{}", volume.name, part.name))
    });
    parts.collect()
}

/// Returns whether the part is on the node and is not being moved. A per-node volume has a part that is named after the
/// node; that part is excluded, because it is meant to stay there.
fn is_left_on_node(part: &VolumePart, node: &str) -> bool {
    part.node == node && part.name != node && part.moves_to.is_empty()
}

/// Polls the node and prints progress until the node has no tasks left.
async fn wait_until_empty(
    printer: &mut Printer,
    client: &mut Client,
    id: &str,
    name: &str,
    keeps_volumes: bool,
) -> Result<(), Error> {
    let mut reported: Vec<String> = Vec::new();
    let mut unreachable_since: Option<Instant> = None;
    loop {
        match get_node(client, id).await {
            Ok(node) if !node.is(NodeAvailability::Drain) => {
                let message =
                    format!("node {name} is no longer drained: it is {}", node.availability);
                return Err(
                    Error::refused(message).hint("another command changed its availability")
                );
            }
            Ok(node) => {
                unreachable_since = None;
                let lines = progress_lines(&node);
                if printer.can_redraw() {
                    printer.draw(&lines);
                } else {
                    lines
                        .iter()
                        .filter(|line| !reported.contains(&strip_countdowns(line)))
                        .for_each(|line| printer.message(line));
                }
                // `drain_waits` lists the tasks that still block the drain, each with the reason.
                if (node.tasks == 0 || keeps_volumes) && node.drain_waits.is_empty() {
                    return Ok(());
                }
                reported = lines.iter().map(|line| strip_countdowns(line)).collect();
            }
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => {
                let is_first = unreachable_since.is_none();
                let since = *unreachable_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= MANAGER_RECONNECT_TIMEOUT {
                    let hint = format!("the drain continues; see `clusterctl node inspect {name}`");
                    return Err(error.hint(hint));
                }
                if is_first {
                    printer.message(&format!(
                        "lost the connection to the managers ({error}); asking \
                                          again"
                    ));
                }
                client.leave_manager();
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes countdowns such as the `9` in `9 s`, so that a line is not printed again only because its deadline is
/// closer.
fn strip_countdowns(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let is_countdown = |pair: &[&str]| pair[1] == "s" && pair[0].parse::<u64>().is_ok();
    let kept = words.windows(2).filter(|pair| !is_countdown(pair)).map(|pair| pair[0]);
    kept.chain(words.last().copied()).collect::<Vec<_>>().join(" ")
}

fn progress_lines(node: &pb::Node) -> Vec<String> {
    let plural = if node.tasks == 1 { "" } else { "s" };
    let mut lines = vec![format!("{} task{plural} left on {}", node.tasks, node.name)];
    lines.extend(node.drain_waits.iter().map(|wait| format!("waiting: {wait}")));
    lines
}
