//! Debian's `dockerd` on machines of a lab, beside our workers: alone, or as a Swarm.
//!
//! Each has its own data folder, sockets and containerd. All its processes are in its machine's namespaces and cgroup,
//! so they end with the lab. A Swarm's ingress ports and virtual addresses need IPVS, which not every kernel has: tests
//! publish with `mode=host` and use `dnsrr`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_test_programs::{require, search_path};
use cluster_tests::{Cluster, Ran, until};
use serde_json::{Value, json};

use crate::machine::PATIENCE;

const COMPOSE: &str = "/usr/bin/docker-compose";

/// The `dockerd` of one machine.
pub struct Dockerd<'a> {
    cluster: &'a Cluster,
    pub node: String,
}

impl<'a> Dockerd<'a> {
    /// Starts one on a worker, and returns when it answers.
    pub fn start(cluster: &'a Cluster, node: &str) -> Self {
        let dockerd = Self::launch(cluster, node);
        dockerd.await_answer();
        dockerd
    }

    /// Starts one on each of these workers. The first manages a new Swarm, and the others join it as workers.
    pub fn swarm(cluster: &'a Cluster, nodes: &[&str], init_flags: &[&str]) -> Vec<Self> {
        let all: Vec<Self> = nodes.iter().map(|node| Self::launch(cluster, node)).collect();
        all.iter().for_each(Self::await_answer);
        let (manager, workers) = all.split_first().expect("a machine");
        let address = manager.address();
        manager.good(&[&["swarm", "init", "--advertise-addr", &address], init_flags].concat());
        let token = manager.good(&["swarm", "join-token", "--quiet", "worker"]);
        for worker in workers {
            let (own, remote) = (worker.address(), format!("{address}:2377"));
            worker.good(&["swarm", "join", "--token", &token, "--advertise-addr", &own, &remote]);
        }
        all
    }

    fn launch(cluster: &'a Cluster, node: &str) -> Self {
        let dockerd = Self { cluster, node: node.to_owned() };
        let lab = cluster.lab();
        // The same path on all machines, as Docker has it; each mounts its own there.
        let data = lab.folder().join("docker-data");
        fs::create_dir_all(&data).expect("its data folder");
        // In memory, since images have more files than some disks remove in a minute.
        let shown = data.display().to_string();
        dockerd.on_machine(&["mount", "-t", "tmpfs", "-o", "size=6g,mode=710", "tmpfs", &shown]);
        let settings = json!({
            "data-root": data,
            "hosts": ["unix:///run/docker.sock", dockerd.host()],
            "cgroup-parent": format!("/clusterlab/{}/{node}/ctr/docker", lab.name()),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            // Else all machines share one id, in /etc/docker.
            "deprecated-key-path": data.join("key.json"),
            "log-level": "warn",
        });
        let path = dockerd.file("docker.json");
        fs::write(&path, settings.to_string()).expect("its settings");
        dockerd.spawn();
        dockerd
    }

    /// Stops it and starts it again, after which a manager with autolock is locked.
    pub fn restart(&self) {
        let pid = self.on_machine(&["cat", "/run/docker.pid"]);
        self.on_machine(&["sh", "-c", &format!("kill {pid}")]);
        until(&format!("dockerd on {} ends", self.node), PATIENCE, || {
            let has_ended = self.run(&["test", "-e", "/run/docker.pid"], b"").code != 0;
            if has_ended { Ok(()) } else { Err(self.log()) }
        });
        self.spawn();
        self.await_answer();
    }

    fn spawn(&self) {
        let path = self.file("docker.json").display().to_string();
        let log = File::create(self.file("docker.log")).expect("its log");
        let line = ["setsid", "--fork", &require("dockerd"), "--config-file", &path];
        let mut command = self.cluster.lab().command(&self.node, &line).expect("the machine is on");
        // It starts containerd and its other helpers by name.
        command.env("PATH", search_path());
        // Else a Swarm asks the registry before each task.
        command.env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("its log")).stderr(log);
        assert!(command.status().expect("setsid starts").success(), "{}", self.log());
    }

    fn await_answer(&self) {
        until(&format!("dockerd on {} answers", self.node), PATIENCE, || {
            let answers = self.socket().exists() && self.docker(&["version"]).code == 0;
            if answers { Ok(()) } else { Err(self.log()) }
        });
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.lab().folder().join(&self.node).join(name)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.file("docker.log")).unwrap_or_default()
    }

    fn address(&self) -> String {
        self.cluster.address(&self.node).to_string()
    }

    /// Its socket, for the test and for all machines. Its own machine has it as `/run/docker.sock`, too.
    pub fn socket(&self) -> PathBuf {
        self.file("docker.sock")
    }

    /// The same as a value of `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Loads an archive of `cargo xtask images`, or `install::web_archive()`.
    pub fn load(&self, archive: &Path) {
        self.good(&["load", "--quiet", "--input", &archive.display().to_string()]);
    }

    /// Runs `docker` on its machine.
    pub fn docker(&self, args: &[&str]) -> Ran {
        self.run(&[&[require("docker").as_str()], args].concat(), b"")
    }

    /// Runs `docker`, which must succeed; returns what it printed, trimmed.
    pub fn good(&self, args: &[&str]) -> String {
        self.on_machine(&[&[require("docker").as_str()], args].concat())
    }

    /// The same with bytes on its standard input, as for `secret create NAME -`.
    pub fn feed(&self, args: &[&str], input: &[u8]) -> String {
        self.must_succeed(&[&[require("docker").as_str()], args].concat(), input)
    }

    /// The one object that `docker ARGS` prints, as for `service inspect web`.
    pub fn inspect(&self, args: &[&str]) -> Value {
        let mut all: Value = serde_json::from_str(&self.good(args)).expect("JSON");
        all[0].take()
    }

    /// Runs `docker-compose`, which must succeed.
    pub fn compose(&self, args: &[&str]) -> String {
        self.on_machine(&[&[COMPOSE], args].concat())
    }

    /// Runs our `clusterctl` on its machine, where it finds this `dockerd`. It runs in the lab's folder.
    pub fn ctl(&self, args: &[&str]) -> Ran {
        self.run(&self.ctl_line(args), b"")
    }

    /// The same, for the caller to spawn.
    pub fn ctl_command(&self, args: &[&str]) -> std::process::Command {
        self.command(&self.ctl_line(args))
    }

    fn ctl_line<'b>(&self, args: &[&'b str]) -> Vec<&'b str> {
        // Tests look for themselves whether what started stays up.
        [&["CLUSTERCTL_SETTLE=100ms", "clusterctl"], args].concat()
    }

    /// Runs any program on its machine, which must succeed. Docker's data folder can be seen only there.
    pub fn on_machine(&self, line: &[&str]) -> String {
        self.must_succeed(line, b"")
    }

    fn must_succeed(&self, line: &[&str], input: &[u8]) -> String {
        let ran = self.run(line, input);
        assert_eq!(ran.code, 0, "{line:?} on {}: {ran:?}\n{}", self.node, self.log());
        ran.stdout.trim().to_owned()
    }

    fn command(&self, line: &[&str]) -> std::process::Command {
        let lab = self.cluster.lab();
        let folder = lab.folder().display().to_string();
        // Nothing of the user who runs the tests: no other daemon, no logins.
        let (host, config) =
            (format!("DOCKER_HOST={}", self.host()), format!("DOCKER_CONFIG={folder}/docker"));
        let before = ["env", "--chdir", &folder, "--unset=DOCKER_CONTEXT", &host, &config];
        lab.command(&self.node, &[&before, line].concat()).expect("the machine is on")
    }

    fn run(&self, line: &[&str], input: &[u8]) -> Ran {
        let mut command = self.command(line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        let mut stdin = child.stdin.take().expect("its input");
        std::thread::scope(|scope| {
            // A program that fails may not read it.
            scope.spawn(move || stdin.write_all(input).is_ok());
            child.wait_with_output().expect("the program ends").into()
        })
    }
}
