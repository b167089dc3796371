//! `manager ls`

use cluster_client::Error;
use cluster_client::view::ManagerView;
use cluster_input::duration;
use cluster_pb::control::v1::{ListManagersRequest, ManagerStatus};

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};
use crate::text::format_time_ago;

#[derive(Debug, clap::Args)]
pub struct ManagerLsArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(serde::Serialize)]
struct ManagerRow {
    #[serde(flatten)]
    view: ManagerView,
    pause_allowance_ms: u64,
}

pub async fn run(args: &ManagerLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = ListManagersRequest { stale: args.output_args.stale };
    let response = invocation.client()?.list_managers(request).await?;
    let to_row = |manager: ManagerStatus| ManagerRow {
        pause_allowance_ms: manager.pause_allowance_ms,
        view: manager.into(),
    };
    let rows: Vec<ManagerRow> = response.managers.into_iter().map(to_row).collect();
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.view.id));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&rows);
    }
    let mut table =
        Table::new(["NAME", "ID", "ADDRESS", "ROLE", "HEARD", "LAG", "VERSION", "SNAPSHOT"])
            .optional_columns(&["SNAPSHOT", "VERSION", "ID", "LAG"]);
    for ManagerRow { view: row, pause_allowance_ms } in rows {
        let allowance = match pause_allowance_ms {
            ms @ 1.. if row.heard => format!(" (may pause {})", duration::format_exact(ms)),
            _ => String::new(),
        };
        let snapshot = match (row.snapshot_failure.is_empty(), row.snapshot_at_ms) {
            (false, _) => "failed".to_owned(),
            (true, 0) => String::new(),
            (true, ms) => format_time_ago(ms, invocation.clock.now_ms()),
        };
        // `answering` marks the manager that responded to this request.
        let responder_mark = if row.answering { " (answering)" } else { "" };
        table.row([
            row.name.clone(),
            row.id.clone(),
            row.address.clone(),
            format!("{}{responder_mark}", row.role),
            format_reachability(&row) + &allowance,
            row.lag.map(|lag| lag.to_string()).unwrap_or_default(),
            row.version.clone(),
            snapshot,
        ]);
    }
    printer.table(&table)?;
    if !response.from_leader {
        printer
            .message("this was not confirmed by a leader: it is the view of the contacted manager");
    }
    for warning in &response.warnings {
        printer.message(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Formats the HEARD column: whether the manager is reachable, or for how long it has been unreachable.
pub fn format_reachability(manager: &ManagerView) -> String {
    match (manager.heard, manager.silent_ms) {
        (true, _) => "yes".to_owned(),
        (false, 0) => "no".to_owned(),
        // Round down to whole seconds; more precision is not useful.
        (false, ms) => format!("not for {}", duration::format_exact(ms / 1000 * 1000)),
    }
}
