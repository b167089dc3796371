//! Scheduled snapshots. Every manager writes its own, to its data directory or to the configured directory, and keeps
//! the most recent ones. The snapshots therefore survive the loss of any other host.
//!
//! *Guarantees:* a file gets its final name only when it is complete and durable, and older files are deleted only
//! after that.
//! *On failure:* the error is logged and shown by `manager ls`, and the write is retried within a minute.

use std::fs::{self, File, OpenOptions};
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use cluster_archive::ArchiveHeader;
use cluster_daemon::{error_chain, fs_util, unix_time_ms};
use cluster_raft::StateView;

use crate::context::ManagerContext;

/// Default location of the snapshots, relative to the data directory.
pub const DEFAULT_DIR: &str = "snapshots-scheduled";
const FILE_SUFFIX: &str = ".snapshot";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Error message for a snapshot that would be written into the data directory while autolock is on.
const AUTOLOCK_ERROR: &str = "autolock is on, and a snapshot beside the data would give the unlock key away: \
                      start the managers with --snapshot-dir on another disk";
/// Maximum delay before a failed write is retried.
const MAX_RETRY_DELAY_MS: u64 = 60_000;

/// Writes snapshots on schedule for as long as the manager runs. The files contain the whole state unencrypted,
/// including the unlock key, so none is written while autolock is on and `in_data_dir` is set.
pub async fn run(context: ManagerContext, dir: PathBuf, in_data_dir: bool) -> anyhow::Result<()> {
    let (started_ms, snapshot_dir) = (unix_time_ms(), dir.clone());
    let scan_dir = move || {
        remove_temp_files(&snapshot_dir);
        newest_timestamp_ms(&snapshot_dir, started_ms)
    };
    let mut last_snapshot_ms = cluster_daemon::run_blocking(scan_dir).await?;
    if last_snapshot_ms > 0 {
        context.health.record_snapshot_success(last_snapshot_ms);
    }
    loop {
        tokio::time::sleep_until(context.clock.next_tick(CHECK_INTERVAL)).await;
        let view = context.raft.view();
        let Some(maintenance) = view.state.cluster().map(|cluster| cluster.maintenance) else {
            continue;
        };
        let now_ms = unix_time_ms();
        // A clock that was set back must not stop the schedule.
        last_snapshot_ms = last_snapshot_ms.min(now_ms);
        if maintenance.snapshot_every_ms == 0
            || now_ms < last_snapshot_ms.saturating_add(maintenance.snapshot_every_ms)
        {
            continue;
        }
        let (snapshot_dir, keep_count) = (dir.clone(), maintenance.snapshot_keep as usize);
        let has_autolock =
            view.state.security().is_some_and(|security| security.unlock_key.is_some());
        let result = cluster_daemon::run_blocking(move || {
            if has_autolock && in_data_dir {
                anyhow::bail!("{AUTOLOCK_ERROR}");
            }
            write_and_prune(&snapshot_dir, &view, now_ms, keep_count)
        });
        let result = result.await?;
        match result {
            Ok(path) => {
                tracing::info!(path = %path.display(), "wrote a scheduled snapshot");
                context.health.record_snapshot_success(now_ms);
                last_snapshot_ms = now_ms;
            }
            Err(error) => {
                let message = error_chain(error.as_ref());
                tracing::error!(reason = message, "failed to write a scheduled snapshot");
                context.health.record_snapshot_failure(message);
                let wait_ms = maintenance.snapshot_every_ms.min(MAX_RETRY_DELAY_MS);
                // Backdate the last snapshot, so that the next one is due after `wait_ms`.
                last_snapshot_ms =
                    now_ms.saturating_sub(maintenance.snapshot_every_ms).saturating_add(wait_ms);
            }
        }
    }
}

fn snapshot_file_name(at_ms: u64, index: u64) -> String {
    format!("{at_ms:015}-{index}{FILE_SUFFIX}")
}

/// Parses the creation time from the file name of a snapshot.
fn parse_timestamp_ms(name: &str) -> Option<u64> {
    name.strip_suffix(FILE_SUFFIX)?.split('-').next()?.parse().ok()
}

fn list_snapshots(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| parse_timestamp_ms(name).is_some());
    names.sort();
    names
}

/// Deletes temporary files left by a crash. They contain the whole state unencrypted, and retention ignores them.
fn remove_temp_files(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let final_path = entry.path().with_extension(FILE_SUFFIX.trim_start_matches('.'));
        let timestamp_ms =
            final_path.file_name().and_then(|name| name.to_str()).and_then(parse_timestamp_ms);
        let is_temp_snapshot =
            entry.path().extension().is_some_and(|ext| ext == "tmp") && timestamp_ms.is_some();
        if is_temp_snapshot && let Err(error) = fs::remove_file(entry.path()) {
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove an unfinished snapshot");
        }
    }
}

/// Returns the creation time of the newest snapshot, or 0 if there is none. Timestamps in the future are ignored.
fn newest_timestamp_ms(dir: &Path, now_ms: u64) -> u64 {
    list_snapshots(dir)
        .iter()
        .filter_map(|name| parse_timestamp_ms(name))
        .filter(|at| *at <= now_ms)
        .max()
        .unwrap_or(0)
}

/// Returns the snapshots to delete so that `keep_count` remain, including the one that was just written. Snapshots with
/// a timestamp in the future, written under a wrong clock, count as the oldest.
fn snapshots_to_prune(mut names: Vec<String>, keep_count: usize, now_ms: u64) -> Vec<String> {
    names.sort_by_key(|name| parse_timestamp_ms(name).filter(|at| *at <= now_ms));
    names.truncate(names.len().saturating_sub(keep_count.max(1)));
    names
}

fn write_and_prune(
    dir: &Path,
    view: &StateView,
    now_ms: u64,
    keep_count: usize,
) -> anyhow::Result<PathBuf> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("cannot make {}", dir.display()))?;
    let path = dir.join(snapshot_file_name(now_ms, view.applied_index));
    let temp_path = path.with_extension("tmp");
    let result = write_file(&temp_path, view, now_ms).and_then(|()| {
        fs::rename(&temp_path, &path).with_context(|| format!("cannot name {}", path.display()))
    });
    if let Err(error) = result {
        // Report the original error, not a failure of this cleanup.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    fs_util::sync_dir(dir)?;
    for old in snapshots_to_prune(list_snapshots(dir), keep_count, now_ms) {
        let old = dir.join(old);
        fs::remove_file(&old).with_context(|| format!("cannot remove {}", old.display()))?;
    }
    Ok(path)
}

fn write_file(path: &Path, view: &StateView, now_ms: u64) -> anyhow::Result<()> {
    let error_context = || format!("cannot write {}", path.display());
    let file: File = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .with_context(error_context)?;
    let position = (view.term, view.applied_index);
    let header =
        ArchiveHeader::from_state(&view.state, position, now_ms, env!("CARGO_PKG_VERSION"))?;
    let mut out = BufWriter::new(file);
    cluster_archive::write(&header, &view.state, &mut out).with_context(error_context)?;
    out.flush().with_context(error_context)?;
    out.get_ref().sync_all().with_context(error_context)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_raft::StateView;

    fn test_view() -> StateView {
        let mut state = cluster_model::State::default();
        cluster_model::apply(
            &mut state,
            1,
            &cluster_model::command::Command::Bootstrap(Box::new(cluster_model::testing::cluster(
                7,
            ))),
        );
        StateView { state, applied_index: 5, term: 1 }
    }

    #[test]
    fn pruning_keeps_newest_snapshots_and_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("deep/er");
        for at in 1..=5 {
            write_and_prune(&dir, &test_view(), at * 1000, 3).unwrap();
            fs::write(dir.join("notes.txt"), "mine").unwrap();
        }
        let remaining = list_snapshots(&dir);
        assert_eq!(
            remaining.iter().filter_map(|name| parse_timestamp_ms(name)).collect::<Vec<_>>(),
            [3000, 4000, 5000]
        );
        assert!(dir.join("notes.txt").exists());
        assert_eq!(newest_timestamp_ms(&dir, 10_000), 5000);
        assert_eq!(newest_timestamp_ms(&dir, 4500), 4000, "a future timestamp is ignored");
        let (header, state) =
            cluster_archive::read(File::open(dir.join(&remaining[2])).unwrap()).unwrap();
        assert_eq!((header.index, state), (5, test_view().state));
        use std::os::unix::fs::PermissionsExt as _;
        let mode = fs::metadata(dir.join(&remaining[2])).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn snapshots_with_future_timestamps_are_pruned_first() {
        let dir = tempfile::tempdir().unwrap();
        let year_2100_ms = 4_102_444_800_000;
        for at in 0..3 {
            write_and_prune(dir.path(), &test_view(), year_2100_ms + at, 3).unwrap();
        }
        let remaining = |dir: &Path| {
            list_snapshots(dir)
                .iter()
                .filter_map(|name| parse_timestamp_ms(name))
                .collect::<Vec<_>>()
        };
        for at in 1..=4 {
            write_and_prune(dir.path(), &test_view(), at * 1000, 3).unwrap();
            assert!(remaining(dir.path()).contains(&(at * 1000)), "the new snapshot is kept");
        }
        assert_eq!(remaining(dir.path()), [2000, 3000, 4000]);
    }

    #[test]
    fn write_error_includes_the_path() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("taken"), "").unwrap();
        let error = write_and_prune(&dir.path().join("taken/dir"), &test_view(), 1, 1).unwrap_err();
        assert!(format!("{error:#}").contains("taken/dir"), "{error:#}");
    }
}
