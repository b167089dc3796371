//! Creates snapshots from a directory, a stream or a byte slice.

use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::SNAPSHOT_DIR_NAME;
use crate::error::ResticError;
use crate::process::{CommandSpec, read_stdout};
use crate::progress::StallSuspension;
use crate::repository::ResticRepository;
use crate::snapshot::{NewSnapshotMetadata, SnapshotSet, parse_saved_id, size_tag};

/// restic's exit code for a snapshot in which some files are missing.
const EXIT_INCOMPLETE: i32 = 3;
const CHUNK_BYTES: usize = 64 << 10;

impl ResticRepository {
    /// Backs up a directory, including its own owner and mode, and returns the snapshot's id. `bytes` is the
    /// directory's approximate size. Files may vanish during the backup, but any other unreadable file makes the backup
    /// fail. The process needs the privilege to create a bind mount.
    pub async fn store_dir(
        &self,
        metadata: NewSnapshotMetadata<'_>,
        dir: &Path,
        bytes: u64,
    ) -> Result<String, ResticError> {
        Box::pin(self.back_up_dir(metadata.to_restic_args(Some(bytes)), dir)).await
    }

    /// Like [`Self::store_dir`], for one of several snapshots that are taken at the same time (a [`SnapshotSet`]).
    pub async fn store_set_member(
        &self,
        metadata: NewSnapshotMetadata<'_>,
        set: &SnapshotSet,
        dir: &Path,
        bytes: u64,
    ) -> Result<String, ResticError> {
        let args = [metadata.to_restic_args(Some(bytes)), set.to_restic_args()].concat();
        Box::pin(self.back_up_dir(args, dir)).await
    }

    async fn back_up_dir(&self, args: Vec<String>, dir: &Path) -> Result<String, ResticError> {
        let spec = CommandSpec {
            source_dir: Some(dir),
            ..CommandSpec::new(&["backup", SNAPSHOT_DIR_NAME]).with_args(&args)
        };
        let attempt = || async {
            let (exit, output) = self.run_unchecked(&spec).await?;
            match parse_saved_id(&output) {
                Some(id) if exit.has_skipped_files => {
                    self.forget_by_id(&[id]).await?;
                    Err(ResticError::Failed { message: exit.message })
                }
                Some(id) if exit.status.code() == Some(EXIT_INCOMPLETE) => Ok(id),
                id => self.check_exit(exit).and_then(|()| id.ok_or_else(missing_id_error)),
            }
        };
        self.retry_while_locked(attempt).await
    }

    /// Backs up `bytes` as a file called `file_name`, and returns the snapshot's id.
    pub async fn store_bytes(
        &self,
        metadata: NewSnapshotMetadata<'_>,
        file_name: &str,
        bytes: &[u8],
    ) -> Result<String, ResticError> {
        let metadata_args = metadata.to_restic_args(Some(bytes.len() as u64));
        let attempt = || self.back_up_stdin(&metadata_args, file_name, bytes, async { Ok(()) });
        self.retry_while_locked(attempt).await.map(|(id, _)| id)
    }

    /// Backs up a stream as a file called `file_name`, and returns the snapshot's id and size. `completion` is awaited
    /// after the stream ends. No snapshot is created if `completion` fails or the stream is empty. The caller is
    /// responsible for timeouts on the stream and on `completion`.
    pub async fn store_stream(
        &self,
        metadata: NewSnapshotMetadata<'_>,
        file_name: &str,
        stream: impl AsyncRead + Unpin,
        completion: impl Future<Output = Result<(), String>>,
    ) -> Result<(String, u64), ResticError> {
        // A stream cannot be replayed for a retry, so stale locks are removed in advance.
        self.remove_stale_locks().await?;
        let (id, bytes) = self
            .back_up_stdin(&metadata.to_restic_args(None), file_name, stream, completion)
            .await?;
        // The size is known only now. Tagging is best effort, because the snapshot is valid without the tag. restic
        // gives a tagged snapshot a new id, so the id is looked up again.
        let _ = self.run(&CommandSpec::new(&["tag", "--add", &size_tag(bytes), &id])).await;
        let snapshots = self.snapshots().await.unwrap_or_default();
        let tagged = snapshots.into_iter().find(|snapshot| snapshot.matches_id(&id));
        Ok((tagged.map_or(id, |snapshot| snapshot.id), bytes))
    }

    async fn back_up_stdin(
        &self,
        metadata_args: &[String],
        file_name: &str,
        mut stream: impl AsyncRead + Unpin,
        completion: impl Future<Output = Result<(), String>>,
    ) -> Result<(String, u64), ResticError> {
        // restic treats EOF on stdin as the end of the data, so closing stdin early would make it save a truncated
        // snapshot. Locals are dropped in reverse order, and `open_stdin` is declared before `process`. Even if this
        // future is cancelled, restic is therefore killed before its stdin is closed.
        let mut open_stdin;
        let spec = CommandSpec::new(&["backup", "--stdin", "--stdin-filename", file_name])
            .with_args(metadata_args);
        let (mut process, stdin, stdout) = self.spawn(&spec).await?;
        open_stdin = Some(stdin);
        let suspension = StallSuspension::default();
        let write_input = async {
            let (mut chunk, mut bytes) = (vec![0; CHUNK_BYTES], 0);
            while let Some(stdin) = &mut open_stdin {
                let read = suspension.suspend_during(stream.read(&mut chunk)).await;
                let length = read.map_err(ResticError::io("reading the backup input"))?;
                if length == 0 {
                    break;
                }
                if stdin.write_all(&chunk[..length]).await.is_err() {
                    // restic is exiting, and `wait_for_id` reports its error.
                    return std::future::pending().await;
                }
                bytes += length as u64;
            }
            suspension.suspend_during(completion).await.map_err(ResticError::Stream)?;
            if bytes == 0 {
                return Err(ResticError::Stream("there was no output to store".to_owned()));
            }
            open_stdin = None;
            Ok(bytes)
        };
        let wait_for_id = async {
            let (exit, output) = tokio::try_join!(process.wait(&suspension), read_stdout(stdout))?;
            self.check_exit(exit)?;
            parse_saved_id(&output).ok_or_else(missing_id_error)
        };
        let result = tokio::try_join!(wait_for_id, write_input);
        process.kill().await;
        result
    }
}

fn missing_id_error() -> ResticError {
    ResticError::Failed { message: "its output contains no snapshot id".to_owned() }
}
