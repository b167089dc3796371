//! `cluster snapshot save FILE`
//!
//! The snapshot is written to a temporary file, which is renamed only after it is complete, synced and verified.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_client::Error;
use cluster_pb::control::v1::save_snapshot_response::Part;
use cluster_pb::control::v1::{SaveSnapshotRequest, SaveSnapshotResponse};
use tonic::Streaming;

use super::inspect::SnapshotView;
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::text::format_bytes;

/// Number of bytes between two progress lines.
const PROGRESS_INTERVAL_BYTES: u64 = 8 << 20;

#[derive(Debug, clap::Args)]
pub struct SnapshotSaveArgs {
    /// The file to write, readable by its owner only. Keep it secret: it contains the CA's key and
    /// the join tokens
    file: PathBuf,

    /// Replace the file if it exists
    #[arg(long, short)]
    force: bool,

    /// Save the contacted manager's state, without asking the leader; also works without a majority
    #[arg(long)]
    stale: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

/// Saves the leader's state, and replaces the file if it exists.
pub async fn save_to(file: PathBuf, invocation: &mut Invocation) -> Result<(), Error> {
    run(
        &SnapshotSaveArgs { file, force: true, stale: false, output: OutputFormat::Table },
        invocation,
    )
    .await
}

pub async fn run(args: &SnapshotSaveArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let path = &args.file;
    if path.exists() && !args.force {
        let message = format!("{} exists already", path.display());
        return Err(Error::refused(message).hint("choose another name, or use --force"));
    }
    let timeout = invocation.global.timeout;
    let request = SaveSnapshotRequest { stale: args.stale, any_format: true };
    let mut client = invocation.client()?;
    let stream = client.save_snapshot(request).await?;
    let temp_path = temp_path_for(path)?;
    let download_result = download(stream, &temp_path, timeout, invocation).await;
    let save_result = client.or_refusal(download_result).await.and_then(|()| {
        // Verify the file before it gets its final name.
        let snapshot = super::read_snapshot(&temp_path)?;
        let rename_error = io_error("name", path);
        fs::rename(&temp_path, path).map_err(rename_error)?;
        sync_parent_dir(path)?;
        Ok(snapshot)
    });
    let (header, state) = match save_result {
        Ok(snapshot) => snapshot,
        Err(error) => {
            // Report the original error, not a failure of the cleanup.
            let _ = fs::remove_file(&temp_path);
            return Err(error);
        }
    };
    let view = SnapshotView::new(path, header, state.as_ref());
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&view);
    }
    invocation.printer.print_line(&view.file)?;
    let summary = match (view.services, view.tasks, view.workers) {
        (Some(services), Some(tasks), Some(workers)) => {
            format!("{services} services, {tasks} tasks, {workers} workers")
        }
        _ => "a state that a newer clusterctl can show".to_owned(),
    };
    invocation.printer.message(&format!(
        "{summary} as of index {}, {}, state hash {}",
        view.index,
        format_bytes(view.bytes),
        view.state_hash
    ));
    invocation
        .printer
        .message("keep it safe: it holds the CA's key and the join tokens, and is not encrypted");
    Ok(())
}

fn io_error(action: &'static str, path: &Path) -> impl Fn(std::io::Error) -> Error {
    let path = path.display().to_string();
    move |error| Error::refused(format!("cannot {action} {path}")).cause(error.to_string())
}

/// Returns the path of a hidden temporary file in the same directory as `path`.
fn temp_path_for(path: &Path) -> Result<PathBuf, Error> {
    let name = path
        .file_name()
        .ok_or_else(|| Error::usage(format!("{} is not the name of a file", path.display())))?;
    let mut temp_name = std::ffi::OsString::from(".");
    temp_name.push(name);
    temp_name.push(format!(".{}.tmp", std::process::id()));
    Ok(path.with_file_name(temp_name))
}

async fn download(
    mut stream: Streaming<SaveSnapshotResponse>,
    path: &Path,
    timeout: Duration,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut file: File = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .map_err(io_error("make", path))?;
    let (mut received_bytes, mut reported_bytes) = (0u64, 0u64);
    loop {
        let next = tokio::time::timeout(timeout, stream.message()).await;
        let part = match next {
            Ok(Ok(part)) => part.and_then(|part| part.part),
            Ok(Err(status)) => return Err(Error::from_status(&status)),
            Err(_) => {
                let message = format!("no more of the snapshot arrived within {timeout:?}");
                return Err(Error::timed_out(message).hint("allow more time with --timeout"));
            }
        };
        match part {
            Some(Part::Chunk(chunk)) => {
                file.write_all(&chunk).map_err(io_error("write", path))?;
                received_bytes += chunk.len() as u64;
                if received_bytes >= reported_bytes + PROGRESS_INTERVAL_BYTES {
                    reported_bytes = received_bytes;
                    invocation.printer.message(&format!("{} saved", format_bytes(received_bytes)));
                }
            }
            Some(Part::Sum(total)) if total.bytes == received_bytes => break,
            Some(Part::Sum(total)) => {
                let message = format!(
                    "only {received_bytes} of {} bytes of the snapshot arrived",
                    total.bytes
                );
                return Err(Error::unreachable(message));
            }
            None => return Err(Error::unreachable("the snapshot ended before it was complete")),
        }
    }
    file.sync_all().map_err(io_error("sync", path))
}

fn sync_parent_dir(path: &Path) -> Result<(), Error> {
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}
