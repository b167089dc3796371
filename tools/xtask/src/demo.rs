//! `cargo xtask demo`: a narrated demonstration of self-healing, on real processes and containers.
//!
//! The demo starts three managers, three workers, and two replicas of a web app from a registry on port 80. Then it
//! kills a container, powers off a worker and powers off the leader, and measures the time of each recovery. With
//! `--software`, it then runs third-party software on the remaining nodes. Finally it removes the lab and checks that
//! nothing is left behind.

mod software;

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_lab::{Lab, LabOptions};
use cluster_registries::{ImageCatalog, MockRegistry, RegistrySockets};
use nix::fcntl::{Flock, FlockArg};

use crate::cargo;
use crate::cluster::{BuildProfile, LabCluster, WebReplica, kill_process};
use crate::image;
use crate::images;
use crate::interrupt;
use crate::phases::PhaseTimer;
use crate::setup;

const LAB_NAME: &str = "demo";
const LOCK_FILE: &str = "/run/cluster-demo.lock";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of each worker's in-memory disk. Only written data uses memory.
const WORKER_DISK_BYTES: u64 = 4 << 30;
/// The registry listens on the lab's client, where the workers can reach it.
const REGISTRY_ADDRESS: &str = "10.77.0.2:5000";

#[derive(clap::Args)]
pub struct DemoArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Use a release build, which takes longer to compile but runs faster.
    #[arg(long, conflicts_with = "bin_dir")]
    release: bool,
    /// Also build images of nginx, PostgreSQL and a Python application, and run them on the cluster.
    #[arg(long)]
    software: bool,
    /// Leave the lab running at the end; `clusterctl lab down --name demo` removes it.
    #[arg(long)]
    keep: bool,
}

/// Takes the lock that prevents concurrent demos, because each demo replaces the lab of the previous one.
fn acquire_lock() -> Result<Flock<File>> {
    let file = File::create(LOCK_FILE).with_context(|| format!("creating {LOCK_FILE}"))?;
    let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock);
    lock.ok().context("another demo is running on this machine; wait until it ends")
}

pub fn run(args: &DemoArgs) -> Result<()> {
    let mut phases = PhaseTimer::new();
    phases.run("set-up", || setup::ensure_root_and_tools(&[setup::LAB]))?;
    let profile = if args.release { BuildProfile::Release } else { BuildProfile::Debug };
    let bin_dir =
        phases.run("build", || LabCluster::build_binaries(args.bin_dir.as_deref(), profile))?;
    let archive = phases.run("image", image::build)?;
    let build_images = || phases.run("images of software", || images::build(software::IMAGES));
    let software_archives = args.software.then(build_images).transpose()?;

    let _lock = acquire_lock()?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let started = Instant::now();
    print_heading(
        "A cluster on this machine: three managers, three workers, each a host of its own.",
    );
    let mut options = LabOptions::new(LAB_NAME, &bin_dir);
    // Images have thousands of files, and removing them from a real disk can take a minute.
    options.worker_disk_bytes = Some(WORKER_DISK_BYTES);
    options.worker_args.extend(["--insecure-registry".into(), REGISTRY_ADDRESS.into()]);
    Lab::remove_in(&options.labs_dir, LAB_NAME).context("removing an earlier lab")?;
    let cluster = LabCluster::with_options(&options)?;
    print_result(started.elapsed(), "all six are ready");
    let result = run_scenario(&cluster).and_then(|()| {
        software_archives.map_or(Ok(()), |archives| software::run_scenario(&cluster, &archives))
    });
    if result.is_err() {
        let dir = cargo::metadata()?.target_directory.join("demo-logs");
        cluster.save_logs(&dir)?;
        eprintln!("the nodes' logs are in {}", dir.display());
    }
    if args.keep && result.is_ok() {
        // The registry stops when this process exits, so the workers need their own copy of the image.
        cluster.lab.load_image(&archive).context("loading the image")?;
        println!("\nThe lab is still up: `clusterctl lab status --name {LAB_NAME}`.");
        let (clusterctl, context) = (&cluster.ctl, cluster.lab.context_file());
        println!(
            "Open its console with:\n\n    '{}' --context-file '{}' console",
            clusterctl.display(),
            context.display()
        );
        return Ok(());
    }
    print_heading("Everything is removed again.");
    let step_started = Instant::now();
    let removed = cluster.down();
    result?;
    removed?;
    print_result(step_started.elapsed(), "no process, namespace, mount or cgroup is left behind");
    println!("\nThe story took {:.1} s.", started.elapsed().as_secs_f64());
    if !args.software {
        println!(
            "`cargo xtask demo --software` also runs nginx, PostgreSQL and a Python application."
        );
    }
    Ok(())
}

fn run_scenario(cluster: &LabCluster) -> Result<()> {
    let _registry = start_registry(cluster)?;
    let replicas = create_service(cluster)?;
    let replicas = kill_container(cluster, &replicas)?;
    let replicas = kill_worker(cluster, &replicas)?;
    kill_leader(cluster, &replicas)
}

/// Starts a registry that behaves like Docker Hub, with separate token and storage endpoints.
fn start_registry(cluster: &LabCluster) -> Result<MockRegistry> {
    let archive = cluster_demo_image::archive().context("the demo image is missing")?;
    let images = ImageCatalog::from_archive(archive).context("reading the demo image")?;
    let address: SocketAddr = REGISTRY_ADDRESS.parse()?;
    let sockets = cluster.lab.in_netns("client", move || RegistrySockets::bind(address))?;
    Ok(MockRegistry::serve("hub", images, sockets.context("opening the registry")?))
}

/// Creates a service with two replicas that are reachable through every worker.
fn create_service(cluster: &LabCluster) -> Result<Vec<WebReplica>> {
    print_heading(
        "Two replicas of a web app from a registry, published on port 80 of every worker:",
    );
    let image = format!("{REGISTRY_ADDRESS}/library/web:1");
    let create =
        ["service", "create", "--name", "web", "--replicas", "2", "--publish", "80:80", &image];
    print_command(&create.join(" "));
    let step_started = Instant::now();
    let id = cluster.ctl(&create)?;
    print_result(step_started.elapsed(), &format!("pulled, and both run; service {}", id.trim()));
    print_command("service ps web");
    print!("{}", indent(&cluster.ctl(&["service", "ps", "web"])?));

    print_heading("A visitor asks every worker; each knows the way to every replica:");
    let (replicas, _) = cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() == 2)?;
    for (worker, replica) in cluster.request_each_worker()? {
        println!("    http://{worker}/ is answered by slot {} on {}", replica.slot, replica.node);
    }
    Ok(replicas)
}

fn kill_container(cluster: &LabCluster, replicas: &[WebReplica]) -> Result<Vec<WebReplica>> {
    let victim = &replicas[0];
    let process = cluster.web_process(&victim.node)?;
    print_heading(&format!(
        "kill -9 to the web server of slot {} on {} (process {}):",
        victim.slot, victim.node, process.pid
    ));
    let step_started = Instant::now();
    kill_process(process.pid)?;
    let replicas =
        wait_for_two_replicas(cluster, |replica, victim| replica.task != victim, &victim.task)?;
    print_result(step_started.elapsed(), &describe_replacement(&replicas, &victim.slot));
    Ok(replicas)
}

fn kill_worker(cluster: &LabCluster, replicas: &[WebReplica]) -> Result<Vec<WebReplica>> {
    let victim = replicas[0].node.clone();
    print_heading(&format!("{victim} loses power, with a replica on it; nobody is told:"));
    print_command(&format!("lab kill {victim}"));
    let step_started = Instant::now();
    cluster.lab.kill(&victim)?;
    let replicas =
        wait_for_two_replicas(cluster, |replica, victim| replica.node != victim, &victim)?;
    print_result(
        step_started.elapsed(),
        &format!("two replicas answer again, on {} and {}", replicas[0].node, replicas[1].node),
    );
    print_command("node ls");
    print!("{}", indent(&cluster.ctl(&["node", "ls"])?));
    Ok(replicas)
}

fn kill_leader(cluster: &LabCluster, before: &[WebReplica]) -> Result<()> {
    let leader = cluster.leader()?;
    print_heading(&format!(
        "{leader}, the leader, loses power; the next change is asked for at once:"
    ));
    print_command(&format!("lab kill {leader}"));
    let step_started = Instant::now();
    cluster.lab.kill(&leader)?;
    print_command("service scale --detach web=3");
    loop {
        match cluster.ctl(&["service", "scale", "--detach", "web=3"]) {
            Ok(_) => break,
            Err(error) => {
                ensure!(
                    step_started.elapsed() < WAIT_TIMEOUT,
                    "no write within {WAIT_TIMEOUT:?}: {error:#}"
                )
            }
        }
    }
    print_result(step_started.elapsed(), "the change is accepted and durable");
    let (after, elapsed) = cluster.wait_for_replicas(WAIT_TIMEOUT, |seen| seen.len() >= 3)?;
    print_result(elapsed, &format!("{} leads now; a third replica answers", cluster.leader()?));
    let untouched = before.iter().all(|old| after.iter().any(|new| new.task == old.task));
    ensure!(
        untouched,
        "a replica was replaced because the leader died: {before:?} became {after:?}"
    );
    println!("    the two replicas from before were not touched");
    Ok(())
}

/// Waits until two replicas respond that `is_unaffected` accepts, and returns only the accepted replicas.
fn wait_for_two_replicas(
    cluster: &LabCluster,
    is_unaffected: fn(&WebReplica, &str) -> bool,
    victim: &str,
) -> Result<Vec<WebReplica>> {
    let victim = victim.to_owned();
    let victim_copy = victim.clone();
    let (replicas, _) = cluster.wait_for_replicas(WAIT_TIMEOUT, move |seen| {
        seen.values().filter(|replica| is_unaffected(replica, &victim_copy)).count() >= 2
    })?;
    Ok(replicas.into_iter().filter(|replica| is_unaffected(replica, &victim)).collect())
}

fn describe_replacement(replicas: &[WebReplica], slot: &str) -> String {
    let successor = replicas.iter().find(|replica| replica.slot == slot);
    successor.map_or_else(
        || "two replicas answer again".to_owned(),
        |replica| format!("slot {slot} answers again, as a new task on {}", replica.node),
    )
}

fn print_heading(line: &str) {
    println!("\n{line}");
}

fn print_command(line: &str) {
    println!("  $ clusterctl {line}");
}

fn print_result(elapsed: Duration, line: &str) {
    println!("    after {:>5.2} s: {line}", elapsed.as_secs_f64());
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("    {line}\n")).collect()
}
