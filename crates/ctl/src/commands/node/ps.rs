//! `node ps [NODE…]`

use cluster_client::Error;
use cluster_client::view::TaskView;

use crate::commands::service::{TaskList, in_order};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names, ids or id prefixes (default: all nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    #[command(flatten)]
    list: TaskList,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut rows: Vec<TaskView> = Vec::new();
    let everywhere = [String::new()];
    let nodes = if args.nodes.is_empty() { everywhere.as_slice() } else { &args.nodes };
    for node in nodes {
        rows.extend(in_order(client.all_tasks("", node, args.list.show.stale).await?));
    }
    args.list.print(rows, invocation)
}
