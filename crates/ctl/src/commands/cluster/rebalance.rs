//! `cluster rebalance`

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{RebalanceRequest, TaskMove};
use cluster_wire::Code;

use crate::confirmation::ConfirmArgs;
use crate::invocation::Invocation;
use crate::output::Printer;
use crate::text::count_noun;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Services that prefer each other's nodes could otherwise follow each other for ever.
const MAX_MOVES: usize = 10_000;
/// The number of moves at which the managers end a dry run.
const MAX_PLANNED_MOVES: usize = 100;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Moves one task at a time, and stops it only once its replacement serves. Tasks with volumes or \
                        writable bind mounts stay, and so do services with the label cluster.rebalance=false."
)]
pub struct ClusterRebalanceArgs {
    /// Also move services with one replica, which lose their memory and may be interrupted; asks first
    #[arg(long)]
    single_replicas: bool,

    /// Show the moves, and change nothing
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(args: &ClusterRebalanceArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (mut client, printer) = (invocation.client()?, &mut invocation.printer);
    let request = RebalanceRequest {
        dry_run: true,
        moves_single_replicas: args.single_replicas,
        since_index: 0,
    };
    let mut has_waited = false;
    // The managers give a move up after ten minutes.
    let plan: Vec<String> = loop {
        match client.rebalance(request).await {
            Err(error) if error.code == Some(Code::NotNow) => {
                if !std::mem::replace(&mut has_waited, true) {
                    printer.message(&format!("waiting: {}", error.message));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            response => break response?.moves.iter().map(describe).collect(),
        }
    };
    if plan.is_empty() {
        let hint = if args.single_replicas {
            ""
        } else {
            "; --single-replicas also considers services with one replica"
        };
        printer.message(&format!("no task of a healthy service has a better server{hint}"));
        return Ok(());
    }
    if args.dry_run {
        return plan.iter().try_for_each(|line| printer.print_line(line));
    }
    if args.single_replicas {
        args.confirm.confirm(printer, &plan)?;
    }
    let count =
        move_tasks(&mut client, printer, args.single_replicas.then_some(plan.len())).await?;
    let more = if args.single_replicas && plan.len() >= MAX_PLANNED_MOVES {
        "; run the command again to see the next moves"
    } else {
        ""
    };
    printer.message(&format!("moved {}{more}", count_noun(count, "task")));
    Ok(())
}

/// Moves tasks until none has a better node, and returns their number. With `confirmed_moves`, single replicas move too, and
/// no more than that many moves begin.
pub async fn move_tasks(
    client: &mut Client,
    printer: &mut Printer,
    confirmed_moves: Option<usize>,
) -> Result<usize, Error> {
    let mut request = RebalanceRequest {
        dry_run: false,
        moves_single_replicas: confirmed_moves.is_some(),
        since_index: 0,
    };
    let (mut count, mut last) = (0, None);
    while count < MAX_MOVES {
        request.moves_single_replicas &= confirmed_moves > Some(count);
        let response = client.rebalance(request).await?;
        if request.since_index == 0 {
            request.since_index = response.index;
        }
        let Some(current) = response.moves.first() else {
            let Some(service) = response.failed_services.first() else { break };
            let message =
                format!("{} did not start on another server", response.failed_services.join(", "));
            return Err(Error::refused(message)
                .hint(format!("`clusterctl service ps {service}` shows why")));
        };
        let task = Some((current.service_name.clone(), current.slot));
        if last != task {
            printer.message(&describe(current));
            (count, last) = (count + 1, task);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(count)
}

fn describe(
    TaskMove { service_name, slot, from_node_name, to_node_name, interrupts }: &TaskMove,
) -> String {
    let effect = if *interrupts { ", and is interrupted until it has started there" } else { "" };
    format!("{service_name}.{slot} moves from {from_node_name} to {to_node_name}{effect}")
}
