//! Measures Docker Swarm on the same lab topology, with a `dockerd` on each node, through Docker's API.
//!
//! A task counts as running when Swarm reports that state. No port is published, because Swarm's routing mesh needs
//! IPVS, which not every kernel has. This omission favours Swarm.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster_lab::{Lab, LabOptions, NodeRole};
use serde_json::Value;

use crate::cluster::kill_process;

use super::docker;
use super::idle;
use super::report::{BenchReport, BenchScenario, Orchestrator};

pub(super) const LAB_NAME: &str = "swarm";
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A running task as Swarm's API lists it.
#[derive(Clone, Debug)]
struct SwarmTask {
    id: String,
    slot: u64,
    node: String,
}

struct SwarmCluster {
    lab: Lab,
}

pub(super) fn measure(
    bin_dir: &Path,
    archive: &Path,
    runs: usize,
    report: &mut BenchReport,
) -> Result<()> {
    let options = LabOptions::new(LAB_NAME, bin_dir);
    Lab::remove_in(&options.labs_dir, LAB_NAME)?;
    let swarm = SwarmCluster {
        lab: Lab::up_hosts_only(&options, |machine| docker::daemon_argv(LAB_NAME, machine))?,
    };
    let result = swarm.bootstrap(archive).and_then(|()| swarm.run_scenarios(runs, report));
    let removed = swarm.lab.down().context("removing the lab");
    result.and(removed)
}

impl SwarmCluster {
    fn docker(&self, node: &str, args: &[&str]) -> Result<String> {
        docker::run_cli(&self.lab, node, args)
    }

    /// Sends a GET request to a node's Docker API. The socket is reached through the daemon's root directory in
    /// `/proc`.
    fn api_get(&self, node: &str, path: &str) -> Result<Value> {
        let status = self.lab.status()?.into_iter().find(|row| row.name == node);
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
        let nodes = self.lab.status()?.into_iter().filter(|node| node.role == role);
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
        let classify_daemon = |name: &str| match name {
            "dockerd" => Some("dockerd"),
            "containerd" => Some("containerd"),
            _ => None,
        };
        idle::measure(&self.lab, Orchestrator::Swarm, classify_daemon, report)?;
        for _ in 0..runs {
            self.measure_create_and_restart(report)?;
        }
        self.measure_rolling_update(runs, report)?;
        self.create_service()?;
        let classify_shim = |name: &str| {
            name.starts_with("containerd-shim").then_some("containerd-shim, one a container")
        };
        idle::measure(&self.lab, Orchestrator::Swarm, classify_shim, report)?;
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

    fn running_tasks(&self, manager: &str) -> Result<Vec<SwarmTask>> {
        let response = self.api_get(manager, "/tasks")?;
        let tasks = response.as_array().context("the task list is not an array")?.iter();
        let running = tasks.filter(|task| {
            task["Status"]["State"] == "running" && task["DesiredState"] == "running"
        });
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Ok(running
            .map(|task| SwarmTask {
                id: text(&task["ID"]),
                slot: task["Slot"].as_u64().unwrap_or(0),
                node: text(&task["NodeID"]),
            })
            .collect())
    }

    fn create_service(&self) -> Result<(Vec<SwarmTask>, Duration)> {
        let manager = self.available_manager()?;
        let started = Instant::now();
        self.docker(
            &manager,
            &[
                "service",
                "create",
                "--quiet",
                "--detach",
                "--no-resolve-image",
                "--name",
                "web",
                "--replicas",
                "2",
                "--constraint",
                "node.role==worker",
                "web:1",
            ],
        )?;
        let tasks = self.wait_for_tasks(&manager, |tasks| tasks.len() == 2)?;
        Ok((tasks, started.elapsed()))
    }

    fn wait_for_tasks(
        &self,
        manager: &str,
        predicate: impl Fn(&[SwarmTask]) -> bool,
    ) -> Result<Vec<SwarmTask>> {
        let mut tasks = Vec::new();
        wait_until("the tasks to run", || {
            tasks = self.running_tasks(manager)?;
            Ok(predicate(&tasks))
        })?;
        Ok(tasks)
    }

    /// Returns the lab's name of the node with this Swarm node ID.
    fn node_name(&self, manager: &str, id: &str) -> Result<String> {
        let node = self.api_get(manager, &format!("/nodes/{id}"))?;
        Ok(node["Description"]["Hostname"]
            .as_str()
            .context("the node has no host name")?
            .to_owned())
    }

    fn measure_create_and_restart(&self, report: &mut BenchReport) -> Result<()> {
        let (tasks, elapsed) = self.create_service()?;
        report.add_sample(BenchScenario::CreateToRunning, Orchestrator::Swarm, elapsed);
        let manager = self.available_manager()?;
        let victim = tasks[0].clone();
        let node = self.node_name(&manager, &victim.node)?;
        let processes = self.lab.processes(&node)?.into_iter();
        let mut servers = processes
            .filter(|process| process.argv.first().is_some_and(|program| program == "/web"));
        let process = servers.next().with_context(|| format!("no web server runs on {node}"))?;
        let started = Instant::now();
        kill_process(process.pid)?;
        self.wait_for_tasks(&manager, |tasks| {
            tasks.iter().any(|task| task.slot == victim.slot && task.id != victim.id)
        })?;
        report.add_sample(BenchScenario::ExitToReplaced, Orchestrator::Swarm, started.elapsed());
        self.docker(&manager, &["service", "rm", "web"])?;
        wait_until("the service's containers to end", || {
            Ok(self.nodes(NodeRole::Worker)?.iter().all(|(node, _)| {
                self.api_get(node, "/containers/json")
                    .is_ok_and(|list| list.as_array().is_some_and(Vec::is_empty))
            }))
        })
    }

    /// Measures the same rolling update as in our cluster. Swarm starts each batch when the previous one is running.
    fn measure_rolling_update(&self, runs: usize, report: &mut BenchReport) -> Result<()> {
        let manager = self.available_manager()?;
        let create = "service create --quiet --detach --no-resolve-image --name web --replicas 10 \
                      --update-parallelism 2 --constraint node.role==worker web:1";
        self.docker(&manager, &create.split_whitespace().collect::<Vec<_>>())?;
        let mut current_tasks = self.wait_for_tasks(&manager, |tasks| tasks.len() == 10)?;
        for run in 0..runs {
            let image = if run % 2 == 0 { "web:2" } else { "web:1" };
            let started = Instant::now();
            self.docker(
                &manager,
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
            let old_ids: Vec<String> = current_tasks.iter().map(|task| task.id.clone()).collect();
            current_tasks = self.wait_for_tasks(&manager, |tasks| {
                tasks.iter().filter(|task| !old_ids.contains(&task.id)).count() == 10
            })?;
            report.add_sample(BenchScenario::RollingUpdate, Orchestrator::Swarm, started.elapsed());
            wait_until("the completion of the update", || {
                let service = self.api_get(&manager, "/services/web")?;
                Ok(service["UpdateStatus"]["State"] == "completed")
            })?;
        }
        self.docker(&manager, &["service", "rm", "web"])?;
        wait_until("the service's containers to end", || {
            Ok(self.nodes(NodeRole::Worker)?.iter().all(|(node, _)| {
                self.api_get(node, "/containers/json")
                    .is_ok_and(|list| list.as_array().is_some_and(Vec::is_empty))
            }))
        })
    }

    fn measure_worker_loss(&self, report: &mut BenchReport) -> Result<()> {
        let manager = self.available_manager()?;
        let tasks = self.wait_for_tasks(&manager, |tasks| tasks.len() == 2)?;
        let victim = tasks[0].node.clone();
        let node = self.node_name(&manager, &victim)?;
        let started = Instant::now();
        self.lab.kill(&node)?;
        self.wait_for_tasks(&manager, |tasks| {
            tasks.iter().filter(|task| task.node != victim).count() >= 2
        })?;
        report.add_sample(
            BenchScenario::WorkerLossToReplaced,
            Orchestrator::Swarm,
            started.elapsed(),
        );
        self.lab.start(&node)?;
        wait_until("the worker's return", || {
            Ok(self.api_get(&manager, &format!("/nodes/{victim}"))?["Status"]["State"] == "ready")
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
        self.lab.kill(leader)?;
        wait_until("the first write", || {
            let write = |node: &&str| {
                self.docker(node, &["node", "update", "--label-add", &label, "worker-1"]).is_ok()
            };
            Ok(followers.iter().any(write))
        })?;
        report.add_sample(BenchScenario::LeaderLossToWrite, Orchestrator::Swarm, started.elapsed());
        self.lab.start(leader)?;
        wait_until("all managers to be reachable", || {
            let Ok(response) = self.api_get(followers[0], "/nodes") else { return Ok(false) };
            let nodes = response.as_array().map(Vec::as_slice).unwrap_or_default();
            let reachable =
                nodes.iter().filter(|node| node["ManagerStatus"]["Reachability"] == "reachable");
            Ok(reachable.count() == managers.len())
        })
    }
}

fn wait_until(description: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !condition()? {
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "{description} did not happen within {WAIT_TIMEOUT:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
