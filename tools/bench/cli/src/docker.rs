//! Runs `dockerd` on the nodes of a lab. Each daemon has its own data directory and sockets, separate from the host's
//! Docker.

use anyhow::{Result, bail};
use cluster_lab::{Lab, LabMachine};

pub(super) const DOCKER_HOST: &str = "unix:///run/docker.sock";

/// Returns the `dockerd` command line for a node of the lab `lab_name`.
pub(super) fn daemon_argv(lab_name: &str, machine: &LabMachine<'_>) -> Vec<String> {
    let data = machine.data_dir.join("docker").display().to_string();
    let cgroup = format!("/clusterlab/{lab_name}/{}/ctr", machine.name);
    let flags = [
        ("--data-root", data.as_str()),
        ("--exec-root", "/run/docker"),
        ("--pidfile", "/run/docker.pid"),
        ("--host", DOCKER_HOST),
        ("--cgroup-parent", cgroup.as_str()),
        ("--log-level", "error"),
    ];
    let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()]);
    std::iter::once("dockerd".to_owned()).chain(flags).collect()
}

/// Runs `docker` on a node and returns its stdout. An error includes its stderr.
pub(super) fn run_cli(lab: &Lab, node: &str, args: &[&str]) -> Result<String> {
    let output = lab.exec_output(node, &[&["docker", "--host", DOCKER_HOST], args].concat())?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("docker {} on {node} ({}): {}", args.join(" "), output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
