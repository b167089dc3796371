//! Renders progress as lines: the full display for a terminal, and only the changes for other outputs.
//!
//! A *slot* is one replica of a service, which successive tasks fill.

use std::collections::BTreeMap;

use cluster_input::quote::one_line;
use cluster_wire::states::{HasState, ObservedState};

use super::slot::join_non_empty;
use super::{ProgressView, SlotLine};

/// Maximum number of slots that get their own line. Larger services are summarized by state.
const SLOT_LINES_MAX: u32 = 20;

/// Renders the full display. Slots are summarized by state if their lines would exceed `max_lines`.
pub fn full_display(view: &ProgressView, max_lines: usize) -> Vec<String> {
    let mut lines = vec![summary_line(view)];
    if !view.rollout.is_empty() {
        lines.push(one_line(&view.rollout));
    }
    let footer_lines = usize::from(!view.settle_note.is_empty());
    let describe = |line: &SlotLine| join_non_empty([&line.detail, &line.failure]);
    if has_few_slots(view) && lines.len() + view.lines.len() + footer_lines <= max_lines {
        lines
            .extend(view.lines.iter().map(|line| format_slot(line, &describe(line), view.desired)));
    } else {
        lines.extend(totals_by_state(view, describe));
    }
    if !view.settle_note.is_empty() {
        lines.push(view.settle_note.clone());
    }
    lines
}

/// Renders the most important part of the progress, for a display with one line for each service.
pub fn one_line_status(view: &ProgressView) -> String {
    let is_settled =
        |line: &&SlotLine| line.is_any(&[ObservedState::Running, ObservedState::Complete]);
    let failing = view.lines.iter().find(|line| !line.failure.is_empty());
    match failing.or_else(|| view.lines.iter().find(|line| !is_settled(line))) {
        Some(line) => {
            let state = format!("{} {}", line.state, line.detail);
            join_non_empty([state.trim(), &line.failure])
        }
        None if !view.settle_note.is_empty() => view.settle_note.clone(),
        None if !view.rollout.is_empty() => view.rollout.clone(),
        None => "running".to_owned(),
    }
}

/// Renders the changes since the previous view, for logs and pipes. Failure reasons are omitted, because the command
/// reports them once when it stops waiting.
pub fn changed_lines(before: &ProgressView, after: &ProgressView) -> Vec<String> {
    let mut lines = Vec::new();
    if before.rollout != after.rollout && !after.rollout.is_empty() {
        lines.push(one_line(&after.rollout));
    }
    let describe = |line: &SlotLine| line.detail.clone();
    if has_few_slots(after) {
        let slot_lines = |view: &ProgressView| -> Vec<String> {
            view.lines.iter().map(|line| format_slot(line, &describe(line), view.desired)).collect()
        };
        let previous = slot_lines(before);
        lines.extend(slot_lines(after).into_iter().filter(|line| !previous.contains(line)));
    } else if totals_by_state(before, describe) != totals_by_state(after, describe) {
        lines.extend(totals_by_state(after, describe));
    }
    let counts = |view: &ProgressView| match view.completed {
        // For a job only completions count, because its tasks start and exit all the time.
        Some(completed) => (completed, view.desired, 0),
        None => (view.running, view.desired, view.tasks_to_stop),
    };
    if (before.completed.is_some(), counts(before)) != (after.completed.is_some(), counts(after)) {
        lines.push(summary_line(after));
    }
    if before.settle_note != after.settle_note && !after.settle_note.is_empty() {
        lines.push(after.settle_note.clone());
    }
    lines
}

/// Returns whether there are few enough slots to give each its own line.
fn has_few_slots(view: &ProgressView) -> bool {
    match view.completed {
        Some(_) => view.lines.len() <= SLOT_LINES_MAX as usize,
        None => view.desired <= SLOT_LINES_MAX,
    }
}

pub fn summary_line(view: &ProgressView) -> String {
    if let Some(completed) = view.completed {
        return format!("job progress: {completed} out of {} completed", view.desired);
    }
    let to_stop = match view.tasks_to_stop {
        0 => String::new(),
        count => format!(", {count} to be stopped"),
    };
    format!("overall progress: {} out of {} tasks{to_stop}", view.running, view.desired)
}

fn format_slot(line: &SlotLine, detail: &str, desired: u32) -> String {
    let name = match line.node.as_str() {
        "" => format!("{}/{desired}", line.slot),
        node => node.to_owned(),
    };
    let text = format!("{name}: {:<9} {}", line.state, one_line(detail));
    text.trim_end().to_owned()
}

fn totals_by_state(view: &ProgressView, describe: impl Fn(&SlotLine) -> String) -> Vec<String> {
    let mut by_state: BTreeMap<&str, (usize, String)> = BTreeMap::new();
    for line in &view.lines {
        let entry = by_state.entry(&line.state).or_default();
        entry.0 += 1;
        if entry.1.is_empty() && !line.is(ObservedState::Running) {
            entry.1 = describe(line);
        }
    }
    by_state
        .into_iter()
        .map(|(state, (count, detail))| {
            format!("{count} {state} {}", one_line(&detail)).trim_end().to_owned()
        })
        .collect()
}
