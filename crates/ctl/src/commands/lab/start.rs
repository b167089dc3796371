//! `lab start [NODE…]`

use std::time::{Duration, Instant};

use cluster_client::Error;
use cluster_lab::{Lab, Settled};

use super::{Which, context, explain};
use crate::invocation::Invocation;

/// For nodes that are started one by one: managers without a majority, and workers without managers, do
/// not get to work, and that is no fault.
const ONE_WITHIN: Duration = Duration::from_secs(3);
/// All nodes together find each other in about two seconds.
const ALL_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Nodes, such as worker-1 (default: all that are off, for example after a reboot of this
    /// machine)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    /// Erase their data first: nodes that were removed from the cluster join as new ones
    #[arg(long, requires = "nodes")]
    new_disk: bool,

    #[command(flatten)]
    which: Which,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let lab = match args.new_disk {
        true => args.which.open(invocation)?,
        false => args.which.open_harmlessly(invocation)?,
    };
    if args.nodes.is_empty() {
        let started = all(&lab, invocation)?;
        return started.iter().try_for_each(|node| invocation.printer.data(node));
    }
    for node in &args.nodes {
        let started = match args.new_disk {
            true => lab.start_anew(node),
            false => lab.start(node).and_then(|()| lab.revive_agent(node)),
        };
        started.map_err(|error| explain(&error))?;
    }
    context::refresh(&lab)?;
    let Settled { ended, .. } =
        lab.settle(&args.nodes, ONE_WITHIN).map_err(|error| explain(&error))?;
    match ended.as_slice() {
        [] => args.nodes.iter().try_for_each(|node| invocation.printer.data(node)),
        [first, others @ ..] => {
            others.iter().for_each(|error| invocation.printer.error(&explained(&lab, error)));
            Err(explained(&lab, first))
        }
    }
}

fn explained(lab: &Lab, ended: &cluster_lab::Error) -> Error {
    let error = explain(ended);
    match ended {
        cluster_lab::Error::Ended { node, is_removed: true, .. } => {
            let again = format!("clusterctl lab start --name {} --new-disk {node}", lab.name());
            error.hint(format!("`{again}` makes it join as a new node"))
        }
        _ => error,
    }
}

/// Brings the whole lab back; returns which nodes were started. Those that were removed from the cluster
/// end again, which is said and keeps nobody from the others.
pub fn all(lab: &Lab, invocation: &mut Invocation) -> Result<Vec<String>, Error> {
    let begin = Instant::now();
    let started = lab.start_all().map_err(|error| explain(&error))?;
    context::refresh(lab)?;
    let settled = lab.settle(&started, ALL_WITHIN).map_err(|error| explain(&error))?;
    let printer = &mut invocation.printer;
    settled.ended.iter().for_each(|error| printer.error(&explained(lab, error)));
    if !settled.silent.is_empty() {
        let silent = settled.silent.join(", ");
        return Err(Error::timed_out(format!("{silent}: started, but not ready yet"))
            .hint(format!("`clusterctl lab logs --name {} NODE` may say why", lab.name())));
    }
    let took = begin.elapsed().as_secs_f64();
    let line = match started.len() {
        0 => format!("all nodes of lab {} are on", lab.name()),
        count => {
            format!("lab {} is back after {took:.1} s: {count} nodes were started", lab.name())
        }
    };
    printer.say(&line);
    Ok(started)
}
