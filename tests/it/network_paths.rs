//! Requests keep working on all network paths between nodes, while the routes change and the workers are disrupted.
//!
//! *Flow*: each worker has a web server and a client task. On every path to each server, [`ProbeSet`] keeps one
//! connection open, and also opens a new connection for each further request. Meanwhile, [`Disruption`]s are applied in
//! rounds, in an order that a seed determines. Only a power cut may break connections, and only connections that
//! involve the affected node.
//!
//! `CLUSTER_WAYS_SECONDS` sets the duration and `CLUSTER_WAYS_SEED` the order. See docs/dev/testing.md.

mod probes;

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::str::FromStr;
use std::time::{Duration, Instant};

use cluster_lab::{ExecTarget, LabOptions};
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_curl;
use cluster_tests::released::{DAEMONS, link_binaries};
use cluster_tests::{Cluster, install, until};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::service_discovery::IDLE_CLIENT;
use crate::upgrades::{restart_daemon, wait_for_healthy_nodes};
use probes::{NetworkPath, ProbeSet};

const WORKERS: usize = 3;
const NODES: usize = WORKERS + 1;
/// How long disruptions are started in a normal test run. The last disruption always completes.
const DEFAULT_DURATION: Duration = Duration::from_secs(12);
/// Maximum time for the failover from direct routing to the tunnel.
const TUNNEL_FAILOVER_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum time until the nodes reach each other directly, without the tunnel.
const DIRECT_ROUTE_TIMEOUT: Duration = Duration::from_secs(40);
/// Time after which the tasks of an unreachable worker are replaced. It must cover consecutive disruptions on a busy
/// host.
const LEASE: Duration = Duration::from_secs(8);
/// Number of copies of the binaries that upgrades cycle through.
const BINARY_COPIES: usize = 3;
/// Firewall rules that imitate a cloud network, which drops packets unless their source is the host's own address.
const ANTI_SPOOFING_RULES: &str = "table bridge strict { chain c { type filter hook forward priority 0; \
                      ip saddr 10.192.0.0/10 drop; }; }";

#[derive(Clone, Copy, Debug)]
enum Disruption {
    /// The lab's switch blocks direct routing, or allows it again.
    ToggleDirect,
    /// The worker is stopped gracefully and started again.
    Restart,
    /// The worker is killed with SIGKILL and started again.
    Kill,
    /// Like [`Disruption::Restart`], but from new copies of the binaries, as after a package upgrade.
    Upgrade,
    /// All firewall rules in the router's namespace are flushed.
    FlushRouter,
    /// All firewall rules of the node itself are flushed, as a restart of its firewall does.
    FlushNode,
    /// The node loses power and boots again.
    PowerCycle,
}

const DISRUPTIONS: [Disruption; 7] = [
    Disruption::ToggleDirect,
    Disruption::Restart,
    Disruption::Kill,
    Disruption::Upgrade,
    Disruption::FlushRouter,
    Disruption::FlushNode,
    Disruption::PowerCycle,
];

struct PathScenario {
    cluster: Cluster,
    workers: Vec<(String, IpAddr)>,
    /// The directory of links to the binaries that are started next.
    bin_links: PathBuf,
    upgrades: usize,
    is_direct_blocked: bool,
    probes: ProbeSet,
}

fn env_setting<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is `{text}`, which is not a whole number")))
}

#[test]
fn connections_survive_worker_and_route_changes() {
    let duration =
        env_setting("CLUSTER_WAYS_SECONDS").map_or(DEFAULT_DURATION, Duration::from_secs);
    let seed = env_setting("CLUSTER_WAYS_SEED").unwrap_or(1);
    println!("CLUSTER_WAYS_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut scenario = PathScenario::new();
    let started = Instant::now();
    let mut pending = Vec::new();
    while started.elapsed() < duration {
        if pending.is_empty() {
            pending = DISRUPTIONS.to_vec();
            pending.shuffle(&mut rng);
        }
        let Some(disruption) = pending.pop() else { break };
        let worker = rng.random_range(0..WORKERS);
        let downtime = Duration::from_millis(rng.random_range(0..6000));
        println!(
            "{:?}: {disruption:?} of {}",
            scenario.probes.elapsed(),
            scenario.workers[worker].0
        );
        scenario.apply(disruption, worker, downtime);
        scenario.probes.wait_for_progress();
    }
    scenario.probes.finish();
}

/// Returns the name of the web service on the worker with this index.
fn service_name(index: usize) -> String {
    format!("web-{}", index + 1)
}

fn published_port(index: usize) -> u16 {
    [8001, 8002, 8003][index]
}

impl PathScenario {
    fn new() -> Self {
        let bin_links = install::lab_base().join("ways-programs");
        link_binaries(&bin_links, &DAEMONS, &install::bin_dir());
        let adjust = |options: &mut LabOptions| {
            options.bin_dir = bin_links.clone();
            options.lease = Some(LEASE);
        };
        let cluster = Cluster::without_images("ways", 1, WORKERS, adjust);
        cluster.lab().load_image(&install::web_archive()).expect("the image loads");
        load_curl(cluster.lab());
        let workers = cluster.workers();
        let client_args = ["service", "create", "--name", "app", "--mode", "global", "--detach"];
        cluster.ctl_ok(&[&client_args[..], &IDLE_CLIENT].concat());
        for (index, (worker, _)) in workers.iter().enumerate() {
            let constraint = format!("node.hostname == {worker}");
            let port = format!("{}:80", published_port(index));
            let args =
                ["service", "create", "--detach", "--name", &service_name(index), "--publish"];
            cluster.ctl_ok(
                &[&args[..], &[port.as_str(), "--constraint", &constraint, "web:1"]].concat(),
            );
        }
        let probes = ProbeSet::default();
        let mut scenario =
            Self { cluster, workers, bin_links, upgrades: 0, is_direct_blocked: false, probes };
        scenario.start_probes();
        scenario.wait_for_route("direct", DIRECT_ROUTE_TIMEOUT);
        scenario
    }

    /// Starts probes on all paths that have none yet.
    fn start_probes(&mut self) {
        for index in 0..WORKERS {
            let paths = until("the server is reached on all paths", SHORT_TIMEOUT * 2, || {
                let paths = self.paths_to(index)?;
                paths.iter().try_for_each(NetworkPath::try_once)?;
                Ok(paths)
            });
            paths.0.into_iter().for_each(|path| self.probes.start(path));
        }
    }

    /// Returns the paths to a worker's server: from a task on the next worker by task address and by service address,
    /// and from outside through the published port of both workers.
    fn paths_to(&self, index: usize) -> Result<Vec<NetworkPath>, String> {
        let (name, next) = (service_name(index), (index + 1) % WORKERS);
        let ((node, node_ip), (other, other_ip)) = (&self.workers[index], &self.workers[next]);
        let address = |object: &serde_json::Value| {
            let text = object["address"].as_str().unwrap_or_default();
            text.parse::<IpAddr>().map_err(|error| format!("{error}: {object}"))
        };
        let tasks = self.cluster.json(&["service", "ps", &name]);
        let is_running = |task: &&serde_json::Value| task["observed_state"] == "running";
        let task = tasks.as_array().into_iter().flatten().find(is_running);
        let task = address(task.ok_or_else(|| format!("{name} does not run: {tasks}"))?)?;
        let service_ip = address(&self.cluster.json(&["service", "inspect", &name]))?;
        let (task_netns, client_netns) = (self.open_task_netns(other)?, self.open_client_netns()?);
        let path = |label: &str,
                    netns: &File,
                    to: (IpAddr, u16),
                    nodes: &[&String]|
         -> Result<NetworkPath, String> {
            let netns = netns.try_clone().map_err(|error| error.to_string())?;
            let nodes = nodes.iter().map(|node| (*node).clone()).collect();
            let to = SocketAddr::from(to);
            Ok(NetworkPath {
                name: format!("{name} by {label}"),
                netns,
                to,
                server: name.clone(),
                nodes,
            })
        };
        let port = published_port(index);
        [
            path("its task's address", &task_netns, (task, 80), &[node, other]),
            path("its name", &task_netns, (service_ip, 80), &[node, other]),
            path("the port of its node", &client_netns, (*node_ip, port), &[node]),
            path("the port of another node", &client_netns, (*other_ip, port), &[node, other]),
        ]
        .into_iter()
        .collect()
    }

    /// Opens the network namespace of the client task on a worker.
    fn open_task_netns(&self, worker: &str) -> Result<File, String> {
        let processes = self.cluster.lab().processes(worker).map_err(|error| error.to_string())?;
        let sleeps = |argv: &[String]| argv.get(1).is_some_and(|word| word == "sleep");
        let found = processes.iter().find(|process| sleeps(&process.argv));
        let found = found.ok_or_else(|| format!("no client task on {worker}: {processes:?}"))?;
        File::open(format!("/proc/{}/ns/net", found.pid)).map_err(|error| error.to_string())
    }

    fn open_client_netns(&self) -> Result<File, String> {
        let open = || File::open("/proc/thread-self/ns/net");
        let opened = self.cluster.lab().in_netns(ExecTarget::Client, open);
        opened.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    /// Waits until every node's router sends its traffic to the other nodes through `device`.
    fn wait_for_route(&self, device: &str, timeout: Duration) {
        let show_routes =
            ["nsenter", "--net=/run/cluster/router", "ip", "route", "show", "table", "100"];
        let took = until(&format!("packets leave through the device `{device}`"), timeout, || {
            for (worker, _) in &self.workers {
                let output = self.cluster.lab().exec_output(worker.as_str(), &show_routes);
                let output = output.map_err(|error| error.to_string())?;
                let routes = String::from_utf8_lossy(&output.stdout).into_owned();
                let uses = |device: &str| routes.contains(&format!("dev {device} "));
                let others = ["direct", "tunnel"].into_iter().filter(|other| *other != device);
                if !uses(device) || others.into_iter().any(uses) {
                    return Err(format!("{worker}: {routes}"));
                }
            }
            Ok(())
        });
        println!(
            "{:?}: all routes use the device `{device}` after {:?}",
            self.probes.elapsed(),
            took.1
        );
    }

    fn apply(&mut self, disruption: Disruption, worker: usize, downtime: Duration) {
        let name = self.workers[worker].0.clone();
        match disruption {
            Disruption::ToggleDirect => return self.toggle_direct(),
            Disruption::Restart => restart_daemon(&self.cluster, &name, "cluster-worker"),
            Disruption::Kill => {
                self.cluster.lab().kill_agent(&name).expect("the worker is killed");
                // The downtime stays well within the lease, after which the worker's tasks would be replaced.
                std::thread::sleep(downtime / 6);
                self.cluster.lab().start_agent(&name).expect("the worker starts");
            }
            Disruption::Upgrade => self.upgrade(&name),
            Disruption::FlushRouter => {
                self.run_on(
                    &name,
                    &["nsenter", "--net=/run/cluster/router", "nft", "flush", "ruleset"],
                );
            }
            Disruption::FlushNode => self.run_on(&name, &["nft", "flush", "ruleset"]),
            Disruption::PowerCycle => return self.power_cycle(&name, downtime),
        }
        wait_for_healthy_nodes(&self.cluster, NODES);
    }

    fn run_on(&self, worker: &str, args: &[&str]) {
        let output = self.cluster.lab().exec_output(worker, args).expect("the command runs");
        assert!(output.status.success(), "{output:?}");
    }

    fn toggle_direct(&mut self) {
        let netns = format!("{}-switch", self.cluster.lab().name());
        let rules =
            if self.is_direct_blocked { "delete table bridge strict" } else { ANTI_SPOOFING_RULES };
        let output = Command::new("ip").args(["netns", "exec", &netns, "nft", rules]).output();
        let output = output.expect("ip runs");
        assert!(output.status.success(), "{output:?}");
        self.is_direct_blocked = !self.is_direct_blocked;
        if self.is_direct_blocked {
            self.wait_for_route("tunnel", TUNNEL_FAILOVER_TIMEOUT)
        } else {
            self.wait_for_route("direct", DIRECT_ROUTE_TIMEOUT)
        }
    }

    fn upgrade(&mut self, worker: &str) {
        let copies = self.bin_links.join(format!("copy-{}", self.upgrades % BINARY_COPIES));
        self.upgrades += 1;
        std::fs::create_dir_all(&copies).expect("a directory");
        for program in ["cluster-worker", "cluster-shim"] {
            if self.upgrades <= BINARY_COPIES {
                let _ = std::fs::remove_file(copies.join(program));
                std::fs::copy(install::bin_dir().join(program), copies.join(program))
                    .expect("a copy");
            }
            link_binaries(&self.bin_links, &[program], &copies);
        }
        restart_daemon(&self.cluster, worker, "cluster-worker");
    }

    fn power_cycle(&mut self, worker: &str, downtime: Duration) {
        self.probes.stop_using(worker);
        self.cluster.lab().kill(worker).expect("power-off");
        std::thread::sleep(downtime);
        self.probes.wait_for_progress();
        self.cluster.lab().start(worker).expect("power on");
        wait_for_healthy_nodes(&self.cluster, NODES);
        self.start_probes();
    }
}
