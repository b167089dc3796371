//! Writes the state to its repository, and applies the retention.

use cluster_daemon::chain;
use cluster_restic::{Error, Keep, Label, Repository, Snapshot};

use super::{FILE, METHOD};

const KEEP: Keep = Keep { last: 10, hourly: 24, daily: 7, weekly: 4, monthly: 0, yearly: 0 };
/// Pruning costs more than storing, so it waits until the cluster has this many snapshots.
const SNAPSHOTS_MAX: usize = 60;

/// Stores the state and applies the retention. If the target is full, it applies the retention first and tries again.
pub async fn store(
    repository: &Repository,
    host: &str,
    state: &[u8],
    earlier: &[Snapshot],
) -> Result<(), Error> {
    let label = Label { host, method: METHOD, is_set_aside: false };
    match Box::pin(repository.store_bytes(label, FILE, state)).await {
        Ok(_) => {}
        Err(Error::Full { .. }) => {
            repository.forget(host, KEEP).await?;
            repository.prune_without_repacking().await?;
            return Box::pin(repository.store_bytes(label, FILE, state)).await.map(drop);
        }
        Err(error) => return Err(error),
    }
    if earlier.iter().filter(|snapshot| snapshot.host == host).count() >= SNAPSHOTS_MAX {
        let forgetting = async {
            repository.forget(host, KEEP).await?;
            repository.prune().await
        };
        if let Err(error) = Box::pin(forgetting).await {
            tracing::warn!(error = chain(&error), "older backups of the state stay for now");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster_restic::Target;

    use super::*;

    #[tokio::test]
    async fn retention_frees_a_full_target() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("restic");
        // This restic has space only after `forget` and `prune`.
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
        // A child process writes it, because a descriptor that leaks into another test's fork would cause ETXTBSY.
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf %s "$1" >"$0" && chmod 700 "$0""#]).arg(&program).arg(script);
        assert!(write.status().unwrap().success());
        let target = Target::new(directory.path().join("state").to_str().unwrap(), b"").unwrap();
        let repository = Repository::new(target, "key").with_program(program);
        Box::pin(store(&repository, "cluster", b"state", &[])).await.unwrap();
    }
}
