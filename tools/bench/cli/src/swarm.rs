//! Measures Docker Swarm on the same lab topology, with a `dockerd` on each node, through Docker's API.
//!
//! Swarm's routing mesh needs IPVS, which not every kernel has, so each of the two replicas publishes port 80 on its own
//! node. This favours Swarm, which then has no overlay network and no load balancers to update.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_lab::{Lab, LabOptions, NodeRole};
use serde_json::Value;
use xtask::cluster::LabCluster;

use super::docker;
use super::idle;
use super::report::{BenchReport, BenchScenario, Orchestrator};
use super::scenarios::{
    self, WebDeployer, measure_create_and_restart, remove_web_and_wait, wait_until,
};

pub(super) const LAB_NAME: &str = "swarm";
/// The manager that receives all commands until the leader loses power.
const FIRST_MANAGER: &str = "manager-1";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

struct SwarmCluster {
    cluster: LabCluster,
}

pub(super) fn measure(
    bin_dir: &Path,
    archive: &Path,
    runs: usize,
    report: &mut BenchReport,
) -> Result<()> {
    let options = LabOptions::new(LAB_NAME, bin_dir);
    Lab::remove_in(&options.labs_dir, LAB_NAME)?;
    let lab = Lab::up_hosts_only(&options, |machine| docker::daemon_argv(LAB_NAME, machine))?;
    let swarm = SwarmCluster { cluster: LabCluster { lab, ctl: options.helper_binary } };
    let result = swarm.bootstrap(archive).and_then(|()| swarm.run_scenarios(runs, report));
    let removed = swarm.cluster.lab.down().context("removing the lab");
    result.and(removed)
}

impl WebDeployer for SwarmCluster {
    const ORCHESTRATOR: Orchestrator = Orchestrator::Swarm;

    fn cluster(&self) -> &LabCluster {
        &self.cluster
    }

    fn create_web(&self, flags: &[&str]) -> Result<()> {
        // Our workers set these variables themselves, and the replicas report them.
        let create = "service create --quiet --detach --no-resolve-image --name web --replicas 2 \
                      --constraint node.role==worker --publish mode=host,published=80,target=80 \
                      --env CLUSTER_TASK_ID={{.Task.ID}} --env CLUSTER_TASK_SLOT={{.Task.Slot}} \
                      --env CLUSTER_NODE_NAME={{.Node.Hostname}}";
        let args = [&create.split_whitespace().collect::<Vec<_>>(), flags, &["web:1"]].concat();
        self.docker(FIRST_MANAGER, &args).map(drop)
    }

    fn remove_web(&self) -> Result<()> {
        self.docker(FIRST_MANAGER, &["service", "rm", "web"]).map(drop)
    }
}

impl SwarmCluster {
    fn docker(&self, node: &str, args: &[&str]) -> Result<String> {
        docker::run_cli(&self.cluster.lab, node, args)
    }

    /// Sends a GET request to a node's Docker API. The socket is reached through the daemon's root directory in
    /// `/proc`.
    fn api_get(&self, node: &str, path: &str) -> Result<Value> {
        let status = self.cluster.lab.status()?.into_iter().find(|row| row.name == node);
        let pid = status
            .and_then(|row| row.pid)
            .with_context(|| format!("dockerd does not run on {node}"))?;
        let mut stream = UnixStream::connect(format!("/proc/{pid}/root/run/docker.sock"))?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        // HTTP/1.0 prevents a chunked response.
        write!(stream, "GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) =
            response.split_once("\r\n\r\n").context("the API response has incomplete headers")?;
        ensure!(head.contains(" 200 "), "{path}: {}", head.lines().next().unwrap_or_default());
        Ok(serde_json::from_str(body)?)
    }

    fn nodes(&self, role: NodeRole) -> Result<Vec<(String, String)>> {
        let nodes = self.cluster.lab.status()?.into_iter().filter(|node| node.role == role);
        Ok(nodes.map(|node| (node.name, node.address.to_string())).collect())
    }

    fn bootstrap(&self, archive: &Path) -> Result<()> {
        let (managers, workers) = (self.nodes(NodeRole::Manager)?, self.nodes(NodeRole::Worker)?);
        for (node, _) in managers.iter().chain(&workers) {
            wait_until("a response from dockerd", || Ok(self.api_get(node, "/info").is_ok()))?;
        }
        let (first, address) = &managers[0];
        self.docker(first, &["swarm", "init", "--advertise-addr", address])?;
        for (role, nodes) in [("manager", &managers[1..]), ("worker", &workers[..])] {
            let token = self.docker(first, &["swarm", "join-token", "--quiet", role])?;
            for (node, node_address) in nodes {
                let remote = format!("{address}:2377");
                self.docker(
                    node,
                    &[
                        "swarm",
                        "join",
                        "--token",
                        &token,
                        "--advertise-addr",
                        node_address,
                        &remote,
                    ],
                )?;
            }
        }
        let archive = archive.display().to_string();
        for (node, _) in &workers {
            self.docker(node, &["load", "--quiet", "--input", &archive])?;
        }
        Ok(())
    }

    fn run_scenarios(&self, runs: usize, report: &mut BenchReport) -> Result<()> {
        let lab = &self.cluster.lab;
        idle::measure_nodes(lab, Orchestrator::Swarm, &["dockerd", "containerd"], report)?;
        for _ in 0..runs {
            measure_create_and_restart(self, report)?;
        }
        self.measure_rolling_update(runs, report)?;
        self.create_web(&[])?;
        self.cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() == 2)?;
        // The kernel shortens the name of a process to 15 bytes.
        idle::measure_shims(lab, Orchestrator::Swarm, "containerd-shim", report)?;
        for _ in 0..runs {
            self.measure_worker_loss(report)?;
        }
        for run in 0..runs {
            self.measure_leader_loss(run, report)?;
        }
        Ok(())
    }

    /// Returns a manager that is running and serves cluster requests.
    fn available_manager(&self) -> Result<String> {
        for (node, _) in self.nodes(NodeRole::Manager)? {
            if self.api_get(&node, "/nodes").is_ok() {
                return Ok(node);
            }
        }
        bail!("no manager of the swarm responds")
    }

    /// Waits until the IDs of the running tasks satisfy `predicate`, and returns them.
    fn wait_for_tasks(&self, predicate: impl Fn(&[Value]) -> bool) -> Result<Vec<Value>> {
        let mut ids = Vec::new();
        wait_until("the tasks to run", || {
            let response = self.api_get(FIRST_MANAGER, "/tasks")?;
            let tasks = response.as_array().context("the task list is not an array")?.iter();
            let running = tasks.filter(|task| {
                task["Status"]["State"] == "running" && task["DesiredState"] == "running"
            });
            ids = running.map(|task| task["ID"].clone()).collect();
            Ok(predicate(&ids))
        })?;
        Ok(ids)
    }

    /// Measures the same rolling update as in our cluster. Swarm starts each batch when the previous one is running.
    fn measure_rolling_update(&self, runs: usize, report: &mut BenchReport) -> Result<()> {
        let create = "service create --quiet --detach --no-resolve-image --name web --replicas 10 \
                      --update-parallelism 2 --constraint node.role==worker web:1";
        self.docker(FIRST_MANAGER, &create.split_whitespace().collect::<Vec<_>>())?;
        let mut current_ids = self.wait_for_tasks(|ids| ids.len() == 10)?;
        for run in 0..runs {
            let image = if run % 2 == 0 { "web:2" } else { "web:1" };
            let started = Instant::now();
            self.docker(
                FIRST_MANAGER,
                &[
                    "service",
                    "update",
                    "--quiet",
                    "--detach",
                    "--no-resolve-image",
                    "--image",
                    image,
                    "web",
                ],
            )?;
            current_ids = self.wait_for_tasks(|ids| {
                ids.iter().filter(|id| !current_ids.contains(id)).count() == 10
            })?;
            report.add_sample(BenchScenario::RollingUpdate, Orchestrator::Swarm, started.elapsed());
            wait_until("the completion of the update", || {
                let service = self.api_get(FIRST_MANAGER, "/services/web")?;
                Ok(service["UpdateStatus"]["State"] == "completed")
            })?;
        }
        remove_web_and_wait(self)
    }

    fn measure_worker_loss(&self, report: &mut BenchReport) -> Result<()> {
        let victim = scenarios::measure_worker_loss(self, report)?;
        self.cluster.lab.start(&victim)?;
        wait_until("the worker's return", || {
            let node = self.api_get(FIRST_MANAGER, &format!("/nodes/{victim}"))?;
            Ok(node["Status"]["State"] == "ready")
        })
    }

    fn measure_leader_loss(&self, run: usize, report: &mut BenchReport) -> Result<()> {
        let response = self.api_get(&self.available_manager()?, "/nodes")?;
        let nodes = response.as_array().context("the node list is not an array")?;
        let leader = nodes.iter().find(|node| node["ManagerStatus"]["Leader"] == true);
        let leader = leader
            .and_then(|node| node["Description"]["Hostname"].as_str())
            .context("the swarm has no leader")?;
        let managers = self.nodes(NodeRole::Manager)?;
        let followers: Vec<&str> =
            managers.iter().map(|(name, _)| name.as_str()).filter(|name| *name != leader).collect();
        let label = format!("bench.run={run}");
        let started = Instant::now();
        self.cluster.lab.kill(leader)?;
        wait_until("the first write", || {
            let write = |node: &&str| {
                self.docker(node, &["node", "update", "--label-add", &label, "worker-1"]).is_ok()
            };
            Ok(followers.iter().any(write))
        })?;
        report.add_sample(BenchScenario::LeaderLossToWrite, Orchestrator::Swarm, started.elapsed());
        self.cluster.lab.start(leader)?;
        wait_until("all managers to be reachable", || {
            let Ok(response) = self.api_get(followers[0], "/nodes") else { return Ok(false) };
            let nodes = response.as_array().map(Vec::as_slice).unwrap_or_default();
            let reachable =
                nodes.iter().filter(|node| node["ManagerStatus"]["Reachability"] == "reachable");
            Ok(reachable.count() == managers.len())
        })
    }
}
