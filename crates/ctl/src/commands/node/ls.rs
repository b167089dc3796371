//! `node ls`

use cluster_client::Error;
use cluster_client::view::NodeView;
use cluster_wire::states::{HasState, NodeRole};

use crate::filter::{Key, has_label, keep};
use crate::invocation::Invocation;
use crate::machines::joined;
use crate::output::{Choice, Format, Show, Table};
use crate::template::docker;
use crate::text::{ago, capital};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    choice: Choice,

    #[command(flatten)]
    show: Show,
}

const KEYS: &[Key<NodeView>] = &[
    ("id", |row, id| row.id.starts_with(id)),
    ("name", |row, name| row.name.starts_with(name)),
    ("role", |row, role| row.role == role),
    ("label", |row, label| has_label(&row.engine_labels, label) || has_label(&row.labels, label)),
    ("node.label", |row, label| has_label(&row.labels, label)),
    // No join is ever pending: a node is a member, or was refused.
    ("membership", |_, membership| membership == "accepted"),
];

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let nodes = invocation.client()?.all_nodes(args.show.stale).await?;
    let mut rows: Vec<NodeView> = nodes.into_iter().map(NodeView::from).collect();
    keep(&mut rows, &args.choice.filter, KEYS)?;
    let printer = &mut invocation.printer;
    if args.show.quiet {
        return rows.iter().try_for_each(|row| printer.data(&row.id));
    }
    if args.show.output == Format::Json {
        return printer.json(&rows);
    }
    let mut table = Table::new([
        "ID",
        "NAME",
        "ROLE",
        "STATE",
        "AVAILABILITY",
        "MANAGER STATUS",
        "ADDRESS",
        "TASKS",
        "SINCE",
    ])
    .spare(&["SINCE", "ADDRESS", "ID", "AVAILABILITY"]);
    let now = invocation.clock.now_ms();
    // Programs that choose fields get what they always got.
    let rows = if args.choice.format.is_some() { rows } else { joined(rows) };
    for row in rows {
        let remarks = [row.trouble().unwrap_or(&row.message), row.panic().unwrap_or_default()];
        let remarks: Vec<&str> = remarks.into_iter().filter(|it| !it.is_empty()).collect();
        let state = match remarks.is_empty() {
            true => row.state.clone(),
            false => format!("{} ({})", row.state, remarks.join("; ")),
        };
        let fields = [
            ("Hostname", row.name.clone()),
            ("Status", capital(&row.state)),
            ("Availability", capital(&row.availability)),
            ("ManagerStatus", docker::manager_status(&row)),
            ("EngineVersion", row.agent_version.clone()),
        ];
        let (availability, tasks) = match row.typed() {
            Some(NodeRole::Manager) => (String::new(), String::new()),
            _ => (row.availability, row.tasks.to_string()),
        };
        let since = match row.state_since_ms {
            0 => String::new(),
            ms => ago(ms, now),
        };
        table.row([
            row.id,
            row.name,
            row.role,
            state,
            availability,
            row.manager_status,
            row.address,
            tasks,
            since,
        ]);
        fields.into_iter().for_each(|(name, value)| table.field(name, value));
    }
    printer.listing(&table, args.choice.format.as_ref())
}
