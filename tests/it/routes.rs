//! Routes from a client's point of view. curl, h2load, Python's WebSocket and gRPC clients and Chromium send requests
//! to the workers of a lab, and Pebble issues certificates.
//!
//! The checks of each scenario share one lab. Durations are printed, and only generous bounds on them are asserted.

mod acme;
mod bad_releases;
mod curl;
mod dns_challenges;
mod dns_records;
mod hooks;
mod load;
mod pebble;
mod requests;
mod rollouts;
mod sign_on;
mod sleep;
mod stacks;
mod streams;
mod workers;

use std::process::{Child, Command, Stdio};

use cluster_lab::{ExecTarget, NodeProcess};
use cluster_tests::Cluster;
use cluster_tests::certificates::CertificateFiles;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// Creates a service from the image `web:1`.
fn create_service(cluster: &Cluster, name: &str, options: &[&str]) {
    cluster.ctl_ok(&[&["service", "create", "--name", name], options, &["web:1"]].concat());
}

/// Returns the rows of `route ls` for a host.
fn routes_for_host(cluster: &Cluster, host: &str) -> Vec<Value> {
    let all = cluster.json(&["route", "ls"]);
    all.as_array().expect("a list").iter().filter(|row| row["host"] == host).cloned().collect()
}

/// Returns a worker's ingress processes, which serve ports 80 and 443.
fn ingress_processes(cluster: &Cluster, worker: &str) -> Vec<NodeProcess> {
    let mut processes = cluster.lab().processes(worker).expect("the node's processes");
    processes.retain(|process| process.argv.get(1).is_some_and(|verb| verb == "ingress"));
    processes
}

fn kill_process(process: &NodeProcess) {
    kill(Pid::from_raw(process.pid), Signal::SIGKILL).expect("the process is killed");
}

/// Writes a file into the lab's directory, so that it is removed with the lab. Returns its path.
fn write_lab_file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.lab().dir().join(name);
    std::fs::write(&path, text).expect("a file in the lab's directory");
    path.display().to_string()
}

/// Adds an entry to the hosts file of the client and of all nodes.
fn add_host(cluster: &Cluster, name: &str, address: std::net::IpAddr) {
    // Append in place, because the file is bind-mounted over /etc/hosts.
    let mut file = std::fs::File::options();
    let mut file =
        file.append(true).open(cluster.lab().dir().join("hosts")).expect("the hosts file");
    std::io::Write::write_all(&mut file, format!("{address} {name}\n").as_bytes()).expect("a line");
}

/// Builds a command that runs in the lab's client namespace. It inherits none of the host's environment, such as proxy
/// settings.
fn client_command(cluster: &Cluster, argv: &[&str]) -> Command {
    let mut command =
        cluster.lab().command(ExecTarget::Client, argv).expect("a command in the lab");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("HOME", cluster.lab().dir()).stdin(Stdio::null());
    command
}

/// A background process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
