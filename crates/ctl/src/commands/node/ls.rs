//! `node ls`

use std::collections::BTreeSet;

use cluster_client::Error;
use cluster_client::view::NodeView;
use cluster_wire::states::{HasState, NodeRole};

use crate::filter::{FilterKey, apply_filters, has_label};
use crate::hosts::merge_host_rows;
use crate::invocation::Invocation;
use crate::output::{DockerListArgs, OutputArgs, OutputFormat, Table};
use crate::template::docker;
use crate::text::{capitalize, format_time_ago};

#[derive(Debug, clap::Args)]
pub struct NodeLsArgs {
    #[command(flatten)]
    docker: DockerListArgs,

    #[command(flatten)]
    output_args: OutputArgs,
}

const FILTER_KEYS: &[FilterKey<NodeView>] = &[
    ("id", |row, id| row.id.starts_with(id)),
    ("name", |row, name| row.name.starts_with(name)),
    ("role", |row, role| row.role == role),
    ("label", |row, label| has_label(&row.engine_labels, label) || has_label(&row.labels, label)),
    ("node.label", |row, label| has_label(&row.labels, label)),
    // Membership is never pending: a join is either accepted or rejected.
    ("membership", |_, membership| membership == "accepted"),
];

pub async fn run(args: &NodeLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let nodes = invocation.client()?.all_nodes(args.output_args.stale).await?;
    let outdated: BTreeSet<String> =
        nodes.iter().filter(|node| node.needs_reboot).map(|node| node.id.clone()).collect();
    let mut rows: Vec<NodeView> = nodes.into_iter().map(NodeView::from).collect();
    apply_filters(&mut rows, &args.docker.filter, FILTER_KEYS)?;
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.id));
    }
    if args.output_args.output == OutputFormat::Json {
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
    .optional_columns(&["SINCE", "ADDRESS", "ID", "AVAILABILITY"]);
    let now = invocation.clock.now_ms();
    // A host that is both manager and worker normally gets one row. With `--format`, it gets one row for each role, so
    // that the output for existing scripts does not change.
    let rows = if args.docker.format.is_some() { rows } else { merge_host_rows(rows) };
    for row in rows {
        // `trouble` is the reason why a ready node accepts no new tasks.
        let reboot = if outdated.contains(&row.id) && args.docker.format.is_none() {
            "needs a reboot"
        } else {
            ""
        };
        let notes =
            [row.trouble().unwrap_or(&row.message), row.panic().unwrap_or_default(), reboot];
        let notes: Vec<&str> = notes.into_iter().filter(|note| !note.is_empty()).collect();
        let state = if notes.is_empty() {
            row.state.clone()
        } else {
            format!("{} ({})", row.state, notes.join("; "))
        };
        let template_fields = [
            ("Hostname", row.name.clone()),
            ("Status", capitalize(&row.state)),
            ("Availability", capitalize(&row.availability)),
            ("ManagerStatus", docker::manager_status(&row)),
            ("EngineVersion", row.agent_version.clone()),
        ];
        let (availability, tasks) = match row.typed() {
            Some(NodeRole::Manager) => (String::new(), String::new()),
            _ => (row.availability, row.tasks.to_string()),
        };
        let since = match row.state_since_ms {
            0 => String::new(),
            ms => format_time_ago(ms, now),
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
        template_fields.into_iter().for_each(|(name, value)| table.add_template_field(name, value));
    }
    printer.formatted_table(&table, args.docker.format.as_ref())
}
