//! The top-level commands and their dispatch. Each command and subcommand has its own file, with its arguments.

pub mod alert;
pub mod cluster;
pub mod completions;
pub mod console;
pub mod context;
pub mod cp;
pub mod docker_api;
#[cfg(target_os = "linux")]
pub mod doctor;
pub mod events;
pub mod exec;
pub mod explain;
pub mod image;
#[cfg(target_os = "linux")]
pub mod import;
pub mod inspect;
#[cfg(target_os = "linux")]
pub mod lab;
pub mod log_target;
pub mod manager;
pub mod mcp;
pub mod metrics;
pub mod network;
pub mod node;
pub mod port_forward;
pub mod proposal;
pub mod ps;
pub mod registry;
pub mod route;
pub mod run;
pub mod secrets;
pub mod service;
pub mod stack;
pub mod top;
pub mod user;
pub mod version;
pub mod volume;

use clap::Subcommand;
use cluster_client::Error;

use crate::invocation::{Invocation, block_on};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage services
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl service create --name web --replicas 2 --publish 80:80 nginx\n  \
                       clusterctl service update --image nginx:1.27 web\n  \
                       clusterctl service logs --follow web"
    )]
    Service(service::ServiceCommand),
    /// Run applications of several services, from Compose files
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl stack deploy\n  \
                       clusterctl stack ps\n  \
                       clusterctl stack rollback"
    )]
    Stack(stack::StackCommand),
    /// Manage routes: hosts and paths that lead to services, and their certificates
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl service update --route-add shop.example.com web\n  \
                       clusterctl route ls\n  \
                       clusterctl route logs shop.example.com"
    )]
    Route(route::RouteCommand),
    /// Manage nodes
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl node ls\n  \
                       clusterctl node add root@server-4\n  \
                       clusterctl node drain server-2"
    )]
    Node(node::NodeCommand),
    /// Manage images on the workers
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Manage networks, in which services find each other by name
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Manage volumes: data that outlives the tasks that use it
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl volume ls\n  \
                       clusterctl volume backup shop_db\n  \
                       clusterctl volume move shop_db server-2"
    )]
    Volume(volume::VolumeCommand),
    /// Manage secrets: files that only the tasks of services can read
    #[command(subcommand)]
    Secret(secrets::SecretCommand),
    /// Manage configs: files that are mounted into tasks
    #[command(subcommand)]
    Config(secrets::ConfigCommand),
    /// Manage registry logins
    #[command(subcommand)]
    Registry(registry::RegistryCommand),
    /// Manage log targets: where the output of tasks is forwarded to
    #[command(subcommand)]
    LogTarget(log_target::LogTargetCommand),
    /// Let Prometheus read the metrics of containers, nodes and managers
    #[command(subcommand)]
    Metrics(metrics::MetricsCommand),
    /// Manage alerts: who is told when something is wrong
    #[command(subcommand)]
    Alert(alert::AlertCommand),
    /// Manage managers, which hold the cluster's state
    #[command(subcommand)]
    Manager(manager::ManagerCommand),
    /// Manage the cluster: settings, join tokens, certificates and snapshots
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl cluster init --ssh root@server-1 root@server-2 root@server-3\n  \
                       clusterctl cluster info"
    )]
    Cluster(cluster::ClusterCommand),
    /// Take over what runs on Docker
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Run a program in a running task
    Exec(exec::ExecArgs),
    /// Copy files to or from a running task
    Cp(cp::CpArgs),
    /// Reach a port of a task from this machine
    PortForward(port_forward::PortForwardArgs),
    /// Run a program once, such as a migration
    Run(Box<run::RunArgs>),
    /// Show what services, or the tasks of one, use
    ///
    /// 100% is one core. LIMIT is the share of its limit that the fullest task uses. `-` was not
    /// measured, and `+` marks a sum that lacks tasks.
    Top(top::TopArgs),
    /// Open the web console in a browser
    Console(console::ConsoleArgs),
    /// Explain why a task runs where it does, or why it waits
    Explain(explain::ExplainArgs),
    Events(Box<events::EventsArgs>),
    DockerApi(docker_api::DockerApiArgs),
    /// Manage contexts: the clusters that you connect to
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Manage users: the people and programs that may use the cluster, and their rights
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl user create ada --role viewer\n  \
                       clusterctl user create pipeline --role deployer --stack shop --allow-current\n  \
                       clusterctl user invite support --role operator --stack shop"
    )]
    User(user::UserCommand),
    /// Approve or reject changes that other users have proposed
    #[command(
        subcommand,
        before_help = "Examples:\n  \
                       clusterctl service rollback --propose 'revision 14 fails' shop_api\n  \
                       clusterctl proposal ls\n  \
                       clusterctl proposal approve 17"
    )]
    Proposal(proposal::ProposalCommand),
    Mcp(mcp::McpArgs),
    /// Run a test cluster on this machine
    #[cfg(target_os = "linux")]
    #[command(subcommand)]
    Lab(lab::LabCommand),
    /// Check whether this machine can be a manager or a worker
    ///
    /// Each check reports what it found, why it matters and how to fix it. Nothing is changed. Exit
    /// codes: 0 all checks passed, perhaps with warnings; 1 a check failed; 5 no check failed, but
    /// a worker would be degraded.
    #[cfg(target_os = "linux")]
    Doctor(Box<doctor::DoctorArgs>),
    /// Print a shell completion script
    Completions(completions::CompletionsArgs),

    // Docker-compatible aliases of subcommands that the commands above already have.
    /// List the tasks of all services
    #[command(hide = true)]
    Ps(ps::PsArgs),
    /// Show everything about a service or a node
    #[command(hide = true)]
    Inspect(inspect::ObjectInspectArgs),
    /// Print the versions of this program and of the cluster
    #[command(hide = true)]
    Version(version::VersionArgs),
}

/// Runs the command, and returns the exit code.
pub fn run(command: &Command, invocation: &mut Invocation) -> Result<i32, Error> {
    let code = dispatch(command, invocation)?;
    // These commands need no cluster or manage contexts themselves, so they do not warn of an expiring certificate.
    let skips_warning = match command {
        Command::Context(_) | Command::Completions(_) | Command::Console(_) => true,
        #[cfg(target_os = "linux")]
        Command::Lab(_) | Command::Doctor(_) => true,
        _ => false,
    };
    if !skips_warning
        && let Some(warning) = context::expiry::warning(&invocation.global.context_selection())
    {
        invocation.printer.message(&warning);
    }
    Ok(code)
}

fn dispatch(command: &Command, invocation: &mut Invocation) -> Result<i32, Error> {
    match command {
        Command::Service(verb) => block_on(service::run(verb, invocation)).map(|()| 0),
        Command::Stack(verb) => block_on(stack::run(verb, invocation)).map(|()| 0),
        Command::Route(verb) => block_on(route::run(verb, invocation)).map(|()| 0),
        Command::Node(verb) => block_on(node::run(verb, invocation)).map(|()| 0),
        Command::Manager(verb) => block_on(manager::run(verb, invocation)).map(|()| 0),
        Command::Metrics(verb) => block_on(metrics::run(verb, invocation)).map(|()| 0),
        Command::Image(verb) => block_on(image::run(verb, invocation)).map(|()| 0),
        #[cfg(target_os = "linux")]
        Command::Import(verb) => block_on(import::run(verb, invocation)).map(|()| 0),
        Command::Secret(verb) => block_on(secrets::run_secret(verb, invocation)).map(|()| 0),
        Command::Config(verb) => block_on(secrets::run_config(verb, invocation)).map(|()| 0),
        Command::Network(verb) => block_on(network::run(verb, invocation)).map(|()| 0),
        Command::Volume(verb) => block_on(volume::run(verb, invocation)).map(|()| 0),
        Command::Registry(verb) => block_on(registry::run(verb, invocation)).map(|()| 0),
        Command::LogTarget(verb) => block_on(log_target::run(verb, invocation)).map(|()| 0),
        Command::Alert(verb) => block_on(alert::run(verb, invocation)).map(|()| 0),
        Command::Cluster(verb) => block_on(cluster::run(verb, invocation)).map(|()| 0),
        Command::Cp(args) => block_on(cp::run(args, invocation)).map(|()| 0),
        Command::Exec(args) => block_on(exec::run(args, invocation)),
        Command::PortForward(args) => block_on(port_forward::run(args, invocation)).map(|()| 0),
        Command::Run(args) => block_on(run::run(args, invocation)),
        Command::Events(args) => block_on(events::run(args, invocation)).map(|()| 0),
        Command::DockerApi(args) => block_on(docker_api::run(args, invocation)).map(|()| 0),
        Command::Top(args) => block_on(top::run(args, invocation)).map(|()| 0),
        Command::Console(args) => block_on(console::run(args, invocation)).map(|()| 0),
        Command::Explain(args) => block_on(explain::run(args, invocation)).map(|()| 0),
        Command::User(verb) => block_on(user::run(verb, invocation)).map(|()| 0),
        Command::Proposal(verb) => block_on(proposal::run(verb, invocation)).map(|()| 0),
        Command::Mcp(_) => block_on(mcp::run(invocation)).map(|()| 0),
        Command::Context(verb) => block_on(context::run(verb, invocation)).map(|()| 0),
        #[cfg(target_os = "linux")]
        Command::Lab(verb) => lab::run(verb, invocation),
        Command::Ps(args) => block_on(ps::run(args, invocation)).map(|()| 0),
        Command::Inspect(args) => block_on(inspect::run(args, invocation)).map(|()| 0),
        Command::Version(args) => block_on(version::run(args, invocation)).map(|()| 0),
        #[cfg(target_os = "linux")]
        Command::Doctor(args) => block_on(doctor::run(args, invocation)),
        Command::Completions(args) => completions::run(args, invocation).map(|()| 0),
    }
}
