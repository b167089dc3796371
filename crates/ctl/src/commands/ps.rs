//! `ps`: lists the tasks of the whole cluster, like `docker ps`.

use cluster_client::Error;
use cluster_client::view::TaskView;

use crate::commands::service::{TaskListArgs, should_run, sort_tasks};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct PsArgs {
    /// Include tasks that have ended
    #[arg(long, short)]
    all: bool,

    #[command(flatten)]
    list: TaskListArgs,
}

pub async fn run(args: &PsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let tasks = invocation.client()?.all_tasks("", "", args.list.output_args.stale).await?;
    let rows: Vec<TaskView> = sort_tasks(tasks).filter(|row| args.all || should_run(row)).collect();
    args.list.print(rows, invocation)
}
