//! `lab up`
//!
//! A *lab* is a test cluster on this host.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use cluster_client::Error;
use cluster_lab::{IpFamily, Lab, LabOptions, NetworkLayout, NodeRole, NodeState};
use cluster_values::amount::bytes;
use cluster_values::duration::{duration, milliseconds};
use cluster_values::port::port;

use super::{DEFAULT_NAME, context, load_image, start, status, to_cli_error};
use crate::invocation::Invocation;
use crate::text::count_noun;

#[derive(Debug, clap::Args)]
pub struct LabUpArgs {
    /// Number of managers; 1, 3 or 5 make sense (default: 3)
    #[arg(long, value_name = "N")]
    managers: Option<usize>,

    /// Number of workers (default: 3)
    #[arg(long, value_name = "N")]
    workers: Option<usize>,

    /// The lab's name, and its context's
    #[arg(long, default_value = DEFAULT_NAME)]
    name: String,

    /// Forward a loopback port of this machine to a published port of the cluster
    #[arg(long, value_name = "[IP:]PORT:PUBLISHED", value_parser = parse_expose)]
    expose: Vec<(SocketAddr, u16)>,

    /// Directory with cluster-manager, cluster-worker and cluster-shim (default: that of this program)
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,

    /// The lab's network, a /24
    #[arg(long, value_name = "IP[/24]", value_parser = parse_subnet)]
    subnet: Option<Ipv4Addr>,

    /// Which addresses nodes have; with dual the cluster uses IPv4
    #[arg(long, value_enum, value_name = "FAMILY", default_value = "ipv4")]
    ip_family: IpFamilyArg,

    /// Give each node two addresses on one interface; the cluster uses the secondary one
    #[arg(long)]
    secondary_ip: bool,

    /// Give each node a second interface, in a public network; the cluster uses the private one
    #[arg(long)]
    public_network: bool,

    /// Set the clock of all nodes, or of one, ahead or back, such as -2h or worker-1=30s
    #[arg(
        long,
        value_name = "[NODE=]OFFSET",
        value_parser = parse_clock_offset,
        allow_hyphen_values = true
    )]
    clock_offset: Vec<(Option<String>, i64)>,

    /// How often workers send a heartbeat
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    heartbeat_period: Option<Duration>,

    /// How long without a heartbeat until a worker counts as down
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    lease: Option<Duration>,

    /// Give each node a data disk of this size (in memory), which `lab fill-disk` can fill
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    disk: Option<u64>,

    /// Additional argument for every manager
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    manager_arg: Vec<String>,

    /// Additional argument for every worker
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    worker_arg: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum IpFamilyArg {
    Ipv4,
    Ipv6,
    Dual,
}

impl From<IpFamilyArg> for IpFamily {
    fn from(family: IpFamilyArg) -> Self {
        match family {
            IpFamilyArg::Ipv4 => Self::Ipv4,
            IpFamilyArg::Ipv6 => Self::Ipv6,
            IpFamilyArg::Dual => Self::Dual,
        }
    }
}

/// Parses `[NODE=]OFFSET` into the optional node name and the offset in milliseconds.
fn parse_clock_offset(text: &str) -> Result<(Option<String>, i64), String> {
    let (node, offset) = match text.split_once('=') {
        Some((node, offset)) => (Some(node.to_owned()), offset),
        None => (None, text),
    };
    let (sign, magnitude) = match offset.strip_prefix('-') {
        Some(magnitude) => (-1, magnitude),
        None => (1, offset.strip_prefix('+').unwrap_or(offset)),
    };
    let ms =
        i64::try_from(milliseconds(magnitude)?).map_err(|_| format!("`{text}` is too long"))?;
    Ok((node, sign * ms))
}

fn parse_subnet(text: &str) -> Result<Ipv4Addr, String> {
    let address = text.strip_suffix("/24").unwrap_or(text);
    address.parse().map_err(|_| {
        format!("`{text}` is no IPv4 network of 256 addresses; write for example 10.78.0.0/24")
    })
}

fn parse_expose(text: &str) -> Result<(SocketAddr, u16), String> {
    let usage = || "write [IP:]PORT:PUBLISHED, such as 8080:80".to_owned();
    let (listen, published) = text.rsplit_once(':').ok_or_else(usage)?;
    let published = u16::try_from(port(published)?).map_err(|_| usage())?;
    let listen: SocketAddr = match listen.rsplit_once(':') {
        Some(_) => listen.parse().map_err(|_| usage())?,
        None => {
            let number = u16::try_from(port(listen)?).map_err(|_| usage())?;
            SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), number)
        }
    };
    Ok((listen, published))
}

pub fn run(args: &LabUpArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let lab = match open_if_stopped(&args.name)? {
        Some(lab) => restart_lab(args, lab, invocation)?,
        None => create_lab(args, invocation)?,
    };
    for (listen, published) in &args.expose {
        invocation.printer.message(&format!("{listen} leads to port {published} of the workers"));
    }
    status::print(&lab, crate::output::OutputFormat::Table, invocation)
}

fn create_lab(args: &LabUpArgs, invocation: &mut Invocation) -> Result<Lab, Error> {
    let options = lab_options(args)?;
    let started_at = Instant::now();
    let lab = Lab::up(&options).map_err(|error| to_cli_error(&error))?;
    context::import(&lab)?;
    let line = format!(
        "lab {} is up after {:.1} s: {}, {}; it is the current context",
        args.name,
        started_at.elapsed().as_secs_f64(),
        count_noun(options.managers, "manager"),
        count_noun(options.workers, "worker")
    );
    invocation.printer.message(&line);
    if options.workers > 0 {
        load_demo_images(&lab, invocation);
        if let Err(error) = Command::new("rsync").arg("--version").output()
            && error.kind() == ErrorKind::NotFound
        {
            let notice = "notice: rsync is not installed here, so data of volumes stays on its nodes, and a \
                         drain waits for it: install the package rsync";
            invocation.printer.message(notice);
        }
    }
    Ok(lab)
}

/// Loads the demo images, so that there is something to run: a lab cannot reach a registry. A failure is only reported,
/// because the lab is still useful without them.
fn load_demo_images(lab: &Lab, invocation: &mut Invocation) {
    let loaded = match cluster_demo_image::archive() {
        Some(archive) => load_image::load(lab, Box::new(archive), invocation.global.timeout),
        None => Err(Error::refused("this clusterctl was built without them")),
    };
    let line = match loaded {
        Ok(names) => format!("its workers have the images {}", names.join(", ")),
        Err(error) => {
            let reason = error.causes.last().unwrap_or(&error.message);
            format!("notice: its workers have no demo images: {reason}")
        }
    };
    invocation.printer.message(&line);
}

/// Returns the lab of this name if all its nodes are stopped, as after a reboot of the host.
fn open_if_stopped(name: &str) -> Result<Option<Lab>, Error> {
    // An error is ignored here, because the caller then tries to create the lab, which reports the cause.
    let Ok(lab) = Lab::open(name) else { return Ok(None) };
    if !lab.is_fully_created().map_err(|error| to_cli_error(&error))? {
        return Ok(None);
    }
    let nodes = lab.status().map_err(|error| to_cli_error(&error))?;
    Ok(nodes.iter().all(|node| node.state == NodeState::Stopped).then_some(lab))
}

/// Restarts a stopped lab with its existing data and its original options.
fn restart_lab(args: &LabUpArgs, lab: Lab, invocation: &mut Invocation) -> Result<Lab, Error> {
    let nodes = lab.status().map_err(|error| to_cli_error(&error))?;
    let count = |role| nodes.iter().filter(|node| node.role == role).count();
    let (managers, workers) = (count(NodeRole::Manager), count(NodeRole::Worker));
    if args.managers.is_some_and(|requested| requested != managers)
        || args.workers.is_some_and(|requested| requested != workers)
    {
        let name = lab.name();
        return Err(Error::refused(format!(
            "lab {name} exists already and is stopped, with {managers} managers and {workers} \
             workers"
        ))
        .hint(format!(
            "`clusterctl lab start --name {name}` starts it, `clusterctl lab down --name {name}` \
             removes it"
        )));
    }
    start::start_all(&lab, invocation)?;
    context::import(&lab)?;
    let exposed = lab.exposed_ports().map_err(|error| to_cli_error(&error))?;
    for (listen, published) in args.expose.iter().filter(|requested| !exposed.contains(requested)) {
        lab.expose(*listen, *published).map_err(|error| to_cli_error(&error))?;
    }
    invocation.printer.message("it has its old data and options, and is the current context");
    Ok(lab)
}

fn lab_options(args: &LabUpArgs) -> Result<LabOptions, Error> {
    let exe = std::env::current_exe()
        .map_err(|error| Error::refused("finding this program's file").cause(error.to_string()))?;
    let exe_dir = exe.parent().map(PathBuf::from).unwrap_or_default();
    let mut options = LabOptions::new(&args.name, args.bin_dir.clone().unwrap_or(exe_dir));
    options.helper_binary = exe;
    options.managers = args.managers.unwrap_or(options.managers);
    options.workers = args.workers.unwrap_or(options.workers);
    options.expose.clone_from(&args.expose);
    options.network = NetworkLayout {
        family: args.ip_family.into(),
        uses_secondary_address: args.secondary_ip,
        has_public_network: args.public_network,
    };
    options.clock_offsets.clone_from(&args.clock_offset);
    options.heartbeat_period = args.heartbeat_period;
    options.lease = args.lease;
    options.disk_bytes = args.disk;
    options.manager_args.clone_from(&args.manager_arg);
    options.worker_args.clone_from(&args.worker_arg);
    if let Some(subnet) = args.subnet {
        options.subnet = subnet;
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_accepts_sign_and_optional_node() {
        assert_eq!(parse_clock_offset("2h"), Ok((None, 7_200_000)));
        assert_eq!(parse_clock_offset("+1s"), Ok((None, 1000)));
        assert_eq!(parse_clock_offset("worker-1=-30s"), Ok((Some("worker-1".to_owned()), -30_000)));
        for text in ["", "5", "worker-1", "worker-1=", "--5s"] {
            assert!(parse_clock_offset(text).is_err(), "{text}");
        }
    }

    #[test]
    fn subnet_accepts_optional_24_suffix() {
        for text in ["10.78.0.0/24", "10.78.0.0"] {
            assert_eq!(parse_subnet(text), Ok(Ipv4Addr::new(10, 78, 0, 0)));
        }
        for text in ["10.78.0.0/16", "10.78.0.0/", "fd00::/24", ""] {
            assert!(
                parse_subnet(text).is_err_and(|error| error.contains("10.78.0.0/24")),
                "{text}"
            );
        }
    }

    #[test]
    fn exposed_ports_default_to_loopback() {
        assert_eq!(parse_expose("8080:80"), Ok(("127.0.0.1:8080".parse().unwrap(), 80)));
        assert_eq!(parse_expose("127.0.0.2:8080:80"), Ok(("127.0.0.2:8080".parse().unwrap(), 80)));
        for text in ["80", "x:80", "0:80", "80:0", "80:70000", "70000:80"] {
            assert!(parse_expose(text).is_err(), "{text}");
        }
    }
}
