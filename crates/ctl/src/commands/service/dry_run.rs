//! `--dry-run`: shows a forecast of a change. The managers compute it by running their real planners on a copy of the
//! state.

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as control;
use cluster_wire::Code;
use serde::Serialize;

use super::routing::RoutingChange;
use crate::commands::stack::protection::VolumeChange;
use crate::invocation::Invocation;
use crate::output::{OutputFormat, Table};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Dry run")]
pub struct DryRun {
    /// Show which tasks would be started, stopped and moved, without changing anything
    #[arg(long)]
    pub dry_run: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table", requires = "dry_run")]
    pub output: OutputFormat,
}

/// The changes that a command would request.
#[derive(Default)]
pub struct DryRunPlan {
    pub changes: Vec<control::forecast_request::Change>,
    /// Changes to routes, which the forecast's task steps do not show.
    pub routes: Vec<RoutingChange>,
    pub volumes: Vec<VolumeChange>,
}

#[derive(Serialize)]
pub struct ForecastView {
    started: u32,
    stopped: u32,
    /// Number of tasks that are replaced on the same node.
    replaced: u32,
    moved: u32,
    preempted: u32,
    pending: usize,
    /// Whether the change is too large for one forecast, so that only its first steps are shown.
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
    /// One of start, stop, replace, move, preempt and pending.
    action: String,
    task: String,
    node: String,
    /// The source node of a move.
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
    fn from(response: control::ForecastResponse) -> Self {
        let pending = response.pending.len();
        Self {
            started: response.started,
            stopped: response.stopped,
            replaced: response.replaced,
            moved: response.moved,
            preempted: response.preempted,
            pending,
            truncated: response.truncated,
            steps: response.steps.into_iter().chain(response.pending).map(StepView::from).collect(),
            routes: Vec::new(),
            volumes: Vec::new(),
            second_copies: response.second_copies.into_iter().map(CopyMoveView::from).collect(),
        }
    }
}

/// Requests and prints the forecast for a single change.
pub async fn show_forecast(
    invocation: &mut Invocation,
    client: &mut Client,
    args: &DryRun,
    change: control::forecast_request::Change,
) -> Result<(), Error> {
    show_plan(
        invocation,
        client,
        args,
        DryRunPlan { changes: vec![change], ..DryRunPlan::default() },
    )
    .await
}

/// Fails if the managers would reject one of the changes because of an invalid field. Other errors are ignored.
pub async fn validate_changes(
    client: &mut Client,
    mut changes: Vec<control::forecast_request::Change>,
) -> Result<(), Error> {
    for change in &mut changes {
        if let control::forecast_request::Change::Update(update) = change {
            update.look_up_tag = false;
        }
    }
    match fetch_forecast(client, changes).await {
        Err(error) if error.code == Some(Code::InvalidField) => Err(error),
        // A failed forecast does not prevent the change.
        _ => Ok(()),
    }
}

/// Requests one forecast for all changes together.
async fn fetch_forecast(
    client: &mut Client,
    changes: Vec<control::forecast_request::Change>,
) -> Result<control::ForecastResponse, Error> {
    // The request carries the first change itself, and the remaining changes in `then`.
    let to_request = |change| control::ForecastRequest { change: Some(change), then: Vec::new() };
    let mut requests = changes.into_iter().map(to_request);
    let Some(first) = requests.next() else {
        return Ok(control::ForecastResponse::default());
    };
    client.forecast(control::ForecastRequest { then: requests.collect(), ..first }).await
}

pub async fn show_plan(
    invocation: &mut Invocation,
    client: &mut Client,
    args: &DryRun,
    DryRunPlan { changes, routes, volumes }: DryRunPlan,
) -> Result<(), Error> {
    let forecast = fetch_forecast(client, changes).await?;
    super::warnings::print_warnings(invocation, &forecast.warnings);
    let view = ForecastView { routes, volumes, ..forecast.into() };
    let printer = &mut invocation.printer;
    if args.output == OutputFormat::Json {
        return printer.json(&view);
    }
    let totals = view.totals();
    let mut table = Table::new(["ACTION", "TASK", "NODE", "FROM", "REASON"]);
    for step in view.steps {
        table.row([step.action, step.task, step.node, step.from, step.reason]);
    }
    printer.write_stdout(format!("{table}\n{totals}\n").as_bytes())?;
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    if !view.routes.is_empty() {
        let mut table = Table::new(["SERVICE", "FIELD", "FROM", "TO"]);
        for RoutingChange { service, field, from, to } in view.routes {
            table.row([service, field.to_owned(), or_dash(from), or_dash(to)]);
        }
        printer.write_stdout(format!("\n{table}").as_bytes())?;
    }
    if !view.volumes.is_empty() {
        let mut table = Table::new(["VOLUME", "FIELD", "FROM", "TO"]);
        for VolumeChange { volume, field, from, to } in view.volumes {
            table.row([volume, field.to_owned(), or_dash(from), or_dash(to)]);
        }
        printer.write_stdout(format!("\n{table}").as_bytes())?;
    }
    if !view.second_copies.is_empty() {
        let mut table = Table::new(["SECOND COPY", "FROM", "TO"]);
        for CopyMoveView { part, from, to } in view.second_copies {
            let to = to.unwrap_or_else(|| "stays: no other node can take it now".to_owned());
            table.row([part, from, to]);
        }
        printer.write_stdout(format!("\n{table}").as_bytes())?;
    }
    printer.message("this is a forecast: nothing was changed");
    Ok(())
}

impl ForecastView {
    pub fn totals(&self) -> String {
        let ForecastView {
            started, stopped, replaced, moved, preempted, pending, truncated, ..
        } = self;
        let suffix = if *truncated { " (the beginning only: the change is large)" } else { "" };
        format!(
            "{started} to start, {stopped} to stop, {replaced} to replace, {moved} to move, \
         {preempted} to preempt, {pending} without a node{suffix}"
        )
    }
}
