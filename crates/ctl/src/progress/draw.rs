//! The picture as lines: all of it for a terminal, what changed for anything else.

use std::collections::BTreeMap;

use cluster_input::quote::one_line;
use cluster_wire::states::{HasState, Observed};

use super::slot::joined;
use super::{Line, Picture};

/// Slots shown one by one; more are counted by state.
const SLOTS_SHOWN: u32 = 20;

/// The whole picture, in at most `room` lines if slots can be counted instead of shown.
pub fn whole(picture: &Picture, room: usize) -> Vec<String> {
    let mut lines = vec![overall(picture)];
    if !picture.rollout.is_empty() {
        lines.push(one_line(&picture.rollout));
    }
    let below = usize::from(!picture.watched.is_empty());
    let told = |line: &Line| joined([&line.detail, &line.failure]);
    if is_small(picture) && lines.len() + picture.lines.len() + below <= room {
        lines.extend(picture.lines.iter().map(|line| slot(line, &told(line), picture.wanted)));
    } else {
        lines.extend(totals(picture, told));
    }
    if !picture.watched.is_empty() {
        lines.push(picture.watched.clone());
    }
    lines
}

/// What differs from the picture before, for logs and pipes. Why a task failed is left to the end of the wait, which
/// tells it once.
pub fn changes(before: &Picture, after: &Picture) -> Vec<String> {
    let mut lines = Vec::new();
    if before.rollout != after.rollout && !after.rollout.is_empty() {
        lines.push(one_line(&after.rollout));
    }
    let told = |line: &Line| line.detail.clone();
    if is_small(after) {
        let shown = |picture: &Picture| -> Vec<String> {
            picture.lines.iter().map(|line| slot(line, &told(line), picture.wanted)).collect()
        };
        let known = shown(before);
        lines.extend(shown(after).into_iter().filter(|line| !known.contains(line)));
    } else if totals(before, told) != totals(after, told) {
        lines.extend(totals(after, told));
    }
    let numbers = |picture: &Picture| match picture.completed {
        // Of a job only what is done counts; tasks come and go.
        Some(completed) => (completed, picture.wanted, 0),
        None => (picture.running, picture.wanted, picture.leaving),
    };
    if (before.completed.is_some(), numbers(before)) != (after.completed.is_some(), numbers(after))
    {
        lines.push(overall(after));
    }
    if before.watched != after.watched && !after.watched.is_empty() {
        lines.push(after.watched.clone());
    }
    lines
}

/// Slots are shown one by one.
fn is_small(picture: &Picture) -> bool {
    match picture.completed {
        Some(_) => picture.lines.len() <= SLOTS_SHOWN as usize,
        None => picture.wanted <= SLOTS_SHOWN,
    }
}

pub fn overall(picture: &Picture) -> String {
    if let Some(completed) = picture.completed {
        return format!("job progress: {completed} out of {} completed", picture.wanted);
    }
    let leaving = match picture.leaving {
        0 => String::new(),
        count => format!(", {count} to be stopped"),
    };
    format!("overall progress: {} out of {} tasks{leaving}", picture.running, picture.wanted)
}

fn slot(line: &Line, told: &str, wanted: u32) -> String {
    let name = match line.node.as_str() {
        "" => format!("{}/{wanted}", line.slot),
        node => node.to_owned(),
    };
    let text = format!("{name}: {:<9} {}", line.state, one_line(told));
    text.trim_end().to_owned()
}

fn totals(picture: &Picture, told: impl Fn(&Line) -> String) -> Vec<String> {
    let mut by_state: BTreeMap<&str, (usize, String)> = BTreeMap::new();
    for line in &picture.lines {
        let entry = by_state.entry(&line.state).or_default();
        entry.0 += 1;
        if entry.1.is_empty() && !line.is(Observed::Running) {
            entry.1 = told(line);
        }
    }
    by_state
        .into_iter()
        .map(|(state, (count, detail))| {
            format!("{count} {state} {}", one_line(&detail)).trim_end().to_owned()
        })
        .collect()
}
