//! `cargo xtask bench deploys`: measures the upload of a rebuilt image, a failover while the registry is down, the time
//! until a release serves, and `image load`. The layers are random bytes, so compression does not improve the results.

mod releases;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_lab::{Lab, LabOptions};
use cluster_registries::{ImageCatalog, MockRegistry, RegistrySockets};
use xtask::buildah::Buildah;
use xtask::cluster::{BuildProfile, LabCluster, http_get};
use xtask::{images, interrupt, setup};

use super::report::{format_duration, median};
use super::scenarios::wait_until;

const LAB_NAMES: [&str; 2] = ["bench-deploys", "bench-peer"];
const WORKERS: usize = 3;
/// An address of the lab's client.
pub(super) const REGISTRY: &str = "10.77.0.2:5000";
const MEGABYTE: u64 = 1_000_000;
const DOCKERFILE: &str = r#"FROM scratch
COPY busybox /busybox
COPY base /base
COPY app /app
COPY index.html /www/index.html
CMD ["/busybox", "httpd", "-f", "-p", "80", "-h", "/www"]
"#;

#[derive(clap::Args)]
pub struct DeployBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Compare `image load` with the binaries of another release in this directory.
    #[arg(long)]
    peer_bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

pub fn run(args: &DeployBenchArgs) -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB, setup::BASIC])?;
    let bin_dir = LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?;
    interrupt::remove_labs_on_signal(&LAB_NAMES)?;
    let project = tempfile::tempdir().context("creating a directory")?;
    let (project, runs) = (project.path(), args.runs);
    fs::create_dir(project.join("context"))?;
    fs::write(
        project.join("compose.yaml"),
        "name: shop\nservices: {web: {build: context, stop_signal: SIGKILL}}\n",
    )?;
    fs::write(project.join("context/Dockerfile"), DOCKERFILE)?;
    fs::write(project.join("context/index.html"), "hello")?;
    fs::copy(cluster_test_programs::require("busybox"), project.join("context/busybox"))?;
    let builder = Buildah::create_in(project)?;
    let options = lab_options(LAB_NAMES[0], &bin_dir, WORKERS);

    println!("| What | Result |\n| --- | --- |");
    let bytes = with_lab(&options, |cluster| measure_upload(cluster, &bin_dir, project, &builder))?;
    println!(
        "| upload when a 10 MB layer of 120 MB changes | {:.1} MB |",
        bytes as f64 / MEGABYTE as f64
    );
    let archive = build_large_image(project, &builder)?;
    let times =
        (0..runs).map(|_| with_lab(&options, |cluster| measure_failover(cluster, &archive)));
    let time = format_duration(median_of(times.collect::<Result<_>>()?));
    println!(
        "| a node is lost while the registry is down, until a 200 MB image answers elsewhere | {time} |"
    );
    for megabytes in [10, 120] {
        with_lab(&options, |cluster| {
            releases::measure(cluster, &bin_dir, project, &builder, (megabytes, runs))
        })?;
    }
    if let Some(peer_dir) = &args.peer_bin_dir {
        compare_image_load(
            &bin_dir,
            &peer_dir.canonicalize().context("opening --peer-bin-dir")?,
            runs,
        )?;
    }
    Ok(())
}

pub(super) fn lab_options(name: &str, bin_dir: &Path, workers: usize) -> LabOptions {
    // Without the higher limit, workers fetch no spare copy if this machine's disk is nearly full.
    let worker_args =
        vec![format!("--insecure-registry={REGISTRY}"), "--image-disk-limit=100".to_owned()];
    LabOptions { managers: 1, workers, worker_args, ..LabOptions::new(name, bin_dir) }
}

pub(super) fn with_lab<T>(
    options: &LabOptions,
    measure: impl FnOnce(&LabCluster) -> Result<T>,
) -> Result<T> {
    Lab::remove_in(&options.labs_dir, &options.name).context("removing an earlier lab")?;
    let cluster = LabCluster::with_options(options)?;
    let result = measure(&cluster);
    cluster.down().and(result)
}

fn median_of(mut times: Vec<Duration>) -> Duration {
    times.sort();
    median(&times).unwrap_or_default()
}

fn write_random(path: &Path, megabytes: u64) -> io::Result<()> {
    io::copy(&mut File::open("/dev/urandom")?.take(megabytes * MEGABYTE), &mut File::create(path)?)
        .map(drop)
}

fn deploy(cluster: &LabCluster, bin_dir: &Path, project: &Path, builder: &Path) -> Result<()> {
    let command = [
        "env".to_owned(),
        format!("--chdir={}", project.display()),
        format!("CLUSTERCTL_BUILDER={}", builder.display()),
        bin_dir.join("clusterctl").display().to_string(),
        "stack".to_owned(),
        "deploy".to_owned(),
    ];
    let output = cluster.lab.exec_output("client", &command)?;
    ensure!(output.status.success(), "stack deploy: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Returns the number of bytes that leave the client's network interface during a second deploy.
fn measure_upload(
    cluster: &LabCluster,
    bin_dir: &Path,
    project: &Path,
    builder: &Buildah,
) -> Result<u64> {
    write_random(&project.join("context/base"), 108)?;
    let deploy_new_layer = || {
        write_random(&project.join("context/app"), 10)?;
        deploy(cluster, bin_dir, project, &builder.program)?;
        transmitted_bytes(cluster)
    };
    let before = deploy_new_layer()?;
    Ok(deploy_new_layer()? - before)
}

fn transmitted_bytes(cluster: &LabCluster) -> Result<u64> {
    let output = cluster.lab.exec_output("client", &["ip", "-json", "-statistics", "link"])?;
    let links: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout)?;
    let counts = links.iter().map(|link| link["stats64"]["tx"]["bytes"].as_u64());
    counts.sum::<Option<u64>>().context("`ip` printed no byte counts")
}

fn build_large_image(project: &Path, builder: &Buildah) -> Result<Vec<u8>> {
    let (context, archive) = (project.join("context"), project.join("large.tar"));
    write_random(&context.join("base"), 188)?;
    builder.run(&["build", "--tag", "large:1", &context.to_string_lossy()])?;
    builder.run(&["push", "large:1", &format!("oci-archive:{}:1", archive.display())])?;
    Ok(fs::read(archive)?)
}

/// Returns the time from the loss of the only replica's node until the service answers through another worker.
fn measure_failover(cluster: &LabCluster, archive: &[u8]) -> Result<Duration> {
    let address: SocketAddr = REGISTRY.parse()?;
    let sockets = cluster.lab.in_netns("client", move || RegistrySockets::bind(address))??;
    let registry = MockRegistry::serve("hub", ImageCatalog::from_archive(archive)?, sockets);
    let image = format!("{REGISTRY}/library/large:1");
    cluster.ctl(&["service", "create", "--name", "web", "--publish", "80:80", &image])?;
    drop(registry);
    let workers = cluster.workers()?;
    wait_until("a spare copy of the image", || {
        let lists = workers.iter().map(|(name, _)| cluster.ctl(&["image", "ls", "--node", name]));
        Ok(lists.collect::<Result<Vec<_>>>()?.iter().filter(|list| list.contains("large")).count()
            >= 2)
    })?;
    let tasks = cluster.ctl_json(&["service", "ps", "web"])?;
    let victim = tasks[0]["node"].as_str().context("the task has no node")?;
    let (_, survivor) =
        workers.iter().find(|(name, _)| name != victim).context("there is no other worker")?;
    let survivor = SocketAddr::from((*survivor, 80));
    let started = Instant::now();
    cluster.lab.kill(victim)?;
    wait_until("the replacement", || {
        Ok(cluster.lab.in_netns("client", move || http_get(survivor, "/").is_ok())?)
    })?;
    Ok(started.elapsed())
}

/// Loads images onto one worker of each release in turn.
fn compare_image_load(bin_dir: &Path, peer_dir: &Path, runs: u32) -> Result<()> {
    let helper_binary = bin_dir.join("clusterctl");
    let peer_options = LabOptions { helper_binary, ..lab_options(LAB_NAMES[1], peer_dir, 1) };
    let options = [lab_options(LAB_NAMES[0], bin_dir, 1), peer_options];
    // The first archive has uncompressed layers, which a worker must compress to serve them to other workers.
    for archive in images::build(&["postgres", "tomcat"])? {
        let load = |cluster: &LabCluster| {
            nix::unistd::sync();
            let started = Instant::now();
            cluster.ctl(&["image", "load", &archive.to_string_lossy()])?;
            Ok(started.elapsed())
        };
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..runs {
            for (options, times) in options.iter().zip(&mut times) {
                times.push(with_lab(options, load)?);
            }
        }
        let [ours, peer] = times.map(median_of);
        println!(
            "| `image load` of {} | {}, {:.2} times the peer's {} |",
            archive.file_name().unwrap_or_default().display(),
            format_duration(ours),
            ours.as_secs_f64() / peer.as_secs_f64(),
            format_duration(peer)
        );
    }
    Ok(())
}
