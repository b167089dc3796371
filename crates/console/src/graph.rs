//! Timelines: graphs of the usage history as SVG, with events as marks.
//!
//! Marks and labels are placed in percent, so that their text keeps its size when a graph narrows.

use std::fmt::Write as _;

use cluster_client::Error;
use cluster_input::quote::truncate_with_ellipsis;
use cluster_pb::control::v1::{ClusterEvent, GetHistoryRequest, GetHistoryResponse, HistoryPoint};
use maud::{Html, html};

use crate::context::{PageContext, timestamp};
use crate::format;
use crate::html::{self, Tone};

const MIN_STEPS: usize = 30;
/// The possible distances of the labels on the time axis.
const TICK_MINUTES: [u64; 8] = [1, 2, 5, 15, 30, 60, 180, 360];
/// The width that a character of a mark's label needs on a desktop, in percent.
const CHARACTER_WIDTH: f64 = 0.95;
/// The baselines of the rows of marks, in the order in which they are filled.
const MARK_ROWS: [u32; 2] = [32, 15];
/// Maximum number of events that are considered for a mark.
const MAX_MARK_CANDIDATES: usize = 200;

/// One graph of a timeline.
pub struct Graph {
    pub label: &'static str,
    pub value: fn(&HistoryPoint) -> Option<u64>,
    /// The size of the unit in which values are shown, and its name.
    pub unit: (f64, String),
    /// A value that is drawn as a dashed line, and its label.
    pub limit: Option<(u64, String)>,
    /// The vertical axis reaches at least this value.
    pub min_top: u64,
    pub height: u32,
}

impl Graph {
    /// `capacity` is in millionths of a core, and 0 if there is none.
    pub fn cpu(capacity: u64) -> Self {
        let unit = if capacity > 0 {
            format!("of {} cores", format::cores(capacity))
        } else {
            "cores".to_owned()
        };
        Self {
            label: "CPU",
            value: |point| point.cpu_microcores,
            unit: (1e6, unit),
            limit: None,
            min_top: capacity.max(100_000),
            height: 64,
        }
    }

    pub fn memory(history: &GetHistoryResponse, capacity: u64) -> Self {
        let peak = history.points.iter().filter_map(|point| point.memory_bytes).max().unwrap_or(0);
        let (size, name) = format::byte_unit(peak.max(capacity).max(1 << 20));
        let unit =
            if capacity > 0 { format!("of {}", format::bytes(capacity)) } else { name.to_owned() };
        Self {
            label: "Memory",
            value: |point| point.memory_bytes,
            unit: (size, unit),
            limit: None,
            min_top: capacity.max(1 << 20),
            height: 56,
        }
    }
}

/// Returns `None` if the managers are too old to keep a history.
pub async fn fetch(
    context: &PageContext,
    service: &str,
    node: &str,
) -> Result<Option<GetHistoryResponse>, Error> {
    let day = context.url.get("period") == "day";
    let request = GetHistoryRequest { service: service.to_owned(), node: node.to_owned(), day };
    context
        .request(|mut client| async move {
            if client.supports_console() {
                client.get_history(request).await.map(Some)
            } else {
                Ok(None)
            }
        })
        .await
}

pub fn timeline(
    context: &PageContext,
    heading: &str,
    history: Result<Option<GetHistoryResponse>, Error>,
    graphs: impl FnOnce(&GetHistoryResponse) -> Vec<Graph>,
    is_relevant: impl Fn(&ClusterEvent) -> bool,
) -> Html {
    let mut history = match history {
        Ok(Some(history)) if history.points.len() > 1 => history,
        Ok(_) => return html! {},
        Err(error) => return html::failed_region("the history", &error),
    };
    // The history of a new object would be a sliver at the right edge, so most of its leading gap is left out.
    let gap = history.points.iter().take_while(|point| **point == HistoryPoint::default()).count();
    let skipped =
        gap.saturating_sub(MIN_STEPS / 5).min(history.points.len().saturating_sub(MIN_STEPS));
    history.points.drain(..skipped);
    history.start_ms += skipped as u64 * history.step_ms;
    let span_ms = history.step_ms * history.points.len() as u64;
    let position = |at_ms: u64| {
        (at_ms.saturating_sub(history.start_ms) as f64 / span_ms as f64 * 100.0).min(100.0)
    };
    let recent =
        context.snapshot.events.iter().rev().take_while(|event| event.at_ms >= history.start_ms);
    let marks = marks(recent.map(|event| &**event).filter(|event| is_relevant(event)), position);
    let offset_ms =
        i64::from(context.time_zone.to_offset(timestamp(context.now_ms)).seconds()) * 1000;
    let tick_ms = TICK_MINUTES
        .into_iter()
        .map(|minutes| minutes * 60_000)
        .find(|tick_ms| tick_ms * 4 >= span_ms)
        .unwrap_or(span_ms);
    let first_tick =
        history.start_ms + tick_ms - history.start_ms.saturating_add_signed(offset_ms) % tick_ms;
    let ticks = (0..4)
        .map(|index| first_tick + index * tick_ms)
        .filter(|at_ms| (4.0..88.0).contains(&position(*at_ms)));
    let content = html! {
        div.graphs data-start=(history.start_ms.saturating_add_signed(offset_ms)) data-step=(history.step_ms) {
            svg height="38" role="img" aria-label="Events; the page Events lists them" {
                @for (index, mark) in marks.iter().enumerate() { (mark.render(index == 0)) }
            }
            @for graph in graphs(&history) { (render_graph(&graph, &history, &marks)) }
            svg height="22" aria-hidden="true" {
                @for at_ms in ticks {
                    text x=(format!("{:.1}%", position(at_ms))) y="17" text-anchor="middle" { (context.format_time(at_ms, "%H:%M")) }
                }
                text x="100%" y="17" text-anchor="end" { "now" }
            }
        }
    };
    html::card(
        heading,
        html::choices(&context.url, "Period", "period", &[("", "Hour"), ("day", "Day")]),
        content,
    )
}

fn render_graph(graph: &Graph, history: &GetHistoryResponse, marks: &[Mark]) -> Html {
    let values: Vec<Option<u64>> = history.points.iter().map(graph.value).collect();
    let limit = graph.limit.as_ref().map(|(limit, _)| *limit);
    let top = values.iter().flatten().copied().chain(limit).fold(graph.min_top.max(1), u64::max)
        as f64
        * 1.12;
    let y = |value: u64| (100.0 - value as f64 / top * 100.0).round();
    let in_unit = |value: &Option<u64>| {
        value.map(|value| format::decimal(value as f64 / graph.unit.0)).unwrap_or_default()
    };
    let (curve, area) = paths(&values, y);
    // The last step has no value until its sample is taken.
    let latest = values.iter().rev().take(2).find(|value| value.is_some());
    html! {
        p.figure {
            (graph.label)
            b { (latest.map_or("–".to_owned(), in_unit)) " " small { (graph.unit.1) } }
        }
        svg.graph height=(graph.height) role="img" aria-label={ (graph.label) " over time" }
            data-values=(values.iter().map(in_unit).collect::<Vec<_>>().join(",")) {
            @if let Some((limit, label)) = &graph.limit {
                @let y = format!("{}%", y(*limit));
                line.limit x2="100%" y1=(y) y2=(y) {}
                text y=(y) dy="13" { (label) }
            }
            line.axis x2="100%" y1="100%" y2="100%" {}
            @for (index, mark) in marks.iter().enumerate() { g.moment.(mark.tone.class()).minor[index > 0] { line x1=(mark.x()) x2=(mark.x()) y2="100%" {} } }
            svg viewBox={ "0 0 " (values.len()) " 100" } preserveAspectRatio="none" {
                path.area d=(area) {}
                path.curve d=(curve) {}
            }
            g.cursor { line y2="100%" {} text y="11" {} }
        }
    }
}

/// Returns the paths of the line and of the area below it. A missing value interrupts both.
fn paths(values: &[Option<u64>], y: impl Fn(u64) -> f64) -> (String, String) {
    let (mut curve, mut area, mut start) = (String::new(), String::new(), 0);
    for run in values.chunk_by(|a, b| a.is_some() == b.is_some()) {
        let heights: Vec<f64> = run.iter().flatten().map(|value| y(*value)).collect();
        if let Some(first) = heights.first() {
            let mut line = format!("M{start} {first}");
            for (index, height) in heights.iter().enumerate() {
                // A point between two of the same height changes nothing.
                if heights.get(index + 1) != Some(height)
                    || heights[index.saturating_sub(1)] != *height
                {
                    let _ = write!(line, " {} {height}", start + index + 1);
                }
            }
            let _ = write!(area, "{line}V100H{start}z");
            curve.push_str(&line);
        }
        start += run.len();
    }
    (curve, area)
}

struct Mark {
    /// The position, in percent.
    position: f64,
    tone: Tone,
    label: String,
    description: String,
    baseline: u32,
    /// The range that the mark and its label cover, in percent.
    extent: (f64, f64),
}

impl Mark {
    fn x(&self) -> String {
        format!("{:.1}%", self.position)
    }

    /// A phone has room only for the label of the first mark.
    fn render(&self, is_first: bool) -> Html {
        let (offset, anchor) =
            if self.extent.0 + 1.0 < self.position { (-9, "end") } else { (9, "start") };
        html! {
            g.moment.(self.tone.class()).minor[!is_first] {
                title { (self.description) }
                @if self.tone == Tone::Bad {
                    svg x=(self.x()) y=(self.baseline - 4) { path d="M0-5 5 0 0 5-5 0z" {} }
                } @else {
                    circle cx=(self.x()) cy=(self.baseline - 4) r="3.5" {}
                }
                text x=(self.x()) dx=(offset) y=(self.baseline) text-anchor=(anchor) { (self.label) }
            }
        }
    }
}

/// Returns the marks of deploys, failures, drains and lost nodes, the most important first. An event gets a mark only if
/// there is room for its name. The events must be sorted newest first.
fn marks<'a>(
    events: impl Iterator<Item = &'a ClusterEvent>,
    position: impl Fn(u64) -> f64,
) -> Vec<Mark> {
    let candidates = events.filter_map(|event| {
        let (rank, tone, verb) = match (event.kind.as_str(), event.action.as_str()) {
            ("node", "down") => (0, Tone::Bad, "down"),
            ("task", "failed" | "out-of-memory") => (1, Tone::Bad, "fails"),
            ("service", "updated") => (2, Tone::Info, "updated"),
            ("service", "rolled-back") => (2, Tone::Info, "rolled back"),
            ("node", verb @ ("drained" | "activated")) => (3, Tone::Plain, verb),
            ("service", verb @ ("created" | "scaled")) => (4, Tone::Info, verb),
            _ => return None,
        };
        let name = if event.kind == "task" { &event.service } else { &event.name };
        Some((rank, tone, format!("{} {verb}", truncate_with_ellipsis(name, 20)), event))
    });
    let mut candidates: Vec<_> = candidates.take(MAX_MARK_CANDIDATES).collect();
    // A crash loop is marked where it began.
    candidates
        .sort_by_key(|(rank, tone, _, event)| (*rank, (*tone == Tone::Bad).then_some(event.at_ms)));
    let mut marks: Vec<Mark> = Vec::new();
    for (_, tone, label, event) in candidates {
        if tone == Tone::Bad && marks.iter().any(|mark| mark.label == label) {
            continue;
        }
        let (position, width) =
            (position(event.at_ms), (label.chars().count() + 3) as f64 * CHARACTER_WIDTH);
        let (left, right) =
            ((position - width, position + 1.0), (position - 1.0, position + width));
        let sides = if position > 50.0 { [left, right] } else { [right, left] };
        let is_free = |(baseline, (start, end)): &(u32, (f64, f64))| {
            let mut others = marks.iter().filter(|mark| mark.baseline == *baseline);
            *start >= -1.0
                && *end <= 101.0
                && others.all(|mark| mark.extent.1 <= *start || *end <= mark.extent.0)
        };
        let mut places =
            MARK_ROWS.into_iter().flat_map(|baseline| sides.map(|extent| (baseline, extent)));
        if let Some((baseline, extent)) = places.find(is_free) {
            let description = truncate_with_ellipsis(&event.text, 120);
            marks.push(Mark { position, tone, label, description, baseline, extent });
        }
    }
    marks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_interrupt_the_line_and_flat_stretches_are_short() {
        let values = [None, Some(1), Some(1), Some(1), Some(2), None, Some(3)];
        let (curve, area) = paths(&values, |value| value as f64);
        assert_eq!(curve, "M1 1 4 1 5 2M6 3 7 3");
        assert_eq!(area, "M1 1 4 1 5 2V100H1zM6 3 7 3V100H6z");
    }

    #[test]
    fn crash_loop_has_one_named_mark_beside_its_update() {
        let event = |at_ms, kind: &str, action: &str| {
            let (name, service) = ("api".to_owned(), "api".to_owned());
            ClusterEvent {
                at_ms,
                kind: kind.into(),
                action: action.into(),
                name,
                service,
                ..Default::default()
            }
        };
        let mut events = Vec::from_iter((81..99).rev().map(|at_ms| event(at_ms, "task", "failed")));
        events.push(event(80, "service", "updated"));
        let marks = marks(events.iter(), |at_ms| at_ms as f64);
        let found =
            Vec::from_iter(marks.iter().map(|mark| (mark.label.as_str(), mark.position as u32)));
        assert_eq!(found, [("api fails", 81), ("api updated", 80)]);
    }
}
