//! `cargo xtask bench wake`: measures how much longer than its program's start the first request to a sleeping service
//! takes.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster_lab::LabOptions;
use xtask::cluster::{BuildProfile, LabCluster, http_get_with_timeout};
use xtask::{image, interrupt, setup};

use super::network::with_cluster;
use super::report::median_f64;
use super::scenarios::wait_until;

const LAB_NAME: &str = "bench-wake";
/// The time after which the program listens. It is no multiple of a polling interval.
const PROGRAM_START: Duration = Duration::from_millis(530);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The name, the row and the further options of each service.
const SERVICES: [(&str, &str, &[&str]); 2] = [
    ("plain", "without a health check", &[]),
    ("checked", "with a health check command", &[r#"--health-cmd=["/web", "check"]"#]),
];

#[derive(clap::Args)]
pub struct WakeBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

pub fn run(args: &WakeBenchArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB])?;
    let bin_dir = LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?;
    let archive = image::build()?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    with_cluster(&LabOptions::new(LAB_NAME, &bin_dir), |cluster| {
        cluster.lab.load_image(&archive)?;
        for (name, _, options) in SERVICES {
            let route = format!("--route=web/{name},strip,port=80,tls=off");
            let delay = format!("--env=START_DELAY_MS={}", PROGRAM_START.as_millis());
            let create = [
                "service",
                "create",
                "--name",
                name,
                &route,
                &delay,
                "--replicas=0..1",
                "--sleep-after=10s",
            ];
            cluster.ctl(&[&create[..], options, &["web:1"]].concat())?;
        }
        let mut samples = [Vec::new(), Vec::new()];
        for (_, worker) in cluster.workers()?.iter().cycle().take(args.runs as usize) {
            for ((name, ..), samples) in SERVICES.iter().zip(&mut samples) {
                samples.push(measure(cluster, name, SocketAddr::new(*worker, 80))?);
            }
        }
        println!(
            "| first request, beyond the program's start | median | range |\n| --- | --- | --- |"
        );
        for ((_, row, _), mut samples) in SERVICES.into_iter().zip(samples) {
            samples.sort_by(f64::total_cmp);
            let (median, lowest, highest) =
                (median_f64(samples.iter().copied()), samples[0], samples[samples.len() - 1]);
            println!("| {row} | {median:.2} s | {lowest:.2} to {highest:.2} s |");
        }
        Ok(())
    })
}

/// Waits until the service has stopped, and returns the duration of a request without the program's start, in seconds.
fn measure(cluster: &LabCluster, service: &str, worker: SocketAddr) -> Result<f64> {
    wait_until("the service's sleep", || {
        std::thread::sleep(Duration::from_millis(500));
        let states = cluster.ctl(&["service", "ps", "--format={{.CurrentState}}", service])?;
        Ok(states.lines().all(|state| state.starts_with("Shutdown")))
    })?;
    let path = format!("/{service}");
    let elapsed = cluster.lab.in_netns("client", move || {
        let started = Instant::now();
        http_get_with_timeout(worker, &path, REQUEST_TIMEOUT).map(|_| started.elapsed())
    })?;
    Ok(elapsed.context("waking the service")?.saturating_sub(PROGRAM_START).as_secs_f64())
}
