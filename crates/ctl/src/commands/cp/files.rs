//! Both ends of a copy: the copier in the container, and files or a pipe here.

use std::io::{self, PipeReader, PipeWriter};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use cluster_client::{Client, Error, Exit};
use cluster_copy::Kind;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::{CopyFiles, ExecStart};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

use crate::commands::exec::streams::{Reader, Streams, Writer};
use crate::text::bytes;

/// Bytes of what the copier complains about.
const COMPLAINT_MAX: usize = 16 << 10;
const ONLY_WHOLE: &str = "a file that had not arrived whole is as it was before";

type Work = JoinHandle<Result<u64, cluster_copy::Error>>;

/// What is joined with the copier's streams.
pub struct Ends {
    input: Option<Reader>,
    output: Writer,
    /// Packs or unpacks here.
    work: Option<Work>,
}

fn no_pipe(error: io::Error) -> Error {
    Error::refused("making a pipe").cause(error.to_string())
}

impl Ends {
    pub fn archive_out() -> Self {
        Self { input: None, output: Box::new(tokio::io::stdout()), work: None }
    }

    pub fn archive_in() -> Self {
        let input: Reader = Box::new(tokio::io::stdin());
        Self { input: Some(input), output: Box::new(tokio::io::sink()), work: None }
    }

    pub fn unpacked(folder: PathBuf, owners: bool) -> Result<Self, Error> {
        let (reader, writer): (PipeReader, PipeWriter) = io::pipe().map_err(no_pipe)?;
        let output = pipe::Sender::from_owned_fd(writer.into()).map_err(no_pipe)?;
        let unpack = move || cluster_copy::unpack(reader, &folder, owners);
        Ok(Self { input: None, output: Box::new(output), work: Some(std::thread::spawn(unpack)) })
    }

    pub fn packed(path: PathBuf, name: PathBuf, follow: bool) -> Result<Self, Error> {
        let (reader, writer): (PipeReader, PipeWriter) = io::pipe().map_err(no_pipe)?;
        let input: Reader =
            Box::new(pipe::Receiver::from_owned_fd(reader.into()).map_err(no_pipe)?);
        let pack = move || cluster_copy::pack(&path, &name, follow, writer);
        let work = Some(std::thread::spawn(pack));
        Ok(Self { input: Some(input), output: Box::new(tokio::io::sink()), work })
    }
}

/// The container of a task.
pub struct Remote {
    client: Client,
    target: String,
}

/// What a path in the container leads to.
pub struct PathTarget {
    pub kind: Kind,
    /// Where, if it is a link to something other than a folder.
    pub path: String,
}

impl Remote {
    pub fn new(client: Client, target: &str) -> Self {
        Self { client, target: target.to_owned() }
    }

    pub async fn look(&mut self, path: &str) -> Result<PathTarget, Error> {
        let (output, mut found) = tokio::io::duplex(COMPLAINT_MAX);
        let ends = Ends { input: None, output: Box::new(output), work: None };
        let end = self.copy(Action::Look(path.to_owned()), ends).await?;
        let mut kind = String::new();
        let read = found.read_to_string(&mut kind).await;
        let kind = match (read, kind.as_str()) {
            (Ok(_), "folder") => Kind::Folder,
            (Ok(_), "file") => Kind::File,
            (Ok(_), "nothing") => Kind::Nothing,
            _ => return Err(Error::refused(format!("looking for {path} in the container"))),
        };
        // Workers of older releases do not return the targets of links.
        Ok(PathTarget { kind, path: if end.is_empty() { path.to_owned() } else { end } })
    }

    /// Returns the warnings of a copy that succeeded.
    pub async fn copy(&mut self, action: Action, ends: Ends) -> Result<String, Error> {
        let Ends { input, output, work } = ends;
        let replaces = work.is_some();
        let copy = Some(CopyFiles { action: Some(action) });
        let start = ExecStart {
            target: self.target.clone(),
            input: input.is_some(),
            copy,
            ..ExecStart::default()
        };
        let (say, heard) = self.client.exec(start).await?;
        let (errors, mut complaints) = tokio::io::duplex(COMPLAINT_MAX);
        let passed = Arc::<AtomicU64>::default();
        let streams = Streams {
            input,
            output,
            errors: Box::new(errors),
            terminal: false,
            keys: false,
            own_signals: true,
            passed: passed.clone(),
        };
        let mut complaint = String::new();
        let (ended, _) =
            tokio::join!(streams.join(say, heard), complaints.read_to_string(&mut complaint));
        let here = match work.map(JoinHandle::join) {
            Some(Ok(Err(error))) => Err(Error::caused(&error)),
            Some(Err(_)) => Err(Error::refused("copying was interrupted")),
            Some(Ok(Ok(left_out @ 1..))) => Ok(cluster_copy::left_out(left_out)),
            Some(Ok(Ok(0))) | None => Ok(String::new()),
        };
        let broke_off = |why: Error| {
            let after = bytes(passed.load(Ordering::Relaxed));
            let message = format!("the copy broke off after {after}: {}", why.message);
            let error = Error { message, ..why };
            if replaces { error.hint(ONLY_WHOLE) } else { error }
        };
        let ended = match self.client.or_refusal(ended).await {
            Ok(ended) => ended,
            // The local unpacker has stopped, and reports its own error.
            Err(error) if error.exit == Exit::ReaderLeft => {
                return Err(here.err().unwrap_or(error));
            }
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::Interrupted(_)) => {
                return Err(broke_off(error));
            }
            Err(error) => return Err(error),
        };
        let complaint = Some(ended.reason).filter(|reason| !reason.is_empty()).unwrap_or(complaint);
        match ended.exit_code {
            Some(0) => here.map(|said| said + complaint.trim()),
            // What went wrong there explains what went wrong here.
            _ if !complaint.trim().is_empty() => Err(Error::refused(complaint.trim().to_owned())),
            Some(code) => {
                let killed = format!("who copies in the container ended with code {code}");
                Err(broke_off(Error::refused(killed)))
            }
            None => Err(broke_off(Error::refused("nobody knows why"))),
        }
    }
}
