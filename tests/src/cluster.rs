//! A cluster under test: a lab of real daemons, with helpers that drive it through `clusterctl`.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use cluster_lab::{ExecTarget, Lab, LabOptions};
use nix::fcntl::{Flock, FlockArg};
use serde_json::Value;

use crate::wait::slowdown;
use crate::{http, install, until};

/// Timeout for operations that take well under a second on an idle host.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(20);

/// A generous timeout that only stops a hanging test.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The lease of a cluster that was created without `--lease`.
const DEFAULT_LEASE: Duration = Duration::from_secs(3);

/// The default of `clusterctl --timeout`, in seconds.
const CLIENT_TIMEOUT_S: u32 = 10;

/// Service options with which tasks are not replaced while their node is unreachable, however long that lasts.
pub const WAIT_ON_DISCONNECT: [&str; 2] = ["--on-disconnect", "wait"];

/// Prefix of the line by which the test runner recognizes a panic in a lab.
pub const LAB_PANIC: &str = "a process of the lab panicked";

/// A running lab. On drop, it is removed and checked for leftover resources.
pub struct Cluster {
    lab: Option<Lab>,
    name: String,
    /// Blocks other tests that need a lab of the same name until this lab is removed.
    _name_lock: Flock<File>,
}

/// The exit code and the output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// A task as `service ps --output json` reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub id: String,
    pub slot: u64,
    pub node: String,
    pub desired: String,
    pub observed: String,
    pub error: String,
    pub message: String,
    pub exit_code: Option<i64>,
}

impl Task {
    pub fn is_running(&self) -> bool {
        self.desired == "running" && self.observed == "running"
    }
}

impl Cluster {
    /// Starts a lab and loads the example images on its workers.
    pub fn up(name: &str, managers: usize, workers: usize) -> Self {
        let cluster = Self::without_images(name, managers, workers, |_| {});
        cluster.lab().load_image(&install::web_archive()).expect("the image loads");
        cluster
    }

    /// Starts a lab without images.
    pub fn without_images(
        name: &str,
        managers: usize,
        workers: usize,
        adjust: impl FnOnce(&mut LabOptions),
    ) -> Self {
        let name_lock = lock_name(name);
        let mut options = LabOptions::new(name, install::bin_dir());
        options.labs_dir = install::lab_base().to_owned();
        options.managers = managers;
        options.workers = workers;
        adjust(&mut options);
        if slowdown() > 1 {
            options.env.push((crate::wait::SLOWDOWN_VARIABLE.to_owned(), slowdown().to_string()));
            options.ready_timeout *= slowdown();
            options.lease = options.lease.max(Some(DEFAULT_LEASE * slowdown()));
        }
        let lab = match Lab::up(&options) {
            Ok(lab) => lab,
            Err(error) => {
                let mut text = error.to_string();
                let mut cause = std::error::Error::source(&error);
                while let Some(error) = cause {
                    text.push_str(&format!(": {error}"));
                    cause = error.source();
                }
                panic!("the lab {name} failed to start: {text}");
            }
        };
        Self { lab: Some(lab), name: name.to_owned(), _name_lock: name_lock }
    }

    /// Takes ownership of the lab of this name that the closure `up` starts or unpacks.
    pub fn adopt(name: &str, up: impl FnOnce()) -> Self {
        let name_lock = lock_name(name);
        let mut cluster = Self { lab: None, name: name.to_owned(), _name_lock: name_lock };
        up();
        cluster.lab = Some(Lab::open_in(install::lab_base(), name).expect("the lab is there"));
        cluster
    }

    pub fn lab(&self) -> &Lab {
        self.lab.as_ref().expect("the lab is up")
    }

    /// Runs `clusterctl` on the lab's client.
    pub fn ctl(&self, args: &[&str]) -> CommandOutput {
        self.ctl_from(ExecTarget::Client, args)
    }

    pub fn ctl_from(&self, place: ExecTarget<'_>, args: &[&str]) -> CommandOutput {
        self.ctl_with(place, &self.lab().client_context_file(), args)
    }

    /// Runs `clusterctl` with the given context file.
    pub fn ctl_with(&self, place: ExecTarget<'_>, context: &Path, args: &[&str]) -> CommandOutput {
        self.ctl_of_build(&install::bin_dir(), place, context, args)
    }

    /// Runs the `clusterctl` of another build.
    pub fn ctl_of_build(
        &self,
        bin_dir: &Path,
        place: ExecTarget<'_>,
        context: &Path,
        args: &[&str],
    ) -> CommandOutput {
        let program = bin_dir.join("clusterctl");
        // Shorten the settle time: the tests check themselves that started tasks stay up.
        let mut argv = vec![
            "env".to_owned(),
            "CLUSTERCTL_SETTLE=100ms".to_owned(),
            program.display().to_string(),
            "--context-file".to_owned(),
            context.display().to_string(),
        ];
        if slowdown() > 1 && !args.contains(&"--timeout") {
            argv.push(format!("--timeout={}s", CLIENT_TIMEOUT_S * slowdown()));
        }
        argv.extend(args.iter().map(|arg| (*arg).to_owned()));
        self.lab().exec_output(place, &argv).expect("clusterctl starts").into()
    }

    /// Runs `clusterctl`, asserts that it succeeds, and returns its stdout.
    pub fn ctl_ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, 0, "clusterctl {args:?}: {output:?}\n{}", self.log_tails());
        output.stdout
    }

    /// Runs `clusterctl`, and asserts that it exits with `code` and that its stderr contains each of `messages`.
    pub fn ctl_fails(&self, code: i32, messages: &[&str], args: &[&str]) {
        let output = self.ctl(args);
        let short_args: Vec<String> =
            args.iter().map(|arg| arg.chars().take(80).collect()).collect();
        assert_eq!(output.code, code, "clusterctl {short_args:?}: {output:?}");
        for text in messages {
            assert!(
                output.stderr.contains(text),
                "clusterctl {short_args:?} did not print `{text}`: {}",
                output.stderr
            );
        }
    }

    pub fn json(&self, args: &[&str]) -> Value {
        let mut all = args.to_vec();
        all.extend(["--output", "json"]);
        let text = self.ctl_ok(&all);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
    }

    /// Returns all tasks of a service, including terminated ones.
    pub fn tasks(&self, service: &str) -> Vec<Task> {
        let tasks = self.json(&["service", "ps", service]);
        tasks.as_array().expect("a list of tasks").iter().map(parse_task).collect()
    }

    pub fn running(&self, service: &str) -> Vec<Task> {
        self.tasks(service).into_iter().filter(Task::is_running).collect()
    }

    /// Waits until exactly `count` tasks run, each in a different slot.
    pub fn wait_running(&self, service: &str, count: usize, timeout: Duration) -> Vec<Task> {
        until(&format!("{count} running tasks of {service}"), timeout, || {
            let tasks = self.tasks(service);
            let running: Vec<Task> =
                tasks.iter().filter(|task| task.is_running()).cloned().collect();
            let slots: BTreeSet<u64> = running.iter().map(|task| task.slot).collect();
            if running.len() == count && slots.len() == count {
                Ok(running)
            } else {
                Err(format!("{tasks:#?}\n{}", self.log_tails()))
            }
        })
        .0
    }

    /// Returns the names and addresses of the workers that are powered on.
    pub fn workers(&self) -> Vec<(String, IpAddr)> {
        let status = self.lab().status().expect("the lab's status");
        status
            .into_iter()
            .filter(|node| {
                node.role == cluster_lab::NodeRole::Worker
                    && node.state == cluster_lab::NodeState::Running
            })
            .map(|node| (node.name, node.address))
            .collect()
    }

    pub fn address(&self, node: &str) -> IpAddr {
        let status = self.lab().status().expect("the lab's status");
        status.into_iter().find(|candidate| candidate.name == node).expect("the node").address
    }

    /// Creates the web service on port 80 and waits until its replicas run.
    pub fn serve_web(&self, replicas: usize) -> Vec<Task> {
        self.serve_web_with(replicas, &[])
    }

    /// Like [`Self::serve_web`], but the tasks are not replaced if their worker is unreachable for longer than its
    /// lease. On a busy host, a restart of the worker can take that long.
    pub fn serve_web_without_failover(&self, replicas: usize) -> Vec<Task> {
        self.serve_web_with(replicas, &WAIT_ON_DISCONNECT)
    }

    fn serve_web_with(&self, replicas: usize, options: &[&str]) -> Vec<Task> {
        let count = replicas.to_string();
        let args =
            ["service", "create", "--name", "web", "--replicas", &count, "--publish", "80:80"];
        self.ctl_ok(&[&args[..], options, &["web:1"]].concat());
        self.wait_running("web", replicas, HANG_TIMEOUT)
    }

    /// Sends SIGTERM to a node's daemon, waits until it has exited, and returns how long that took.
    pub fn stop_agent(&self, node: &str, program: &str) -> Duration {
        self.stop_agent_with("-TERM", node, program)
    }

    /// Like [`Self::stop_agent`], with a signal in the form of an option of `kill`, such as `-INT`.
    pub fn stop_agent_with(&self, signal: &str, node: &str, program: &str) -> Duration {
        let processes = self.lab().processes(node).expect("the node's processes");
        // The worker's traffic and ingress processes have the same binary name, and keep running without it.
        let is_agent = |argv: &[String]| {
            let name = argv.first().and_then(|name| name.rsplit('/').next());
            name == Some(program)
                && argv.get(1).is_none_or(|verb| verb != "traffic" && verb != "ingress")
        };
        let agent =
            processes.iter().find(|process| process.cgroup == "agent" && is_agent(&process.argv));
        let pid = agent.unwrap_or_else(|| panic!("{node} runs no {program}: {processes:?}")).pid;
        let status = std::process::Command::new("kill").arg(signal).arg(pid.to_string()).status();
        assert!(status.expect("kill runs").success());
        until(&format!("{program} on {node} exits"), SHORT_TIMEOUT, || {
            match self.lab().agent_exit_status(node).map_err(|error| error.to_string())? {
                Some(_) => Ok(()),
                None => Err("the process is running".to_owned()),
            }
        })
        .1
    }

    /// Waits until the managers have a leader, and returns its name.
    pub fn leader(&self) -> String {
        until("a leader", HANG_TIMEOUT, || {
            let output = self.ctl(&["node", "ls", "--output", "json"]);
            let nodes: Value = serde_json::from_str(&output.stdout)
                .map_err(|error| format!("{error}: {output:?}"))?;
            let all = nodes.as_array().cloned().unwrap_or_default();
            all.iter()
                .find(|node| node["manager_status"] == "leader")
                .and_then(|node| node["name"].as_str().map(str::to_owned))
                .ok_or_else(|| format!("{nodes}"))
        })
        .0
    }

    /// Sends one GET request from the client's network namespace.
    pub fn get(&self, address: IpAddr, port: u16, path: &str) -> Result<(u16, String), String> {
        let path = path.to_owned();
        self.lab()
            .in_netns(ExecTarget::Client, move || http::get(address, port, &path))
            .map_err(|error| error.to_string())?
    }

    /// Sends one GET request that must get a response, even from a slow server.
    pub fn must_get(&self, address: IpAddr, port: u16, path: &str) -> (u16, String) {
        let (target, timeout) = (path.to_owned(), HANG_TIMEOUT * slowdown());
        let get = move || http::get_with_timeout(address, port, &target, timeout);
        let response =
            self.lab().in_netns(ExecTarget::Client, get).expect("the client's namespace");
        response.unwrap_or_else(|error| panic!("GET {path} at {address}:{port}: {error}"))
    }

    /// Waits until the responses at an address come from exactly these tasks.
    pub fn wait_for_backends(
        &self,
        address: IpAddr,
        port: u16,
        tasks: &BTreeSet<String>,
        timeout: Duration,
    ) {
        until(&format!("responses from {tasks:?} at {address}:{port}"), timeout, || {
            let mut seen = BTreeSet::new();
            for _ in 0..3 * tasks.len().max(1) {
                let (status, body) = self.get(address, port, "/")?;
                if status != 200 {
                    return Err(format!("status {status}"));
                }
                seen.extend(tasks.iter().filter(|task| body.contains(task.as_str())).cloned());
                if !tasks.iter().any(|task| body.contains(task.as_str())) {
                    return Err(format!("another task answered: {body}"));
                }
            }
            if seen == *tasks { Ok(()) } else { Err(format!("only {seen:?} answered")) }
        });
    }

    /// Returns the last log lines and the firewall counters of every node, for the message of a failed test.
    pub fn log_tails(&self) -> String {
        let mut text = String::new();
        for node in self.lab().status().unwrap_or_default() {
            let log = std::fs::read_to_string(self.lab().log_path(&node.name)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(15)..].join("\n");
            text.push_str(&format!("--- {} ({:?})\n{tail}\n", node.name, node.state));
            let nft_command =
                ["nsenter", "--net=/run/cluster/router", "nft", "list", "table", "ip", "cluster"];
            if let Ok(ruleset) = self.lab().exec_output(node.name.as_str(), &nft_command) {
                let ruleset = String::from_utf8_lossy(&ruleset.stdout).into_owned();
                let counters = ruleset.lines().filter(|line| line.contains("counter"));
                counters.for_each(|line| text.push_str(&format!("{}\n", line.trim())));
            }
        }
        text
    }
}

/// Waits until no other test has a lab of this name, locks the name, and removes the leftovers of an earlier run.
fn lock_name(name: &str) -> Flock<File> {
    let base = install::lab_base();
    std::fs::create_dir_all(base).expect("the labs' directory is created");
    let file = lock_file(name).expect("the lock file is created");
    let name_lock = Flock::lock(file, FlockArg::LockExclusive).expect("the name is locked");
    Lab::remove_in(base, name).expect("the previous lab is removed");
    name_lock
}

fn lock_file(name: &str) -> std::io::Result<File> {
    File::create(install::lab_base().join(format!("{name}.lock")))
}

/// Removes the labs of tests that were interrupted or killed. The labs of running tests are kept.
pub fn remove_abandoned_labs() {
    for name in Lab::names_in(install::lab_base()) {
        let lock = |file| Flock::lock(file, FlockArg::LockExclusiveNonblock).ok();
        let Some(_lock) = lock_file(&name).ok().and_then(lock) else { continue };
        if let Err(error) = Lab::remove_in(install::lab_base(), &name) {
            eprintln!("warning: the lab {name} of an earlier test was not removed: {error}");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let panicking = std::thread::panicking();
        let panics = self.lab.as_ref().map(Lab::panics).unwrap_or_default();
        panics.iter().for_each(|panic| eprintln!("{LAB_PANIC}: {panic}"));
        if (panicking || !panics.is_empty()) && self.lab.is_some() {
            eprintln!("{}", self.log_tails());
        }
        let removed = Lab::remove_in(install::lab_base(), &self.name);
        let leftovers = Lab::leftovers_in(install::lab_base(), &self.name);
        if !panicking {
            assert!(panics.is_empty(), "the lab's panic records are not empty");
            removed.expect("the lab is removed");
            assert_eq!(
                leftovers.expect("leftovers are listed"),
                Vec::<String>::new(),
                "left behind"
            );
        }
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

fn parse_task(value: &Value) -> Task {
    let text = |key: &str| value[key].as_str().unwrap_or_default().to_owned();
    Task {
        id: text("id"),
        slot: value["slot"].as_u64().unwrap_or(0),
        node: text("node"),
        desired: text("desired_state"),
        observed: text("observed_state"),
        error: text("error"),
        message: text("message"),
        exit_code: value["exit_code"].as_i64(),
    }
}
