//! One answer of the managers: its order and its table.

use std::cmp::Reverse;

use clap::ValueEnum;
use cluster_client::view::{
    FailuresView, InUseView, NodeUsageView, ServiceUsageView, TaskUsageView,
};
use cluster_pb::control::v1::{GetUsageRequest, GetUsageResponse, InUse};
use cluster_wire::states::{HasState, NodeState};
use serde::Serialize;

use crate::output::Table;
use crate::text::bytes;

/// Stands for a number that was not measured.
const GAP: &str = "-";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Order {
    Cpu,
    Memory,
    Network,
    Disk,
    Name,
}

pub struct Rows {
    header: &'static [&'static str],
    pub list: Vec<Row>,
    pub notices: Vec<String>,
}

#[derive(Serialize)]
#[serde(untagged)]
pub enum Row {
    Service {
        #[serde(flatten)]
        view: ServiceUsageView,
        oom_kills: u64,
    },
    Task {
        #[serde(flatten)]
        view: TaskUsageView,
        oom_kills: u64,
    },
    Node(NodeUsageView),
}

#[rustfmt::skip]
const HEADERS: [&[&str]; 3] = [
    &["SERVICE", "TASKS", "CPU", "LIMIT", "MEMORY", "LIMIT", "NET IN/OUT", "DISK R/W", "LAST HOUR"],
    &["TASK", "NODE", "CPU", "LIMIT", "MEMORY", "LIMIT", "NET IN/OUT", "DISK R/W", "LAST HOUR"],
    &["NODE", "TASKS", "CPU", "OF ALL", "MEMORY", "OF ALL", "NET IN/OUT", "DISK R/W", "DISK FREE"],
];

impl Rows {
    pub fn of(request: &GetUsageRequest, response: GetUsageResponse) -> Self {
        let GetUsageResponse { services, tasks, nodes, notices } = response;
        let [of_services, of_tasks, of_nodes] = HEADERS;
        let killed = |in_use: Option<InUse>| in_use.map_or(0, |it| it.oom_kills_last_hour);
        let (header, list) = if request.nodes {
            (of_nodes, nodes.into_iter().map(|it| Row::Node(it.into())).collect())
        } else if request.service.is_empty() {
            (
                of_services,
                services
                    .into_iter()
                    .map(|it| Row::Service { oom_kills: killed(it.in_use), view: it.into() })
                    .collect(),
            )
        } else {
            (
                of_tasks,
                tasks
                    .into_iter()
                    .map(|it| Row::Task { oom_kills: killed(it.in_use), view: it.into() })
                    .collect(),
            )
        };
        Self { header, list, notices }
    }

    /// The most first, gaps last, and equals by name.
    pub fn sort(&mut self, order: Order) {
        self.list.sort_by_cached_key(|row| {
            let (name, used) = row.parts();
            let both = |a: Option<u64>, b: Option<u64>| Some(a?.saturating_add(b?));
            let amount = match order {
                // As it is shown: rows of idle tasks must not jump around.
                Order::Cpu => used.cpu_cores.map(|cores| (cores * 1000.0).round() as u64),
                Order::Memory => used.memory_bytes,
                Order::Network => {
                    both(used.receive_bytes_per_second, used.transmit_bytes_per_second)
                }
                Order::Disk => both(used.read_bytes_per_second, used.write_bytes_per_second),
                Order::Name => None,
            };
            // `web.2` comes before `web.10`.
            let stem = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
            (Reverse(amount), stem.to_owned(), name.len(), name.to_owned())
        });
    }

    /// Of the rows that have `filter` in their name, or for tasks in that of their node.
    pub fn table(&self, filter: &str) -> Table {
        let mut table = Table::of(self.header.iter().map(|title| (*title).to_owned()).collect());
        let filter = filter.to_lowercase();
        let has = |name: &str| name.to_lowercase().contains(&filter);
        for row in &self.list {
            if has(row.parts().0) || matches!(row, Row::Task { view, .. } if has(&view.node)) {
                table.push(row.cells());
            }
        }
        match self.list.first() {
            Some(Row::Node(_)) => table.spare(&["DISK R/W", "NET IN/OUT"]),
            _ => table.last_below(),
        }
    }
}

impl Row {
    fn parts(&self) -> (&str, &InUseView) {
        match self {
            Row::Service { view, .. } => (&view.name, &view.in_use),
            Row::Task { view, .. } => (&view.name, &view.in_use),
            Row::Node(node) => (&node.name, &node.in_use),
        }
    }

    fn cells(&self) -> Vec<String> {
        let (second, last) = match self {
            Row::Service { view, oom_kills } => (
                format!("{}/{}", view.running, view.desired),
                failures(&view.last_hour, *oom_kills),
            ),
            Row::Task { view, oom_kills } => {
                (view.node.clone(), failures(&view.last_hour, *oom_kills))
            }
            Row::Node(node) => (
                if node.is(NodeState::Ready) { node.tasks.to_string() } else { node.state.clone() },
                node.disk_free_bytes.map_or(GAP.to_owned(), bytes),
            ),
        };
        let (name, used) = self.parts();
        let mark =
            if matches!(self, Row::Service { view, .. } if view.unmeasured > 0) { "+" } else { "" };
        let amount = |text: Option<String>| text.map_or(GAP.to_owned(), |text| text + mark);
        let share = |ratio: Option<f64>| ratio.map(|it| format!("{:.0}%", it * 100.0));
        vec![
            name.to_owned(),
            second,
            amount(used.cpu_cores.map(|cores| format!("{:.1}%", cores * 100.0))),
            share(used.cpu_ratio).unwrap_or_default(),
            amount(used.memory_bytes.map(bytes)),
            share(used.memory_ratio).unwrap_or_default(),
            amount(used.receive_bytes_per_second.zip(used.transmit_bytes_per_second).map(rates)),
            amount(used.read_bytes_per_second.zip(used.write_bytes_per_second).map(rates)),
            last,
        ]
    }
}

/// Two rates in the unit that suits the larger.
fn rates((first, second): (u64, u64)) -> String {
    let units = [("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000)];
    let Some((unit, one)) = units.into_iter().find(|(_, one)| first.max(second) >= *one) else {
        return format!("{first}/{second} B/s");
    };
    let shown = |rate: u64| match rate as f64 / one as f64 {
        amount if rate == 0 || amount >= 9.95 => format!("{amount:.0}"),
        amount => format!("{amount:.1}"),
    };
    format!("{}/{} {unit}/s", shown(first), shown(second))
}

fn failures(FailuresView { failures, more, cause }: &FailuresView, oom_kills: u64) -> String {
    let failed = match (failures, more) {
        (0, _) => String::new(),
        (1, false) => format!("1 failure: {cause}"),
        (_, false) => format!("{failures} failures, last: {cause}"),
        (_, true) => format!("{failures}+ failures, last: {cause}"),
    };
    let killed = match oom_kills {
        0 => return failed,
        1 => "1 process killed for memory".to_owned(),
        _ => format!("{oom_kills} processes killed for memory"),
    };
    if failed.is_empty() { killed } else { format!("{failed}; {killed}") }
}
