//! `cargo xtask bench lists`: the cost of lists, deploys and an idle leader in a cluster with many services.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster_lab::LabOptions;
use xtask::cluster::{BuildProfile, LabCluster};
use xtask::{interrupt, setup};

use super::idle::{TICKS_PER_SECOND, cpu_ticks};
use super::network;

const LAB_NAME: &str = "bench-lists";
const RUNS: u32 = 10;
/// One deploy changes at most 1,000 services.
const STACK_SIZE: u64 = 1000;
/// Wait before measuring idle usage, because the leader still issues certificates after a deploy has returned.
const SETTLE_TIME: Duration = Duration::from_secs(15);
pub(super) const LIST_COMMANDS: [&str; 7] =
    ["service ls", "secret ls", "volume ls", "route ls", "network ls", "stack ls", "cluster info"];
pub(super) const DEPLOY_COMMAND: &str = "stack deploy --detach --resolve-image=never";

#[derive(clap::Args)]
pub(super) struct ListBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// The number of services, in stacks of 1,000. Each has no replicas, a route, a secret and a volume.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u64).range(1..=5000))]
    services: u64,
    /// How long the idle leader is measured, with and without an alert target.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
}

pub(super) fn run(args: &ListBenchArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB])?;
    let bin_dir = LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?;
    let options = LabOptions { managers: 1, workers: 1, ..LabOptions::new(LAB_NAME, bin_dir) };
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    network::with_cluster(&options, |cluster| measure(cluster, args))
}

/// Writes the Compose file of the stack `many`, with a service for each of `numbers`, and returns its path.
pub(super) fn write_stack(directory: &Path, numbers: Range<u64>) -> Result<PathBuf> {
    let [mut services, mut secrets, mut volumes] = [const { String::new() }; 3];
    for name in numbers.map(|number| format!("app{number:04}")) {
        services += &format!(
            "  {name}: {{image: 'web:1', deploy: {{replicas: 0}}, secrets: [{name}], volumes: ['{name}:/data'], \
             x-routes: ['{name}.test,port=80,tls=internal']}}\n"
        );
        secrets += &format!("  {name}: {{file: secret}}\n");
        volumes += &format!("  {name}: {{}}\n");
    }
    let path = directory.join("compose.yaml");
    let text = format!("name: many\nservices:\n{services}secrets:\n{secrets}volumes:\n{volumes}");
    fs::write(directory.join("secret"), "content").context("writing the secret")?;
    fs::write(&path, text).context("writing the Compose file")?;
    Ok(path)
}

fn measure(cluster: &LabCluster, args: &ListBenchArgs) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let processes = cluster.lab.processes("manager-1")?;
    let manager = processes
        .iter()
        .find(|process| process.name == "cluster-manager")
        .context("no manager is running")?;
    let cpu_seconds = || {
        anyhow::Ok(
            cpu_ticks(manager.pid).context("the manager has exited")? as f64 / TICKS_PER_SECOND,
        )
    };
    let time_command = |command: &str, flags: &[&str], runs: u32| {
        let argv: Vec<&str> = command.split(' ').chain(flags.iter().copied()).collect();
        let name = argv[..2].join(" ");
        let (started, before) = (Instant::now(), cpu_seconds()?);
        (0..runs).try_for_each(|_| cluster.ctl(&argv).map(drop))?;
        let (elapsed, cpu) =
            (started.elapsed() / runs, (cpu_seconds()? - before) / f64::from(runs));
        println!("| `{name}` | {} ms | {:.0} ms |", elapsed.as_millis(), cpu * 1000.0);
        anyhow::Ok(())
    };
    let measure_idle = |label: &str| {
        thread::sleep(SETTLE_TIME);
        let (started, before) = (Instant::now(), cpu_seconds()?);
        thread::sleep(Duration::from_secs(args.seconds));
        let percent = 100.0 * (cpu_seconds()? - before) / started.elapsed().as_secs_f64();
        println!("| idle leader {label} an alert target | | {percent:.1} % of a core |");
        anyhow::Ok(())
    };
    println!("| {} services | elapsed | CPU of the manager |\n| --- | --- | --- |", args.services);
    for first in (0..args.services).step_by(STACK_SIZE as usize) {
        let file = write_stack(directory.path(), first..args.services.min(first + STACK_SIZE))?;
        let flags = ["-c", &file.display().to_string(), &format!("from{first}")];
        time_command(DEPLOY_COMMAND, &flags, 1)?;
        time_command("stack diff", &flags, RUNS)?;
    }
    measure_idle("without")?;
    LIST_COMMANDS.iter().try_for_each(|list| time_command(list, &[], RUNS))?;
    // This is the loopback address of the manager's own namespace in the lab.
    cluster.ctl(&["alert", "create", "bench", "--webhook", "http://127.0.0.1:9"])?;
    measure_idle("with")
}
