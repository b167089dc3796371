//! Transfers a tar archive between the *copier*, the process that packs or unpacks files in the container, and local
//! files or standard streams.

use std::io::{self, PipeReader, PipeWriter};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use cluster_client::{Client, Error, Exit};
use cluster_copy::PathKind;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::{CopyFiles, ExecStart};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use crate::commands::exec::streams::{BoxedReader, BoxedWriter, ExecStreams};
use crate::text::format_bytes;

/// Size of the buffer for the copier's stderr, and for its response to a path lookup.
const MESSAGE_BUFFER_BYTES: usize = 16 << 10;
const PARTIAL_FILE_HINT: &str = "a file that had not arrived whole is as it was before";

type ArchiveThread = JoinHandle<Result<u64, cluster_copy::CopyError>>;

/// The local side of a copy, which is connected to the copier's stdin and stdout.
pub struct LocalEndpoint {
    input: Option<BoxedReader>,
    output: BoxedWriter,
    /// The thread that packs or unpacks local files, if any.
    archive_thread: Option<ArchiveThread>,
}

fn pipe_error(error: io::Error) -> Error {
    Error::refused("making a pipe").cause(error.to_string())
}

impl LocalEndpoint {
    pub fn stdout() -> Self {
        Self { input: None, output: Box::new(tokio::io::stdout()), archive_thread: None }
    }

    pub fn stdin() -> Self {
        let input: BoxedReader = Box::new(tokio::io::stdin());
        Self { input: Some(input), output: Box::new(tokio::io::sink()), archive_thread: None }
    }

    pub fn unpack_into(dir: PathBuf, keep_owners: bool) -> Result<Self, Error> {
        let (reader, writer): (PipeReader, PipeWriter) = io::pipe().map_err(pipe_error)?;
        let output = pipe::Sender::from_owned_fd(writer.into()).map_err(pipe_error)?;
        let unpack = move || cluster_copy::unpack(reader, &dir, keep_owners);
        Ok(Self {
            input: None,
            output: Box::new(output),
            archive_thread: Some(std::thread::spawn(unpack)),
        })
    }

    pub fn pack_from(path: PathBuf, name: PathBuf, follow: bool) -> Result<Self, Error> {
        let (reader, writer): (PipeReader, PipeWriter) = io::pipe().map_err(pipe_error)?;
        let input: BoxedReader =
            Box::new(pipe::Receiver::from_owned_fd(reader.into()).map_err(pipe_error)?);
        let pack = move || cluster_copy::pack(&path, &name, follow, writer);
        let archive_thread = Some(std::thread::spawn(pack));
        Ok(Self { input: Some(input), output: Box::new(tokio::io::sink()), archive_thread })
    }
}

/// The container of a task.
pub struct RemoteContainer {
    client: Client,
    task_ref: String,
}

/// The result of looking up a path in the container.
pub struct PathInfo {
    pub kind: PathKind,
    /// The link's target if the path is a symlink to something other than a directory; otherwise the path itself.
    pub path: String,
}

impl RemoteContainer {
    pub fn new(client: Client, task_ref: &str) -> Self {
        Self { client, task_ref: task_ref.to_owned() }
    }

    pub async fn stat(&mut self, path: &str) -> Result<PathInfo, Error> {
        let (output, mut reader) = tokio::io::duplex(MESSAGE_BUFFER_BYTES);
        let local = LocalEndpoint { input: None, output: Box::new(output), archive_thread: None };
        // The copier prints the path's kind on stdout, and a symlink's target on stderr, which `copy` returns.
        let link_target = self.copy(Action::Look(path.to_owned()), local).await?;
        let mut kind = String::new();
        let read_result = reader.read_to_string(&mut kind).await;
        let kind = match (read_result, kind.as_str()) {
            (Ok(_), "folder") => PathKind::Directory,
            (Ok(_), "file") => PathKind::File,
            (Ok(_), "nothing") => PathKind::Missing,
            _ => return Err(Error::refused(format!("looking for {path} in the container"))),
        };
        // Workers of older releases do not return the targets of links.
        Ok(PathInfo {
            kind,
            path: if link_target.is_empty() { path.to_owned() } else { link_target },
        })
    }

    /// Runs `action` in the container, connected to `local`. Returns the warnings of a successful copy.
    pub async fn copy(&mut self, action: Action, local: LocalEndpoint) -> Result<String, Error> {
        let LocalEndpoint { input, output, archive_thread } = local;
        let uses_local_files = archive_thread.is_some();
        let copy = Some(CopyFiles { action: Some(action), list: false });
        let start = ExecStart {
            target: self.task_ref.clone(),
            input: input.is_some(),
            copy,
            ..ExecStart::default()
        };
        let (requests, responses) = self.client.exec(start).await?;
        let (error_output, mut stderr_reader) = tokio::io::duplex(MESSAGE_BUFFER_BYTES);
        let transferred = Arc::<AtomicU64>::default();
        let streams = ExecStreams {
            input,
            output,
            error_output: Box::new(error_output),
            has_terminal: false,
            raw_mode: false,
            aborts_on_signal: true,
            transferred_bytes: transferred.clone(),
        };
        let mut stderr = String::new();
        let (exit, _) = tokio::join!(
            streams.attach(requests, responses),
            stderr_reader.read_to_string(&mut stderr)
        );
        let local_result = match archive_thread.map(JoinHandle::join) {
            Some(Ok(Err(error))) => Err(Error::caused(&error)),
            Some(Err(_)) => Err(Error::refused("copying was interrupted")),
            Some(Ok(Ok(skipped @ 1..))) => Ok(cluster_copy::skipped_files_notice(skipped)),
            Some(Ok(Ok(0))) | None => Ok(String::new()),
        };
        let interrupted_error = |cause: Error| {
            let size = format_bytes(transferred.load(Ordering::Relaxed));
            let message = format!("the copy broke off after {size}: {}", cause.message);
            let error = Error { message, ..cause };
            if uses_local_files { error.hint(PARTIAL_FILE_HINT) } else { error }
        };
        let exit = match self.client.or_refusal(exit).await {
            Ok(exit) => exit,
            // The local unpacker has stopped, and reports its own error.
            Err(error) if error.exit == Exit::ReaderLeft => {
                return Err(local_result.err().unwrap_or(error));
            }
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::Interrupted(_)) => {
                return Err(interrupted_error(error));
            }
            Err(error) => return Err(error),
        };
        let stderr = Some(exit.reason).filter(|reason| !reason.is_empty()).unwrap_or(stderr);
        match exit.exit_code {
            Some(0) => local_result.map(|warnings| warnings + stderr.trim()),
            // The error in the container is the cause of any local error, so it takes precedence.
            _ if !stderr.trim().is_empty() => Err(Error::refused(stderr.trim().to_owned())),
            Some(code) => {
                let message = format!("who copies in the container ended with code {code}");
                Err(interrupted_error(Error::refused(message)))
            }
            None => Err(interrupted_error(Error::refused("the cause is unknown"))),
        }
    }
}
