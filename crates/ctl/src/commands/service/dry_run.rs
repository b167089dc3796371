//! `--dry-run`: what the managers would do, planned by their real planners on a copy.

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as control;
use cluster_wire::Code;
use serde::Serialize;

use super::routing::RoutingChange;
use crate::commands::stack::protection::VolumeChange;
use crate::invocation::Invocation;
use crate::output::{Format, Table};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Dry run")]
pub struct DryRun {
    /// Show which tasks would be started, stopped and moved, without changing anything
    #[arg(long)]
    pub dry_run: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table", requires = "dry_run")]
    output: Format,
}

/// What a command would ask for.
#[derive(Default)]
pub struct Plan {
    pub changes: Vec<control::forecast_request::Change>,
    /// What they do to routes, which no step of a task shows.
    pub routes: Vec<RoutingChange>,
    pub volumes: Vec<VolumeChange>,
}

#[derive(Serialize)]
struct ForecastView {
    started: u32,
    stopped: u32,
    /// On the same node.
    replaced: u32,
    moved: u32,
    preempted: u32,
    pending: usize,
    /// The change is larger than one forecast: there is more to come.
    truncated: bool,
    steps: Vec<StepView>,
    routes: Vec<RoutingChange>,
    volumes: Vec<VolumeChange>,
    second_copies: Vec<CopyMoveView>,
}

#[derive(Serialize)]
struct CopyMoveView {
    part: String,
    from: String,
    /// Null if the copy stays, because no other node can take it now.
    to: Option<String>,
}

impl From<control::SecondCopyMove> for CopyMoveView {
    fn from(copy: control::SecondCopyMove) -> Self {
        let to = Some(copy.to_node_name).filter(|name| !name.is_empty());
        Self { part: copy.part, from: copy.from_node_name, to }
    }
}

#[derive(Serialize)]
struct StepView {
    /// start, stop, replace, move, preempt or pending
    action: String,
    task: String,
    node: String,
    /// Of a move: the node that it leaves.
    from: String,
    reason: String,
}

impl From<control::Step> for StepView {
    fn from(step: control::Step) -> Self {
        let task = match step.slot {
            0 => step.service_name,
            slot => format!("{}.{slot}", step.service_name),
        };
        Self {
            action: step.action,
            task,
            node: step.node_name,
            from: step.from_node_name,
            reason: step.reason,
        }
    }
}

impl From<control::ForecastResponse> for ForecastView {
    fn from(answer: control::ForecastResponse) -> Self {
        let pending = answer.pending.len();
        Self {
            started: answer.started,
            stopped: answer.stopped,
            replaced: answer.replaced,
            moved: answer.moved,
            preempted: answer.preempted,
            pending,
            truncated: answer.truncated,
            steps: answer.steps.into_iter().chain(answer.pending).map(StepView::from).collect(),
            routes: Vec::new(),
            volumes: Vec::new(),
            second_copies: answer.second_copies.into_iter().map(CopyMoveView::from).collect(),
        }
    }
}

/// Asks and shows.
pub async fn show(
    invocation: &mut Invocation,
    client: &mut Client,
    args: &DryRun,
    change: control::forecast_request::Change,
) -> Result<(), Error> {
    show_all(invocation, client, args, Plan { changes: vec![change], ..Plan::default() }).await
}

/// What the managers would not take, whatever else runs.
pub async fn refuse_invalid(
    client: &mut Client,
    changes: Vec<control::forecast_request::Change>,
) -> Result<(), Error> {
    match ask(client, changes).await {
        Err(error) if error.code == Some(Code::InvalidField) => Err(error),
        // A failed forecast does not prevent the change.
        _ => Ok(()),
    }
}

/// Plans all changes together.
async fn ask(
    client: &mut Client,
    changes: Vec<control::forecast_request::Change>,
) -> Result<ForecastView, Error> {
    let alone = |change| control::ForecastRequest { change: Some(change), then: Vec::new() };
    let mut requests = changes.into_iter().map(alone);
    let Some(first) = requests.next() else {
        return Ok(control::ForecastResponse::default().into());
    };
    Ok(client
        .forecast(control::ForecastRequest { then: requests.collect(), ..first })
        .await?
        .into())
}

pub async fn show_all(
    invocation: &mut Invocation,
    client: &mut Client,
    args: &DryRun,
    Plan { changes, routes, volumes }: Plan,
) -> Result<(), Error> {
    let view = ForecastView { routes, volumes, ..ask(client, changes).await? };
    let printer = &mut invocation.printer;
    if args.output == Format::Json {
        return printer.json(&view);
    }
    let totals = totals(&view);
    let mut table = Table::new(["ACTION", "TASK", "NODE", "FROM", "REASON"]);
    for step in view.steps {
        table.row([step.action, step.task, step.node, step.from, step.reason]);
    }
    printer.raw(format!("{table}\n{totals}\n").as_bytes())?;
    let shown = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    if !view.routes.is_empty() {
        let mut table = Table::new(["SERVICE", "FIELD", "FROM", "TO"]);
        for RoutingChange { service, field, from, to } in view.routes {
            table.row([service, field.to_owned(), shown(from), shown(to)]);
        }
        printer.raw(format!("\n{table}").as_bytes())?;
    }
    if !view.volumes.is_empty() {
        let mut table = Table::new(["VOLUME", "FIELD", "FROM", "TO"]);
        for VolumeChange { volume, field, from, to } in view.volumes {
            table.row([volume, field.to_owned(), shown(from), shown(to)]);
        }
        printer.raw(format!("\n{table}").as_bytes())?;
    }
    if !view.second_copies.is_empty() {
        let mut table = Table::new(["SECOND COPY", "FROM", "TO"]);
        for CopyMoveView { part, from, to } in view.second_copies {
            let to = to.unwrap_or_else(|| "stays: no other node can take it now".to_owned());
            table.row([part, from, to]);
        }
        printer.raw(format!("\n{table}").as_bytes())?;
    }
    printer.say("this is a forecast: nothing was changed");
    Ok(())
}

fn totals(view: &ForecastView) -> String {
    let ForecastView { started, stopped, replaced, moved, preempted, pending, truncated, .. } =
        view;
    let more = if *truncated { " (the beginning only: the change is large)" } else { "" };
    format!(
        "{started} to start, {stopped} to stop, {replaced} to replace, {moved} to move, \
         {preempted} to preempt, {pending} without a node{more}"
    )
}
