//! `registry ls`

use cluster_client::Error;
use cluster_pb::control::v1::ListLoginsRequest;
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};
use crate::text::format_time_ago;

#[derive(Debug, clap::Args)]
pub struct RegistryLsArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Serialize)]
struct LoginView {
    registry: String,
    username: String,
    changed_at_ms: u64,
}

pub async fn run(args: &RegistryLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = ListLoginsRequest { stale: args.output_args.stale };
    let logins = invocation.client()?.list_logins(request).await?.logins;
    let rows: Vec<LoginView> = logins
        .into_iter()
        .map(|login| LoginView {
            registry: login.registry,
            username: login.username,
            changed_at_ms: login.changed_at_ms,
        })
        .collect();
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.registry));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&rows);
    }
    let mut table = Table::new(["REGISTRY", "USERNAME", "CHANGED"]);
    let now = invocation.clock.now_ms();
    for row in rows {
        table.row([row.registry, row.username, format_time_ago(row.changed_at_ms, now)]);
    }
    printer.table(&table)
}
