//! Sorts one usage response from the managers and formats it as a table.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use clap::ValueEnum;
use cluster_client::view::{
    FailuresView, InUseView, NodeUsageView, ServiceUsageView, TaskUsageView,
};
use cluster_pb::control::v1::{GetUsageRequest, GetUsageResponse, InUse};
use cluster_wire::states::{HasState, NodeState};
use serde::Serialize;

use crate::output::Table;
use crate::text::format_bytes;

/// Placeholder for a value that was not measured.
const NOT_MEASURED: &str = "-";
const MIN_NAMED_DISK_BYTES: u64 = 100 << 20;
const MAX_NAMED_WRITERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SortColumn {
    Cpu,
    Memory,
    Network,
    Disk,
    Name,
}

pub struct UsageRows {
    header: &'static [&'static str],
    pub list: Vec<UsageRow>,
    pub notices: Vec<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
pub enum UsageRow {
    Service {
        #[serde(flatten)]
        view: ServiceUsageView,
        oom_kills: u64,
        disk_bytes: u64,
    },
    Task {
        #[serde(flatten)]
        view: TaskUsageView,
        oom_kills: u64,
        disk_bytes: u64,
    },
    Node(NodeUsageView),
}

#[rustfmt::skip]
const HEADERS: [&[&str]; 3] = [
    &["SERVICE", "TASKS", "CPU", "LIMIT", "MEMORY", "LIMIT", "NET IN/OUT", "DISK R/W", "LAST HOUR"],
    &["TASK", "NODE", "CPU", "LIMIT", "MEMORY", "LIMIT", "NET IN/OUT", "DISK R/W", "LAST HOUR"],
    &["NODE", "TASKS", "CPU", "OF ALL", "MEMORY", "OF ALL", "NET IN/OUT", "DISK R/W", "DISK FREE"],
];

impl UsageRows {
    pub fn from_response(request: &GetUsageRequest, response: GetUsageResponse) -> Self {
        let GetUsageResponse { services, tasks, nodes, mut notices } = response;
        let [service_header, task_header, node_header] = HEADERS;
        let count_oom_kills =
            |in_use: Option<InUse>| in_use.map_or(0, |usage| usage.oom_kills_last_hour);
        let (header, list): (_, Vec<UsageRow>) = if request.nodes {
            (node_header, nodes.into_iter().map(|usage| UsageRow::Node(usage.into())).collect())
        } else if request.service.is_empty() {
            (
                service_header,
                services
                    .into_iter()
                    .map(|usage| UsageRow::Service {
                        oom_kills: count_oom_kills(usage.in_use),
                        disk_bytes: usage.in_use.unwrap_or_default().disk_bytes,
                        view: usage.into(),
                    })
                    .collect(),
            )
        } else {
            (
                task_header,
                tasks
                    .into_iter()
                    .map(|usage| UsageRow::Task {
                        oom_kills: count_oom_kills(usage.in_use),
                        disk_bytes: usage.in_use.unwrap_or_default().disk_bytes,
                        view: usage.into(),
                    })
                    .collect(),
            )
        };
        notices.extend(describe_largest_writers(&list));
        Self { header, list, notices }
    }

    /// Sorts in descending order. Rows without a measurement come last, and ties are ordered by name.
    pub fn sort(&mut self, column: SortColumn) {
        self.list.sort_by_cached_key(|row| {
            let (name, usage) = row.name_and_usage();
            let sum = |a: Option<u64>, b: Option<u64>| Some(a?.saturating_add(b?));
            let amount = match column {
                // Round to the displayed precision, so that the rows of idle tasks do not jump around.
                SortColumn::Cpu => usage.cpu_cores.map(|cores| (cores * 1000.0).round() as u64),
                SortColumn::Memory => usage.memory_bytes,
                SortColumn::Network => {
                    sum(usage.receive_bytes_per_second, usage.transmit_bytes_per_second)
                }
                SortColumn::Disk => sum(usage.read_bytes_per_second, usage.write_bytes_per_second),
                SortColumn::Name => None,
            };
            // `web.2` comes before `web.10`.
            let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
            (Reverse(amount), stem.to_owned(), name.len(), name.to_owned())
        });
    }

    /// Returns a table of the rows whose name contains `filter`. Tasks also match by the name of their node.
    pub fn table(&self, filter: &str) -> Table {
        let mut table =
            Table::from_header(self.header.iter().map(|title| (*title).to_owned()).collect());
        let filter = filter.to_lowercase();
        let is_match = |name: &str| name.to_lowercase().contains(&filter);
        for row in &self.list {
            if is_match(row.name_and_usage().0)
                || matches!(row, UsageRow::Task { view, .. } if is_match(&view.node))
            {
                table.push(row.cells());
            }
        }
        match self.list.first() {
            Some(UsageRow::Node(_)) => table.optional_columns(&["DISK R/W", "NET IN/OUT"]),
            _ => table.wrap_last_column(),
        }
    }

    /// Like [`Self::table`], but the two columns `LIMIT` have titles of their own.
    pub fn terminal_table(&self, filter: &str) -> Table {
        let mut table = self.table(filter);
        let limit_columns = (0..self.header.len()).filter(|column| self.header[*column] == "LIMIT");
        limit_columns
            .zip(["CPU LIMIT", "MEM LIMIT"])
            .for_each(|(column, title)| table.rename_column(column, title));
        table
    }
}

impl UsageRow {
    fn name_and_usage(&self) -> (&str, &InUseView) {
        match self {
            UsageRow::Service { view, .. } => (&view.name, &view.in_use),
            UsageRow::Task { view, .. } => (&view.name, &view.in_use),
            UsageRow::Node(node) => (&node.name, &node.in_use),
        }
    }

    fn cells(&self) -> Vec<String> {
        let (second_cell, last_cell) = match self {
            UsageRow::Service { view, oom_kills, .. } => (
                format!("{}/{}", view.running, view.desired),
                format_failures(&view.last_hour, *oom_kills),
            ),
            UsageRow::Task { view, oom_kills, .. } => {
                (view.node.clone(), format_failures(&view.last_hour, *oom_kills))
            }
            UsageRow::Node(node) => (
                if node.is(NodeState::Ready) { node.tasks.to_string() } else { node.state.clone() },
                node.disk_free_bytes.map_or(NOT_MEASURED.to_owned(), format_bytes),
            ),
        };
        let (name, usage) = self.name_and_usage();
        let incomplete_mark = if matches!(self, UsageRow::Service { view, .. } if view.unmeasured > 0)
        {
            "+"
        } else {
            ""
        };
        let format_cell = |text: Option<String>| {
            text.map_or(NOT_MEASURED.to_owned(), |text| text + incomplete_mark)
        };
        let percent = |ratio: Option<f64>| ratio.map(|ratio| format!("{:.0}%", ratio * 100.0));
        vec![
            name.to_owned(),
            second_cell,
            format_cell(usage.cpu_cores.map(|cores| format!("{:.1}%", cores * 100.0))),
            percent(usage.cpu_ratio).unwrap_or_default(),
            format_cell(usage.memory_bytes.map(format_bytes)),
            percent(usage.memory_ratio).unwrap_or_default(),
            format_cell(
                usage
                    .receive_bytes_per_second
                    .zip(usage.transmit_bytes_per_second)
                    .map(format_rates),
            ),
            format_cell(
                usage.read_bytes_per_second.zip(usage.write_bytes_per_second).map(format_rates),
            ),
            last_cell,
        ]
    }
}

/// Names the rows whose files outside of volumes take the most disk space.
fn describe_largest_writers(rows: &[UsageRow]) -> Option<String> {
    let sizes = rows.iter().filter_map(|row| match row {
        UsageRow::Service { disk_bytes, .. } | UsageRow::Task { disk_bytes, .. } => (*disk_bytes
            >= MIN_NAMED_DISK_BYTES)
            .then(|| (Reverse(*disk_bytes), row.name_and_usage().0)),
        UsageRow::Node(_) => None,
    });
    let largest = sizes.collect::<BTreeSet<_>>().into_iter().take(MAX_NAMED_WRITERS);
    let names: Vec<String> =
        largest.map(|(Reverse(bytes), name)| format!("{name} {}", format_bytes(bytes))).collect();
    (!names.is_empty()).then(|| format!("files written outside of volumes: {}", names.join(", ")))
}

/// Formats two rates in the unit that suits the larger one.
fn format_rates((first, second): (u64, u64)) -> String {
    let units = [("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000)];
    let Some((unit, factor)) = units.into_iter().find(|(_, factor)| first.max(second) >= *factor)
    else {
        return format!("{first}/{second} B/s");
    };
    let scaled = |rate: u64| match rate as f64 / factor as f64 {
        amount if rate == 0 || amount >= 9.95 => format!("{amount:.0}"),
        amount => format!("{amount:.1}"),
    };
    format!("{}/{} {unit}/s", scaled(first), scaled(second))
}

fn format_failures(
    FailuresView { failures, more, cause }: &FailuresView,
    oom_kills: u64,
) -> String {
    // `more` is set if there were further failures that the managers no longer retain.
    let failure_text = match (failures, more) {
        (0, _) => String::new(),
        (1, false) => format!("1 failure: {cause}"),
        (_, false) => format!("{failures} failures, last: {cause}"),
        (_, true) => format!("{failures}+ failures, last: {cause}"),
    };
    let oom_text = match oom_kills {
        0 => return failure_text,
        1 => "1 process killed for memory".to_owned(),
        _ => format!("{oom_kills} processes killed for memory"),
    };
    if failure_text.is_empty() { oom_text } else { format!("{failure_text}; {oom_text}") }
}
