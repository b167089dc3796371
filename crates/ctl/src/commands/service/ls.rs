//! `service ls`

use cluster_client::Error;
use cluster_client::view::{PortView, ServiceView};
use cluster_pb::types::v1::Service;
use cluster_wire::states::{HasState, JobOutcome};

use crate::filter::{Key, has_label, keep};
use crate::invocation::Invocation;
use crate::output::{Choice, Format, Show, Table};
use crate::text::until;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    choice: Choice,

    #[command(flatten)]
    pub show: Show,
}

/// `route ls` shows all.
const ROUTES_SHOWN: usize = 3;

const KEYS: &[Key<ServiceView>] = &[
    ("id", |row, id| row.id.starts_with(id)),
    ("name", |row, name| row.name.starts_with(name)),
    ("label", |row, label| has_label(&row.spec.labels, label)),
    ("mode", |row, mode| row.mode == mode),
];

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let services = invocation.client()?.all_services(args.show.stale).await?;
    args.print(services, invocation)
}

impl Args {
    pub(in crate::commands) fn print(
        &self,
        services: Vec<Service>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let mut rows: Vec<ServiceView> = services.into_iter().map(ServiceView::from).collect();
        keep(&mut rows, &self.choice.filter, KEYS)?;
        let printer = &mut invocation.printer;
        if self.show.quiet {
            return rows.iter().try_for_each(|row| printer.data(&row.id));
        }
        if self.show.output == Format::Json {
            return printer.json(&rows);
        }
        let mut table = Table::new(["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"])
            .spare(&["ID", "MODE"])
            .last_below();
        let now = invocation.clock.now_ms();
        for row in rows {
            let (mode, replicas, shown) = (mode(&row), replicas(&row, now), ways_in(&row));
            table.row([row.id, row.name, mode, replicas, row.image, shown]);
        }
        printer.listing(&table, self.choice.format.as_ref())
    }
}

/// Published ports, then routes.
pub fn ways_in(row: &ServiceView) -> String {
    let routes = row.routes.iter().take(ROUTES_SHOWN).map(|route| route.name());
    let more = row.routes.len().checked_sub(ROUTES_SHOWN).filter(|more| *more > 0);
    let all = [ports(&row.ports)].into_iter().chain(routes);
    let all = all.chain(more.map(|more| format!("{more} more"))).filter(|way| !way.is_empty());
    all.collect::<Vec<_>>().join(", ")
}

fn mode(row: &ServiceView) -> String {
    match row.spec.schedule {
        Some(_) => format!("{} (scheduled)", row.mode),
        None => row.mode.to_owned(),
    }
}

/// How many tasks run and how many there should be, and what else decides that.
pub fn replicas(row: &ServiceView, now: u64) -> String {
    if row.spec.schedule.is_some() {
        return match row.next_launch_ms {
            Some(next) => format!("next {}", until(next, now)),
            None => "no further launch".to_owned(),
        };
    }
    let counts = match row.run.as_ref() {
        // Of a job, those that are left over may run.
        Some(_) => {
            let left = row.desired.saturating_sub(row.completed);
            let most = match row.spec.max_concurrent {
                0 => left,
                most => left.min(most),
            };
            format!("{}/{most} ({}/{} completed)", row.running, row.completed, row.desired)
        }
        None if row.completed > 0 => {
            format!("{}/{} ({} completed)", row.running, row.desired, row.completed)
        }
        None => format!("{}/{}", row.running, row.desired),
    };
    let counts = match &row.scaling {
        Some(range) => format!("{counts} ({}..{})", range.min_replicas, range.max_replicas),
        None => counts,
    };
    match (row.spec.task.max_per_node, row.run.as_ref().and_then(HasState::typed)) {
        (_, Some(JobOutcome::Failed)) => format!("{counts}, failed"),
        (_, Some(JobOutcome::TimedOut)) => format!("{counts}, timed out"),
        (0, _) => counts,
        (most, _) => format!("{counts} (max {most} per node)"),
    }
}

/// As Docker writes them; neighbours that lead to neighbours as one range.
pub fn ports(ports: &[PortView]) -> String {
    let mut shown: Vec<String> = Vec::new();
    let mut rest = ports;
    while let Some(first) = rest.first() {
        let follows = |(step, port): (u32, &PortView)| {
            let way = |port: &PortView| (port.protocol, port.mode, port.source);
            way(port) == way(first)
                && (port.published, port.target) == (first.published + step, first.target + step)
        };
        let count = (0..).zip(rest).take_while(|one| follows((one.0, one.1))).count().max(1);
        let last = &rest[count - 1];
        let range = |first: u32, last: u32| match first == last {
            true => first.to_string(),
            false => format!("{first}-{last}"),
        };
        let (published, target) =
            (range(first.published, last.published), range(first.target, last.target));
        let place = if first.mode == "host" { "node" } else { "*" };
        shown.push(format!("{place}:{published}->{target}/{}", first.protocol));
        rest = &rest[count..];
    }
    shown.join(", ")
}
