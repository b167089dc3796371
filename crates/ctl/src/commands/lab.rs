//! `lab …`: a shell over `cluster-lab`. All of it is synchronous and wants root.

mod chaos;
pub(super) mod context;
mod down;
mod exec;
mod fault;
mod links;
mod load_image;
mod logs;
mod ls;
mod start;
mod status;
mod up;
mod which;

use std::path::Path;

use clap::Subcommand;
use cluster_client::{Error, Exit};
use cluster_lab::Lab;

use self::which::Which;
use crate::invocation::Invocation;

/// The default name of a lab.
const DEFAULT_NAME: &str = "lab";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Start a lab and make it the current context
    Up(Box<up::Args>),
    /// List the labs of this machine
    Ls(ls::Args),
    /// Show each node: role, address, state
    Status(status::Args),
    /// Power a node off: its agent, shims and containers are killed at once
    Kill(fault::Args),
    /// Start nodes again, with their old data
    Start(start::Args),
    /// Freeze every process of a node
    Pause(fault::Args),
    /// Resume a frozen node
    Resume(fault::Args),
    /// Disconnect a node from the network
    Cut(fault::CutArgs),
    /// Delay, drop or slow down a node's network traffic
    Shape(links::Args),
    /// Reconnect a node, at full speed
    Heal(fault::Args),
    /// Give a worker another address while it runs, as a new DHCP lease does
    ChangeAddress(fault::Args),
    /// Fill a node's disk (labs created with --disk)
    FillDisk(fault::Args),
    /// Free the disk space that fill-disk took
    FreeDisk(fault::Args),
    /// Kill only a node's agent; its containers keep running
    KillAgent(fault::Args),
    /// Start the agent of a node again
    StartAgent(fault::Args),
    /// Inject random faults into the lab under load, and check how it behaves
    Chaos(Box<chaos::Args>),
    /// Load an image archive onto every worker
    LoadImage(load_image::Args),
    /// Run a command on a node, or as the client that reaches all nodes
    Exec(exec::Args),
    /// Print what a node's agent logged
    Logs(logs::Args),
    /// Remove the lab and everything in it
    Down(down::Args),
}

pub fn run(verb: &Verb, invocation: &mut Invocation) -> Result<i32, Error> {
    let done = match verb {
        Verb::Up(args) => up::run(args, invocation),
        Verb::Ls(args) => ls::run(args, invocation),
        Verb::Status(args) => status::run(args, invocation),
        Verb::Kill(args) => fault::run(args, invocation, Lab::kill),
        Verb::Start(args) => start::run(args, invocation),
        Verb::Pause(args) => fault::run(args, invocation, Lab::pause),
        Verb::Resume(args) => fault::run(args, invocation, Lab::resume),
        Verb::Cut(args) => fault::cut(args, invocation),
        Verb::Shape(args) => links::run(args, invocation),
        Verb::Heal(args) => fault::run(args, invocation, Lab::heal),
        Verb::ChangeAddress(args) => {
            fault::run(args, invocation, |lab, node| lab.change_address(node).map(drop))
        }
        Verb::FillDisk(args) => fault::run(args, invocation, Lab::fill_disk),
        Verb::FreeDisk(args) => fault::run(args, invocation, Lab::free_disk),
        Verb::Chaos(args) => return chaos::run(args, invocation),
        Verb::KillAgent(args) => fault::run(args, invocation, Lab::kill_agent),
        Verb::StartAgent(args) => fault::run(args, invocation, Lab::start_agent),
        Verb::LoadImage(args) => load_image::run(args, invocation),
        Verb::Exec(args) => return exec::run(args, invocation),
        Verb::Logs(args) => logs::run(args, invocation),
        Verb::Down(args) => down::run(args, invocation),
    };
    done.map(|()| 0)
}

fn explain(error: &cluster_lab::Error) -> Error {
    let exit = match error {
        cluster_lab::Error::BadOption { .. } => Exit::Usage,
        cluster_lab::Error::TimedOut { .. } => Exit::TimedOut,
        _ => Exit::Refused,
    };
    let mut report = Error::caused(error);
    // Ends of logs come as several lines; they are causes, not part of the sentence.
    let lines: Vec<String> = report.message.lines().map(str::to_owned).collect();
    if let [first, rest @ ..] = lines.as_slice() {
        report.message.clone_from(first);
        report.causes.splice(0..0, rest.iter().cloned());
    }
    Error { exit, ..report }
}

fn io_error(doing: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::refused(format!("{doing} {}", path.display())).cause(error.to_string())
}
