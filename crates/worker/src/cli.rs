//! The command line: flags, first join, and putting the real machine behind the worker.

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
use cluster_image::{Helper, Insecure, Mirror};
use cluster_model::node::Generic;
use cluster_model::spec::Resources;
use cluster_network::Subnet;
use cluster_setup::command::say;
use cluster_volume::transfer::{pipe, sandbox};

use crate::ingress;
use crate::managers::join;
use crate::managers::session::Removed;
use crate::traffic::process;

/// Refused: trying again the same way cannot help.
const REFUSED: u8 = 1;
/// Nobody answered.
const UNREACHABLE: u8 = 3;
/// The cluster has removed this node: another start would end the same way.
const REMOVED: u8 = 4;

static VERSION: LazyLock<String> = LazyLock::new(|| build_info().to_string());

/// Runs containers for a cluster.
#[derive(Debug, Parser)]
#[command(
    name = "cluster-worker",
    version = VERSION.as_str(),
    subcommand_negates_reqs = true,
    args_conflicts_with_subcommands = true
)]
pub struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Option<RunArgs>,
}

#[derive(Debug, Subcommand)]
enum Command {
    Join(Box<setup::JoinArgs>),
    /// Images of this node, also beside a running worker.
    #[command(subcommand)]
    Image(image::ImageCommand),
    Metrics(traffic::MetricsArgs),
    StopContainers(shutdown::StopArgs),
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
    /// Where this node keeps everything; belongs to one worker.
    #[arg(long, env = "CLUSTER_WORKER_DATA_DIR")]
    data_dir: PathBuf,
    /// Managers to join through, HOST:PORT[,HOST:PORT…]; needed at the first start only.
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", env = "CLUSTER_WORKER_JOIN")]
    join: Vec<String>,
    /// Join token for workers; needed at the first start only.
    #[arg(long, env = "CLUSTER_JOIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// How long a first join is tried while no manager answers, in seconds.
    #[arg(long, default_value_t = 30, value_name = "SECONDS", env = "CLUSTER_WORKER_JOIN_TIMEOUT")]
    join_timeout: u64,
    /// Address at which other workers reach this one; by default that on the way to the managers, looked
    /// for again while the worker runs.
    #[arg(long, value_name = "IP", env = "CLUSTER_WORKER_ADVERTISE")]
    advertise: Option<IpAddr>,
    /// The largest packet, in bytes, that passes on all ways to other workers; by default what this
    /// machine's device sends. Needed where a VPN or a gateway between them takes less.
    #[arg(
        long,
        value_name = "BYTES",
        value_parser = clap::value_parser!(u32).range(1280..=65535),
        env = "CLUSTER_WORKER_MTU",
    )]
    mtu: Option<u32>,
    /// Send packets of tasks without a tunnel to workers on the same network that get them so, which is
    /// faster. `--direct=false` sends all through the tunnel.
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
    /// Name of this node; by default the host's.
    #[arg(long, env = "CLUSTER_WORKER_NAME")]
    name: Option<String>,
    /// Labels of this node, KEY=VALUE[,KEY=VALUE…]; may be repeated.
    #[arg(
        long,
        value_parser = label,
        value_name = "KEY=VALUE",
        value_delimiter = ',',
        env = "CLUSTER_WORKER_LABEL",
    )]
    label: Vec<(String, String)>,
    /// What this node has of something only its owner knows: a number, or names of which each is
    /// held by one task. Tasks that reserve some find it in CLUSTER_RESOURCE_<KIND>. May be
    /// repeated, once for each kind; kinds in one value are separated by `;`.
    #[arg(
        long,
        value_parser = resources::generic,
        value_name = "KIND=COUNT|NAME,…",
        value_delimiter = ';',
        env = "CLUSTER_WORKER_GENERIC_RESOURCE",
    )]
    generic_resource: Vec<(String, Generic)>,
    /// Kept for the machine itself, cpu=CORES,memory=BYTES: tasks are given what remains.
    #[arg(
        long,
        value_parser = resources::reserve,
        value_name = "cpu=0.5,memory=256M",
        env = "CLUSTER_WORKER_SYSTEM_RESERVE",
    )]
    system_reserve: Option<Resources>,
    /// Sockets and network namespaces, gone after a reboot.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
    /// Cgroup below which containers get theirs.
    #[arg(long, default_value = "/cluster", env = "CLUSTER_WORKER_CGROUP_PARENT")]
    cgroup_parent: PathBuf,
    /// Device that containers are plugged into. With another name the node has no router.
    #[arg(long, hide = true, default_value = "cluster0", env = "CLUSTER_WORKER_BRIDGE")]
    bridge: String,
    /// Addresses of containers.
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
        default_value_t = cluster_model::scraping::WORKER_PORT,
        env = "CLUSTER_WORKER_METRICS_PORT",
    )]
    metrics_port: u16,
    /// What runs containers; there is only one choice.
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
    insecure_registry: Vec<Insecure>,
    /// Where images of Docker Hub are looked for first, https://HOST[:PORT][/PATH][,…]; may be
    /// repeated.
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "CLUSTER_WORKER_REGISTRY_MIRROR")]
    registry_mirror: Vec<Mirror>,
    /// Certificates for single registries, laid out as in /etc/docker/certs.d, which is looked at as
    /// well.
    #[arg(
        long,
        value_name = "PATH",
        default_value = "/etc/cluster/certs.d",
        env = "CLUSTER_WORKER_REGISTRY_CERTS"
    )]
    registry_certs: PathBuf,
    /// Program that knows the login for a registry, for logins that end after hours: HOST[:PORT]=NAME
    /// runs docker-credential-NAME for each pull from HOST; separated by commas, may be repeated.
    #[arg(
        long,
        value_name = "HOST=NAME",
        value_delimiter = ',',
        env = "CLUSTER_WORKER_REGISTRY_HELPER"
    )]
    registry_helper: Vec<Helper>,
    /// While the disk of the data folder is fuller than this, the longest-unused images are removed
    /// that came from registries and that no container uses; 100 keeps them all.
    #[arg(
        long,
        value_name = "PERCENT",
        default_value_t = 85,
        value_parser = clap::value_parser!(u8).range(1..=100),
        env = "CLUSTER_WORKER_IMAGE_DISK_LIMIT"
    )]
    image_disk_limit: u8,
    /// Folders that services may bind into containers, PATH[,PATH…]; all folders when not given; may
    /// be repeated.
    #[arg(long, value_name = "PATH", value_delimiter = ',', env = "CLUSTER_WORKER_ALLOW_BIND")]
    allow_bind: Vec<PathBuf>,
    /// Run services that ask for --privileged. Their containers can do whatever root of this machine can.
    #[arg(long, env = "CLUSTER_WORKER_ALLOW_PRIVILEGED")]
    allow_privileged: bool,
    /// In all containers of this node, setuid programs and file capabilities give nothing, as with
    /// --security-opt no-new-privileges.
    #[arg(long, env = "CLUSTER_WORKER_NO_NEW_PRIVILEGES")]
    no_new_privileges: bool,
    /// Start tasks with the defaults of 0.2.0: a tmpfs has mode 1777, the machine's search domains apply, and an
    /// image's HEALTHCHECK applies only to services without probes.
    #[arg(long, env = "CLUSTER_WORKER_LEGACY_DEFAULTS")]
    legacy_defaults: bool,
    /// Limit each backup of a running task, and each check of a repository, to this many KiB per second.
    #[arg(long, value_name = "KIB", value_parser = clap::value_parser!(u32).range(128..), env = "CLUSTER_WORKER_BACKUP_BANDWIDTH")]
    backup_bandwidth: Option<u32>,
    /// Leave the machine's own metrics (node_*) out of /metrics, where node-exporter gives them.
    #[arg(long, env = "CLUSTER_WORKER_NO_NODE_METRICS")]
    no_node_metrics: bool,
    /// Form of the log: on stderr, or in the journal of systemd.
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

    /// Where to listen: everywhere, but several workers may share one machine's loopback.
    fn listen_address(&self, advertise: IpAddr) -> IpAddr {
        match advertise.is_loopback() {
            true => advertise,
            false => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        }
    }
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err("use KEY=VALUE".to_owned()),
    }
}

impl Cli {
    /// The options of a worker count only without a command: variables of its unit may be set beside one.
    fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match matches.subcommand_name() {
            Some(_) => Ok(Self { command: Some(Command::from_arg_matches(matches)?), run: None }),
            None => Self::from_arg_matches(matches),
        }
    }
}

/// Runs the program; prints on stderr what went wrong and returns the exit code.
pub fn main() -> ExitCode {
    let matches = settings::from_environment(Cli::command()).get_matches();
    let cli = Cli::read(&matches).unwrap_or_else(|error| error.exit());
    let outcome = match (cli.command, cli.run) {
        (Some(Command::Join(args)), _) => setup::run(&args),
        (Some(Command::Image(command)), _) => image::run(command),
        (Some(Command::Metrics(args)), _) => traffic::metrics(&args),
        (Some(Command::StopContainers(args)), _) => shutdown::run(args),
        (Some(Command::StopTraffic(args)), _) => traffic::stop(&args),
        (Some(Command::Ingress(args)), _) => ingress::process::run(&args),
        (Some(Command::Traffic(args)), _) => process::run(&args),
        (Some(Command::VolumePipe(args)), _) => pipe::run(&args),
        (Some(Command::VolumeRsync(args)), _) => sandbox::run(&args),
        (None, Some(args)) => run::worker(args),
        (None, None) => Err(anyhow::anyhow!("nothing to do: see --help")),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(&format!("error: {error:#}"));
            ExitCode::from(code_of(&error))
        }
    }
}

fn code_of(error: &anyhow::Error) -> u8 {
    if error.is::<Removed>() {
        return REMOVED;
    }
    let unreachable = error.downcast_ref::<join::Error>().is_some_and(join::Error::is_unreachable);
    if unreachable { UNREACHABLE } else { REFUSED }
}

fn print(lines: &[String]) -> anyhow::Result<()> {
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
    fn every_option_has_its_variable() {
        let others = [("token", "CLUSTER_JOIN_TOKEN")];
        let unnamed = settings::unnamed(&Cli::command(), "CLUSTER_WORKER", &others);
        assert_eq!(unnamed, Vec::<String>::new());
    }

    #[test]
    fn options_that_nobody_needs_are_accepted_but_not_shown() {
        let line = "w --data-dir /d --bridge other0 --runtime embedded";
        assert_eq!(Cli::try_parse_from(line.split(' ')).unwrap().run.unwrap().bridge, "other0");
        let help = Cli::command().render_long_help().to_string();
        assert!(!help.contains("--bridge") && !help.contains("--runtime"), "{help}");
    }

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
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
        for wrong in [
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
            assert_eq!(parse(wrong).unwrap_err().exit_code(), 2, "{wrong}");
        }
    }
}
