//! `lab …`: manages labs (test clusters on this host) as a thin wrapper around `cluster-lab`. All commands are
//! synchronous and require root.

mod chaos;
pub(super) mod context;
mod down;
mod exec;
mod fault;
mod load_image;
mod logs;
mod ls;
mod selector;
mod shape;
mod start;
mod status;
mod up;

use std::path::Path;

use clap::Subcommand;
use cluster_client::{Error, Exit};
use cluster_lab::Lab;

use self::selector::LabSelector;
use crate::invocation::Invocation;

/// The default name of a lab.
const DEFAULT_NAME: &str = "lab";

#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Start a lab and make it the current context
    Up(Box<up::LabUpArgs>),
    /// List the labs of this machine
    Ls(ls::LabLsArgs),
    /// Show each node: role, address, state
    Status(status::LabStatusArgs),
    /// Power a node off: its agent, shims and containers are killed at once
    Kill(fault::LabFaultArgs),
    /// Start nodes again, with their old data
    Start(start::LabStartArgs),
    /// Freeze every process of a node
    Pause(fault::LabFaultArgs),
    /// Resume a frozen node
    Resume(fault::LabFaultArgs),
    /// Disconnect a node from the network
    Cut(fault::LabCutArgs),
    /// Delay, drop or slow down a node's network traffic
    Shape(shape::LabShapeArgs),
    /// Reconnect a node, at full speed
    Heal(fault::LabFaultArgs),
    /// Give a worker another address while it runs, as a new DHCP lease does
    ChangeAddress(fault::LabFaultArgs),
    /// Fill a node's disk (labs created with --disk)
    FillDisk(fault::LabFaultArgs),
    /// Free the disk space that fill-disk took
    FreeDisk(fault::LabFaultArgs),
    /// Kill only a node's agent; its containers keep running
    KillAgent(fault::LabFaultArgs),
    /// Start the agent of a node again
    StartAgent(fault::LabFaultArgs),
    /// Inject random faults into the lab under load, and check how it behaves
    Chaos(Box<chaos::LabChaosArgs>),
    /// Load an image archive onto every worker
    LoadImage(load_image::LabLoadImageArgs),
    /// Run a command on a node, or as the client that reaches all nodes
    Exec(exec::LabExecArgs),
    /// Print what a node's agent logged
    Logs(logs::LabLogsArgs),
    /// Remove the lab and everything in it
    Down(down::LabDownArgs),
}

pub fn run(verb: &LabCommand, invocation: &mut Invocation) -> Result<i32, Error> {
    let result = match verb {
        LabCommand::Up(args) => up::run(args, invocation),
        LabCommand::Ls(args) => ls::run(args, invocation),
        LabCommand::Status(args) => status::run(args, invocation),
        LabCommand::Kill(args) => fault::run(args, invocation, Lab::kill),
        LabCommand::Start(args) => start::run(args, invocation),
        LabCommand::Pause(args) => fault::run(args, invocation, Lab::pause),
        LabCommand::Resume(args) => fault::run(args, invocation, Lab::resume),
        LabCommand::Cut(args) => fault::cut(args, invocation),
        LabCommand::Shape(args) => shape::run(args, invocation),
        LabCommand::Heal(args) => fault::run(args, invocation, Lab::heal),
        LabCommand::ChangeAddress(args) => {
            fault::run(args, invocation, |lab, node| lab.change_address(node).map(drop))
        }
        LabCommand::FillDisk(args) => fault::run(args, invocation, Lab::fill_disk),
        LabCommand::FreeDisk(args) => fault::run(args, invocation, Lab::restore_disk_size),
        LabCommand::Chaos(args) => return chaos::run(args, invocation),
        LabCommand::KillAgent(args) => fault::run(args, invocation, Lab::kill_agent),
        LabCommand::StartAgent(args) => fault::run(args, invocation, Lab::start_agent),
        LabCommand::LoadImage(args) => load_image::run(args, invocation),
        LabCommand::Exec(args) => return exec::run(args, invocation),
        LabCommand::Logs(args) => logs::run(args, invocation),
        LabCommand::Down(args) => down::run(args, invocation),
    };
    result.map(|()| 0)
}

/// Converts a lab error to a CLI error with the matching exit code.
fn to_cli_error(error: &cluster_lab::LabError) -> Error {
    let exit = match error {
        cluster_lab::LabError::BadOption { .. } => Exit::Usage,
        cluster_lab::LabError::TimedOut { .. } => Exit::TimedOut,
        _ => Exit::Refused,
    };
    let mut cli_error = Error::caused(error);
    // A message may include the tail of a log. Its additional lines become causes.
    let lines: Vec<String> = cli_error.message.lines().map(str::to_owned).collect();
    if let [first, rest @ ..] = lines.as_slice() {
        cli_error.message.clone_from(first);
        cli_error.causes.splice(0..0, rest.iter().cloned());
    }
    Error { exit, ..cli_error }
}

fn io_error(action: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::refused(format!("{action} {}", path.display())).cause(error.to_string())
}
