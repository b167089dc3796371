//! `cluster-manager recover`: rebuilds the cluster from one manager after a permanent loss of quorum.
//!
//! *Flow:* `source` reads the state from a surviving manager's data directory, a snapshot or the backups. `report`
//! prints which data will be kept, lost and dropped. With --yes, `staging` creates a manager with a new id that is the
//! only member of its Raft group. At its first start, that manager commits one entry (`Command::Recover`) that names it
//! as the only manager, and then serves.
//!
//! *Why old managers cannot interfere:* the new manager has its own id and certificate, so messages for the old manager
//! are refused. Its terms and log indexes start far above any that were used, so workers reject assignments from a
//! group of old managers. Old managers check their membership periodically, learn that they were removed, and exit.
//!
//! *On failure:* the old data directory is not modified until all new files are durable. The next `recover` or start
//! finishes an interrupted swap. The old files are renamed and stay in the directory.
//!
//! *Uncommitted entries* of the surviving manager are kept too, because they may have been acknowledged. Workers
//! recognise a recovery by the jump of the log indexes, and report all their tasks again.

mod backup;
mod report;
mod source;
mod staging;

use std::path::Path;

use anyhow::{Context as _, bail};
use cluster_daemon::{DataDirLock, fs_util};
use cluster_model::{ApplyError, Command};
use cluster_raft::{LeadershipState, ProposeError};

use crate::cli::RecoverArgs;
use crate::context::ManagerContext;

pub use backup::{BackupSecrets, backed_up_cluster_id};
pub use staging::{finish_swap, load_pending};

/// Timeout for the recovered manager to become the leader of its single-member group.
const ELECTION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// Runs the command and passes its output to `print`. The command runs as root and the manager often does not, so the
/// files are handed to the data directory's owner afterwards.
pub fn run(cli: &RecoverArgs, print: &mut dyn FnMut(&str)) -> anyhow::Result<()> {
    let result = recover(cli, print);
    if cli.data_dir.is_dir() {
        fs_util::chown_to_dir_owner(&cli.data_dir).with_context(|| {
            format!("cannot change the owner of the files in {}", cli.data_dir.display())
        })?;
    }
    result
}

fn recover(cli: &RecoverArgs, print: &mut dyn FnMut(&str)) -> anyhow::Result<()> {
    let dir = &cli.data_dir;
    if cli.from_data && !dir.is_dir() {
        bail!("{} (--data-dir) does not exist: there is nothing to recover from", dir.display());
    }
    let lock = DataDirLock::acquire(dir).with_context(|| {
        format!("cannot use {} (--data-dir); stop its manager first", dir.display())
    })?;
    if finish_swap(dir)? {
        print(&format!(
            "A recovery of {} that was interrupted is finished now. Start its manager as usual.",
            dir.display()
        ));
        return Ok(());
    }
    let source =
        if cli.from_data { source::from_data_dir(cli)? } else { source::from_snapshot(cli)? };
    let state = source.recovered_state(cli)?;
    print(&report::preview(cli, &source));
    print(&report::backup_summary(&source, &state));
    if cli.machines_are_lost {
        print(&report::volume_summary(&state));
    }
    if !cli.yes {
        print("Nothing was changed; add --yes to do it.");
        return Ok(());
    }
    staging::stage(cli, &source, &state)?;
    finish_swap(dir)?;
    drop(lock);
    // `cluster-manager init` takes the next steps itself.
    if cli.secrets.is_none() {
        print(&report::next_steps(cli, &source));
    }
    Ok(())
}

/// Completes a recovery at the first start: once this manager leads its single-member group, it records itself as the
/// only manager in the state. This is idempotent.
pub async fn commit_recovery(
    context: &ManagerContext,
    data_dir: &Path,
    recovery: staging::PendingRecovery,
) -> anyhow::Result<()> {
    context.health.worker_wait.begin(recovery.awaited_workers);
    let mut leadership = context.raft.leadership();
    let is_leader = |status: &LeadershipState| status.this_node_leads_and_caught_up;
    let leading = leadership.wait_for(is_leader);
    let waited = tokio::select! {
        waited = tokio::time::timeout(ELECTION_TIMEOUT, leading) => waited.map(|_| ()),
        reason = context.raft.wait_for_failure() => bail!("{reason}"),
    };
    waited.context("the recovered manager does not lead its group of one")?;
    let command = Command::Recover {
        version: recovery.cluster_version,
        id: context.node_id,
        manager: recovery.manager.clone(),
    };
    match context.raft.propose(command).await {
        Ok(applied) => {
            tracing::warn!(index = applied.index, "recovered: this is the only manager now")
        }
        // An earlier start crashed after it had committed the entry.
        Err(ProposeError::Refused(ApplyError::VersionMoved { .. })) => {}
        Err(error) => return Err(error).context("cannot write the first entry after the recovery"),
    }
    let path = staging::pending_path(data_dir);
    std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}
