//! The nouns of the command line, and what each verb does: one file per noun and verb, with its arguments.

pub mod alert;
pub mod cluster;
pub mod completions;
pub mod context;
pub mod cp;
pub mod docker_api;
pub mod doctor;
pub mod events;
pub mod exec;
pub mod explain;
pub mod image;
pub mod import;
pub mod inspect;
pub mod lab;
pub mod log_target;
pub mod manager;
pub mod metrics;
pub mod network;
pub mod node;
pub mod ps;
pub mod registry;
pub mod route;
pub mod run;
pub mod secrets;
pub mod service;
pub mod stack;
pub mod top;
pub mod version;
pub mod volume;

use clap::Subcommand;
use cluster_client::Error;

use crate::invocation::{Invocation, wait};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage services
    #[command(subcommand)]
    Service(service::Verb),
    /// Run applications of several services, from Compose files
    #[command(subcommand)]
    Stack(stack::Verb),
    /// Manage routes: hosts and paths that lead to services, and their certificates
    #[command(subcommand)]
    Route(route::Verb),
    /// Manage nodes
    #[command(subcommand)]
    Node(node::Verb),
    /// Manage images on the workers
    #[command(subcommand)]
    Image(image::Verb),
    /// Manage networks, in which services find each other by name
    #[command(subcommand)]
    Network(network::Verb),
    /// Manage volumes: data that outlives the tasks that use it
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Manage secrets: files that only the tasks of services can read
    #[command(subcommand)]
    Secret(secrets::SecretVerb),
    /// Manage configs: files that are mounted into tasks
    #[command(subcommand)]
    Config(secrets::ConfigVerb),
    /// Manage registry logins
    #[command(subcommand)]
    Registry(registry::Verb),
    /// Manage log targets: where the output of tasks is forwarded to
    #[command(subcommand)]
    LogTarget(log_target::Verb),
    /// Let Prometheus read the metrics of containers, nodes and managers
    #[command(subcommand)]
    Metrics(metrics::Verb),
    /// Manage alerts: who is told when something is wrong
    #[command(subcommand)]
    Alert(alert::Verb),
    /// Manage managers, which hold the cluster's state
    #[command(subcommand)]
    Manager(manager::Verb),
    /// Manage the cluster: settings, join tokens, certificates and snapshots
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// Take over what runs on Docker
    #[command(subcommand)]
    Import(import::Verb),
    /// Run a program in a running task
    Exec(exec::Args),
    /// Copy files to or from a running task
    Cp(cp::Args),
    /// Run a program once, such as a migration
    Run(Box<run::Args>),
    /// Show what services, or the tasks of one, use
    ///
    /// 100% is one core. LIMIT is the share of its limit that the fullest task uses. `-` was not
    /// measured, and `+` marks a sum that lacks tasks.
    Top(top::Args),
    /// Explain why a task runs where it does, or why it waits
    Explain(explain::Args),
    Events(Box<events::Args>),
    DockerApi(docker_api::Args),
    /// Manage contexts: the clusters that you connect to
    #[command(subcommand)]
    Context(context::Verb),
    /// Run a test cluster on this machine
    #[command(subcommand)]
    Lab(lab::Verb),
    /// Check whether this machine can be a manager or a worker
    ///
    /// Each check reports what it found, why it matters and how to fix it. Nothing is changed. Exit
    /// codes: 0 all checks passed, perhaps with warnings; 1 a check failed; 5 no check failed, but
    /// a worker would be degraded.
    Doctor(Box<doctor::Args>),
    /// Print a shell completion script
    Completions(completions::Args),

    // Docker's names for verbs that the nouns above also have.
    /// List the tasks of all services
    #[command(hide = true)]
    Ps(ps::Args),
    /// Show everything about a service or a node
    #[command(hide = true)]
    Inspect(inspect::Args),
    /// Print the versions of this program and of the cluster
    #[command(hide = true)]
    Version(version::Args),
}

/// Runs the command, and returns the exit code.
pub fn run(command: &Command, invocation: &mut Invocation) -> Result<i32, Error> {
    let code = act(command, invocation)?;
    // These have no use for a cluster, or are about the context itself.
    let is_elsewhere = matches!(
        command,
        Command::Context(_) | Command::Lab(_) | Command::Doctor(_) | Command::Completions(_)
    );
    if !is_elsewhere && let Some(warning) = context::expiry::warning(&invocation.global.selection())
    {
        invocation.printer.say(&warning);
    }
    Ok(code)
}

fn act(command: &Command, invocation: &mut Invocation) -> Result<i32, Error> {
    match command {
        Command::Service(verb) => wait(service::run(verb, invocation)).map(|()| 0),
        Command::Stack(verb) => wait(stack::run(verb, invocation)).map(|()| 0),
        Command::Route(verb) => wait(route::run(verb, invocation)).map(|()| 0),
        Command::Node(verb) => wait(node::run(verb, invocation)).map(|()| 0),
        Command::Manager(verb) => wait(manager::run(verb, invocation)).map(|()| 0),
        Command::Metrics(verb) => wait(metrics::run(verb, invocation)).map(|()| 0),
        Command::Image(verb) => wait(image::run(verb, invocation)).map(|()| 0),
        Command::Import(verb) => wait(import::run(verb, invocation)).map(|()| 0),
        Command::Secret(verb) => wait(secrets::run_secret(verb, invocation)).map(|()| 0),
        Command::Config(verb) => wait(secrets::run_config(verb, invocation)).map(|()| 0),
        Command::Network(verb) => wait(network::run(verb, invocation)).map(|()| 0),
        Command::Volume(verb) => wait(volume::run(verb, invocation)).map(|()| 0),
        Command::Registry(verb) => wait(registry::run(verb, invocation)).map(|()| 0),
        Command::LogTarget(verb) => wait(log_target::run(verb, invocation)).map(|()| 0),
        Command::Alert(verb) => wait(alert::run(verb, invocation)).map(|()| 0),
        Command::Cluster(verb) => wait(cluster::run(verb, invocation)).map(|()| 0),
        Command::Cp(args) => wait(cp::run(args, invocation)).map(|()| 0),
        Command::Exec(args) => wait(exec::run(args, invocation)),
        Command::Run(args) => wait(run::run(args, invocation)),
        Command::Events(args) => wait(events::run(args, invocation)).map(|()| 0),
        Command::DockerApi(args) => wait(docker_api::run(args, invocation)).map(|()| 0),
        Command::Top(args) => wait(top::run(args, invocation)).map(|()| 0),
        Command::Explain(args) => wait(explain::run(args, invocation)).map(|()| 0),
        Command::Context(verb) => wait(context::run(verb, invocation)).map(|()| 0),
        Command::Lab(verb) => lab::run(verb, invocation),
        Command::Ps(args) => wait(ps::run(args, invocation)).map(|()| 0),
        Command::Inspect(args) => wait(inspect::run(args, invocation)).map(|()| 0),
        Command::Version(args) => wait(version::run(args, invocation)).map(|()| 0),
        Command::Doctor(args) => wait(doctor::run(args, invocation)),
        Command::Completions(args) => completions::run(args, invocation).map(|()| 0),
    }
}
