//! Measures how long `stack deploy` of a routed service takes beside the builder, with default settings.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use xtask::buildah::{Buildah, write_script};
use xtask::cluster::{LabCluster, http_get};

use super::{deploy, median_of, write_random};
use crate::report::format_duration;

const COMPOSE: &str = "name: site
services: {web: {build: context, stop_signal: SIGKILL, x-routes: ['web,port=80,tls=off']}}
";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Prints the rows for an image of this size, of which each release changes one small file.
pub(super) fn measure(
    cluster: &LabCluster,
    bin_dir: &Path,
    project: &Path,
    builder: &Buildah,
    (megabytes, runs): (u64, u32),
) -> Result<()> {
    fs::write(project.join("compose.yaml"), COMPOSE)?;
    write_random(&project.join("context/base"), megabytes)?;
    write_random(&project.join("context/app"), 0)?;
    // The script records the start and the end of each build as the times of two files.
    let [script, start_mark, end_mark] =
        ["buildah-timed", "build-start", "build-end"].map(|name| project.join(name));
    let [program, start, end] =
        [&builder.program, &start_mark, &end_mark].map(|path| path.display());
    write_script(
        &script,
        &format!(
            "[ \"$1\" = build ] || exec '{program}' \"$@\"\ntouch '{start}' && '{program}' \"$@\" && touch '{end}'"
        ),
    )?;
    let time_of = |mark: &Path| fs::metadata(mark)?.modified();
    let run_deploy = || deploy(cluster, bin_dir, project, &script);
    run_deploy()?;
    let (mut until_served, mut unchanged) = (Vec::new(), Vec::new());
    for run in 0..runs {
        let page = format!("release {run}");
        fs::write(project.join("context/index.html"), &page)?;
        let served_at = thread::scope(|scope| {
            let deploy = scope.spawn(run_deploy);
            let served_at = wait_for_page(cluster, page);
            deploy.join().expect("the deploy does not panic").and(served_at)
        })?;
        until_served.push(served_at.duration_since(time_of(&end_mark)?)?);
        let started = Instant::now();
        run_deploy()?;
        unchanged
            .push(started.elapsed() - time_of(&end_mark)?.duration_since(time_of(&start_mark)?)?);
    }
    let [until_served, unchanged] =
        [until_served, unchanged].map(|times| format_duration(median_of(times)));
    println!("| from the end of a build until it serves, {megabytes} MB image | {until_served} |");
    println!("| an unchanged deploy without its build, {megabytes} MB image | {unchanged} |");
    Ok(())
}

/// Returns the time of the first response with this page.
fn wait_for_page(cluster: &LabCluster, page: String) -> Result<SystemTime> {
    let (_, worker) = cluster.workers()?.into_iter().next().context("the lab has no worker")?;
    cluster.lab.in_netns("client", move || {
        let started = Instant::now();
        while started.elapsed() < SERVE_TIMEOUT {
            if http_get(SocketAddr::new(worker, 80), "/").is_ok_and(|body| body == page) {
                return Ok(SystemTime::now());
            }
            thread::sleep(POLL_INTERVAL);
        }
        bail!("the new version did not serve")
    })?
}
