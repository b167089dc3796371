//! `cargo xtask vm-lab bench`: measures the CPU time of a route to a task on another worker, as a multiple of that for a local task.
//!
//! The machines have WireGuard in their kernels, which is the default path. Its encryption runs in kernel threads, so the
//! measurement covers both workers as a whole, and subtracts only the tasks' own processes.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_vmlab::VmLab;
use xtask::{image, setup};

use super::super::provision;
use super::{DrillContext, reset};

const RUNS: usize = 5;
const ENTRY_WORKER: &str = "worker-1";
const OTHER_WORKER: &str = "worker-2";
/// The name of each service and its title. The first one is the reference.
const PATHS: [(&str, &str); 4] = [
    ("local", "on the same worker"),
    ("encrypted", "through WireGuard, the default"),
    ("relayed", "through the relay"),
    ("unencrypted", "through an unencrypted network"),
];
/// The number of requests, of clients, and of the bytes in a response.
const LOADS: [(u32, u32, u32); 2] = [(2000, 16, 1 << 10), (2, 2, 10 << 20)];
/// Prints the clock ticks that a machine has spent outside its tasks.
const READ_TICKS: &str = r#"cat /proc/stat $(pgrep -x web | sed 's|.*|/proc/&/stat|') | awk '
    $1 == "cpu" { ticks += $2 + $3 + $4 + $7 + $8 } $2 == "(web)" { ticks -= $14 + $15 } END { print ticks }'"#;

pub fn run(dir: &Path) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::HTTP])?;
    let lab = VmLab::open(dir)?;
    let drill = DrillContext { lab: &lab, upgrade_dir: None, timeout_factor: 1 };
    ensure!(drill.workers().len() >= 2, "the benchmark needs at least two workers");
    provision::ctl_output(&lab, &["image", "load", &image::build()?.to_string_lossy()])?;
    reset::cluster(&drill)?;
    create_services(&drill)?;
    let earlier_fallbacks = count_fallbacks(&drill)?;
    // Ingress keeps its connections to the tasks. They are opened one by one, because many at once would time out under emulation.
    for clients in 1..=LOADS[0].1 {
        PATHS
            .iter()
            .try_for_each(|(name, _)| send_requests(&drill, name, (clients * 4, clients, 1)))?;
    }
    // The ratios of each path and load, one for each run.
    let mut ratios = PATHS.map(|_| LOADS.map(|_| Vec::new()));
    for run in 1..=RUNS {
        eprintln!("    run {run} of {RUNS}");
        for (index, load) in LOADS.into_iter().enumerate() {
            let local_ticks = measure_ticks(&drill, PATHS[0].0, load)?;
            for ((service, _), ratios) in PATHS.iter().zip(&mut ratios).skip(1) {
                ratios[index].push(measure_ticks(&drill, service, load)? / local_ticks);
            }
        }
    }
    println!("| task on another node : local task | CPU of a request | CPU of a download |");
    println!("| --- | --- | --- |");
    for ((_, title), ratios) in PATHS.into_iter().zip(ratios).skip(1) {
        let cells = ratios.map(|mut ratios| {
            ratios.sort_by(f64::total_cmp);
            format!("{:.2} ({:.2} to {:.2})", ratios[RUNS / 2], ratios[0], ratios[RUNS - 1])
        });
        println!("| {title} | {} |", cells.join(" | "));
    }
    let fallbacks = count_fallbacks(&drill)? - earlier_fallbacks;
    ensure!(
        fallbacks == 0,
        "the table is wrong, because {fallbacks} connections fell back to the relay"
    );
    Ok(())
}

fn create_services(drill: &DrillContext<'_>) -> Result<()> {
    drill.ctl("network create local")?;
    drill.ctl("network create encrypted")?;
    drill.ctl("network create --encrypted=false relayed")?;
    drill.ctl(
        "network create --encrypted=false --label cluster.unencrypted-routes=true unencrypted",
    )?;
    for (name, _) in PATHS {
        let worker = if name == PATHS[0].0 { ENTRY_WORKER } else { OTHER_WORKER };
        let options = format!(
            "--network {name} --route {name}.internal --constraint node.hostname=={worker}"
        );
        drill.create_service(name, &options)?;
    }
    PATHS.iter().try_for_each(|(name, _)| {
        drill.retry("the first response", || send_requests(drill, name, (1, 1, 1)))
    })
}

/// Returns the number of connections that were relayed because an attempt through the task's network failed.
fn count_fallbacks(drill: &DrillContext<'_>) -> Result<u64> {
    let metrics = drill.shell(ENTRY_WORKER, "cluster-worker metrics")?;
    let name = r#"cluster_mesh_bypass_connections_total{result="failed"} "#;
    let count = metrics.lines().find_map(|line| line.strip_prefix(name));
    Ok(count.with_context(|| format!("the worker has no metric {name}"))?.parse()?)
}

fn measure_ticks(drill: &DrillContext<'_>, service: &str, load: (u32, u32, u32)) -> Result<f64> {
    let read = |worker| anyhow::Ok(drill.shell(worker, READ_TICKS)?.parse::<f64>()?);
    let before = read(ENTRY_WORKER)? + read(OTHER_WORKER)?;
    send_requests(drill, service, load)?;
    Ok(read(ENTRY_WORKER)? + read(OTHER_WORKER)? - before)
}

fn send_requests(drill: &DrillContext<'_>, service: &str, load: (u32, u32, u32)) -> Result<()> {
    let (requests, clients, bytes) = load;
    let entry = drill.workers().into_iter().find(|worker| worker.name() == ENTRY_WORKER);
    let mut h2load = drill.lab.command(Path::new("timeout"));
    h2load.args(["300", "h2load", "--h1"]).args([
        format!("--requests={requests}"),
        format!("--clients={clients}"),
        format!("--connect-to={}:443", entry.context("the entry worker is missing")?.address()),
        format!("https://{service}.internal/bytes?count={bytes}"),
    ]);
    let output = h2load.output().context("running h2load")?;
    let summary = String::from_utf8_lossy(&output.stdout);
    ensure!(summary.contains(&format!(" {requests} 2xx")), "some requests failed: {summary}");
    Ok(())
}
