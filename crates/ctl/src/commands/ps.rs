//! `ps`: Docker's list of what runs, of the whole cluster.

use cluster_client::Error;
use cluster_client::view::TaskView;

use crate::commands::service::{TaskList, in_order, is_wanted};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Also tasks that have ended
    #[arg(long, short)]
    all: bool,

    #[command(flatten)]
    list: TaskList,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let tasks = invocation.client()?.all_tasks("", "", args.list.show.stale).await?;
    let rows: Vec<TaskView> = in_order(tasks).filter(|row| args.all || is_wanted(row)).collect();
    args.list.print(rows, invocation)
}
