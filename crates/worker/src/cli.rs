//! The `cluster-worker` command line: flags, the first join, and wiring the worker to the host's runtime and network.

mod address;
mod clock;
mod image;
mod network;
mod resources;
mod run;
mod setup;
mod shutdown;
mod stop_request;
mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{
    ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum,
};
use cluster_daemon::telemetry::LogFormat;
use cluster_daemon::{build_info, settings};
use cluster_image::{CredentialHelper, InsecureRegistry, RegistryMirror};
use cluster_model::node::GenericCapacity;
use cluster_model::spec::Resources;
use cluster_network::Subnet;
use cluster_setup::command::print_stderr;
use cluster_volume::transfer::{pipe, sandbox};

use crate::ingress;
use crate::managers::instance::DuplicateNodeError;
use crate::managers::join;
use crate::managers::session::NodeRemovedError;
use crate::node::runtimes;
use crate::traffic::process;

/// Exit code for an error that a retry cannot fix.
const EXIT_FAILURE: u8 = 1;
/// Exit code for a join during which no manager responded.
const EXIT_UNREACHABLE: u8 = 3;
/// Exit code for a node that was removed from the cluster, or that runs on another server. A restart would fail in the same way.
const EXIT_REMOVED: u8 = 4;

static VERSION: LazyLock<String> = LazyLock::new(|| build_info().to_string());

/// Runs containers for a cluster.
#[derive(Debug, Parser)]
#[command(
    name = "cluster-worker",
    version = VERSION.as_str(),
    subcommand_negates_reqs = true,
    args_conflicts_with_subcommands = true
)]
pub struct WorkerCli {
    #[command(subcommand)]
    command: Option<WorkerCommand>,
    #[command(flatten)]
    run: Option<RunArgs>,
}

#[derive(Debug, Subcommand)]
enum WorkerCommand {
    Join(Box<setup::JoinArgs>),
    /// Manage this node's images, also while a worker is running.
    #[command(subcommand)]
    Image(image::ImageCommand),
    Metrics(traffic::MetricsArgs),
    StopContainers(shutdown::StopContainersArgs),
    StopTraffic(traffic::StopTrafficArgs),
    #[command(hide = true)]
    Ingress(ingress::process::IngressArgs),
    #[command(hide = true)]
    Traffic(process::TrafficArgs),
    #[command(hide = true)]
    VolumePipe(pipe::PipeArgs),
    #[command(hide = true)]
    VolumeRsync(sandbox::RsyncArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Directory for this node's state; each worker needs its own.
    #[arg(long, env = "CLUSTER_WORKER_DATA_DIR")]
    data_dir: PathBuf,
    /// Managers to join through, HOST:PORT[,HOST:PORT…]; needed at the first start only.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", env = "CLUSTER_WORKER_JOIN")]
    join: Vec<String>,
    /// Join token for workers; needed at the first start only.
    #[arg(long, env = "CLUSTER_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Seconds to retry the first join while no manager responds.
    #[arg(long, default_value_t = 30, value_name = "SECONDS", env = "CLUSTER_WORKER_JOIN_TIMEOUT")]
    join_timeout: u64,
    /// Address at which other workers reach this one; by default the source address of the route to the managers,
    /// rechecked while the worker runs.
    #[arg(long, value_name = "IP", env = "CLUSTER_WORKER_ADVERTISE")]
    advertise: Option<IpAddr>,
    /// MTU, in bytes, of all paths to other workers; by default that of this host's device. Needed if a VPN or a
    /// gateway in between has a smaller MTU.
    #[arg(
        long,
        value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1280..=65535),
        env = "CLUSTER_WORKER_MTU",
    )]
    mtu: Option<u32>,
    /// Send tasks' packets without a tunnel to workers on the same network that can receive them, which is faster.
    /// `--direct=false` sends all packets through the tunnel.
    #[arg(
        long,
        env = "CLUSTER_WORKER_DIRECT",
        value_name = "BOOL",
        default_value_t = true,
        default_missing_value = "true",
        num_args = 0..=1,
        require_equals = true,
        action = clap::ArgAction::Set,
        value_parser = clap::builder::BoolishValueParser::new(),
    )]
    direct: bool,
    /// Block containers' connections to iSCSI at link-local addresses, where some clouds serve the machine's disks.
    /// `cluster-worker join` turns this on for a new worker.
    #[arg(
        long,
        env = "CLUSTER_WORKER_BLOCK_ISCSI",
        value_name = "BOOL",
        default_value_t = false,
        default_missing_value = "true",
        num_args = 0..=1,
        require_equals = true,
        action = clap::ArgAction::Set,
        value_parser = clap::builder::BoolishValueParser::new(),
    )]
    block_iscsi: bool,
    /// Name of this node; by default the host name.
    #[arg(long, env = "CLUSTER_WORKER_NAME")]
    name: Option<String>,
    /// Labels of this node, KEY=VALUE[,KEY=VALUE…]; may be repeated.
    #[arg(
        long,
        value_parser = parse_label,
        value_name = "KEY=VALUE",
        value_delimiter = ',',
        env = "CLUSTER_WORKER_LABEL",
    )]
    label: Vec<(String, String)>,
    /// Custom resource of this node: a count, or names that are each allocated to one task. Tasks that reserve it get
    /// CLUSTER_RESOURCE_<KIND>. May be repeated, once for each kind; kinds in one value are separated by `;`.
    #[arg(
        long,
        value_parser = resources::parse_generic,
        value_name = "KIND=COUNT|NAME,…",
        value_delimiter = ';',
        env = "CLUSTER_WORKER_GENERIC_RESOURCE",
    )]
    generic_resource: Vec<(String, GenericCapacity)>,
    /// Resources reserved for the host, cpu=CORES,memory=BYTES; tasks get the rest.
    #[arg(
        long,
        value_parser = resources::parse_reserve,
        value_name = "cpu=0.5,memory=256M",
        env = "CLUSTER_WORKER_SYSTEM_RESERVE",
    )]
    system_reserve: Option<Resources>,
    /// Memory that all containers together cannot take from the host; 0: no limit [default: 200M, at most a fifth].
    #[arg(long, value_parser = resources::parse_headroom, value_name = "BYTES", env = "CLUSTER_WORKER_MEMORY_HEADROOM")]
    memory_headroom: Option<u64>,
    /// Directory for sockets and network namespaces; emptied by a reboot.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
    /// Parent cgroup of the containers.
    #[arg(long, default_value = "/cluster", env = "CLUSTER_WORKER_CGROUP_PARENT")]
    cgroup_parent: PathBuf,
    /// Bridge that containers are attached to. With another name the node has no router.
    #[arg(long, hide = true, default_value = "cluster0", env = "CLUSTER_WORKER_BRIDGE")]
    bridge: String,
    /// Subnet for containers' addresses.
    #[arg(
        long,
        default_value = "10.88.0.0/16",
        value_name = "CIDR",
        env = "CLUSTER_WORKER_SUBNET"
    )]
    subnet: Subnet,
    /// Port at which other workers reach this one.
    #[arg(
        long,
        default_value_t = 7101,
        value_parser = clap::value_parser!(u16).range(1..),
        env = "CLUSTER_WORKER_MESH_PORT",
    )]
    mesh_port: u16,
    /// Port at which Prometheus reads metrics. It opens once `clusterctl metrics config` has created a
    /// token; 0 keeps it closed.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = cluster_model::scrape::WORKER_PORT,
        env = "CLUSTER_WORKER_METRICS_PORT",
    )]
    metrics_port: u16,
    /// Has no effect, and remains for earlier command lines.
    #[arg(
        long, value_enum, hide = true,
        default_value_t = RuntimeChoice::Embedded,
        env = "CLUSTER_WORKER_RUNTIME",
    )]
    runtime: RuntimeChoice,
    /// Registries that may have an unknown certificate or no TLS, HOST[:PORT] or a block of addresses
    /// such as 10.0.0.0/8, separated by commas; may be repeated.
    #[arg(
        long,
        value_name = "HOST:PORT|CIDR",
        value_delimiter = ',',
        env = "CLUSTER_WORKER_INSECURE_REGISTRY"
    )]
    insecure_registry: Vec<InsecureRegistry>,
    /// Mirror that is tried first for Docker Hub images, https://HOST[:PORT][/PATH][,…]; may be repeated.
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "CLUSTER_WORKER_REGISTRY_MIRROR")]
    registry_mirror: Vec<RegistryMirror>,
    /// Directory with certificates for each registry, laid out like /etc/docker/certs.d, which is also read.
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/etc/cluster/certs.d",
        env = "CLUSTER_WORKER_REGISTRY_CERTS"
    )]
    registry_certs: PathBuf,
    /// Credential helper for a registry whose logins expire: HOST[:PORT]=NAME runs docker-credential-NAME for each pull
    /// from HOST; separated by commas, may be repeated.
    #[arg(
        long,
        value_name = "HOST=NAME",
        value_delimiter = ',',
        env = "CLUSTER_WORKER_REGISTRY_HELPER"
    )]
    registry_helper: Vec<CredentialHelper>,
    /// Disk usage of the data directory above which pulled images that no container uses are removed, least recently
    /// used first; 100 keeps them all.
    #[arg(
        long,
        value_name = "PERCENT",
        default_value_t = 85,
        value_parser = clap::value_parser!(u8).range(1..=100),
        env = "CLUSTER_WORKER_IMAGE_DISK_LIMIT"
    )]
    image_disk_limit: u8,
    /// Remove pulled and built images that no container or kept revision needs, this long after their last use [default: built images
    /// after 1h, and pulled images at --image-disk-limit].
    #[arg(long, value_name = "DURATION", value_parser = cluster_daemon::settings::parse_duration, env = "CLUSTER_WORKER_IMAGE_RETENTION")]
    image_retention: Option<std::time::Duration>,
    /// Directories that services may bind-mount, PATH[,PATH…]; by default all; may be repeated.
    #[arg(long, value_name = "PATH", value_delimiter = ',', env = "CLUSTER_WORKER_ALLOW_BIND")]
    allow_bind: Vec<PathBuf>,
    /// Run services that request --privileged. Their containers have full root access to this host.
    #[arg(long, env = "CLUSTER_WORKER_ALLOW_PRIVILEGED")]
    allow_privileged: bool,
    /// OCI runtime that services can request by NAME; runc, crun and runsc are found without this. Arguments
    /// may follow the program, and NAME=off hides a runtime. May be repeated; runtimes in one value are separated by `;`.
    #[arg(
        long,
        value_parser = runtimes::parse_setting,
        value_name = "NAME=PROGRAM",
        value_delimiter = ';',
        env = "CLUSTER_WORKER_OCI_RUNTIME",
    )]
    oci_runtime: Vec<runtimes::RuntimeSetting>,
    /// User and group IDs of this host for tasks with --userns auto, which need 65536 each; by default
    /// 1879048192:134217728.
    #[arg(long, value_parser = resources::parse_id_range, value_name = "FIRST:COUNT", env = "CLUSTER_WORKER_USERNS_RANGE")]
    userns_range: Option<std::ops::Range<u32>>,
    /// Ignore setuid bits and file capabilities in all containers of this node, as with --security-opt
    /// no-new-privileges.
    #[arg(long, env = "CLUSTER_WORKER_NO_NEW_PRIVILEGES")]
    no_new_privileges: bool,
    /// Start tasks with the defaults of 0.2.0: a tmpfs has mode 1777, the machine's search domains apply, and an
    /// image's HEALTHCHECK applies only to services without probes.
    #[arg(long, env = "CLUSTER_WORKER_LEGACY_DEFAULTS")]
    legacy_defaults: bool,
    /// Limit each backup of a running task, and each check of a repository, to this many KiB per second.
    #[arg(long, value_name = "KIB", value_parser = clap::value_parser!(u32).range(128..), env = "CLUSTER_WORKER_BACKUP_BANDWIDTH")]
    backup_bandwidth: Option<u32>,
    /// Omit the host's metrics (node_*) from /metrics, for hosts that run node-exporter.
    #[arg(long, env = "CLUSTER_WORKER_NO_NODE_METRICS")]
    no_node_metrics: bool,
    /// Log format, for stderr or the systemd journal.
    #[arg(long, value_enum, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RuntimeChoice {
    Embedded,
}

impl RunArgs {
    fn labels(&self) -> BTreeMap<String, String> {
        self.label.iter().cloned().collect()
    }

    /// Returns the address to listen on: all interfaces, unless a loopback address is advertised, because several
    /// workers may share one host's loopback interface.
    fn listen_address(&self, advertise: IpAddr) -> IpAddr {
        if advertise.is_loopback() { advertise } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) }
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("use KEY=VALUE".to_owned()),
    }
}

impl WorkerCli {
    /// Parses the worker's options only if there is no subcommand, because the systemd unit's environment variables may
    /// also be set when a subcommand runs.
    fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match matches.subcommand_name() {
            Some(_) => {
                Ok(Self { command: Some(WorkerCommand::from_arg_matches(matches)?), run: None })
            }
            None => Self::from_arg_matches(matches),
        }
    }
}

/// Runs the binary, prints any error to stderr, and returns the exit code.
pub fn main() -> ExitCode {
    let matches = settings::ignore_empty_env_vars(WorkerCli::command()).get_matches();
    let cli = WorkerCli::from_matches(&matches).unwrap_or_else(|error| error.exit());
    let outcome = match (cli.command, cli.run) {
        (Some(WorkerCommand::Join(args)), _) => setup::run(&args),
        (Some(WorkerCommand::Image(command)), _) => image::run(command),
        (Some(WorkerCommand::Metrics(args)), _) => traffic::print_metrics(&args),
        (Some(WorkerCommand::StopContainers(args)), _) => shutdown::run(args),
        (Some(WorkerCommand::StopTraffic(args)), _) => traffic::stop(&args),
        (Some(WorkerCommand::Ingress(args)), _) => ingress::process::run(&args),
        (Some(WorkerCommand::Traffic(args)), _) => process::run(&args),
        (Some(WorkerCommand::VolumePipe(args)), _) => pipe::run(&args),
        (Some(WorkerCommand::VolumeRsync(args)), _) => sandbox::run(&args),
        (None, Some(args)) => run::run_worker(args),
        (None, None) => Err(anyhow::anyhow!("nothing to do: see --help")),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_stderr(&format!("error: {error:#}"));
            ExitCode::from(exit_code(&error))
        }
    }
}

fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<NodeRemovedError>() || error.is::<DuplicateNodeError>() {
        return EXIT_REMOVED;
    }
    let unreachable =
        error.downcast_ref::<join::JoinError>().is_some_and(join::JoinError::is_unreachable);
    if unreachable { EXIT_UNREACHABLE } else { EXIT_FAILURE }
}

fn print_lines(lines: &[String]) -> anyhow::Result<()> {
    use std::io::Write;
    let mut out = std::io::stdout().lock();
    for line in lines {
        writeln!(out, "{line}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_has_an_environment_variable() {
        let exceptions = [("token", "CLUSTER_JOIN_TOKEN")];
        let violations =
            settings::lint_env_vars(&WorkerCli::command(), "CLUSTER_WORKER", &exceptions);
        assert_eq!(violations, Vec::<String>::new());
    }

    #[test]
    fn hidden_options_are_accepted_but_not_in_help() {
        let line = "w --data-dir /d --bridge other0 --runtime embedded";
        assert_eq!(
            WorkerCli::try_parse_from(line.split(' ')).unwrap().run.unwrap().bridge,
            "other0"
        );
        let help = WorkerCli::command().render_long_help().to_string();
        assert!(!help.contains("--bridge") && !help.contains("--runtime"), "{help}");
    }

    #[test]
    fn valid_arguments_parse_and_invalid_ones_fail() {
        WorkerCli::command().debug_assert();
        let parse = |line: &str| WorkerCli::try_parse_from(line.split(' '));
        let cli = parse("w --data-dir /d --join a:1,b:2 --token t --label a=b --label c=").unwrap();
        let run = cli.run.unwrap();
        assert_eq!(run.join, ["a:1", "b:2"]);
        assert_eq!(run.labels().len(), 2);
        let lists =
            "w --data-dir /d --label a=b,c=d --generic-resource gpu=x,y;fpga=2 --allow-bind /a,/b";
        let lists = parse(lists).unwrap().run.unwrap();
        assert_eq!((lists.labels().len(), lists.generic_resource.len()), (2, 2));
        assert_eq!(lists.allow_bind.len(), 2);
        for image in ["load --data-dir /d /a.tar", "load -", "rm --data-dir /d a b", "ls"] {
            assert!(parse(&format!("w image {image}")).unwrap().command.is_some(), "{image}");
        }
        let registries = "w --data-dir /d --insecure-registry r:5000,10.0.0.0/8 \
                          --registry-mirror https://a,http://b:1 --registry-helper a=x,b:1=y";
        let registries = parse(registries).unwrap().run.unwrap();
        assert_eq!((registries.insecure_registry.len(), registries.registry_mirror.len()), (2, 2));
        assert_eq!(registries.registry_helper.len(), 2);
        for invalid in [
            "w",
            "w --data-dir /d --label x",
            "w --data-dir /d --mesh-port 0",
            "w --data-dir /d --mtu 1279",
            "w image",
            "w image rm --data-dir /d",
            "w --data-dir /d --insecure-registry http://r",
            "w --data-dir /d --registry-mirror r",
            "w --data-dir /d --registry-helper ecr-login",
            "w --data-dir /d --image-disk-limit 0",
            "w --data-dir /d --generic-resource gpu",
            "w --data-dir /d --system-reserve disk=1",
        ] {
            assert_eq!(parse(invalid).unwrap_err().exit_code(), 2, "{invalid}");
        }
    }
}
