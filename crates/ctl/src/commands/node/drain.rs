//! `node drain NODE`: moves a node's tasks away, and shows what it waits for until none is left. Managers run the
//! drain, so it continues when this command ends.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_input::duration;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::{
    ForecastRequest, ForecastResponse, GetNodeRequest, ListVolumesRequest, UpdateNodeRequest,
    Volume, VolumePart,
};
use cluster_pb::types::v1 as pb;
use cluster_values::duration::milliseconds;
use cluster_wire::states::{Availability, HasState, StateName};

use super::require_worker;
use crate::commands::service::{DryRun, show_forecast};
use crate::invocation::Invocation;
use crate::output::Printer;

const LOOK_AGAIN: Duration = Duration::from_millis(300);
/// How long managers may be out of reach, in one go, before the wait is given up.
const BLIND_MAX: Duration = Duration::from_secs(30);
/// Tasks named before a drain begins.
const WARNINGS_MAX: usize = 10;

#[derive(Debug, clap::Args)]
#[command(after_help = "The node gets no new tasks. Its tasks stop a few at a time, once their \
                  replacements run elsewhere. Tasks that no other node can take keep running until \
                  --deadline or --force, and are pending from then on. Ctrl-C detaches: the drain \
                  continues. `clusterctl node undrain NODE` ends it.")]
pub struct Args {
    /// Name, id, or at least its first six characters
    node: String,

    /// After this time, stop all tasks that are left, even those that run nowhere else yet (default: never)
    #[arg(long, value_name = "DURATION", value_parser = milliseconds, allow_hyphen_values = true)]
    deadline: Option<u64>,

    /// Stop all tasks at once, even if services become unavailable; overrides --deadline
    #[arg(long)]
    force: bool,

    /// Return at once instead of waiting until the node is empty
    #[arg(long, short)]
    detach: bool,

    #[command(flatten)]
    dry_run: DryRun,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let node = read(&mut client, &args.node).await?;
    require_worker(&node, "drained")?;
    let request = UpdateNodeRequest {
        id: node.id.clone(),
        version: node.version,
        availability: Availability::Drain.name().to_owned(),
        labels: node.labels,
        drain_deadline_ms: args.deadline.filter(|_| !args.force),
        drain_force: Some(args.force),
    };
    if args.dry_run.dry_run {
        let change = Change::Node(request);
        return show_forecast(invocation, &mut client, &args.dry_run, change).await;
    }
    if !args.force {
        let what = forecast(&mut client, request.clone()).await;
        warnings(&what, &node.name).iter().for_each(|line| invocation.printer.say(line));
    }
    let deadline_ms = request.drain_deadline_ms;
    client.update_node(request).await?;
    invocation.printer.data(&node.id)?;
    if let Some(deadline_ms) = deadline_ms {
        let (name, after) = (&node.name, duration::exact(deadline_ms));
        invocation.printer.say(&format!(
            "what is left on {name} after {after} is stopped, whether it runs elsewhere by then or not"
        ));
    }
    if args.detach {
        return Ok(());
    }
    let name = node.name;
    let printer = &mut invocation.printer;
    tokio::select! {
        done = empty(printer, &mut client, &node.id, &name) => done?,
        _ = tokio::signal::ctrl_c() => {
            let line = format!(
                "detached; the drain continues: see `clusterctl node inspect {name}`"
            );
            printer.say(&line);
            return Ok(());
        }
    }
    let volumes = match client.list_volumes(ListVolumesRequest::default()).await {
        Ok(answer) => answer.volumes,
        Err(error) => {
            printer.say(&format!("whether data stays on {name} is not known: {error}"));
            Vec::new()
        }
    };
    for (part, why) in stays(&volumes, &name) {
        printer.say(&format!("{part} stays on {name}: {why}"));
    }
    let copies = second_copies(&volumes, &name);
    if !copies.is_empty() {
        printer.say(&format!(
            "the only second copy of {} is still on {name}, and falls behind while that node is off; \
             it moves once another node can hold it",
            copies.join(", ")
        ));
    }
    let unused = unused(&volumes, &name);
    if !unused.is_empty() {
        let parts = unused.join(", ");
        printer.say(&format!(
            "data that no service uses stays on {name}: {parts}; `clusterctl volume move PART NODE` takes it elsewhere"
        ));
    }
    printer.say(&format!(
        "node {name} is empty; `clusterctl node undrain {name}` lets it accept \
                          tasks again"
    ));
    Ok(())
}

/// A failed forecast does not prevent the drain.
async fn forecast(client: &mut Client, request: UpdateNodeRequest) -> ForecastResponse {
    let request = ForecastRequest { change: Some(Change::Node(request)), then: Vec::new() };
    client.forecast(request).await.unwrap_or_default()
}

/// What users of the services notice, or what the drain will wait for.
fn warnings(forecast: &ForecastResponse, node: &str) -> Vec<String> {
    let stays = forecast.pending.iter().filter(|step| step.from_node_name == node);
    let stays = stays.map(|step| format!("{}.{} {}", step.service_name, step.slot, step.reason));
    let stops = forecast.steps.iter().filter(|step| step.interrupts);
    let stops = stops.map(|step| {
        let (service, slot, to) = (&step.service_name, step.slot, &step.node_name);
        format!("{service}.{slot} stops before it starts on {to}")
    });
    let mut lines: Vec<String> = stays.chain(stops).collect();
    let more = lines.len().saturating_sub(WARNINGS_MAX);
    if more > 0 {
        lines.truncate(WARNINGS_MAX);
        lines.push(format!("and {more} more: `clusterctl node drain --dry-run {node}` names them"));
    }
    lines
}

/// Data that services use and that found no other node, with the reason.
fn stays(volumes: &[Volume], node: &str) -> Vec<(String, String)> {
    let used = volumes.iter().filter(|volume| !volume.services.is_empty() && !volume.plain);
    let parts = used.flat_map(|volume| {
        let here = volume.parts.iter().filter(|part| is_here(part, node));
        let why = |part: &VolumePart| match part.trouble.as_str() {
            "" if part.tasks == 0 => {
                "no task uses it now; it goes where the next one does".to_owned()
            }
            "" => "no other node can take its task, which waits for this one".to_owned(),
            trouble => trouble.to_owned(),
        };
        here.map(move |part| (format!("{}/{}", volume.name, part.name), why(part)))
    });
    parts.collect()
}

/// Users need to know of this data before they switch the node off.
fn unused(volumes: &[Volume], node: &str) -> Vec<String> {
    let unused = volumes.iter().filter(|volume| volume.services.is_empty());
    let parts = unused.flat_map(|volume| {
        let here = volume.parts.iter().filter(|part| is_here(part, node));
        here.map(|part| format!("{}/{}", volume.name, part.name))
    });
    parts.collect()
}

/// The parts whose second copy is on the node.
fn second_copies(volumes: &[Volume], node: &str) -> Vec<String> {
    let has_copy = |part: &&VolumePart| part.second.iter().any(|second| second.node == node);
    let parts = volumes.iter().flat_map(|volume| {
        volume.parts.iter().filter(has_copy).map(|part| format!("{}/{}", volume.name, part.name))
    });
    parts.collect()
}

/// What is the node's own belongs there.
fn is_here(part: &VolumePart, node: &str) -> bool {
    part.node == node && part.name != node && part.moves_to.is_empty()
}

async fn read(client: &mut Client, node: &str) -> Result<pb::Node, Error> {
    let request = GetNodeRequest { node: node.to_owned(), stale: false };
    let answer = client.get_node(request).await?;
    answer.node.ok_or_else(|| Error::refused(format!("the manager sent no node `{node}`")))
}

/// Returns when the node has no task left.
async fn empty(
    printer: &mut Printer,
    client: &mut Client,
    id: &str,
    name: &str,
) -> Result<(), Error> {
    let mut reported: Vec<String> = Vec::new();
    let mut blind_since: Option<Instant> = None;
    loop {
        match read(client, id).await {
            Ok(node) if !node.is(Availability::Drain) => {
                let message =
                    format!("node {name} is no longer drained: it is {}", node.availability);
                return Err(Error::refused(message).hint("somebody else changed its availability"));
            }
            Ok(node) => {
                blind_since = None;
                let now = waits(&node);
                if printer.is_live() {
                    printer.draw(&now);
                } else {
                    now.iter()
                        .filter(|line| !reported.contains(&without_seconds(line)))
                        .for_each(|line| printer.say(line));
                }
                if node.tasks == 0 && node.drain_waits.is_empty() {
                    return Ok(());
                }
                reported = now.iter().map(|line| without_seconds(line)).collect();
            }
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => {
                let is_first = blind_since.is_none();
                let since = *blind_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= BLIND_MAX {
                    let hint = format!("the drain continues; see `clusterctl node inspect {name}`");
                    return Err(error.hint(hint));
                }
                if is_first {
                    printer.say(&format!(
                        "lost the connection to the managers ({error}); asking \
                                          again"
                    ));
                }
                client.leave_manager();
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// That a deadline comes nearer is no news.
fn without_seconds(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let counts = |pair: &[&str]| pair[1] == "s" && pair[0].parse::<u64>().is_ok();
    let kept = words.windows(2).filter(|pair| !counts(pair)).map(|pair| pair[0]);
    kept.chain(words.last().copied()).collect::<Vec<_>>().join(" ")
}

fn waits(node: &pb::Node) -> Vec<String> {
    let plural = if node.tasks == 1 { "" } else { "s" };
    let mut lines = vec![format!("{} task{plural} left on {}", node.tasks, node.name)];
    lines.extend(node.drain_waits.iter().map(|wait| format!("waiting: {wait}")));
    lines
}
