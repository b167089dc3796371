//! `explain SERVICE|TASK|STACK`: shows why tasks run on their nodes or remain pending, and their history. A *slot* is
//! one replica of a service, which successive tasks fill.

use cluster_client::view::{ExplainView, SlotView, TaskView};
use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{ExplainRequest, ExplainResponse};
use cluster_wire::Code;
use cluster_wire::states::{HasState, ObservedState};

use crate::commands::service::converge::last_lines::print_last_lines;
use crate::commands::service::image_hints::{image_hint, lacks_image};
use crate::commands::service::ls::format_replicas;
use crate::commands::stack::project::qualify_service;
use crate::commands::stack::{has_converged, queue, stack_of};
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::text::format_time_ago;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "For each slot, shows its task and node, why the task runs there or why it \
                        waits, what would help, and earlier tasks; then the events of the service."
)]
pub struct ExplainArgs {
    /// A service or a task: name (web, web.2), id, or at least its first six characters; or a stack
    #[arg(value_name = "SERVICE|TASK|STACK")]
    object: String,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

pub async fn run(args: &ExplainArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut object = qualify_service(&args.object, invocation).await;
    // If a service's key is also the name of its stack, the name means the stack.
    if object == format!("{0}_{0}", args.object) {
        object.clone_from(&args.object);
    }
    let request = ExplainRequest { object: object.clone(), stale: args.stale };
    let mut client = invocation.client()?;
    let result = client.explain(request).await;
    let mut queue = match &result {
        Err(error) if error.code != Some(Code::NotFound) => Vec::new(),
        _ => client.queued_changes(args.stale).await?,
    };
    let name = result.as_ref().map_or(&object, |service| &service.service_name).clone();
    queue.retain(|queued| queued.service == name || result.is_err() && queued.stack == name);
    let mut response = match result {
        Err(error) if error.code == Some(Code::NotFound) => {
            if let Some(queued) = queue.iter().find(|queued| queued.service == name) {
                let (service_id, service_name) = (queued.service_id.clone(), name);
                ExplainResponse { service_id, service_name, ..Default::default() }
            } else {
                queue::print_notices(&queue, invocation);
                return match explain_stack(args, &mut client).await?.as_slice() {
                    [] => Err(error),
                    services => print_stack(args, services, invocation),
                };
            }
        }
        result => result?,
    };
    response.remarks.extend(queue.iter().map(queue::describe));
    let view = ExplainView::from(with_image_advice(response, &mut client).await);
    match args.output {
        OutputFormat::Json => invocation.printer.json(&view),
        OutputFormat::Table => {
            print_lines(format_service(&view, invocation.clock.now_ms()), invocation)?;
            if invocation.printer.stdout_is_terminal() && view.slots.iter().any(is_failing) {
                print_last_lines(&view.service_id, &mut client, invocation).await;
            }
            Ok(())
        }
    }
}

/// Returns whether a task of the slot has failed, and no later one runs.
fn is_failing(slot: &SlotView) -> bool {
    let has_ended_or_runs =
        |task: &&TaskView| task.is(ObservedState::Failed) || task.is(ObservedState::Running);
    let tasks = slot.task.iter().chain(&slot.history).filter(has_ended_or_runs);
    tasks.max_by_key(|task| task.created_at_ms).is_some_and(|task| task.is(ObservedState::Failed))
}

/// Adds advice for a task whose image is missing. The client adds it, because managers do not know which workers have
/// an image.
async fn with_image_advice(mut response: ExplainResponse, client: &mut Client) -> ExplainResponse {
    for slot in &mut response.slots {
        // Check the newest task, because the running task may be the old task that a failed update was meant to
        // replace.
        let newest = slot.task.iter().chain(&slot.history).max_by_key(|task| task.created_at_ms);
        if let Some(task) = newest.filter(|task| lacks_image(task)) {
            slot.remedies.push(image_hint(task, client).await);
            // The other slots lack the same image, so the advice is given once.
            break;
        }
    }
    response
}

fn print_lines(lines: Vec<String>, invocation: &mut Invocation) -> Result<(), Error> {
    let text: String = lines.into_iter().map(|line| line + "\n").collect();
    invocation.printer.write_stdout(text.as_bytes())
}

/// The explanation of one service of a stack, and whether the service has reached its desired state.
struct StackServiceReport {
    view: ExplainView,
    replica_summary: String,
    is_converged: bool,
}

async fn explain_stack(
    args: &ExplainArgs,
    client: &mut Client,
) -> Result<Vec<StackServiceReport>, Error> {
    let mut reports = Vec::new();
    for service in client.all_services(args.stale).await? {
        if stack_of(&service) != Some(&args.object) {
            continue;
        }
        let request = ExplainRequest { object: service.id.clone(), stale: args.stale };
        let response = client.explain(request).await?;
        let view = with_image_advice(response, client).await.into();
        let is_converged = has_converged(&service);
        let replica_summary = format_replicas(&service.into(), client.clock().now_ms());
        reports.push(StackServiceReport { view, replica_summary, is_converged });
    }
    Ok(reports)
}

/// Prints a summary line for each service, then the full explanation of each service that has not reached its desired
/// state.
fn print_stack(
    args: &ExplainArgs,
    reports: &[StackServiceReport],
    invocation: &mut Invocation,
) -> Result<(), Error> {
    if args.output == OutputFormat::Json {
        let views: Vec<&ExplainView> = reports.iter().map(|report| &report.view).collect();
        return invocation.printer.json(&views);
    }
    let converged_count = reports.iter().filter(|report| report.is_converged).count();
    let mut lines = vec![format!(
        "stack {}: {converged_count} of {} services are as they should be",
        args.object,
        reports.len()
    )];
    lines.extend(
        reports
            .iter()
            .map(|report| format!("  {} {}", report.view.service, report.replica_summary)),
    );
    for report in reports.iter().filter(|report| !report.is_converged) {
        lines.push(String::new());
        lines.extend(format_service(&report.view, invocation.clock.now_ms()));
    }
    print_lines(lines, invocation)
}

fn format_service(view: &ExplainView, now: u64) -> Vec<String> {
    let mut lines = vec![format!("service {} ({})", view.service, view.service_id)];
    lines.extend(view.remarks.iter().map(|remark| format!("  ! {}", one_line(remark))));
    for slot_view in &view.slots {
        lines.push(String::new());
        lines.extend(format_slot(slot_view, &view.service, now));
    }
    if !view.events.is_empty() {
        lines.extend([String::new(), "events, the newest first:".to_owned()]);
        let events = view.events.iter().rev();
        lines.extend(events.map(|event| {
            format!("  {:<15} {}", format_time_ago(event.at_ms, now), one_line(&event.text))
        }));
    }
    lines
}

fn format_slot(slot: &SlotView, service: &str, now: u64) -> Vec<String> {
    let mut lines = Vec::new();
    match &slot.task {
        Some(task) => {
            let location = match task.node.as_str() {
                "" => "on no node".to_owned(),
                node => format!("on {node}"),
            };
            let since = format_time_ago(task.observed_at_ms, now);
            lines.push(format!(
                "{} ({}) is {} {location}, since {since}",
                task.name, task.id, task.observed_state
            ));
        }
        None => lines.push(format!("{service}.{} has no task", slot.slot)),
    }
    // If the task is not running yet, the verdict below gives the reason.
    let running = slot.task.as_ref().filter(|task| task.is(ObservedState::Running));
    if let Some(task) = running.filter(|task| !task.message.is_empty()) {
        lines.push(format!("  but:    {}", one_line(&task.message)));
    }
    if !slot.verdict.is_empty() {
        lines.push(format!("  why:    {}", one_line(&slot.verdict)));
    }
    for obstacle in &slot.obstacles {
        let examples = match obstacle.examples.as_slice() {
            [] => String::new(),
            names => format!(" (such as {})", names.join(", ")),
        };
        let plural = if obstacle.nodes == 1 { "" } else { "s" };
        let reason = one_line(&obstacle.why);
        lines.push(format!("  no:     {} node{plural}: {reason}{examples}", obstacle.nodes));
    }
    lines.extend(slot.remedies.iter().map(|text| format!("  helps:  {}", one_line(text))));
    lines.extend(
        slot.history.iter().map(|task| format!("  before: {}", format_past_task(task, now))),
    );
    lines
}

fn format_past_task(task: &TaskView, now: u64) -> String {
    let node = match task.node.as_str() {
        "" => String::new(),
        node => format!(" on {node}"),
    };
    let mut text = format!(
        "{} {}{node} {}",
        task.id,
        task.observed_state,
        format_time_ago(task.observed_at_ms, now)
    );
    // The error of a task that exited by itself includes the exit code.
    let code = task.exit_code.filter(|_| task.error.is_empty());
    let code = code.map(|code| format!("exit code {code}")).unwrap_or_default();
    for part in [task.error.as_str(), code.as_str(), task.reason.as_str()] {
        if !part.is_empty() {
            text.push_str("; ");
            text.push_str(&one_line(part));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1 as control;
    use cluster_pb::types::v1 as pb;

    use super::*;

    #[test]
    fn a_pending_task_is_explained_line_by_line() {
        let task = |id: &str, observed: &str, node: &str| pb::Task {
            id: id.into(),
            service_name: "web".into(),
            slot: 2,
            observed_state: observed.into(),
            observed_at_ms: 1_000,
            node_name: node.into(),
            ..Default::default()
        };
        let previous = pb::Task {
            exit_code: Some(7),
            reason: "restart".into(),
            ..task("t1", "failed", "worker-1")
        };
        let response = control::ExplainResponse {
            service_id: "s1".into(),
            service_name: "web".into(),
            slots: vec![control::SlotExplanation {
                slot: 2,
                task: Some(task("t2", "pending", "")),
                verdict: "no suitable node".into(),
                obstacles: vec![control::Obstacle {
                    nodes: 3,
                    why: "too little memory".into(),
                    examples: vec!["worker-1".into(), "worker-2".into()],
                }],
                remedies: vec!["64 MiB of memory on one node".into()],
                history: vec![previous],
            }],
            events: vec![
                pb::Event { at_ms: 1_000, text: "created".into() },
                pb::Event { at_ms: 3_000, text: "scaled from 1 to 2".into() },
            ],
            remarks: vec!["the update is paused".into()],
            index: 1,
        };
        assert_eq!(
            format_service(&ExplainView::from(response), 61_000),
            [
                "service web (s1)",
                "  ! the update is paused",
                "",
                "web.2 (t2) is pending on no node, since 1 minute ago",
                "  why:    no suitable node",
                "  no:     3 nodes: too little memory (such as worker-1, worker-2)",
                "  helps:  64 MiB of memory on one node",
                "  before: t1 failed on worker-1 1 minute ago; exit code 7; restart",
                "",
                "events, the newest first:",
                "  58 seconds ago  scaled from 1 to 2",
                "  1 minute ago    created",
            ]
        );
    }
}
