//! `service ps SERVICE…`, and the task list that it shares with `node ps` and `ps`.
//!
//! A *slot* is one replica of a service, which successive tasks fill.

use std::cmp::Reverse;

use cluster_client::Error;
use cluster_client::view::TaskView;
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_pb::types::v1::Task;
use cluster_wire::states::{DesiredState, HasState, ObservedState};

use crate::filter::{FilterKey, apply_filters};
use crate::invocation::Invocation;
use crate::output::{DockerListArgs, OutputArgs, OutputFormat, Table};
use crate::text::{capitalize, format_time_ago, format_until};

const REASON_WIDTH: usize = 60;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The current task of each slot comes first. \\_ marks earlier tasks, |- one that \
                        still runs beside it."
)]
pub struct ServicePsArgs {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,

    #[command(flatten)]
    list: TaskListArgs,
}

/// The flags of commands that list tasks.
#[derive(Debug, clap::Args)]
pub struct TaskListArgs {
    /// Do not shorten long values
    #[arg(long)]
    no_trunc: bool,

    #[command(flatten)]
    list_args: DockerListArgs,

    #[command(flatten)]
    pub output_args: OutputArgs,
}

const FILTER_KEYS: &[FilterKey<TaskView>] = &[
    ("id", |row, id| row.id.starts_with(id)),
    ("name", |row, name| row.name.starts_with(name)),
    ("service", |row, service| row.service == service || row.service_id == service),
    ("node", |row, node| row.node == node || row.node_id.starts_with(node)),
    // `running` also matches tasks that wait to start, because Docker's lists have no separate state for them.
    ("desired-state", |row, state| match state {
        "running" => should_run(row),
        state => row.desired_state == state,
    }),
    ("status", |row, state| row.observed_state == state),
];

pub async fn run(args: &ServicePsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut rows: Vec<TaskView> = Vec::new();
    for service in &args.services {
        let tasks = client.all_tasks(service, "", args.list.output_args.stale).await?;
        rows.extend(sort_tasks(tasks));
    }
    args.list.print(rows, invocation)
}

impl TaskListArgs {
    pub fn print(&self, mut rows: Vec<TaskView>, invocation: &mut Invocation) -> Result<(), Error> {
        apply_filters(&mut rows, &self.list_args.filter, FILTER_KEYS)?;
        let printer = &mut invocation.printer;
        if self.output_args.quiet {
            return rows.iter().try_for_each(|row| printer.print_line(&row.id));
        }
        if self.output_args.output == OutputFormat::Json {
            return printer.json(&rows);
        }
        if printer.stdout_is_terminal() {
            rows.iter_mut()
                .for_each(|row| row.image = crate::text::short_image_name(&row.image).to_owned());
        }
        let table = task_table(&rows, self.no_trunc, invocation.clock.now_ms());
        let is_truncated =
            |row: &TaskView| !self.no_trunc && format_reason(row).chars().count() > REASON_WIDTH;
        if self.list_args.format.is_none() && rows.iter().any(is_truncated) {
            printer.message("notice: reasons are shortened; --no-trunc shows all of them");
        }
        printer.formatted_table(&table, self.list_args.format.as_ref())
    }
}

/// Sorts tasks by service and slot. Within a slot, tasks that should run come first, and then the newest.
pub fn sort_tasks(mut tasks: Vec<Task>) -> impl Iterator<Item = TaskView> {
    let is_desired = |task: &Task| task.is_any(&[DesiredState::Ready, DesiredState::Running]);
    tasks.sort_by(|left, right| {
        let key = |task: &Task| {
            (task.slot, !is_desired(task), Reverse(task.created_at_ms), Reverse(task.version))
        };
        left.service_name.cmp(&right.service_name).then_with(|| key(left).cmp(&key(right)))
    });
    tasks.into_iter().map(TaskView::from)
}

fn task_table(rows: &[TaskView], no_trunc: bool, now: u64) -> Table {
    let mut table = Table::new([
        "ID",
        "NAME",
        "IMAGE",
        "NODE",
        "DESIRED STATE",
        "CURRENT STATE",
        "ERROR/REASON",
    ])
    .optional_columns(&["DESIRED STATE", "ID", "IMAGE"])
    .wrap_last_column();
    let mut previous: Option<&TaskView> = None;
    for row in rows {
        let is_same_slot =
            previous.is_some_and(|last| last.service_id == row.service_id && last.slot == row.slot);
        // In a start-first update, the new task runs at the same time as the old task, and its field `beside` has the
        // old task's id.
        let overlaps =
            is_same_slot && should_run(row) && previous.is_some_and(|last| last.beside == row.id);
        previous = Some(row);
        let name = match (is_same_slot, overlaps) {
            (false, _) => row.name.clone(),
            (true, true) => format!(" |- {}", row.name),
            (true, false) => format!(" \\_ {}", row.name),
        };
        let state = format_state(row, now);
        let reason = if no_trunc { format_reason(row) } else { short_reason(row) };
        table.row([
            row.id.clone(),
            name,
            row.image.clone(),
            row.node.clone(),
            row.desired_state.clone(),
            state.clone(),
            reason,
        ]);
        // `--format` gets these fields as in Docker: the name without a marker, and capitalized states.
        table.add_template_field("Name", row.name.clone());
        table.add_template_field("DesiredState", capitalize(&row.desired_state));
        table.add_template_field("CurrentState", capitalize(&state));
    }
    table
}

pub fn should_run(row: &TaskView) -> bool {
    row.is_any(&[DesiredState::Ready, DesiredState::Running])
}

fn format_state(row: &TaskView, now: u64) -> String {
    let since = format_time_ago(row.observed_at_ms, now);
    let is_waiting = row.is(DesiredState::Ready);
    let state = &row.observed_state;
    match row.not_before_ms.filter(|_| is_waiting) {
        Some(next) if row.crash_loop => {
            format!("crash loop, next start {}", format_until(next, now))
        }
        Some(next) if next > now => format!("{state}, starts {}", format_until(next, now)),
        _ if row.is(ObservedState::Running) && !row.ready && should_run(row) => {
            format!("running (not ready) {since}")
        }
        _ => format!("{state} {since}"),
    }
}

/// Shortens the reason to [`REASON_WIDTH`]. An error keeps its end, because the root cause comes last.
fn short_reason(row: &TaskView) -> String {
    let reason = format_reason(row);
    if row.error.is_empty() || reason.chars().count() <= REASON_WIDTH {
        return truncate_with_ellipsis(&reason, REASON_WIDTH);
    }
    let mut causes =
        reason.rmatch_indices(": ").map(|(index, colon)| &reason[index + colon.len()..]);
    let fits = |cause: &&str| cause.chars().count() < REASON_WIDTH;
    match causes.clone().take_while(fits).last() {
        Some(suffix) => format!("…{suffix}"),
        None => elide_middle(causes.next().unwrap_or(&reason)),
    }
}

/// Cuts out the middle of the text, because its start names the subject and its end gives the problem.
fn elide_middle(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let half = (REASON_WIDTH - 1) / 2;
    let (start, end) = (&characters[..half], &characters[characters.len() - half..]);
    start.iter().chain(['…'].iter()).chain(end).collect()
}

/// Returns the task's error. Otherwise returns the reason why the task is not running yet, or a problem with its node.
fn format_reason(row: &TaskView) -> String {
    if !row.error.is_empty() {
        return one_line(&row.error);
    }
    let ended =
        row.is_any(&[ObservedState::Failed, ObservedState::Rejected, ObservedState::Complete]);
    match row.exit_code {
        _ if row.oom => "ran out of memory".to_owned(),
        Some(code) if ended && code != 0 => format!("exited with code {code}"),
        _ if row.is(ObservedState::Running) && row.ready => match row.beside.as_str() {
            // The task's status message describes how an unreachable node affects the task.
            "" => one_line(&row.message),
            old_task => format!("in place of {old_task}"),
        },
        _ => one_line(&row.message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(slot: u32, created_at_ms: u64, desired: &str, observed: &str) -> Task {
        Task {
            id: format!("t{slot}{created_at_ms}"),
            service_name: "web".into(),
            slot,
            created_at_ms,
            observed_at_ms: created_at_ms,
            desired_state: desired.into(),
            observed_state: observed.into(),
            image: "web:1".into(),
            ready: observed == "running",
            ..Default::default()
        }
    }

    #[test]
    fn newest_task_is_first_and_history_is_indented() {
        let mut failed = task(1, 1_000, "shutdown", "failed");
        failed.exit_code = Some(7);
        let mut pending = task(2, 1_000, "running", "pending");
        pending.message = "no suitable node (constraints refused 3 nodes)".into();
        let rows: Vec<TaskView> =
            sort_tasks(vec![failed, pending, task(1, 3_000, "running", "running")]).collect();
        let text = task_table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("web.1") && lines[1].contains("running 1 second ago"));
        assert!(lines[2].contains(" \\_ web.1") && lines[2].ends_with("exited with code 7"));
        assert!(lines[3].contains("no suitable node"));
    }

    #[test]
    fn desired_task_is_first_in_its_slot() {
        let stopped = task(1, 3_000, "shutdown", "shutdown");
        let rows: Vec<TaskView> =
            sort_tasks(vec![stopped, task(1, 1_000, "running", "running")]).collect();
        let text = task_table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("   web.1") && lines[1].contains("running"), "{text}");
        assert!(lines[2].contains(" \\_ web.1"), "{text}");
    }

    #[test]
    fn only_no_trunc_shows_long_reasons_in_full() {
        let mut task = task(1, 1_000, "running", "pending");
        task.error = "x".repeat(200);
        let rows = [TaskView::from(task)];
        assert!(task_table(&rows, false, 0).to_string().contains('…'));
        assert!(task_table(&rows, true, 0).to_string().contains(&"x".repeat(200)));

        let short = |error: &str| {
            short_reason(&TaskView::from(Task { error: error.into(), ..Task::default() }))
        };
        let context = "container 7f3a9c1b2d4e: create failed: failed to create the container";
        let cause = "exec: /run.sh has Windows line endings";
        assert_eq!(short(&format!("{context}: {cause}")), format!("…{cause}"));
        let long = format!("`/{}` is not in the image", "y".repeat(100));
        let elided = format!("`/{}…{} is not in the image", "y".repeat(27), "y".repeat(8) + "`");
        assert_eq!(short(&format!("{context}: {long}")), elided);
        assert_eq!(short("exited: at once"), "exited: at once");
    }

    #[test]
    fn state_shows_start_delay_and_readiness() {
        let state_at = |task: Task, now| format_state(&TaskView::from(task), now);
        let crash =
            Task { crash_loop: true, not_before_ms: 17_000, ..task(1, 1_000, "ready", "ready") };
        assert_eq!(state_at(crash, 1_000), "crash loop, next start in 16s");
        let waiting = Task { not_before_ms: 3_000, ..task(1, 1_000, "ready", "ready") };
        assert_eq!(state_at(waiting, 1_000), "ready, starts in 2s");
        let unready = Task { ready: false, ..task(1, 1_000, "running", "running") };
        assert_eq!(state_at(unready, 3_000), "running (not ready) 2 seconds ago");
        let stopping = Task { ready: false, ..task(1, 1_000, "shutdown", "running") };
        assert_eq!(state_at(stopping, 3_000), "running 2 seconds ago");
    }

    #[test]
    fn overlapping_tasks_of_a_slot_are_adjacent() {
        let old = task(1, 1_000, "running", "running");
        let new = Task { beside: old.id.clone(), ..task(1, 2_000, "running", "starting") };
        let ended = task(1, 500, "shutdown", "failed");
        let rows: Vec<TaskView> = sort_tasks(vec![ended, old, new]).collect();
        let text = task_table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("   web.1") && lines[1].contains("starting"), "{text}");
        assert!(lines[2].contains(" |- web.1") && lines[2].contains("running"), "{text}");
        assert!(lines[3].contains(" \\_ web.1"), "{text}");
    }
}
