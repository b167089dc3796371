//! Builds the command lines, environment and context files for the daemons on a lab's nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use crate::error::{LabError, Result};
use crate::node::container_cgroup;
use crate::options::LabOptions;
use crate::state::{LabNode, LabPaths, write_root_only};

const MANAGER_PORT: u16 = 7100;
/// The run directory is in each node's private /run, so all nodes can use the same path.
const RUN_DIR: &str = "/run/cluster";

pub(crate) fn manager_address(node: &LabNode) -> SocketAddr {
    SocketAddr::from((node.address, MANAGER_PORT))
}

pub(crate) fn manager_argv(options: &LabOptions, paths: &LabPaths, node: &LabNode) -> Vec<String> {
    let address = manager_address(node).to_string();
    // Listen on all addresses, as `cluster-manager init` configures it.
    let wildcard: IpAddr = match node.address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let listen = SocketAddr::new(wildcard, MANAGER_PORT).to_string();
    let binary = options.bin_dir.join("cluster-manager");
    let mut argv = vec![
        binary.display().to_string(),
        "--data-dir".to_owned(),
        paths.data_dir(&node.name).display().to_string(),
    ];
    for (flag, value) in [("--listen", &listen), ("--advertise", &address), ("--name", &node.name)]
    {
        argv.extend([flag.to_owned(), value.clone()]);
    }
    argv.extend(options.manager_args.iter().cloned());
    argv
}

/// Returns the arguments for the manager that bootstraps the cluster. They must come last, because a rejoin replaces
/// everything from `--bootstrap` onwards with `--join` arguments.
pub(crate) fn bootstrap_args(options: &LabOptions) -> Vec<String> {
    let mut args = ["--bootstrap", "--cluster-name", &options.name].map(str::to_owned).to_vec();
    for (flag, value) in
        [("--heartbeat-period", options.heartbeat_period), ("--lease", options.lease)]
    {
        if let Some(value) = value {
            args.extend([flag.to_owned(), format!("{}ms", value.as_millis())]);
        }
    }
    args
}

pub(crate) fn worker_argv(options: &LabOptions, paths: &LabPaths, node: &LabNode) -> Vec<String> {
    let binary = options.bin_dir.join("cluster-worker");
    let flags = [
        ("--data-dir", paths.data_dir(&node.name).display().to_string()),
        ("--run-dir", RUN_DIR.to_owned()),
        ("--cgroup-parent", container_cgroup(&options.name, &node.name)),
        ("--name", node.name.clone()),
    ];
    let mut argv = vec![binary.display().to_string()];
    argv.extend(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
    // If the interface that leads to the managers has two addresses, the advertised address must be set explicitly.
    if options.network.uses_secondary_address || options.workers_with_advertise.contains(&node.name)
    {
        argv.extend(["--advertise".to_owned(), node.address.to_string()]);
    }
    argv.extend(options.worker_args.iter().cloned());
    argv
}

/// Returns a clean daemon environment: the variables that a service manager would set, plus the requested variables.
pub(crate) fn daemon_env(options: &LabOptions) -> Vec<(String, String)> {
    let mut env = BTreeMap::from([
        (
            "PATH".to_owned(),
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
        ),
        ("HOME".to_owned(), "/root".to_owned()),
    ]);
    for name in ["RUST_LOG", "RUST_BACKTRACE"] {
        if let Ok(value) = std::env::var(name) {
            env.insert(name.to_owned(), value);
        }
    }
    env.extend(options.env.iter().cloned());
    env.into_iter().collect()
}

/// Writes the admin context, with the manager addresses that are reachable from where it will be used.
pub(crate) fn write_context(
    path: &Path,
    context: &serde_json::Value,
    managers: &[SocketAddr],
) -> Result<()> {
    let mut context = context.clone();
    context["managers"] = managers.iter().map(SocketAddr::to_string).collect();
    let text = serde_json::to_vec_pretty(&context)
        .map_err(|source| LabError::InvalidJson { path: path.to_owned(), source })?;
    write_root_only(path, &text)
}
