//! `node ps [NODE…]`

use cluster_client::Error;
use cluster_client::view::TaskView;

use crate::commands::service::{TaskListArgs, sort_tasks};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct NodePsArgs {
    /// Names, ids or id prefixes (default: all nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    #[command(flatten)]
    list: TaskListArgs,
}

pub async fn run(args: &NodePsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut rows: Vec<TaskView> = Vec::new();
    // An empty node filter matches the tasks of all nodes.
    let all_nodes = [String::new()];
    let nodes = if args.nodes.is_empty() { all_nodes.as_slice() } else { &args.nodes };
    for node in nodes {
        rows.extend(sort_tasks(client.all_tasks("", node, args.list.output_args.stale).await?));
    }
    args.list.print(rows, invocation)
}
