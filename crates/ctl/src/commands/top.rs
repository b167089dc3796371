//! `top` and `node top`: show the resource usage of services, tasks and nodes.

mod keys;
mod rows;
mod screen;

use std::io::{self, IsTerminal as _};

use cluster_client::Error;
use cluster_pb::control::v1::GetUsageRequest;

use self::rows::{SortColumn, UsageRows};
use crate::invocation::Invocation;
use crate::output::OutputFormat;

#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// Show the tasks of this service
    service: Option<String>,

    #[command(flatten)]
    options: TopDisplayArgs,
}

#[derive(Debug, clap::Args)]
pub struct TopDisplayArgs {
    /// Print once instead of refreshing; implied without a terminal, and by JSON
    #[arg(long)]
    once: bool,

    /// Column to sort by
    #[arg(long, value_name = "COLUMN", default_value = "cpu")]
    sort: SortColumn,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

pub async fn run(args: &TopArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let service = args.service.clone().unwrap_or_default();
    show(GetUsageRequest { service, ..Default::default() }, &args.options, invocation).await
}

pub async fn run_nodes(options: &TopDisplayArgs, invocation: &mut Invocation) -> Result<(), Error> {
    show(GetUsageRequest { nodes: true, ..Default::default() }, options, invocation).await
}

async fn show(
    request: GetUsageRequest,
    options: &TopDisplayArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    // Send the first request before switching to the alternate screen, so that an unknown name is a normal error.
    let mut rows = UsageRows::from_response(&request, client.get_usage(request.clone()).await?);
    let printer = &mut invocation.printer;
    let is_interactive = printer.window_size().is_some() && io::stdin().is_terminal();
    if is_interactive && !options.once && options.output == OutputFormat::Table {
        return screen::run(client, request, rows, options.sort, printer).await;
    }
    rows.sort(options.sort);
    match options.output {
        OutputFormat::Json => printer.json(&rows.list)?,
        OutputFormat::Table if printer.stdout_is_terminal() => {
            printer.table(&rows.terminal_table(""))?
        }
        OutputFormat::Table => printer.table(&rows.table(""))?,
    }
    rows.notices.iter().for_each(|notice| printer.message(notice));
    Ok(())
}

#[cfg(test)]
mod tests;
