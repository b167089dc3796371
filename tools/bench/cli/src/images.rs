//! `cargo xtask bench images`: measures loading and pulling images, compared with Docker.
//!
//! Both implementations handle the same images on the same disk, alternately. Docker gets a dedicated daemon without
//! networking, and both pull from a registry on loopback. Our store syncs before it returns, while Docker leaves that
//! to the kernel, so both timings include a final `sync`.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use xtask::cargo;
use xtask::images;
use xtask::setup;

use super::report::{format_duration, median};

/// These images are large, have thousands of small files, and use the format that all Docker releases read.
const IMAGES: &[&str] = &["postgres", "tomcat", "wordpress"];
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct ImageBenchArgs {
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 5)]
    runs: usize,
}

pub fn run(args: &ImageBenchArgs) -> Result<()> {
    ensure!(args.runs > 0, "--runs must be at least 1");
    // Docker is not installed automatically: it would start a service and change the host's firewall rules.
    ensure!(
        setup::has_binary("dockerd") && setup::has_binary("docker"),
        "Docker is not installed here (`apt install docker.io`)"
    );
    setup::ensure_root_and_tools(&[setup::REGISTRY])?;
    let archives = images::build(IMAGES)?;
    let build =
        ["build", "--release", "--quiet", "--package", "cluster-image", "--example", "load"];
    cargo::run(&mut cargo::cargo(build))?;
    let target = cargo::metadata()?.target_directory;
    // Use the disk of the target directory, because /tmp may be a tmpfs.
    let work_dir = tempfile::Builder::new().prefix("bench-images-").tempdir_in(&target)?;
    let bench = ImageBench {
        load_binary: target.join("release/examples/load"),
        registry: LocalRegistry::start(work_dir.path())?,
        docker: DockerDaemon::start(work_dir.path())?,
        work_dir,
    };
    println!("| image | what | here | memory | Docker | times as fast |");
    println!("| --- | --- | --- | --- | --- | --- |");
    for (name, archive) in IMAGES.iter().zip(&archives) {
        bench.compare(name, archive, args.runs)?;
    }
    Ok(())
}

struct ImageBench {
    load_binary: PathBuf,
    docker: DockerDaemon,
    registry: LocalRegistry,
    work_dir: TempDir,
}

impl ImageBench {
    fn compare(&self, name: &str, archive: &Path, runs: usize) -> Result<()> {
        let archive = archive.display().to_string();
        let loaded = self.docker.run_cli(&["load", "--quiet", "--input", &archive])?;
        let local = loaded.trim().rsplit_once(' ').context("docker load names no image")?.1;
        let remote = format!("{}/{name}:1", self.registry.address);
        self.docker.run_cli(&["tag", local, &remote])?;
        self.docker.run_cli(&["push", "--quiet", &remote])?;
        let operations = [
            ("load", archive.as_str(), ["load", "--quiet", "--input", &archive]),
            ("pull", remote.as_str(), ["pull", "--quiet", "--disable-content-trust", &remote]),
        ];
        for (operation, source, docker_args) in operations {
            let (mut our_times, mut docker_times, mut memory) = (Vec::new(), Vec::new(), 0);
            for _ in 0..runs {
                let (elapsed, used_kib) = self.measure_own_store(source)?;
                our_times.push(elapsed);
                memory = memory.max(used_kib);
                self.docker.run_cli(&["system", "prune", "--all", "--force"])?;
                docker_times.push(time_with_sync(|| self.docker.run_cli(&docker_args).map(drop))?);
            }
            let (our_time, docker_time) =
                (median_duration(our_times), median_duration(docker_times));
            println!(
                "| {name} | {operation} | {} | {} MiB | {} | {:.1} |",
                format_duration(our_time),
                memory / 1024,
                format_duration(docker_time),
                docker_time.as_secs_f64() / our_time.as_secs_f64()
            );
        }
        Ok(())
    }

    /// Loads or pulls an image into an empty store. Returns the elapsed time and the memory usage in KiB.
    fn measure_own_store(&self, source: &str) -> Result<(Duration, u64)> {
        let store = self.work_dir.path().join("store");
        if store.exists() {
            fs::remove_dir_all(&store)?;
        }
        let mut memory = String::new();
        let elapsed = time_with_sync(|| {
            memory = capture_stdout(Command::new(&self.load_binary).arg(&store).arg(source))?;
            Ok(())
        })?;
        let memory = memory
            .split_whitespace()
            .next()
            .context("the loader printed no memory usage")?
            .parse()?;
        Ok((elapsed, memory))
    }
}

/// Returns the time that `work` takes, including the `sync` that flushes its writes to disk.
fn time_with_sync(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    nix::unistd::sync();
    let started = Instant::now();
    work()?;
    nix::unistd::sync();
    Ok(started.elapsed())
}

fn median_duration(mut times: Vec<Duration>) -> Duration {
    times.sort();
    median(&times).unwrap_or_default()
}

fn capture_stdout(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A daemon process that is terminated on drop.
struct DaemonProcess(Child);

impl DaemonProcess {
    fn start(command: &mut Command, is_ready: impl Fn() -> bool) -> Result<Self> {
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut daemon = Self(child.with_context(|| format!("starting {command:?}"))?);
        let deadline = Instant::now() + START_TIMEOUT;
        while !is_ready() {
            if let Some(status) = daemon.0.try_wait()? {
                bail!("{command:?} exited during start-up ({status})");
            }
            ensure!(Instant::now() < deadline, "{command:?} did not become ready");
            thread::sleep(Duration::from_millis(50));
        }
        Ok(daemon)
    }
}

impl Drop for DaemonProcess {
    fn drop(&mut self) {
        // Use SIGTERM instead of SIGKILL, so that dockerd stops its own containerd.
        let pid = nix::unistd::Pid::from_raw(self.0.id().cast_signed());
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

struct DockerDaemon {
    _daemon: DaemonProcess,
    host: String,
}

impl DockerDaemon {
    fn start(work_dir: &Path) -> Result<Self> {
        let path_of = |name: &str| work_dir.join(name).display().to_string();
        let host = format!("unix://{}", path_of("docker.sock"));
        let mut dockerd = Command::new("dockerd");
        dockerd.args(["--host", &host, "--data-root", &path_of("docker")]);
        dockerd.args(["--exec-root", &path_of("docker-run"), "--pidfile", &path_of("docker.pid")]);
        dockerd.args(["--bridge", "none", "--iptables=false", "--ip-forward=false"]);
        let is_ready =
            || capture_stdout(Command::new("docker").args(["--host", &host, "info"])).is_ok();
        Ok(Self { _daemon: DaemonProcess::start(&mut dockerd, is_ready)?, host: host.clone() })
    }

    fn run_cli(&self, args: &[&str]) -> Result<String> {
        capture_stdout(Command::new("docker").args(["--host", &self.host]).args(args))
    }
}

struct LocalRegistry {
    _daemon: DaemonProcess,
    address: String,
}

impl LocalRegistry {
    fn start(work_dir: &Path) -> Result<Self> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let config = work_dir.join("registry.yml");
        let data = work_dir.join("registry").display().to_string();
        fs::write(
            &config,
            format!(
                "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {data}\nhttp:\n  addr: {address}\n"
            ),
        )?;
        let mut registry = Command::new(cluster_test_programs::require("docker-registry"));
        let is_ready = || TcpStream::connect(&address).is_ok();
        let daemon = DaemonProcess::start(registry.arg("serve").arg(config), is_ready)?;
        Ok(Self { _daemon: daemon, address })
    }
}
