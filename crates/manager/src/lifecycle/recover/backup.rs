//! Reads a state that a leader stored with the backups.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use cluster_model::volume::protection::state_repository;
use cluster_restic::{Error, Repository, Snapshot, Target};

use crate::backup_passwords::for_state;
use crate::cli::Recover;
use crate::leader::state_backup::{FILE, METHOD};

/// Maximum number of state ids that an error lists.
const IDS_SHOWN: usize = 10;

/// The inputs of a recovery from a backup target, other than the state itself.
#[derive(Default)]
pub struct Fetched {
    /// The content of `--credentials`. It is read only once, because the file may be a pipe.
    pub credentials: Vec<u8>,
    /// The newest state of each other cluster that has written to the target.
    pub other_writers: Vec<Snapshot>,
}

/// Also returns the content of a saved snapshot. It stays in memory, as it has the cluster's keys in the clear.
pub fn fetch(cli: &Recover, target: &str) -> anyhow::Result<(Vec<u8>, Fetched)> {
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
    let reading = Box::pin(read_state(target, key.trim(), cli.state_id.as_deref()));
    let (bytes, other_writers) = runtime.block_on(reading)?;
    Ok((bytes, Fetched { credentials, other_writers }))
}

/// Reads the state of this id, or else the newest. Also returns [`Fetched::other_writers`].
async fn read_state(
    target: Target,
    key: &str,
    id: Option<&str>,
) -> anyhow::Result<(Vec<u8>, Vec<Snapshot>)> {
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
    let states: Vec<Snapshot> = snapshots.into_iter().filter(|it| it.method == METHOD).collect();
    ensure!(
        !states.is_empty(),
        "no state is stored at {address}: --from-backup takes the target as --backup-to had it"
    );
    let newest_ids: Vec<&str> =
        states.iter().rev().take(IDS_SHOWN).map(|it| it.id.as_str()).collect();
    let newest_ids = newest_ids.join(", ");
    let Some(chosen) = states.iter().rfind(|it| id.is_none_or(|id| it.is_named(id))) else {
        bail!("--state-id: {address} has no such state; the newest are {newest_ids}");
    };
    let mut bytes = Vec::new();
    repository.dump(&chosen.id, FILE, &mut bytes).await.with_context(|| {
        format!(
            "cannot read the state {}; choose another with --state-id; the newest are {newest_ids}",
            chosen.id
        )
    })?;
    let others = states.iter().filter(|it| it.host != chosen.host);
    // The list is in the order of time, so each host keeps its newest state.
    let others: BTreeMap<&str, &Snapshot> = others.map(|it| (it.host.as_str(), it)).collect();
    Ok((bytes, others.into_values().cloned().collect()))
}
