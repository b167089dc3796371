//! Runs a user's backup or restore command in a task, to write or read a dump. The command runs in a shell, through the
//! same mechanism as `exec`.

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::TaskId;
use cluster_restic::{NewSnapshotMetadata, ResticError, ResticRepository};
use cluster_runtime::{ExecExit, ExecSession, ExecSpec, Signal};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::DUMP_FILE_NAME;
use super::error::BackupError;
use crate::node::{LocalNode, container_id};

/// Runs `$1` with `pipefail`, so that `pg_dump | gzip` fails if `pg_dump` does. Falls back to bash, because Debian's
/// `sh` lacks that option.
const SHELL_SCRIPT: &str = r#"if (set -o pipefail) 2>/dev/null; then set -o pipefail
elif command -v bash >/dev/null; then exec bash -o pipefail -c "$1"; fi; eval "shift; $1""#;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a backup command may produce no output. Some tools write their dump to a file first.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Maximum time that a restore command may read no input, or run after the end of its input. Databases build indexes in
/// that time.
const RESTORE_IDLE_TIMEOUT: Duration = Duration::from_secs(12 * 60 * 60);
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of bytes from the end of a command's stderr that are reported.
const MAX_STDERR_BYTES: usize = 600;

/// A running backup or restore command. Dropping it kills the process.
pub struct DumpCommand {
    session: ExecSession,
    has_exited: bool,
}

/// Runs a backup command, and stores its output if it succeeds. Returns the backup's id and size.
pub async fn store_dump(
    node: &LocalNode,
    task: &str,
    command_line: &str,
    repository: &ResticRepository,
    metadata: NewSnapshotMetadata<'_>,
) -> Result<(String, u64), BackupError> {
    let ExecSession { stdout, stderr, exit, .. } =
        DumpCommand::start(node, task, command_line, false).await?.session;
    let (mut dump_writer, dump_reader) = tokio::io::duplex(CHUNK_BYTES);
    let (outcome_tx, command_outcome) = oneshot::channel();
    let running_command = async {
        let forwarding = async {
            copy_until_eof(stdout, &mut dump_writer, BACKUP_IDLE_TIMEOUT).await?;
            timeout(BACKUP_IDLE_TIMEOUT, exit)
                .await
                .map_err(|_| BackupError::IdleTimeout(BACKUP_IDLE_TIMEOUT))
        };
        let outcome = tokio::try_join!(forwarding, async { Ok(read_stderr_tail(stderr).await) });
        let outcome =
            outcome.and_then(|(exit, stderr_text)| check_exit("backup", exit, stderr_text));
        let _ = outcome_tx.send(outcome.map_err(|error| error.to_string()));
        drop(dump_writer);
        std::future::pending().await
    };
    let command_outcome =
        async { command_outcome.await.unwrap_or_else(|_| Err("it was cut off".to_owned())) };
    tokio::select! {
        stored = repository.store_stream(metadata, DUMP_FILE_NAME, dump_reader, command_outcome) => Ok(stored?),
        never = running_command => never,
    }
}

impl DumpCommand {
    pub async fn start(
        node: &LocalNode,
        task: &str,
        command_line: &str,
        needs_stdin: bool,
    ) -> Result<Self, BackupError> {
        let task: TaskId = task.parse().map_err(|_| BackupError::NoRunningTask)?;
        let spec = ExecSpec::new(["/bin/sh", "-c", SHELL_SCRIPT, "sh", command_line]);
        let spec = ExecSpec {
            attach_stdin: needs_stdin,
            kill_descendants: true,
            reap_descendants: true,
            ..spec
        };
        let container = container_id(task);
        match timeout(START_TIMEOUT, node.runtime.exec(&container, spec)).await {
            Ok(Ok(session)) => Ok(Self { session, has_exited: false }),
            Ok(Err(error)) => Err(BackupError::Exec(error)),
            Err(_) => Err(BackupError::StartTimeout(START_TIMEOUT)),
        }
    }

    /// Feeds the dump with this backup id to the command, and waits for the command to exit. The command's stdin is
    /// closed only after the complete dump.
    pub async fn feed_dump(
        &mut self,
        repository: &ResticRepository,
        id: &str,
    ) -> Result<(), BackupError> {
        let ExecSession { stdin, stdout, stderr, exit, .. } = &mut self.session;
        let (mut dump_writer, dump_reader) = tokio::io::duplex(CHUNK_BYTES);
        let fetching = async move { repository.dump(id, DUMP_FILE_NAME, &mut dump_writer).await };
        let feeding = async {
            let input = stdin.as_mut().ok_or(BackupError::StdinUnavailable)?;
            let consumed_all = match tokio::join!(
                fetching,
                copy_until_eof(dump_reader, input, RESTORE_IDLE_TIMEOUT)
            ) {
                (Ok(_) | Err(ResticError::Stream(_)), forwarded) => forwarded?,
                (Err(error), _) => return Err(BackupError::from(error)),
            };
            *stdin = None;
            Ok(consumed_all)
        };
        let exiting = async {
            let exit = exit.await;
            self.has_exited = true;
            exit
        };
        let mut discard = tokio::io::sink();
        let exiting = async {
            tokio::join!(exiting, read_stderr_tail(stderr), tokio::io::copy(stdout, &mut discard))
        };
        tokio::pin!(feeding, exiting);
        let (consumed_all, (exit, stderr_text, _)) = tokio::select! {
            fed = &mut feeding => {
                (fed?, timeout(RESTORE_IDLE_TIMEOUT, exiting).await.map_err(|_| BackupError::IdleTimeout(RESTORE_IDLE_TIMEOUT))?)
            }
            exited = &mut exiting => (feeding.await?, exited),
        };
        check_exit("restore", exit, stderr_text)?;
        consumed_all.then_some(()).ok_or(BackupError::DumpNotConsumed)
    }

    pub async fn wait_for_mask(&mut self) -> Result<(), BackupError> {
        let ExecSession { stdout, stderr, exit, .. } = &mut self.session;
        let mut discard = tokio::io::sink();
        let exiting = async {
            tokio::join!(exit, read_stderr_tail(stderr), tokio::io::copy(stdout, &mut discard))
        };
        let (exit, stderr_text, _) = timeout(RESTORE_IDLE_TIMEOUT, exiting)
            .await
            .map_err(|_| BackupError::IdleTimeout(RESTORE_IDLE_TIMEOUT))?;
        self.has_exited = true;
        check_exit("mask", exit, stderr_text)
    }

    /// Kills the command before its stdin closes. Otherwise it would treat a truncated dump as complete, and commit it.
    pub async fn terminate(mut self) {
        if let Some(kill) = Signal::new(9).filter(|_| !self.has_exited) {
            let _ = self.session.signals.try_send(kill);
            let _ = timeout(KILL_TIMEOUT, &mut self.session.exit).await;
        }
    }
}

/// Copies `from` to `to` until end of file. Returns false if `to` stopped accepting data before that.
async fn copy_until_eof(
    mut from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    idle_timeout: Duration,
) -> Result<bool, BackupError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let step = async {
            let length = from.read(&mut chunk).await?;
            let is_written =
                to.write_all(&chunk[..length]).await.is_ok() && to.flush().await.is_ok();
            Ok::<_, BackupError>((length, is_written))
        };
        match timeout(idle_timeout, step)
            .await
            .map_err(|_| BackupError::IdleTimeout(idle_timeout))??
        {
            (0, _) => return Ok(true),
            (_, false) => return Ok(false),
            _ => {}
        }
    }
}

async fn read_stderr_tail(mut output: impl AsyncRead + Unpin) -> String {
    let (mut tail, mut chunk) = (Vec::new(), vec![0; 4096]);
    while let Ok(length @ 1..) = output.read(&mut chunk).await {
        tail.extend_from_slice(&chunk[..length]);
        tail.drain(..tail.len().saturating_sub(MAX_STDERR_BYTES));
    }
    let tail = String::from_utf8_lossy(&tail).replace(char::is_control, " ");
    tail.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn check_exit(
    kind: &'static str,
    exit: Result<ExecExit, cluster_runtime::RuntimeError>,
    stderr: String,
) -> Result<(), BackupError> {
    let exit_reason = match exit {
        Ok(ExecExit { code: Some(0), .. }) => return Ok(()),
        Ok(ExecExit { code: Some(code), .. }) => format!("ended with code {code}"),
        Ok(ExecExit { signal: Some(signal), .. }) => format!("was ended by signal {signal}"),
        Ok(_) => "ended with its task".to_owned(),
        Err(error) => format!("was cut off ({})", error_chain(&error)),
    };
    Err(BackupError::CommandFailed { kind, exit_reason, stderr })
}
