//! `image load FILE|-|IMAGE`

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1::{LoadImagesRequest, NodeImages};
use tokio::sync::mpsc;

use super::source::{self, ArchiveReader};
use super::{check_node_errors, report_skipped_workers};
use crate::invocation::Invocation;

/// Size of one chunk of the archive.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of chunks that are queued for sending.
const MAX_QUEUED_CHUNKS: usize = 8;
const SLOW_LOAD_NOTICE_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A worker that is down or joins later fetches the image from another worker when a \
                        task needs it."
)]
pub struct ImageLoadArgs {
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

pub async fn run(args: &ImageLoadArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let archive = source::open_archive(args.input.as_ref().unwrap_or(&args.archive))?;
    let client = invocation.client()?;
    let printer = RefCell::new(&mut invocation.printer);
    let report = |line: &str| printer.borrow_mut().message(line);
    let loading = load_on_workers(client, archive, args.node.as_deref(), |node| {
        report(&format!("{node}: loaded"))
    });
    let reminder = async {
        tokio::time::sleep(SLOW_LOAD_NOTICE_DELAY).await;
        report(
            "the archive is still being uploaded or unpacked; each worker is listed when it is done",
        );
        std::future::pending().await
    };
    let nodes = tokio::select! { nodes = loading => nodes?, never = reminder => never };
    image_names(&nodes).iter().try_for_each(|name| invocation.printer.print_line(name))?;
    report_skipped_workers(invocation, args.node.as_deref()).await;
    check_node_errors("load the archive", &nodes)
}

/// Uploads an archive to the managers, which forward it to `node` or to all ready workers. `on_loaded` is called with
/// the name of each worker that has loaded it.
pub async fn load_on_workers(
    mut client: Client,
    archive: ArchiveReader,
    node: Option<&str>,
    on_loaded: impl FnMut(&str),
) -> Result<Vec<NodeImages>, Error> {
    let options =
        LoadImagesRequest { node: node.unwrap_or_default().to_owned(), ..Default::default() };
    upload_archive(&mut client, archive, options, on_loaded).await
}

/// Like [`load_on_workers`], with the options of the request's first message.
pub async fn upload_archive(
    client: &mut Client,
    archive: ArchiveReader,
    options: LoadImagesRequest,
    mut on_loaded: impl FnMut(&str),
) -> Result<Vec<NodeImages>, Error> {
    let (sender, request_stream) = mpsc::channel(MAX_QUEUED_CHUNKS);
    // Use a dedicated thread, because reading from a pipe may block.
    let reader_thread = std::thread::spawn(move || send_chunks(archive, options, &sender));
    let responses = client.load_images(request_stream).await;
    let mut responses = match (responses, reader_thread.is_finished()) {
        (Ok(responses), _) => responses,
        // If reading the archive failed, that is the cause of the manager's error.
        (Err(error), true) => return Err(join_reader(reader_thread).err().unwrap_or(error)),
        (Err(error), false) => return Err(error),
    };
    let mut nodes = Vec::new();
    loop {
        let response = responses.message().await.map_err(|status| Error::from_status(&status));
        let response = client.or_refusal(response).await.map_err(|error| match error.exit {
            Exit::Unreachable => error.hint("some workers may lack the image; repeat the command"),
            _ => error,
        });
        let Some(response) = response? else { break };
        let Some(node) = response.node else { continue };
        if node.error.is_empty() {
            on_loaded(&node.node_name);
        }
        nodes.push(node);
    }
    join_reader(reader_thread)?;
    if nodes.is_empty() {
        return Err(Error::refused("no worker is ready").hint("`clusterctl node ls` shows them"));
    }
    Ok(nodes)
}

/// Returns the sorted, distinct names of the loaded images.
pub fn image_names(nodes: &[NodeImages]) -> Vec<&str> {
    let names: BTreeSet<&str> =
        nodes.iter().flat_map(|node| &node.names).map(String::as_str).collect();
    names.into_iter().collect()
}

fn send_chunks(
    mut archive: ArchiveReader,
    mut options: LoadImagesRequest,
    sender: &mpsc::Sender<LoadImagesRequest>,
) -> Result<(), Error> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read_result = archive.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        read_result
            .map_err(|error| Error::refused("reading the archive").cause(error.to_string()))?;
        let request = LoadImagesRequest { chunk, ..std::mem::take(&mut options) };
        // If the receiver is gone, the request has ended, and its error gives the reason.
        if request.chunk.is_empty() || sender.blocking_send(request).is_err() {
            return Ok(());
        }
    }
}

fn join_reader(reader_thread: std::thread::JoinHandle<Result<(), Error>>) -> Result<(), Error> {
    reader_thread.join().unwrap_or_else(|_| Err(Error::refused("reading the archive")))
}
