//! Routes, as visitors meet them: curl, h2load, Python's WebSocket and gRPC clients and Chromium ask the workers of a
//! lab, and Pebble issues certificates.
//!
//! Each scenario shares one lab between its checks. Times are printed; only generous bounds on them are asserted.

mod acme;
mod bad_releases;
mod hooks;
mod load;
mod pebble;
mod requests;
mod rollouts;
mod stacks;
mod streams;
mod visitor;
mod workers;

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use cluster_lab::{Place, Process};
use cluster_tests::Cluster;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// `service create` of `web:1`.
fn create(cluster: &Cluster, name: &str, options: &[&str]) {
    cluster.good(&[&["service", "create", "--name", name], options, &["web:1"]].concat());
}

/// The rows of `route ls` for a host.
fn listed(cluster: &Cluster, host: &str) -> Vec<Value> {
    let all = cluster.json(&["route", "ls"]);
    all.as_array().expect("a list").iter().filter(|row| row["host"] == host).cloned().collect()
}

/// The processes of a worker that answer on ports 80 and 443.
fn ingresses(cluster: &Cluster, worker: &str) -> Vec<Process> {
    let mut processes = cluster.lab().processes(worker).expect("the node's processes");
    processes.retain(|process| process.argv.get(1).is_some_and(|verb| verb == "ingress"));
    processes
}

fn crash(process: &Process) {
    kill(Pid::from_raw(process.pid), Signal::SIGKILL).expect("the process is killed");
}

/// Writes a file that goes with the lab; returns its path.
fn file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.lab().folder().join(name);
    std::fs::write(&path, text).expect("a file in the lab's folder");
    path.display().to_string()
}

/// Gives a name an address, for the client and all nodes.
fn add_host(cluster: &Cluster, name: &str, address: std::net::IpAddr) {
    // In place: the file is mounted over /etc/hosts.
    let mut file = std::fs::File::options();
    let mut file = file.append(true).open(cluster.lab().folder().join("hosts")).expect("the hosts");
    std::io::Write::write_all(&mut file, format!("{address} {name}\n").as_bytes()).expect("a line");
}

/// A command of the client. Nothing of this machine's environment, such as a proxy, reaches it.
fn client(cluster: &Cluster, argv: &[&str]) -> Command {
    let mut command = cluster.lab().command(Place::Client, argv).expect("a command in the lab");
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("HOME", cluster.lab().folder()).stdin(Stdio::null());
    command
}

/// A program that runs beside a scenario, until this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A certificate and its key, as files that `openssl` made.
struct Pair {
    certificate: String,
    key: String,
}

impl Pair {
    fn authority(cluster: &Cluster, name: &str) -> Self {
        Self::make(cluster.lab().folder().join(name), name, &[])
    }

    /// For a server; `alternative` is such as `DNS:example.com`.
    fn sign(&self, name: &str, alternative: &str) -> Self {
        let alternative = format!("subjectAltName={alternative}");
        let signer = ["-CA", &self.certificate, "-CAkey", &self.key];
        let extensions = ["-addext", "basicConstraints=critical,CA:FALSE", "-addext", &alternative];
        Self::make(
            PathBuf::from(&self.key).with_file_name(name),
            name,
            &[signer, extensions].concat(),
        )
    }

    fn make(stem: PathBuf, name: &str, options: &[&str]) -> Self {
        let [certificate, key] = ["pem", "key"].map(|end| format!("{}.{end}", stem.display()));
        let mut openssl = Command::new("openssl");
        openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc".split(' '));
        openssl.args(["-subj", &format!("/CN={name}"), "-out", &certificate, "-keyout", &key]);
        let made = openssl.args(options).output().expect("openssl runs");
        assert!(made.status.success(), "{made:?}");
        Self { certificate, key }
    }
}
