//! A user's command in a task, which writes a dump or reads one. It runs as those of `exec` do, through a shell.

use std::time::Duration;

use cluster_daemon::chain;
use cluster_model::TaskId;
use cluster_restic::{Error, Label, Repository};
use cluster_runtime::{ExecExit, ExecSession, ExecSpec, Signal};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::DUMP;
use super::error::BackupError;
use crate::node::{LocalNode, container_id};

/// Runs `$1`. In `pg_dump | gzip` a failure of the first must count, and Debian's `sh` cannot do that.
const SHELL: &str = r#"if (set -o pipefail) 2>/dev/null; then set -o pipefail
elif command -v bash >/dev/null; then exec bash -o pipefail -c "$1"; fi; eval "shift; $1""#;
const START_MAX: Duration = Duration::from_secs(60);
/// Without output: some programs write their dump to a file first.
const WRITING_SILENCE: Duration = Duration::from_secs(60 * 60);
/// Without taking input, and after its end: databases build indexes.
const READING_SILENCE: Duration = Duration::from_secs(12 * 60 * 60);
const KILL_MAX: Duration = Duration::from_secs(10);
const CHUNK: usize = 64 << 10;
/// The end of its error output is reported.
const SAID_MAX: usize = 600;

/// Killed when dropped.
pub struct Command {
    session: ExecSession,
    has_ended: bool,
}

/// Stores the command's output, if it ends well. Returns the backup's id and size.
pub async fn store(
    node: &LocalNode,
    task: &str,
    line: &str,
    repository: &Repository,
    label: Label<'_>,
) -> Result<(String, u64), BackupError> {
    let ExecSession { stdout, stderr, exit, .. } =
        Command::start(node, task, line, false).await?.session;
    let (mut dump, stream) = tokio::io::duplex(CHUNK);
    let (ended, is_whole) = oneshot::channel();
    let writing = async {
        let passing = async {
            pass(stdout, &mut dump, WRITING_SILENCE).await?;
            timeout(WRITING_SILENCE, exit)
                .await
                .map_err(|_| BackupError::IdleTimeout(WRITING_SILENCE))
        };
        let outcome = tokio::try_join!(passing, async { Ok(last_words(stderr).await) });
        let outcome = outcome.and_then(|(exit, said)| judge("backup", exit, said));
        let _ = ended.send(outcome.map_err(|error| error.to_string()));
        drop(dump);
        std::future::pending().await
    };
    let is_whole = async { is_whole.await.unwrap_or_else(|_| Err("it was cut off".to_owned())) };
    tokio::select! {
        stored = repository.store_stream(label, DUMP, stream, is_whole) => Ok(stored?),
        never = writing => never,
    }
}

impl Command {
    pub async fn start(
        node: &LocalNode,
        task: &str,
        line: &str,
        reads: bool,
    ) -> Result<Self, BackupError> {
        let task: TaskId = task.parse().map_err(|_| BackupError::NoTask)?;
        let spec = ExecSpec::new(["/bin/sh", "-c", SHELL, "sh", line]);
        let spec = ExecSpec { stdin: reads, whole: true, kept: true, ..spec };
        let container = container_id(task);
        match timeout(START_MAX, node.runtime.exec(&container, spec)).await {
            Ok(Ok(session)) => Ok(Self { session, has_ended: false }),
            Ok(Err(error)) => Err(BackupError::Exec(error)),
            Err(_) => Err(BackupError::StartTimeout(START_MAX)),
        }
    }

    /// Gives it a dump and waits for its end. It sees the end of its input only after all of the dump.
    pub async fn read(&mut self, repository: &Repository, id: &str) -> Result<(), BackupError> {
        let ExecSession { stdin, stdout, stderr, exit, .. } = &mut self.session;
        let (mut sink, dump) = tokio::io::duplex(CHUNK);
        let fetching = async move { repository.dump(id, DUMP, &mut sink).await };
        let feeding = async {
            let input = stdin.as_mut().ok_or(BackupError::NoInput)?;
            let took_all = match tokio::join!(fetching, pass(dump, input, READING_SILENCE)) {
                (Ok(_) | Err(Error::Stream(_)), passed) => passed?,
                (Err(error), _) => return Err(BackupError::from(error)),
            };
            *stdin = None;
            Ok(took_all)
        };
        let ending = async {
            let exit = exit.await;
            self.has_ended = true;
            exit
        };
        let mut nowhere = tokio::io::sink();
        let ending = async {
            tokio::join!(ending, last_words(stderr), tokio::io::copy(stdout, &mut nowhere))
        };
        tokio::pin!(feeding, ending);
        let (took_all, (exit, said, _)) = tokio::select! {
            fed = &mut feeding => {
                (fed?, timeout(READING_SILENCE, ending).await.map_err(|_| BackupError::IdleTimeout(READING_SILENCE))?)
            }
            ended = &mut ending => (feeding.await?, ended),
        };
        judge("restore", exit, said)?;
        took_all.then_some(()).ok_or(BackupError::DumpNotConsumed)
    }

    /// Kills it before its input ends: it would take half a dump for a whole one, and commit that.
    pub async fn end(mut self) {
        if let Some(kill) = Signal::new(9).filter(|_| !self.has_ended) {
            let _ = self.session.signals.try_send(kill);
            let _ = timeout(KILL_MAX, &mut self.session.exit).await;
        }
    }
}

/// Until `from` ends; false if `to` took no more before that.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    to: &mut (impl AsyncWrite + Unpin),
    silence: Duration,
) -> Result<bool, BackupError> {
    let mut chunk = vec![0; CHUNK];
    loop {
        let step = async {
            let length = from.read(&mut chunk).await?;
            let is_taken = to.write_all(&chunk[..length]).await.is_ok() && to.flush().await.is_ok();
            Ok::<_, BackupError>((length, is_taken))
        };
        match timeout(silence, step).await.map_err(|_| BackupError::IdleTimeout(silence))?? {
            (0, _) => return Ok(true),
            (_, false) => return Ok(false),
            _ => {}
        }
    }
}

async fn last_words(mut output: impl AsyncRead + Unpin) -> String {
    let (mut said, mut chunk) = (Vec::new(), vec![0; 4096]);
    while let Ok(length @ 1..) = output.read(&mut chunk).await {
        said.extend_from_slice(&chunk[..length]);
        said.drain(..said.len().saturating_sub(SAID_MAX));
    }
    let said = String::from_utf8_lossy(&said).replace(char::is_control, " ");
    said.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn judge(
    kind: &'static str,
    exit: Result<ExecExit, cluster_runtime::Error>,
    stderr: String,
) -> Result<(), BackupError> {
    let how = match exit {
        Ok(ExecExit { code: Some(0), .. }) => return Ok(()),
        Ok(ExecExit { code: Some(code), .. }) => format!("ended with code {code}"),
        Ok(ExecExit { signal: Some(signal), .. }) => format!("was ended by signal {signal}"),
        Ok(_) => "ended with its task".to_owned(),
        Err(error) => format!("was cut off ({})", chain(&error)),
    };
    Err(BackupError::CommandFailed { kind, how, stderr })
}
