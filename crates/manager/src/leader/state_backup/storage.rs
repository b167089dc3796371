//! Writes the state to its repository, and applies the retention policy.

use cluster_daemon::error_chain;
use cluster_restic::{
    NewSnapshotMetadata, ResticError, ResticRepository, ResticSnapshot, SnapshotRetention,
};

use super::{STATE_FILE, STATE_METHOD};

const RETENTION: SnapshotRetention =
    SnapshotRetention { last: 10, hourly: 24, daily: 7, weekly: 4, monthly: 0, yearly: 0 };
/// Pruning costs more than storing, so it waits until the repository has this many snapshots of this cluster.
const PRUNE_THRESHOLD: usize = 60;

/// Stores the state and applies the retention. If the target is full, it applies the retention first and tries again.
/// Returns the id of the new backup.
pub async fn store(
    repository: &ResticRepository,
    host: &str,
    state: &[u8],
    snapshots: &[ResticSnapshot],
) -> Result<String, ResticError> {
    let metadata = NewSnapshotMetadata { host, method: STATE_METHOD, is_set_aside: false };
    let id = match Box::pin(repository.store_bytes(metadata, STATE_FILE, state)).await {
        Ok(id) => id,
        Err(ResticError::Full { .. }) => {
            repository.forget(host, RETENTION).await?;
            repository.prune_without_repacking().await?;
            return Box::pin(repository.store_bytes(metadata, STATE_FILE, state)).await;
        }
        Err(error) => return Err(error),
    };
    if snapshots.iter().filter(|snapshot| snapshot.host == host).count() >= PRUNE_THRESHOLD {
        let retention = async {
            repository.forget(host, RETENTION).await?;
            repository.prune().await
        };
        if let Err(error) = Box::pin(retention).await {
            tracing::warn!(error = error_chain(&error), "failed to prune old state backups");
        }
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use cluster_restic::RepositoryTarget;

    use super::*;

    #[tokio::test]
    async fn retention_frees_a_full_target() {
        let directory = tempfile::tempdir().unwrap();
        let binary = directory.path().join("restic");
        // This fake restic has free space only after `forget` and `prune`.
        let script = r#"#!/bin/sh
case $* in
*forget*) touch "$0.forgotten" ;;
*prune*) mv "$0.forgotten" "$0.pruned" ;;
*backup*)
    cat >/dev/null
    [ -e "$0.pruned" ] || { echo 'Fatal: no space left on device' >&2; exit 1; }
    echo 'snapshot 00ff00ff saved' ;;
esac
"#;
        // A child process writes the script, because a descriptor that leaks into another test's fork would cause
        // ETXTBSY.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf %s "$1" >"$0" && chmod 700 "$0""#]).arg(&binary).arg(script);
        assert!(write.status().unwrap().success());
        let target =
            RepositoryTarget::new(directory.path().join("state").to_str().unwrap(), b"").unwrap();
        let repository = ResticRepository::new(target, "key").with_program(binary);
        Box::pin(store(&repository, "cluster", b"state", &[])).await.unwrap();
    }
}
