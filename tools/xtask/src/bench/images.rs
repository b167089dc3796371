//! `cargo xtask bench images`: loading and pulling images beside Docker.
//!
//! The same images on the same disk, in turns. Docker gets a daemon of its own, without any network
//! of its own, and both pull from a registry on loopback. Ours is on the disk when it returns; Docker
//! leaves that to the kernel, so a `sync` after each counts for both.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use super::figures::{median, shown};
use crate::cargo;
use crate::images;
use crate::setup;

/// Large, with thousands of small files, and in the format that all of Docker's releases read.
const IMAGES: &[&str] = &["postgres", "tomcat", "wordpress"];
const START_PATIENCE: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Args {
    /// Runs of each measurement.
    #[arg(long, default_value_t = 5)]
    runs: usize,
}

pub fn run(args: &Args) -> Result<()> {
    ensure!(args.runs > 0, "--runs must be at least 1");
    // Not installed unasked: it would start a service and change the machine's packet filter.
    ensure!(
        setup::installed("dockerd") && setup::installed("docker"),
        "Docker is not installed here (`apt install docker.io`)"
    );
    setup::ensure(&[setup::REGISTRY])?;
    let archives = images::build(IMAGES)?;
    let build =
        ["build", "--release", "--quiet", "--package", "cluster-image", "--example", "load"];
    cargo::run(&mut cargo::cargo(build))?;
    let target = cargo::metadata()?.target_directory;
    // On the disk of the build folder; /tmp may be memory.
    let home = tempfile::Builder::new().prefix("bench-images-").tempdir_in(&target)?;
    let bench = Bench {
        load: target.join("release/examples/load"),
        registry: Registry::start(home.path())?,
        docker: Docker::start(home.path())?,
        home,
    };
    println!("| image | what | here | memory | Docker | times as fast |");
    println!("| --- | --- | --- | --- | --- | --- |");
    for (name, archive) in IMAGES.iter().zip(&archives) {
        bench.compare(name, archive, args.runs)?;
    }
    Ok(())
}

struct Bench {
    load: PathBuf,
    docker: Docker,
    registry: Registry,
    home: TempDir,
}

impl Bench {
    fn compare(&self, name: &str, archive: &Path, runs: usize) -> Result<()> {
        let archive = archive.display().to_string();
        let loaded = self.docker.call(&["load", "--quiet", "--input", &archive])?;
        let local = loaded.trim().rsplit_once(' ').context("docker load names no image")?.1;
        let remote = format!("{}/{name}:1", self.registry.address);
        self.docker.call(&["tag", local, &remote])?;
        self.docker.call(&["push", "--quiet", &remote])?;
        let ways = [
            ("load", archive.as_str(), ["load", "--quiet", "--input", &archive]),
            ("pull", remote.as_str(), ["pull", "--quiet", "--disable-content-trust", &remote]),
        ];
        for (what, source, docker) in ways {
            let (mut ours, mut theirs, mut memory) = (Vec::new(), Vec::new(), 0);
            for _ in 0..runs {
                let (took, used) = self.ours(source)?;
                ours.push(took);
                memory = memory.max(used);
                self.docker.call(&["system", "prune", "--all", "--force"])?;
                theirs.push(to_disk(|| self.docker.call(&docker).map(drop))?);
            }
            let (ours, theirs) = (middle(ours), middle(theirs));
            println!(
                "| {name} | {what} | {} | {} MiB | {} | {:.1} |",
                shown(ours),
                memory / 1024,
                shown(theirs),
                theirs.as_secs_f64() / ours.as_secs_f64()
            );
        }
        Ok(())
    }

    /// Into an empty store; how long it took and how many KiB of memory.
    fn ours(&self, source: &str) -> Result<(Duration, u64)> {
        let store = self.home.path().join("store");
        if store.exists() {
            fs::remove_dir_all(&store)?;
        }
        let mut memory = String::new();
        let took = to_disk(|| {
            memory = output(Command::new(&self.load).arg(&store).arg(source))?;
            Ok(())
        })?;
        let memory = memory.split_whitespace().next().context("no memory was told")?.parse()?;
        Ok((took, memory))
    }
}

/// How long `work` takes until all of it is on the disk.
fn to_disk(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    nix::unistd::sync();
    let begin = Instant::now();
    work()?;
    nix::unistd::sync();
    Ok(begin.elapsed())
}

fn middle(mut times: Vec<Duration>) -> Duration {
    times.sort();
    median(&times).unwrap_or_default()
}

fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A daemon that is ended with its value.
struct Daemon(Child);

impl Daemon {
    fn start(command: &mut Command, is_ready: impl Fn() -> bool) -> Result<Self> {
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut daemon = Self(child.with_context(|| format!("starting {command:?}"))?);
        let deadline = Instant::now() + START_PATIENCE;
        while !is_ready() {
            if let Some(status) = daemon.0.try_wait()? {
                bail!("{command:?} ended at once ({status})");
            }
            ensure!(Instant::now() < deadline, "{command:?} does not answer");
            thread::sleep(Duration::from_millis(50));
        }
        Ok(daemon)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Asked to, not killed: dockerd ends its own containerd.
        let pid = nix::unistd::Pid::from_raw(self.0.id().cast_signed());
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

struct Docker {
    _daemon: Daemon,
    host: String,
}

impl Docker {
    fn start(home: &Path) -> Result<Self> {
        let inside = |name: &str| home.join(name).display().to_string();
        let host = format!("unix://{}", inside("docker.sock"));
        let mut dockerd = Command::new("dockerd");
        dockerd.args(["--host", &host, "--data-root", &inside("docker")]);
        dockerd.args(["--exec-root", &inside("docker-run"), "--pidfile", &inside("docker.pid")]);
        dockerd.args(["--bridge", "none", "--iptables=false", "--ip-forward=false"]);
        let answers = || output(Command::new("docker").args(["--host", &host, "info"])).is_ok();
        Ok(Self { _daemon: Daemon::start(&mut dockerd, answers)?, host: host.clone() })
    }

    fn call(&self, args: &[&str]) -> Result<String> {
        output(Command::new("docker").args(["--host", &self.host]).args(args))
    }
}

struct Registry {
    _daemon: Daemon,
    address: String,
}

impl Registry {
    fn start(home: &Path) -> Result<Self> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let config = home.join("registry.yml");
        let data = home.join("registry").display().to_string();
        fs::write(
            &config,
            format!(
                "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {data}\nhttp:\n  addr: {address}\n"
            ),
        )?;
        let mut registry = Command::new(cluster_test_programs::require("docker-registry"));
        let answers = || TcpStream::connect(&address).is_ok();
        let daemon = Daemon::start(registry.arg("serve").arg(config), answers)?;
        Ok(Self { _daemon: daemon, address })
    }
}
