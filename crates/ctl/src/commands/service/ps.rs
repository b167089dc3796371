//! `service ps SERVICE…`, and the list of tasks for `node ps` and `ps`.

use std::cmp::Reverse;

use cluster_client::Error;
use cluster_client::view::TaskView;
use cluster_input::quote::{one_line, shortened};
use cluster_pb::types::v1::Task;
use cluster_wire::states::{Desired, HasState, Observed};

use crate::filter::{Key, keep};
use crate::invocation::Invocation;
use crate::output::{Choice, Format, Show, Table};
use crate::text::{ago, capital, until};

const REASON_WIDTH: usize = 60;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The current task of each slot comes first. \\_ marks earlier tasks, |- one that \
                        still runs beside it."
)]
pub struct Args {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,

    #[command(flatten)]
    list: TaskList,
}

/// How tasks are listed.
#[derive(Debug, clap::Args)]
pub struct TaskList {
    /// Do not shorten long values
    #[arg(long)]
    no_trunc: bool,

    #[command(flatten)]
    choice: Choice,

    #[command(flatten)]
    pub show: Show,
}

const KEYS: &[Key<TaskView>] = &[
    ("id", |row, id| row.id.starts_with(id)),
    ("name", |row, name| row.name.starts_with(name)),
    ("service", |row, service| row.service == service || row.service_id == service),
    ("node", |row, node| row.node == node || row.node_id.starts_with(node)),
    // Docker's lists know no other; those that wait shall run, too.
    ("desired-state", |row, state| match state {
        "running" => is_wanted(row),
        state => row.desired_state == state,
    }),
    ("status", |row, state| row.observed_state == state),
];

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut rows: Vec<TaskView> = Vec::new();
    for service in &args.services {
        let tasks = client.all_tasks(service, "", args.list.show.stale).await?;
        rows.extend(in_order(tasks));
    }
    args.list.print(rows, invocation)
}

impl TaskList {
    pub fn print(&self, mut rows: Vec<TaskView>, invocation: &mut Invocation) -> Result<(), Error> {
        keep(&mut rows, &self.choice.filter, KEYS)?;
        let printer = &mut invocation.printer;
        if self.show.quiet {
            return rows.iter().try_for_each(|row| printer.data(&row.id));
        }
        if self.show.output == Format::Json {
            return printer.json(&rows);
        }
        let table = table(&rows, self.no_trunc, invocation.clock.now_ms());
        let is_cut = |row: &TaskView| !self.no_trunc && why(row).chars().count() > REASON_WIDTH;
        if self.choice.format.is_none() && rows.iter().any(is_cut) {
            printer.say("notice: reasons are shortened; --no-trunc shows all of them");
        }
        printer.listing(&table, self.choice.format.as_ref())
    }
}

/// Service by service and slot by slot; within one, what shall run comes first, then the newest attempt.
pub fn in_order(mut tasks: Vec<Task>) -> impl Iterator<Item = TaskView> {
    let wanted = |task: &Task| task.is_any(&[Desired::Ready, Desired::Running]);
    tasks.sort_by(|one, other| {
        let key = |task: &Task| {
            (task.slot, !wanted(task), Reverse(task.created_at_ms), Reverse(task.version))
        };
        one.service_name.cmp(&other.service_name).then_with(|| key(one).cmp(&key(other)))
    });
    tasks.into_iter().map(TaskView::from)
}

fn table(rows: &[TaskView], no_trunc: bool, now: u64) -> Table {
    let mut table = Table::new([
        "ID",
        "NAME",
        "IMAGE",
        "NODE",
        "DESIRED STATE",
        "CURRENT STATE",
        "ERROR/REASON",
    ])
    .spare(&["IMAGE", "DESIRED STATE", "ID"])
    .last_below();
    let mut before: Option<&TaskView> = None;
    for row in rows {
        let older =
            before.is_some_and(|last| last.service_id == row.service_id && last.slot == row.slot);
        // Of two that run, the younger starts beside the older.
        let pair = older && is_wanted(row) && before.is_some_and(|last| last.beside == row.id);
        before = Some(row);
        let name = match (older, pair) {
            (false, _) => row.name.clone(),
            (true, true) => format!(" |- {}", row.name),
            (true, false) => format!(" \\_ {}", row.name),
        };
        let state = state(row, now);
        let why = if no_trunc { why(row) } else { in_short(row) };
        table.row([
            row.id.clone(),
            name,
            row.image.clone(),
            row.node.clone(),
            row.desired_state.clone(),
            state.clone(),
            why,
        ]);
        // As Docker's lists have them: a plain name, and states with a capital.
        table.field("Name", row.name.clone());
        table.field("DesiredState", capital(&row.desired_state));
        table.field("CurrentState", capital(&state));
    }
    table
}

pub fn is_wanted(row: &TaskView) -> bool {
    row.is_any(&[Desired::Ready, Desired::Running])
}

fn state(row: &TaskView, now: u64) -> String {
    let since = ago(row.observed_at_ms, now);
    let waits = row.is(Desired::Ready);
    let state = &row.observed_state;
    match row.not_before_ms.filter(|_| waits) {
        Some(next) if row.crash_loop => {
            format!("crash loop, next start {}", until(next, now))
        }
        Some(next) if next > now => format!("{state}, starts {}", until(next, now)),
        _ if row.is(Observed::Running) && !row.ready && is_wanted(row) => {
            format!("running (not ready) {since}")
        }
        _ => format!("{state} {since}"),
    }
}

/// An error names its cause last, after what was being done, so its end is kept.
fn in_short(row: &TaskView) -> String {
    let why = why(row);
    if row.error.is_empty() || why.chars().count() <= REASON_WIDTH {
        return shortened(&why, REASON_WIDTH);
    }
    let mut causes = why.rmatch_indices(": ").map(|(place, colon)| &why[place + colon.len()..]);
    let fits = |cause: &&str| cause.chars().count() < REASON_WIDTH;
    match causes.clone().take_while(fits).last() {
        Some(most) => format!("…{most}"),
        None => both_ends(causes.next().unwrap_or(&why)),
    }
}

/// Keeps both ends: the subject is at one, and what happened to it at the other.
fn both_ends(text: &str) -> String {
    let characters: Vec<char> = text.chars().collect();
    let half = (REASON_WIDTH - 1) / 2;
    let (begin, end) = (&characters[..half], &characters[characters.len() - half..]);
    begin.iter().chain(['…'].iter()).chain(end).collect()
}

/// What went wrong; else why it is not running yet, or what is the matter with its node.
fn why(row: &TaskView) -> String {
    if !row.error.is_empty() {
        return one_line(&row.error);
    }
    let ended = row.is_any(&[Observed::Failed, Observed::Rejected, Observed::Complete]);
    match row.exit_code {
        _ if row.oom => "ran out of memory".to_owned(),
        Some(code) if ended && code != 0 => format!("exited with code {code}"),
        _ if row.is(Observed::Running) && row.ready => match row.beside.as_str() {
            // What its silent node means for it.
            "" => one_line(&row.message),
            older => format!("in place of {older}"),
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
    fn the_newest_attempt_leads_and_history_is_indented() {
        let mut failed = task(1, 1_000, "shutdown", "failed");
        failed.exit_code = Some(7);
        let mut pending = task(2, 1_000, "running", "pending");
        pending.message = "no suitable node (constraints refused 3 nodes)".into();
        let rows: Vec<TaskView> =
            in_order(vec![failed, pending, task(1, 3_000, "running", "running")]).collect();
        let text = table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("web.1") && lines[1].contains("running 1 second ago"));
        assert!(lines[2].contains(" \\_ web.1") && lines[2].ends_with("exited with code 7"));
        assert!(lines[3].contains("no suitable node"));
    }

    #[test]
    fn what_shall_run_leads_its_slot() {
        let withdrawn = task(1, 3_000, "shutdown", "shutdown");
        let rows: Vec<TaskView> =
            in_order(vec![withdrawn, task(1, 1_000, "running", "running")]).collect();
        let text = table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("   web.1") && lines[1].contains("running"), "{text}");
        assert!(lines[2].contains(" \\_ web.1"), "{text}");
    }

    #[test]
    fn long_reasons_are_cut_unless_asked_otherwise() {
        let mut task = task(1, 1_000, "running", "pending");
        task.error = "x".repeat(200);
        let rows = [TaskView::from(task)];
        assert!(table(&rows, false, 0).to_string().contains('…'));
        assert!(table(&rows, true, 0).to_string().contains(&"x".repeat(200)));

        let short = |error: &str| {
            in_short(&TaskView::from(Task { error: error.into(), ..Task::default() }))
        };
        let doing = "container 7f3a9c1b2d4e: create failed: failed to create the container";
        let ends = "exec: /run.sh has Windows line endings";
        assert_eq!(short(&format!("{doing}: {ends}")), format!("…{ends}"));
        let long = format!("`/{}` is not in the image", "y".repeat(100));
        let ends = format!("`/{}…{} is not in the image", "y".repeat(27), "y".repeat(8) + "`");
        assert_eq!(short(&format!("{doing}: {long}")), ends);
        assert_eq!(short("exited: at once"), "exited: at once");
    }

    #[test]
    fn states_say_what_is_waited_for() {
        let shown = |task: Task, now| state(&TaskView::from(task), now);
        let crash =
            Task { crash_loop: true, not_before_ms: 17_000, ..task(1, 1_000, "ready", "ready") };
        assert_eq!(shown(crash, 1_000), "crash loop, next start in 16s");
        let waits = Task { not_before_ms: 3_000, ..task(1, 1_000, "ready", "ready") };
        assert_eq!(shown(waits, 1_000), "ready, starts in 2s");
        let unready = Task { ready: false, ..task(1, 1_000, "running", "running") };
        assert_eq!(shown(unready, 3_000), "running (not ready) 2 seconds ago");
        let leaving = Task { ready: false, ..task(1, 1_000, "shutdown", "running") };
        assert_eq!(shown(leaving, 3_000), "running 2 seconds ago");
    }

    #[test]
    fn two_tasks_of_a_slot_stand_together() {
        let old = task(1, 1_000, "running", "running");
        let new = Task { beside: old.id.clone(), ..task(1, 2_000, "running", "starting") };
        let ended = task(1, 500, "shutdown", "failed");
        let rows: Vec<TaskView> = in_order(vec![ended, old, new]).collect();
        let text = table(&rows, false, 4_000).to_string();
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("   web.1") && lines[1].contains("starting"), "{text}");
        assert!(lines[2].contains(" |- web.1") && lines[2].contains("running"), "{text}");
        assert!(lines[3].contains(" \\_ web.1"), "{text}");
    }
}
