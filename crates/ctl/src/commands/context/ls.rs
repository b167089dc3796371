//! `context ls`

use cluster_client::Error;
use cluster_client::contexts::Store;
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputFormat, Table};

#[derive(Debug, clap::Args)]
pub struct ContextLsArgs {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Print names only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Serialize)]
struct ContextRow {
    name: String,
    current: bool,
    cluster_id: String,
    managers: Vec<String>,
    /// The reason why the context cannot be loaded; empty if it is valid.
    error: String,
}

pub fn run(args: &ContextLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let store = Store::of_user()?;
    let current = store.current()?;
    let rows: Vec<ContextRow> =
        store.names()?.into_iter().map(|name| load_row(&store, name, &current)).collect();
    if args.quiet {
        return rows.iter().try_for_each(|row| invocation.printer.print_line(&row.name));
    }
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&rows);
    }
    let mut table = Table::new(["NAME", "CURRENT", "CLUSTER", "MANAGERS", "ERROR"]);
    for row in rows {
        let mark = if row.current { "*" } else { "" };
        table.row([row.name, mark.to_owned(), row.cluster_id, row.managers.join(","), row.error]);
    }
    invocation.printer.table(&table)
}

fn load_row(store: &Store, name: String, current: &Option<String>) -> ContextRow {
    let is_current = current.as_ref() == Some(&name);
    match store.load(&name) {
        Ok(context) => ContextRow {
            name,
            current: is_current,
            managers: context.contacts(),
            cluster_id: context.cluster_id,
            error: String::new(),
        },
        Err(error) => ContextRow {
            name,
            current: is_current,
            cluster_id: String::new(),
            managers: Vec::new(),
            error: error.message,
        },
    }
}
