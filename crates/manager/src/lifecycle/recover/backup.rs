//! The newest state that a leader stored with the backups.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail};
use cluster_model::volume::protection::state_repository;
use cluster_restic::{Error, Repository, Target};

use crate::backup_passwords::for_state;
use crate::cli::Recover;
use crate::leader::state_backup::{FILE, METHOD};

/// The content of a saved snapshot. It stays in memory, as it has the cluster's keys in the clear.
pub fn fetch(cli: &Recover, target: &str) -> anyhow::Result<Vec<u8>> {
    let read = |option: &str, file: &Path| {
        fs::read(file).with_context(|| format!("cannot read {} ({option})", file.display()))
    };
    let key = read("--key", cli.key.as_deref().context("--key is needed with --from-backup")?)?;
    let key = String::from_utf8_lossy(&key);
    if key.trim().is_empty() {
        bail!(
            "--key: the file is empty; it must hold what `clusterctl cluster backup-key` printed"
        );
    }
    let credentials = cli.credentials.as_deref().map(|file| read("--credentials", file));
    let credentials = credentials.transpose()?.unwrap_or_default();
    let address = state_repository(target);
    let target = Target::new(&address, &credentials)
        .context("cannot use --from-backup and --credentials")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(newest(target, key.trim())))
}

async fn newest(target: Target, key: &str) -> anyhow::Result<Vec<u8>> {
    let address = target.address().to_owned();
    let mut repository = Repository::new(target, &for_state(key));
    let mut listed = repository.snapshots().await;
    if matches!(listed, Err(Error::WrongPassword { .. })) {
        // 0.3.0 used the key itself.
        repository = repository.with_password(key);
        listed = repository.snapshots().await;
    }
    let snapshots = match listed {
        Err(Error::WrongPassword { .. }) => {
            bail!(
                "--key does not open {address}: it must be what `clusterctl cluster backup-key` printed"
            )
        }
        Err(Error::Missing { .. }) => Vec::new(),
        listed => listed?,
    };
    let Some(newest) = snapshots.iter().rfind(|snapshot| snapshot.method == METHOD) else {
        bail!(
            "no state is stored at {address}: --from-backup takes the target as --backup-to had it"
        );
    };
    let mut bytes = Vec::new();
    repository.dump(&newest.id, FILE, &mut bytes).await.with_context(|| {
        format!(
            "cannot read the newest state; `restic -r {address} dump ID /{FILE}` with the password `state:KEY` gives \
             an older one for --from-snapshot"
        )
    })?;
    Ok(bytes)
}
