//! `lab kill|pause|resume|cut|heal|kill-agent|start-agent NODE…` and other commands that inject or repair a fault.

use clap::ValueEnum;
use cluster_client::Error;
use cluster_lab::{Lab, LinkDirection};

use super::{LabSelector, to_cli_error};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct LabFaultArgs {
    /// Nodes, such as worker-1
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,

    #[command(flatten)]
    lab: LabSelector,
}

#[derive(Debug, clap::Args)]
pub struct LabCutArgs {
    #[command(flatten)]
    args: LabFaultArgs,

    /// Drop only incoming or only outgoing traffic
    #[arg(long)]
    direction: Option<TrafficDirection>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum TrafficDirection {
    In,
    Out,
}

impl From<TrafficDirection> for LinkDirection {
    fn from(direction: TrafficDirection) -> Self {
        match direction {
            TrafficDirection::In => Self::In,
            TrafficDirection::Out => Self::Out,
        }
    }
}

pub fn run(
    args: &LabFaultArgs,
    invocation: &mut Invocation,
    action: impl Fn(&Lab, &str) -> cluster_lab::Result<()>,
) -> Result<(), Error> {
    let lab = args.lab.open(invocation)?;
    for node in &args.nodes {
        action(&lab, node).map_err(|error| to_cli_error(&error))?;
        invocation.printer.print_line(node)?;
    }
    Ok(())
}

pub fn cut(args: &LabCutArgs, invocation: &mut Invocation) -> Result<(), Error> {
    run(&args.args, invocation, |lab, node| match args.direction {
        None => lab.partition(node),
        Some(direction) => lab.partition_one_way(node, direction.into()),
    })
}
