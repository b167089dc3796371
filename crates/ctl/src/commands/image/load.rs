//! `image load FILE|-|IMAGE`

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::PathBuf;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{LoadImagesRequest, NodeImages};
use tokio::sync::mpsc;

use super::source::{self, Archive};
use super::{refuse_failures, tell_left_out};
use crate::invocation::Invocation;

/// Bytes of one part.
const CHUNK: usize = 256 * 1024;
/// Parts that wait for the connection.
const QUEUE: usize = 8;

#[derive(Debug, clap::Args)]
#[command(after_help = "Workers that join later do not have the image. If services should run on \
                        them, push the image to a registry.")]
pub struct Args {
    /// An archive of `docker save`, Podman, skopeo, BuildKit or Bazel, compressed or not; -:
    /// standard input; if there is no such file, an image of this machine's Docker or Podman
    #[arg(default_value = "-")]
    archive: PathBuf,

    /// The same, as a flag, as in Docker
    #[arg(long, short, value_name = "FILE", hide = true, conflicts_with = "archive")]
    input: Option<PathBuf>,

    /// Only this node (default: all ready workers)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let archive = source::open(args.input.as_ref().unwrap_or(&args.archive))?;
    let client = invocation.client()?;
    let printer = &mut invocation.printer;
    let nodes = put_on_workers(client, archive, args.node.as_deref(), |node| {
        printer.say(&format!("{node}: loaded"));
    });
    let nodes = nodes.await?;
    names(&nodes).iter().try_for_each(|name| invocation.printer.data(name))?;
    tell_left_out(invocation, args.node.as_deref()).await;
    refuse_failures("load the archive", &nodes)
}

/// Sends an archive to the managers, which pass it to one worker or to all that are ready. `done` is called with the
/// name of each worker that has loaded it.
pub async fn put_on_workers(
    mut client: Client,
    archive: Archive,
    node: Option<&str>,
    mut done: impl FnMut(&str),
) -> Result<Vec<NodeImages>, Error> {
    let (parts, stream) = mpsc::channel(QUEUE);
    let node = node.unwrap_or_default().to_owned();
    // A thread of its own, since reading from a pipe may block.
    let reader = std::thread::spawn(move || send(archive, node, &parts));
    let answers = client.load_images(stream).await;
    let mut answers = match (answers, reader.is_finished()) {
        (Ok(answers), _) => answers,
        // What broke the reading explains the manager's complaint.
        (Err(error), true) => return Err(joined(reader).err().unwrap_or(error)),
        (Err(error), false) => return Err(error),
    };
    let mut nodes = Vec::new();
    loop {
        let answer = answers.message().await.map_err(|status| Error::from_status(&status));
        let Some(answer) = client.or_refusal(answer).await? else { break };
        let Some(node) = answer.node else { continue };
        if node.error.is_empty() {
            done(&node.node_name);
        }
        nodes.push(node);
    }
    joined(reader)?;
    if nodes.is_empty() {
        return Err(Error::refused("no worker is ready").hint("`clusterctl node ls` shows them"));
    }
    Ok(nodes)
}

/// What the archive's images are called.
pub fn names(nodes: &[NodeImages]) -> Vec<&str> {
    let names: BTreeSet<&str> =
        nodes.iter().flat_map(|node| &node.names).map(String::as_str).collect();
    names.into_iter().collect()
}

fn send(
    mut archive: Archive,
    node: String,
    parts: &mpsc::Sender<LoadImagesRequest>,
) -> Result<(), Error> {
    let mut node = Some(node);
    loop {
        let mut chunk = Vec::with_capacity(CHUNK);
        let read = archive.by_ref().take(CHUNK as u64).read_to_end(&mut chunk);
        read.map_err(|error| Error::refused("reading the archive").cause(error.to_string()))?;
        let part = LoadImagesRequest { node: node.take().unwrap_or_default(), chunk };
        // If the receiver is gone, it reports the reason.
        if part.chunk.is_empty() || parts.blocking_send(part).is_err() {
            return Ok(());
        }
    }
}

fn joined(reader: std::thread::JoinHandle<Result<(), Error>>) -> Result<(), Error> {
    reader.join().unwrap_or_else(|_| Err(Error::refused("reading the archive")))
}
