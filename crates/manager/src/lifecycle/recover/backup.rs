//! Reads a state backup that a leader wrote to the backup target.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use cluster_model::volume::protection::state_repository;
use cluster_restic::{RepositoryTarget, ResticError, ResticRepository, ResticSnapshot};

use crate::backup_passwords::for_state;
use crate::cli::RecoverArgs;
use crate::leader::state_backup::{STATE_FILE, STATE_METHOD};

/// Maximum number of state backups whose ids an error message lists.
const MAX_LISTED_IDS: usize = 10;

/// The inputs of a recovery from a backup target, other than the cluster state itself.
#[derive(Default)]
pub struct BackupInputs {
    /// The content of `--credentials`. It is read only once, because the file may be a pipe.
    pub credentials: Vec<u8>,
    /// The newest state backup of each other cluster that has written to the target.
    pub other_writers: Vec<ResticSnapshot>,
}

/// The backup key and the target's credentials.
#[derive(Clone)]
pub struct BackupSecrets {
    pub key: String,
    pub credentials: Vec<u8>,
}

impl std::fmt::Debug for BackupSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSecrets").finish_non_exhaustive()
    }
}

impl BackupSecrets {
    fn read(cli: &RecoverArgs) -> anyhow::Result<Self> {
        let read = |option: &str, file: &Path| {
            fs::read(file).with_context(|| format!("cannot read {} ({option})", file.display()))
        };
        let key = read("--key", cli.key.as_deref().context("--key is needed with --from-backup")?)?;
        let credentials = cli.credentials.as_deref().map(|file| read("--credentials", file));
        let credentials = credentials.transpose()?.unwrap_or_default();
        Ok(Self { key: String::from_utf8_lossy(&key).into_owned(), credentials })
    }
}

/// Returns the id of the cluster that a recovery from `target` would bring back.
pub fn backed_up_cluster_id(cli: &RecoverArgs, target: &str) -> anyhow::Result<String> {
    let (_, state) = cluster_archive::read(&fetch_state_backup(cli, target)?.0[..])?;
    Ok(state.cluster().context("the backup holds no cluster")?.id.to_string())
}

/// Fetches the state snapshot and the other inputs from a backup target. The snapshot stays in memory, because it
/// contains the cluster's keys unencrypted.
pub fn fetch_state_backup(
    cli: &RecoverArgs,
    target: &str,
) -> anyhow::Result<(Vec<u8>, BackupInputs)> {
    let BackupSecrets { key, credentials } =
        cli.secrets.clone().map_or_else(|| BackupSecrets::read(cli), Ok)?;
    if key.trim().is_empty() {
        bail!(
            "--key: the file is empty; it must hold the output of `clusterctl cluster backup-key`"
        );
    }
    let address = state_repository(target);
    let target = RepositoryTarget::new(&address, &credentials)
        .context("cannot use --from-backup and --credentials")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let reading = Box::pin(read_state(target, key.trim(), cli.state_id.as_deref()));
    let (bytes, other_writers) = runtime.block_on(reading)?;
    Ok((bytes, BackupInputs { credentials, other_writers }))
}

/// Reads the state backup with this id, or the newest if there is no id. Also returns [`BackupInputs::other_writers`].
async fn read_state(
    target: RepositoryTarget,
    key: &str,
    id: Option<&str>,
) -> anyhow::Result<(Vec<u8>, Vec<ResticSnapshot>)> {
    let address = target.address().to_owned();
    let mut repository = ResticRepository::new(target, &for_state(key));
    let mut listed = repository.snapshots().await;
    if matches!(listed, Err(ResticError::WrongPassword { .. })) {
        // Release 0.3.0 used the key itself as the password.
        repository = repository.with_password(key);
        listed = repository.snapshots().await;
    }
    let snapshots = match listed {
        Err(ResticError::WrongPassword { .. }) => {
            bail!(
                "--key does not open {address}: it must be the output of `clusterctl cluster backup-key` from the time of these backups"
            )
        }
        Err(ResticError::Missing { .. }) => Vec::new(),
        listed => listed?,
    };
    let state_backups: Vec<ResticSnapshot> =
        snapshots.into_iter().filter(|snapshot| snapshot.method == STATE_METHOD).collect();
    ensure!(
        !state_backups.is_empty(),
        "no state is stored at {address}: --from-backup takes the target as --backup-to had it"
    );
    let newest_ids: Vec<&str> = state_backups
        .iter()
        .rev()
        .take(MAX_LISTED_IDS)
        .map(|snapshot| snapshot.id.as_str())
        .collect();
    let newest_ids = newest_ids.join(", ");
    let Some(chosen) =
        state_backups.iter().rfind(|snapshot| id.is_none_or(|id| snapshot.matches_id(id)))
    else {
        bail!("--state-id: {address} has no such state; the newest are {newest_ids}");
    };
    let mut bytes = Vec::new();
    repository.dump(&chosen.id, STATE_FILE, &mut bytes).await.with_context(|| {
        format!(
            "cannot read the state {}; choose another with --state-id; the newest are {newest_ids}",
            chosen.id
        )
    })?;
    let others = state_backups.iter().filter(|snapshot| snapshot.host != chosen.host);
    // The list is sorted by time, so the map keeps the newest state backup of each restic host, which identifies a
    // cluster.
    let others: BTreeMap<&str, &ResticSnapshot> =
        others.map(|snapshot| (snapshot.host.as_str(), snapshot)).collect();
    Ok((bytes, others.into_values().cloned().collect()))
}
