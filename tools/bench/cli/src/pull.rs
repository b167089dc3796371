//! `cargo xtask bench pull`: measures the time from the command that runs a large image until its container answers,
//! compared with Docker and containerd.
//!
//! The layers are gzip archives of this host's `/usr`, which has the usual mix of programs and small files. Each sample uses a
//! new lab, whose client serves the image from memory. Only our store syncs its files before the container starts.

use std::collections::VecDeque;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_lab::{Lab, LabOptions};
use cluster_registries::{ImageCatalog, MockRegistry, RegistrySockets};
use xtask::buildah::Buildah;
use xtask::cluster::{BuildProfile, LabCluster, http_get};
use xtask::{interrupt, setup};

use super::deploys::{REGISTRY, lab_options, with_lab};
use super::docker;
use super::network::retry;
use super::report::format_range;
use super::scenarios::wait_until;

const LAB_NAME: &str = "bench-pull";
const WORKER: &str = "worker-1";
/// The uncompressed sizes of the layers in megabytes, which are typical of an application on a language's base image.
const LAYER_MEGABYTES: [u64; 4] = [80, 250, 120, 50];
/// The most that is copied from one directory, so that each layer has about its size and files of several kinds.
const MAX_DIRECTORY_BYTES: u64 = 20_000_000;
/// The socket of the containerd that Docker starts.
const CONTAINERD_SOCKET: &str = "/run/docker/containerd/containerd.sock";

#[derive(clap::Args)]
pub struct PullBenchArgs {
    /// Use the binaries in this directory instead of building them.
    #[arg(long)]
    bin_dir: Option<PathBuf>,
    /// Number of runs of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
}

pub fn run(args: &PullBenchArgs) -> Result<()> {
    ensure!(
        ["dockerd", "docker", "ctr"].into_iter().all(setup::has_binary),
        "Docker is not installed here (`apt install docker.io`)"
    );
    setup::ensure_root_and_tools(&[setup::LAB, setup::BASIC])?;
    let bin_dir = LabCluster::build_binaries(args.bin_dir.as_deref(), BuildProfile::Release)?;
    interrupt::remove_labs_on_signal(&[LAB_NAME])?;
    let archive = build_image()?;
    let options = lab_options(LAB_NAME, &bin_dir, 1);
    let image = format!("{REGISTRY}/library/large:1");
    let ctr = format!("ctr --address {CONTAINERD_SOCKET}");
    let peers = [
        format!("docker --host {} run --detach --publish 80:80 {image}", docker::DOCKER_HOST),
        format!(
            "{ctr} images pull --plain-http {image} && \
             {ctr} run --detach --null-io --net-host --cgroup /clusterlab/{LAB_NAME}/{WORKER}/ctr/web {image} web"
        ),
    ];
    let mut samples = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..args.runs {
        let create = ["service", "create", "--detach", "--name=web", "--publish=80:80", &image];
        samples[0].push(with_lab(&options, |cluster| {
            time_first_response(&cluster.lab, &archive, || cluster.ctl(&create).map(drop))
        })?);
        for (script, samples) in peers.iter().zip(&mut samples[1..]) {
            samples.push(measure_peer(&options, &archive, script)?);
        }
    }
    println!("| What | clusterctl | Docker | containerd |\n| --- | --- | --- | --- |");
    println!(
        "| pull and start of an image of about {} MB, or {} MB compressed | {} |",
        LAYER_MEGABYTES.iter().sum::<u64>(),
        archive.len() / 1_000_000,
        samples.map(format_range).join(" | ")
    );
    Ok(())
}

/// Runs a shell script on the worker of a lab whose nodes run Docker.
fn measure_peer(options: &LabOptions, archive: &[u8], script: &str) -> Result<Duration> {
    let mut options = options.clone();
    options.env.extend(std::env::var("PATH").map(|path| ("PATH".to_owned(), path)));
    let lab = Lab::up_hosts_only(&options, |machine| {
        let insecure = format!("--insecure-registry={REGISTRY}");
        [docker::daemon_argv(LAB_NAME, machine), vec![insecure]].concat()
    })?;
    let result = retry("dockerd to respond", || docker::run_cli(&lab, WORKER, &["info"]));
    let result = result.and_then(|_| {
        time_first_response(&lab, archive, || {
            let output = lab.exec_output(WORKER, &["sh", "-c", script])?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "{script}: {stderr}");
            Ok(())
        })
    });
    lab.down()?;
    result
}

/// Returns the time from the call of `start` until port 80 of the worker answers.
fn time_first_response(
    lab: &Lab,
    archive: &[u8],
    start: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let address: SocketAddr = REGISTRY.parse()?;
    let sockets = lab.in_netns("client", move || RegistrySockets::bind(address))??;
    let _registry = MockRegistry::serve("hub", ImageCatalog::from_archive(archive)?, sockets);
    let worker = lab.status()?.into_iter().find(|node| node.name == WORKER);
    let worker = SocketAddr::new(worker.context("the lab has no worker")?.address, 80);
    nix::unistd::sync();
    let started = Instant::now();
    start()?;
    wait_until("the first response", || {
        Ok(lab.in_netns("client", move || http_get(worker, "/").is_ok())?)
    })?;
    Ok(started.elapsed())
}

/// Returns the image as an OCI archive.
fn build_image() -> Result<Vec<u8>> {
    let project = tempfile::tempdir().context("creating a directory")?;
    let builder = Buildah::create_in(project.path())?;
    let (context, archive) = (project.path().join("context"), project.path().join("large.tar"));
    let mut directories = VecDeque::from([PathBuf::from("/usr")]);
    let mut dockerfile = "FROM scratch\nCOPY busybox index.html /\n".to_owned();
    for (layer, megabytes) in LAYER_MEGABYTES.into_iter().enumerate() {
        fill_layer(&context.join(layer.to_string()), megabytes, &mut directories)?;
        dockerfile += &format!("COPY {layer} /\n");
    }
    dockerfile += r#"CMD ["/busybox", "httpd", "-f", "-p", "80", "-h", "/"]"#;
    fs::write(context.join("Dockerfile"), dockerfile)?;
    fs::write(context.join("index.html"), "hello")?;
    fs::copy(cluster_test_programs::require("busybox"), context.join("busybox"))?;
    builder.run(&["build", "--layers", "--tag", "large:1", &context.to_string_lossy()])?;
    builder.run(&["push", "large:1", &format!("oci-archive:{}:1", archive.display())])?;
    Ok(fs::read(archive)?)
}

/// Copies regular files from the next `directories` into `layer`, and queues their subdirectories.
fn fill_layer(layer: &Path, megabytes: u64, directories: &mut VecDeque<PathBuf>) -> Result<()> {
    let mut bytes = 0;
    while bytes < megabytes * 1_000_000 {
        let directory = directories.pop_front().context("/usr has too few files")?;
        let target = layer.join(directory.strip_prefix("/")?);
        fs::create_dir_all(&target)?;
        let mut directory_bytes = 0;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                directories.push_back(entry.path());
            } else if metadata.is_file() && directory_bytes + metadata.len() <= MAX_DIRECTORY_BYTES
            {
                directory_bytes += fs::copy(entry.path(), target.join(entry.file_name()))?;
            }
        }
        bytes += directory_bytes;
    }
    Ok(())
}
