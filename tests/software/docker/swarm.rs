//! Runs Debian's `dockerd` on the hosts of a lab, next to our workers, either standalone or as a swarm.
//!
//! Each daemon has its own data directory, sockets and containerd. All its processes are in the namespaces and the
//! cgroup of its host, so they terminate with the lab. A swarm's ingress ports and virtual IPs need IPVS, which some
//! kernels lack, so tests publish ports with `mode=host` and use `dnsrr`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_test_programs::{require, search_path};
use cluster_tests::{Cluster, CommandOutput, until};
use serde_json::{Value, json};

use crate::machine::WAIT_TIMEOUT;

const COMPOSE: &str = "/usr/bin/docker-compose";

/// The `dockerd` on one host of a lab.
pub struct Dockerd<'a> {
    cluster: &'a Cluster,
    pub node: String,
}

impl<'a> Dockerd<'a> {
    /// Starts a daemon on a worker's host, and waits until it responds.
    pub fn start(cluster: &'a Cluster, node: &str) -> Self {
        let dockerd = Self::launch(cluster, node);
        dockerd.wait_until_ready();
        dockerd
    }

    /// Starts a daemon on each of these hosts. The first becomes the manager of a new swarm, and the others join as
    /// workers.
    pub fn start_swarm(cluster: &'a Cluster, nodes: &[&str], init_flags: &[&str]) -> Vec<Self> {
        let daemons: Vec<Self> = nodes.iter().map(|node| Self::launch(cluster, node)).collect();
        daemons.iter().for_each(Self::wait_until_ready);
        let (manager, workers) = daemons.split_first().expect("a machine");
        let address = manager.address();
        manager.docker_ok(&[&["swarm", "init", "--advertise-addr", &address], init_flags].concat());
        let token = manager.docker_ok(&["swarm", "join-token", "--quiet", "worker"]);
        for worker in workers {
            let (local, remote) = (worker.address(), format!("{address}:2377"));
            worker.docker_ok(&[
                "swarm",
                "join",
                "--token",
                &token,
                "--advertise-addr",
                &local,
                &remote,
            ]);
        }
        daemons
    }

    fn launch(cluster: &'a Cluster, node: &str) -> Self {
        let dockerd = Self { cluster, node: node.to_owned() };
        let lab = cluster.lab();
        // As usual with Docker, the data directory has the same path on all hosts. Each host mounts its own file system
        // there.
        let data = lab.dir().join("docker-data");
        fs::create_dir_all(&data).expect("the data directory is created");
        // Use a tmpfs, because the images have so many files that some disks need more than a minute to delete them.
        let data_path = data.display().to_string();
        dockerd.run_on_host(&[
            "mount",
            "-t",
            "tmpfs",
            "-o",
            "size=6g,mode=710",
            "tmpfs",
            &data_path,
        ]);
        let settings = json!({
            "data-root": data,
            "hosts": ["unix:///run/docker.sock", dockerd.host()],
            "cgroup-parent": format!("/clusterlab/{}/{node}/ctr/docker", lab.name()),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            // Without this setting, all hosts would share the ID in /etc/docker.
            "deprecated-key-path": data.join("key.json"),
            "log-level": "warn",
        });
        let path = dockerd.node_file("docker.json");
        fs::write(&path, settings.to_string()).expect("the configuration is written");
        dockerd.spawn();
        dockerd
    }

    /// Restarts the daemon. A swarm manager with autolock is locked afterwards.
    pub fn restart(&self) {
        let pid = self.run_on_host(&["cat", "/run/docker.pid"]);
        self.run_on_host(&["sh", "-c", &format!("kill {pid}")]);
        until(&format!("dockerd on {} exits", self.node), WAIT_TIMEOUT, || {
            let has_exited = self.run(&["test", "-e", "/run/docker.pid"], b"").code != 0;
            if has_exited { Ok(()) } else { Err(self.log()) }
        });
        self.spawn();
        self.wait_until_ready();
    }

    fn spawn(&self) {
        let path = self.node_file("docker.json").display().to_string();
        let log = File::create(self.node_file("docker.log")).expect("the log file is created");
        let argv = ["setsid", "--fork", &require("dockerd"), "--config-file", &path];
        let mut command =
            self.cluster.lab().command(&self.node, &argv).expect("the host is running");
        // `dockerd` looks up containerd and its other helpers in `PATH`.
        command.env("PATH", search_path());
        // Without this variable, a swarm contacts the registry before it starts each task.
        command.env("DOCKER_SERVICE_PREFER_OFFLINE_IMAGE", "1");
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("the log file is cloned"))
            .stderr(log);
        assert!(command.status().expect("setsid starts").success(), "{}", self.log());
    }

    fn wait_until_ready(&self) {
        until(&format!("dockerd on {} responds", self.node), WAIT_TIMEOUT, || {
            let is_ready = self.socket().exists() && self.docker(&["version"]).code == 0;
            if is_ready { Ok(()) } else { Err(self.log()) }
        });
    }

    fn node_file(&self, name: &str) -> PathBuf {
        self.cluster.lab().dir().join(&self.node).join(name)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.node_file("docker.log")).unwrap_or_default()
    }

    fn address(&self) -> String {
        self.cluster.address(&self.node).to_string()
    }

    /// Returns the socket path that the test and all hosts can use. The daemon's own host also has `/run/docker.sock`.
    pub fn socket(&self) -> PathBuf {
        self.node_file("docker.sock")
    }

    /// Returns the socket as a value for `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Loads an image archive from `cargo xtask images` or `install::web_archive()`.
    pub fn load_image(&self, archive: &Path) {
        self.docker_ok(&["load", "--quiet", "--input", &archive.display().to_string()]);
    }

    /// Runs `docker` on the daemon's host.
    pub fn docker(&self, args: &[&str]) -> CommandOutput {
        self.run(&[&[require("docker").as_str()], args].concat(), b"")
    }

    /// Runs `docker`, asserts that it succeeds, and returns its trimmed stdout.
    pub fn docker_ok(&self, args: &[&str]) -> String {
        self.run_on_host(&[&[require("docker").as_str()], args].concat())
    }

    /// Like [`Self::docker_ok`], with `input` on stdin, as for `secret create NAME -`.
    pub fn docker_with_stdin(&self, args: &[&str], input: &[u8]) -> String {
        self.run_ok(&[&[require("docker").as_str()], args].concat(), input)
    }

    /// Runs an inspect command such as `service inspect web`, and returns the single object that it prints.
    pub fn inspect(&self, args: &[&str]) -> Value {
        let mut objects: Value = serde_json::from_str(&self.docker_ok(args)).expect("JSON");
        objects[0].take()
    }

    /// Runs `docker-compose`, which must succeed.
    pub fn compose(&self, args: &[&str]) -> String {
        self.run_on_host(&[&[COMPOSE], args].concat())
    }

    /// Runs `clusterctl` in the lab's directory on the daemon's host, where it connects to this `dockerd`.
    pub fn ctl(&self, args: &[&str]) -> CommandOutput {
        self.run(&self.ctl_argv(args), b"")
    }

    /// Builds the command that [`Self::ctl`] runs, for the caller to spawn.
    pub fn ctl_command(&self, args: &[&str]) -> std::process::Command {
        self.command(&self.ctl_argv(args))
    }

    fn ctl_argv<'b>(&self, args: &[&'b str]) -> Vec<&'b str> {
        // Shorten the settle time: the tests check themselves that started tasks stay up.
        [&["CLUSTERCTL_SETTLE=100ms", "clusterctl"], args].concat()
    }

    /// Runs a command on the daemon's host, and asserts that it succeeds. Docker's data directory is visible only
    /// there.
    pub fn run_on_host(&self, argv: &[&str]) -> String {
        self.run_ok(argv, b"")
    }

    fn run_ok(&self, argv: &[&str], input: &[u8]) -> String {
        let output = self.run(argv, input);
        assert_eq!(output.code, 0, "{argv:?} on {}: {output:?}\n{}", self.node, self.log());
        output.stdout.trim().to_owned()
    }

    fn command(&self, argv: &[&str]) -> std::process::Command {
        let lab = self.cluster.lab();
        let dir = lab.dir().display().to_string();
        // Isolate the command from the Docker daemon and the logins of the user who runs the tests.
        let (host, config) =
            (format!("DOCKER_HOST={}", self.host()), format!("DOCKER_CONFIG={dir}/docker"));
        let prefix = ["env", "--chdir", &dir, "--unset=DOCKER_CONTEXT", &host, &config];
        lab.command(&self.node, &[&prefix, argv].concat()).expect("the host is running")
    }

    fn run(&self, argv: &[&str], input: &[u8]) -> CommandOutput {
        let mut command = self.command(argv);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        std::thread::scope(|scope| {
            // Ignore write errors: a command that fails may not read its input.
            scope.spawn(move || stdin.write_all(input).is_ok());
            child.wait_with_output().expect("the command exits").into()
        })
    }
}
