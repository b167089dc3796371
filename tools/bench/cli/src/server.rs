//! `cargo xtask bench server`: measures one server that is both manager and worker: its idle cost, a deploy, and the
//! start of 200 containers. With `--peer-bin-dir`, each run measures another build in turn.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_lab::LabOptions;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::{image, interrupt, setup};

use super::idle::{cpu_time_with_children, memory_kib};
use super::network::with_cluster;
use super::report::median_f64;

const LAB_NAME: &str = "bench-server";
const CONTAINER_COUNT: usize = 200;
/// Time for the work that follows a deploy, such as removing the old tasks.
const PAUSE: Duration = Duration::from_secs(3);
const COMPOSE: &str = "\
services:
  app:
    image: IMAGE
    x-routes: ['app.test,port=80,tls=off']
    healthcheck: {test: [CMD, /web, check], start_interval: 100ms}
    deploy: {replicas: 3, update_config: {UPDATE_CONFIG}}
";

/// The rows of the table, in the order of the values that [`measure`] returns.
const ROWS: [&str; 6] = [
    "idle, with one route: CPU, % of a core",
    "idle: PSS, MiB",
    "idle: anonymous memory, MiB",
    "`stack deploy` of a new image, three replicas with a health check, s",
    "the same with `monitor: 1s` and `--settle 1s`, s",
    "200 containers, until all run, s",
];

#[derive(clap::Args)]
pub struct ServerBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Also measure the binaries of another build in this directory.
    #[arg(long)]
    peer_bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Duration of each idle measurement. The slowest periodic work repeats once a minute.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    idle_seconds: u64,
}

pub fn run(args: &ServerBenchArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB])?;
    let mut bin_dirs =
        vec![LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?];
    if let Some(peer_dir) = &args.peer_bin_dir {
        bin_dirs.push(peer_dir.canonicalize().context("opening --peer-bin-dir")?);
    }
    let archive = image::build()?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let mut samples = vec![Vec::new(); bin_dirs.len()];
    for _ in 0..args.runs {
        for (bin_dir, samples) in bin_dirs.iter().zip(&mut samples) {
            let options =
                LabOptions { managers: 1, workers: 1, ..LabOptions::new(LAB_NAME, bin_dir) };
            with_cluster(&options, |cluster| {
                let values = measure(cluster, &archive, Duration::from_secs(args.idle_seconds))?;
                eprintln!("    {}: {values:.2?}", bin_dir.display());
                samples.push(values);
                Ok(())
            })?;
        }
    }
    match args.peer_bin_dir {
        Some(_) => println!("| What | Result | Peer | Ratio |\n| --- | --- | --- | --- |"),
        None => println!("| What | Result |\n| --- | --- |"),
    }
    for (index, row) in ROWS.iter().enumerate() {
        let median = |runs: &Vec<[f64; ROWS.len()]>| median_f64(runs.iter().map(|run| run[index]));
        match samples.iter().map(median).collect::<Vec<_>>()[..] {
            [here, peer] => println!("| {row} | {here:.2} | {peer:.2} | {:.2} |", here / peer),
            [here] => println!("| {row} | {here:.2} |"),
            _ => {}
        }
    }
    Ok(())
}

fn measure(cluster: &LabCluster, archive: &Path, idle_time: Duration) -> Result<[f64; ROWS.len()]> {
    cluster.lab.load_image(archive)?;
    deploy(cluster, "web:1", "", "0s")?;
    sleep(PAUSE);
    let [cpu, pss, anonymous] = measure_idle(cluster, idle_time)?;
    let default_deploy = deploy(cluster, "web:2", "", "5s")?;
    sleep(PAUSE);
    let short_deploy = deploy(cluster, "web:1", "monitor: 1s", "1s")?;
    cluster.ctl(&["stack", "rm", "shop"])?;
    cluster.ctl(&["service", "create", "--name", "many", "--publish", "8080:80", "web:1"])?;
    sleep(PAUSE);
    let started = Instant::now();
    cluster.ctl(&["service", "scale", "--settle=0s", &format!("many={}", CONTAINER_COUNT + 1)])?;
    Ok([cpu, pss, anonymous, default_deploy, short_deploy, started.elapsed().as_secs_f64()])
}

/// Deploys the stack, and returns the duration of the command in seconds.
fn deploy(cluster: &LabCluster, image: &str, update_config: &str, settle: &str) -> Result<f64> {
    let file = cluster.lab.dir().join("compose.yaml");
    fs::write(&file, COMPOSE.replace("IMAGE", image).replace("UPDATE_CONFIG", update_config))?;
    let started = Instant::now();
    cluster.ctl(&["stack", "deploy", "--settle", settle, "shop", "-c", &file.to_string_lossy()])?;
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the CPU usage in percent, and the PSS and the anonymous memory in MiB. These are the sums of the manager, the
/// worker, and its traffic and ingress processes. The shims, of which each container has one, are left out.
fn measure_idle(cluster: &LabCluster, duration: Duration) -> Result<[f64; 3]> {
    let mut pids = Vec::new();
    for node in cluster.lab.status()? {
        let processes = cluster.lab.processes(&node.name)?.into_iter();
        let daemons = processes.filter(|process| {
            let program = process.argv.first().and_then(|path| path.rsplit('/').next());
            matches!(program, Some("cluster-manager" | "cluster-worker"))
        });
        pids.extend(daemons.map(|process| process.pid));
    }
    ensure!(pids.len() == 4, "expected four processes, but found {pids:?}");
    let cpu_time = || pids.iter().map(|pid| cpu_time_with_children(*pid)).sum::<Option<Duration>>();
    let memory = |field| pids.iter().map(|pid| memory_kib(*pid, field)).sum::<Option<u64>>();
    let usage = || {
        let before = cpu_time()?;
        sleep(duration);
        let percent = 100.0 * (cpu_time()? - before).div_duration_f64(duration);
        Some([percent, memory("Pss:")? as f64 / 1024.0, memory("Pss_Anon:")? as f64 / 1024.0])
    };
    usage().context("a process has exited")
}
