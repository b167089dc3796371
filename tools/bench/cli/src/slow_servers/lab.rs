//! A lab whose servers can be made slow, and the counters that show how the cluster reacts.

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster_lab::{Lab, LabOptions, LinkDirection, LinkShaping};
use serde_json::Value;
use xtask::cluster::LabCluster;

const COMMAND_INTERVAL: Duration = Duration::from_secs(2);
const PAUSE_INTERVAL: Duration = Duration::from_secs(10);

/// A *server* is the manager and the worker with the same number.
pub(super) struct SlowLab {
    pub cluster: LabCluster,
    servers: usize,
}

/// What happened while a condition lasted.
#[derive(Clone, Copy, Default)]
pub(super) struct Disturbances {
    pub terms: u64,
    pub nodes_down: usize,
    /// The tasks of `web` and `db` that were replaced, or whose containers were stopped.
    pub restarts: usize,
    pub commands: usize,
    pub failed_commands: usize,
}

impl fmt::Display for Disturbances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { terms, nodes_down, restarts, commands, failed_commands } = self;
        write!(
            f,
            "elections: {terms}, nodes down: {nodes_down}, restarts: {restarts}, failed commands: {failed_commands} of {commands}"
        )
    }
}

impl SlowLab {
    /// Starts the lab with two services: `web`, and `db` with a volume.
    pub fn up(name: &str, bin_dir: &Path, archive: &Path, servers: usize) -> Result<Self> {
        let options = LabOptions {
            managers: servers,
            workers: servers,
            disk_bytes: Some(8 << 30),
            ..LabOptions::new(name, bin_dir)
        };
        Lab::remove_in(&options.labs_dir, name).context("removing an earlier lab")?;
        let lab = Self { cluster: LabCluster::with_options(&options)?, servers };
        lab.cluster.lab.load_image(archive)?;
        lab.ctl("service create --name web --publish 8080:80 web:1")?;
        lab.ctl(&format!(
            "service create --name db --mount source=db,target=/data,size=300M,copies={} web:1",
            servers.min(2)
        ))?;
        Ok(lab)
    }

    pub fn ctl(&self, command: &str) -> Result<String> {
        self.cluster.ctl(&command.split(' ').collect::<Vec<_>>())
    }

    pub fn json(&self, command: &str) -> Result<Value> {
        self.cluster.ctl_json(&command.split(' ').collect::<Vec<_>>())
    }

    pub fn write(&self, number: usize) -> Result<()> {
        self.ctl(&format!("node update --label-add number={number} worker-1")).map(drop)
    }

    /// Returns the id and the node of the service's running task.
    pub fn running_task(&self, service: &str) -> Result<Option<(String, String)>> {
        let tasks = self.json(&format!("service ps {service}"))?;
        let is_running = |task: &&Value| {
            task["desired_state"] == "running" && task["observed_state"] == "running"
        };
        let task = tasks.as_array().and_then(|tasks| tasks.iter().find(is_running));
        Ok(task.and_then(|task| {
            Some((task["id"].as_str()?.to_owned(), task["node"].as_str()?.to_owned()))
        }))
    }

    pub fn node_of(&self, service: &str) -> Result<String> {
        Ok(self.running_task(service)?.with_context(|| format!("{service} does not run"))?.1)
    }

    pub fn term(&self) -> Result<u64> {
        self.json("cluster info")?["term"].as_u64().context("cluster info has no term")
    }

    fn nodes(&self) -> impl Iterator<Item = String> {
        (1..=self.servers).flat_map(server_nodes)
    }

    pub fn slow_down_disks(&self, delay_ms: u64) -> Result<()> {
        let delay = Duration::from_millis(delay_ms);
        Ok(self.nodes().try_for_each(|node| self.cluster.lab.slow_down_disk(&node, delay))?)
    }

    /// Delays the traffic between all nodes, and loses 1 % of it in each direction.
    pub fn lengthen_round_trips(&self, round_trip_ms: u32) -> Result<()> {
        let link =
            LinkShaping { delay_ms: round_trip_ms / 2, loss_ppm: 10_000, ..LinkShaping::default() };
        let shape = |node: String| {
            self.cluster.lab.shape_traffic_one_way(&node, LinkDirection::Out, None, link)
        };
        Ok(self.nodes().try_for_each(shape)?)
    }

    pub fn pause(&self, nodes: &[String], duration: Duration) -> Result<()> {
        nodes.iter().try_for_each(|node| self.cluster.lab.pause(node))?;
        sleep(duration);
        Ok(nodes.iter().try_for_each(|node| self.cluster.lab.resume(node))?)
    }

    /// Pauses one server after the other, which takes ten seconds in all.
    pub fn pause_each_server(&self, duration: Duration) -> Result<()> {
        (1..=self.servers).try_for_each(|server| {
            self.pause(&server_nodes(server), duration)?;
            sleep((PAUSE_INTERVAL / self.servers as u32).saturating_sub(duration));
            Ok(())
        })
    }

    fn count_downs(&self) -> Result<usize> {
        let events = self.ctl("events --kind node --output json")?;
        let events = events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Ok(events.filter(|event| event["action"] == "down").count())
    }

    fn count_restarts(&self, before: &[Option<(String, String)>]) -> Result<usize> {
        let now = [self.running_task("web")?, self.running_task("db")?];
        Ok(before.iter().zip(&now).filter(|(before, now)| before != now).count())
    }

    /// Runs `condition`, and meanwhile a read and a write in turn.
    pub fn observe(&self, condition: impl FnOnce() -> Result<()>) -> Result<Disturbances> {
        let (term, downs) = (self.term()?, self.count_downs()?);
        let tasks = [self.running_task("web")?, self.running_task("db")?];
        let is_over = AtomicBool::new(false);
        let (outcome, counts) = thread::scope(|scope| {
            let user = scope.spawn(|| self.run_commands(&is_over));
            let outcome = condition();
            is_over.store(true, Ordering::Release);
            (outcome, user.join().expect("the commands do not panic"))
        });
        outcome?;
        Ok(Disturbances {
            terms: self.term()? - term,
            nodes_down: self.count_downs()? - downs,
            restarts: self.count_restarts(&tasks)?,
            ..counts
        })
    }

    fn run_commands(&self, is_over: &AtomicBool) -> Disturbances {
        let mut counts = Disturbances::default();
        while !is_over.load(Ordering::Acquire) {
            let started = Instant::now();
            let result = match counts.commands % 2 {
                0 => self.write(counts.commands),
                _ => self.ctl("service ls").map(drop),
            };
            counts.commands += 1;
            if let Err(error) = result {
                eprintln!("{error:#}");
                counts.failed_commands += 1;
            }
            sleep(COMMAND_INTERVAL.saturating_sub(started.elapsed()));
        }
        counts
    }
}

fn server_nodes(server: usize) -> [String; 2] {
    [format!("manager-{server}"), format!("worker-{server}")]
}
