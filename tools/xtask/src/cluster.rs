//! A lab that runs the real binaries, for the demo and the benchmarks. It offers `clusterctl` commands, and HTTP
//! requests to port 80.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use cluster_lab::{Lab, LabOptions, NodeProcess, NodeRole};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::cargo;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
/// Connect timeout while polling. Workers are polled in turn, so a dropped SYN must not delay the next request for long.
const POLL_CONNECT_TIMEOUT: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The binaries that a lab needs, as pairs of package and binary. `clusterctl lab chaos` starts the last one.
const BINARIES: [(&str, &str); 6] = [
    ("cluster-ctl", "clusterctl"),
    ("cluster-manager", "cluster-manager"),
    ("cluster-runtime", "cluster-shim"),
    ("cluster-worker", "cluster-worker"),
    ("cluster-worker", "cluster-worker-shim"),
    ("cluster-chaos", "cluster-chaos"),
];

/// The cargo profile with which the binaries are built.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BuildProfile {
    /// Unoptimised. This build shares its artifacts with the build of the tests.
    Debug,
    /// Optimised, as in a release.
    Release,
}

/// The identity that a replica of the demo web server reports in its response.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebReplica {
    pub task: String,
    pub slot: String,
    pub node: String,
}

/// A running lab and its `clusterctl`.
pub struct LabCluster {
    pub lab: Lab,
    pub ctl: PathBuf,
}

impl LabCluster {
    /// Builds the binaries unless a `prebuilt` directory is given, and returns their directory.
    pub fn build_binaries(prebuilt: Option<&Path>, profile: BuildProfile) -> Result<PathBuf> {
        if let Some(dir) = prebuilt {
            return dir.canonicalize().with_context(|| format!("opening {}", dir.display()));
        }
        let (mut command, dir) = match profile {
            BuildProfile::Debug => (cargo::build_with_test_features(), "debug"),
            BuildProfile::Release => (cargo::cargo(["build", "--release"]), "release"),
        };
        for (package, binary) in BINARIES {
            command.args(["--bin", binary]);
            if profile == BuildProfile::Release {
                command.args(["--package", package]);
            }
        }
        cargo::run(&mut command)?;
        Ok(cargo::metadata()?.target_directory.join(dir))
    }

    /// Starts a lab with three managers and three workers, after removing the leftovers of an earlier lab with this
    /// name.
    pub fn up(name: &str, bin_dir: &Path) -> Result<Self> {
        let options = LabOptions::new(name, bin_dir);
        Lab::remove_in(&options.labs_dir, name).context("removing an earlier lab")?;
        Self::with_options(&options)
    }

    /// Starts a lab with these options.
    pub fn with_options(options: &LabOptions) -> Result<Self> {
        let lab = Lab::up(options).context("starting the lab")?;
        Ok(Self { lab, ctl: options.helper_binary.clone() })
    }

    /// Runs `clusterctl` on the lab's client and returns its stdout. An error includes its output.
    pub fn ctl(&self, args: &[&str]) -> Result<String> {
        let ctl = self.ctl.to_string_lossy();
        // The settle time is short, because callers check for themselves that started tasks stay up.
        let argv = [&["env", "CLUSTERCTL_SETTLE=100ms", ctl.as_ref()], args].concat();
        let output = self.lab.exec_output("client", &argv)?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            bail!("clusterctl {} ({}): {}{}", args.join(" "), output.status, stdout, stderr.trim());
        }
        Ok(stdout)
    }

    pub fn ctl_json(&self, args: &[&str]) -> Result<Value> {
        let text = self.ctl(&[args, &["--output", "json"]].concat())?;
        serde_json::from_str(&text)
            .with_context(|| format!("clusterctl {} printed no JSON", args.join(" ")))
    }

    /// Returns the name of the current leader.
    pub fn leader(&self) -> Result<String> {
        let info = self.ctl_json(&["cluster", "info"])?;
        let managers = info["managers"].as_array().context("cluster info lists no managers")?;
        let leader = managers.iter().find(|manager| manager["leader"] == true);
        let name = leader.and_then(|leader| leader["name"].as_str());
        Ok(name.context("the cluster has no leader")?.to_owned())
    }

    /// Returns whether this manager alone serves a linearizable read, which proves that it has all earlier commits.
    pub fn is_up_to_date(&self, manager: &str, address: IpAddr) -> Result<bool> {
        let text =
            fs::read(self.lab.client_context_file()).context("reading the client's context")?;
        let mut context: Value =
            serde_json::from_slice(&text).context("reading the client's context")?;
        let endpoints = context["managers"].as_array().context("the context names no managers")?;
        let prefix = format!("{address}:");
        let endpoint = endpoints
            .iter()
            .find(|entry| entry.as_str().is_some_and(|entry| entry.starts_with(&prefix)));
        context["managers"] = Value::Array(endpoint.cloned().into_iter().collect());
        let path = self.lab.dir().join(format!("{manager}-context.json"));
        fs::write(&path, context.to_string())
            .with_context(|| format!("writing {}", path.display()))?;
        Ok(self
            .ctl(&["--context-file", &path.to_string_lossy(), "--timeout", "1s", "cluster", "info"])
            .is_ok())
    }

    /// Returns the names and addresses of the workers that are powered on.
    pub fn workers(&self) -> Result<Vec<(String, IpAddr)>> {
        let status = self.lab.status()?.into_iter();
        let running = status.filter(|node| {
            node.role == NodeRole::Worker && node.state != cluster_lab::NodeState::Stopped
        });
        Ok(running.map(|node| (node.name, node.address)).collect())
    }

    /// Polls port 80 of every worker until the replicas that have responded satisfy `predicate`. Returns these replicas
    /// and the elapsed time. Failed requests are retried.
    pub fn wait_for_replicas(
        &self,
        timeout: Duration,
        predicate: impl Fn(&BTreeMap<String, WebReplica>) -> bool + Send + 'static,
    ) -> Result<(Vec<WebReplica>, Duration)> {
        let addresses: Vec<_> = self
            .workers()?
            .into_iter()
            .map(|(_, address)| SocketAddr::from((address, 80)))
            .collect();
        let started = Instant::now();
        let seen = self.lab.in_netns("client", move || {
            let mut seen = BTreeMap::new();
            while started.elapsed() < timeout {
                for address in &addresses {
                    let stream = TcpStream::connect_timeout(address, POLL_CONNECT_TIMEOUT);
                    let body =
                        stream.and_then(|stream| request(stream, "web", "/", REQUEST_TIMEOUT));
                    if let Some(replica) = body.ok().as_deref().and_then(parse_replica) {
                        seen.insert(replica.task.clone(), replica);
                    }
                }
                if predicate(&seen) {
                    return Ok((seen.into_values().collect(), started.elapsed()));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(seen)
        })?;
        seen.map_err(|seen| {
            anyhow::anyhow!("timed out after {timeout:?}; responses came from {seen:?}")
        })
    }

    /// Sends one request through each worker, and returns the replica that served it. Fails if any request fails.
    pub fn request_each_worker(&self) -> Result<Vec<(String, WebReplica)>> {
        let workers = self.workers()?;
        self.lab.in_netns("client", move || {
            let request = |(name, address): (String, IpAddr)| {
                let response = http_get(SocketAddr::from((address, 80)), "/")
                    .with_context(|| format!("{name} does not respond"))?;
                let replica = parse_replica(&response)
                    .with_context(|| format!("{name} responded with {response:?}"))?;
                Ok((name, replica))
            };
            workers.into_iter().map(request).collect()
        })?
    }

    /// Returns the web server process of the replica on `node`.
    pub fn web_process(&self, node: &str) -> Result<NodeProcess> {
        let processes = self.lab.processes(node)?.into_iter();
        let mut servers =
            processes.filter(|process| process.argv.first().is_some_and(|binary| binary == "/web"));
        servers.next().with_context(|| format!("no web server runs on {node}"))
    }

    /// Copies the logs of all nodes to `dir` for debugging.
    pub fn save_logs(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        for node in self.lab.status()? {
            let target = dir.join(format!("{}.log", node.name));
            fs::copy(self.lab.log_path(&node.name), &target)
                .with_context(|| format!("writing {}", target.display()))?;
        }
        Ok(())
    }

    /// Removes the lab, and verifies that nothing is left behind.
    pub fn down(self) -> Result<()> {
        let (name, dir) = (self.lab.name().to_owned(), self.lab.dir().to_owned());
        self.lab.down().context("removing the lab")?;
        let base = dir.parent().unwrap_or(&dir);
        let mut leftovers = Lab::leftovers_in(base, &name)?;
        leftovers.extend(processes_referencing(&dir));
        if leftovers.is_empty() { Ok(()) } else { bail!("left behind: {}", leftovers.join(", ")) }
    }
}

/// Lists the processes whose command line contains the lab's directory.
fn processes_referencing(dir: &Path) -> Vec<String> {
    let needle = dir.to_string_lossy().into_owned();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let lines = entries.filter_map(|entry| {
        let pid = entry.file_name().into_string().ok()?.parse::<u32>().ok()?;
        let line = String::from_utf8_lossy(&fs::read(entry.path().join("cmdline")).ok()?)
            .replace('\0', " ");
        line.contains(&needle).then(|| format!("process {pid} ({})", line.trim()))
    });
    lines.collect()
}

/// Sends SIGKILL to a process on this host, to simulate a crash.
pub fn kill_process(pid: i32) -> Result<()> {
    kill(Pid::from_raw(pid), Signal::SIGKILL).with_context(|| format!("killing process {pid}"))
}

/// Sends a GET request and returns the response body. Any status other than 200 is an error.
pub fn http_get(address: SocketAddr, path: &str) -> io::Result<String> {
    http_get_with_timeout(address, path, REQUEST_TIMEOUT)
}

/// Like [`http_get`], with a custom timeout for slow hosts.
pub fn http_get_with_timeout(
    address: SocketAddr,
    path: &str,
    timeout: Duration,
) -> io::Result<String> {
    request(TcpStream::connect_timeout(&address, timeout)?, "web", path, timeout)
}

/// Requests the front page of a route's host.
pub fn http_get_host(address: SocketAddr, host: &str, timeout: Duration) -> io::Result<String> {
    request(TcpStream::connect_timeout(&address, timeout)?, host, "/", timeout)
}

fn request(mut stream: TcpStream, host: &str, path: &str, timeout: Duration) -> io::Result<String> {
    stream.set_read_timeout(Some(timeout))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.take(64 * 1024).read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    if !head.starts_with("HTTP/1.1 200") {
        return Err(io::Error::other(head.lines().next().unwrap_or_default().to_owned()));
    }
    Ok(body.to_owned())
}

pub fn parse_replica(body: &str) -> Option<WebReplica> {
    let field = |name: &str| {
        let mut lines = body.lines().filter_map(|line| line.split_once(' '));
        lines.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
    };
    Some(WebReplica { task: field("task")?, slot: field("slot")?, node: field("node")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_parsed_from_response_body() {
        let replica =
            parse_replica("version 1\nservice web\ntask abc\nslot 2\nnode worker-3\n").unwrap();
        assert_eq!(
            (replica.task.as_str(), replica.slot.as_str(), replica.node.as_str()),
            ("abc", "2", "worker-3")
        );
        assert!(parse_replica("<html>").is_none());
    }
}
