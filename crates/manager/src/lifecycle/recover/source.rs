//! Loads the state that a recovery starts from.

use std::fs::File;
use std::io::BufReader;

use anyhow::{Context as _, anyhow, bail};
use cluster_archive::{SavedManager, state_hash};
use cluster_daemon::unix_time_ms;
use cluster_identity::{Identity, Role, UnlockKey};
use cluster_model::secrets::{FileContent, FileKind};
use cluster_model::volume::change::DataChange;
use cluster_model::{ClusterId, Command, ManagerMember, NodeId, State};
use cluster_raft::RaftNode;

use super::backup::BackupInputs;
use crate::cli::RecoverArgs;
use crate::ids::random_id;
use crate::leader::state_backup::backup_credentials;
use crate::lifecycle::{raft_dir, unlock};
use cluster_raft::disk::OsDisk;
use cluster_raft::offline::{self, InitialPosition};

/// Minimum jump of terms and indexes in a recovery. A group of old managers cannot advance this far before it learns
/// that it was replaced.
const MIN_LOG_JUMP: u64 = 1_000_000;

/// The state to recover, its origin, and the new manager that continues with it.
pub struct RecoverySource {
    pub state: State,
    pub state_hash: String,
    pub cluster_id: ClusterId,
    /// Log position of the last entry in the state.
    pub index: u64,
    pub term: u64,
    pub kind: SourceKind,
    /// The old managers that are removed from the cluster.
    pub dropped_managers: Vec<SavedManager>,
    /// Id of the new manager.
    pub node_id: NodeId,
    pub manager: ManagerMember,
    /// Log position at which the new manager's log starts.
    pub log_start: InitialPosition,
    /// The unlock key of the old data directory, with which the new directory is locked too.
    pub unlock_key: Option<UnlockKey>,
    /// The inputs from the backup target. They are empty without `--from-backup`.
    pub backup_inputs: BackupInputs,
}

pub enum SourceKind {
    /// A surviving manager's data directory: that manager, its last known commit index, and the index of its snapshot.
    DataDir { survivor: SavedManager, commit_index: u64, snapshot_index: u64 },
    Snapshot {
        created_at_ms: u64,
        /// The release that wrote the snapshot.
        version: String,
    },
}

impl RecoverySource {
    /// Returns the state that the new manager starts with. `--machines-are-lost` is applied here and not through a log
    /// entry, so that it happens exactly once, and before any worker can join.
    pub fn recovered_state(&self, cli: &RecoverArgs) -> anyhow::Result<State> {
        let mut state = self.state.clone();
        state.recover_volumes(self.log_start.index);
        if let Some(target) = self.new_backup_target(cli)? {
            state.set_backup_target(target);
        }
        if self.turns_dns_off(cli) {
            state.turn_dns_provider_off();
        }
        state.fork_backups(unix_time_ms());
        self.store_credentials(&mut state)?;
        if cli.machines_are_lost {
            let command = Command::ChangeData {
                change: DataChange::DeclareWorkersLost,
                at_ms: unix_time_ms(),
            };
            let applied = cluster_model::apply(&mut state, self.log_start.index, &command);
            applied.reply.context("cannot mark the machines as lost (--machines-are-lost)")?;
        }
        Ok(state)
    }

    /// Whether the original cluster may still run elsewhere, as it does in a drill.
    pub fn turns_dns_off(&self, cli: &RecoverArgs) -> bool {
        cli.machines_are_lost || matches!(self.kind, SourceKind::Snapshot { .. })
    }

    /// Makes backups use `--credentials` if they differ from the credentials in the state. They are stored as a new
    /// secret, because services may use the old one.
    fn store_credentials(&self, state: &mut State) -> anyhow::Result<()> {
        let credentials = self.backup_inputs.credentials.as_slice();
        if credentials.is_empty()
            || backup_credentials(state, state.data_settings()) == Some(credentials)
        {
            return Ok(());
        }
        let at_ms = unix_time_ms();
        let name = format!("backup-credentials-{at_ms}");
        let command = Command::CreateFile {
            kind: FileKind::Secret,
            name: name.clone(),
            labels: Default::default(),
            template: false,
            content: FileContent::new(credentials.to_vec()),
            at_ms,
        };
        let applied = cluster_model::apply(state, self.log_start.index, &command);
        applied.reply.context("cannot store --credentials as a secret")?;
        state.set_backup_credentials(name);
        Ok(())
    }

    /// Returns the target of `--from-backup`, if it differs from the target in the state. A cluster that is recovered
    /// from a copy of the backup target must neither read nor write the original target.
    fn new_backup_target(&self, cli: &RecoverArgs) -> anyhow::Result<Option<String>> {
        let Some(target) = &cli.from_backup else { return Ok(None) };
        let target = if target.contains(':') {
            target.clone()
        } else {
            std::path::absolute(target).context("--from-backup")?.display().to_string()
        };
        let recorded = self.state.data_settings().backup_to.trim_end_matches('/');
        Ok((target.trim_end_matches('/') != recorded).then_some(target))
    }
}

/// Loads the state from the data directory of a surviving manager.
pub fn from_data_dir(cli: &RecoverArgs) -> anyhow::Result<RecoverySource> {
    let dir = &cli.data_dir;
    let keys = unlock::open_offline(dir, cli.unlock_key_file.as_deref())?;
    let identity = keys
        .load_identity()
        .with_context(|| format!("cannot use {}", Identity::path(dir).display()))?;
    if identity.role != Role::Manager {
        bail!("{} belongs to a {}, not to a manager", dir.display(), identity.role);
    }
    let raft_path = raft_dir(dir);
    if !RaftNode::dir_has_log(&OsDisk, &raft_path)? {
        bail!("{} holds no log: recover from another manager, or from a snapshot", dir.display());
    }
    let cluster_id: ClusterId =
        identity.cluster_id.parse().context("the certificate names no cluster id")?;
    let own_id: NodeId = identity.node_id.parse().context("the certificate names no node id")?;
    // Use only keys that are already stored: data that is written with newly generated keys could not be read again.
    let keyring = keys.is_persisted().then(|| keys.keyring());
    let contents = offline::read(&raft_path, cluster_id, own_id, keyring)
        .with_context(|| format!("cannot read {}", raft_path.display()))?;
    let state = contents.state;
    let cluster = state.cluster().with_context(|| {
        format!("{} holds a log in which no cluster was founded", dir.display())
    })?;
    let manager = cluster.managers.get(&own_id);
    let raft_member = contents.members.iter().find(|member| member.id == own_id);
    let survivor = SavedManager {
        id: own_id.to_string(),
        name: manager.map(|manager| manager.name.clone()).unwrap_or_default(),
        address: manager
            .map(|manager| manager.address.clone())
            .or_else(|| raft_member.map(|raft_member| raft_member.address.clone()))
            .unwrap_or_default(),
    };
    let mut dropped_managers = saved_managers(&state, Some(own_id));
    for member in contents.members.iter().filter(|member| member.id != own_id) {
        if !dropped_managers.iter().any(|manager| manager.id == member.id.to_string()) {
            let (id, address) = (member.id.to_string(), member.address.clone());
            dropped_managers.push(SavedManager { name: id.clone(), id, address });
        }
    }
    let name = cli.name.clone().unwrap_or_else(|| survivor.name.clone());
    let address = match cli.advertise {
        Some(address) => address.to_string(),
        None => survivor.address.clone(),
    };
    let kind = SourceKind::DataDir {
        survivor,
        commit_index: contents.commit_index,
        snapshot_index: contents.snapshot_index,
    };
    let position = (contents.newest_term, contents.last_term, contents.last_index);
    let mut source =
        build_source(state, cluster_id, position, kind, dropped_managers, name, address)?;
    source.unlock_key = keys.unlock_key();
    Ok(source)
}

/// Loads a snapshot from a file or from the backup target, for a data directory that is still empty.
pub fn from_snapshot(cli: &RecoverArgs) -> anyhow::Result<RecoverySource> {
    let dir = &cli.data_dir;
    if Identity::path(dir).exists() || RaftNode::dir_has_log(&OsDisk, &raft_dir(dir))? {
        bail!(
            "{} (--data-dir) belongs to a manager already: give a new directory, or recover from this \
             one with --from-data",
            dir.display()
        );
    }
    let name = match &cli.name {
        Some(name) => name.clone(),
        None => crate::lifecycle::identity::host_name()?,
    };
    let option = if cli.from_backup.is_some() { "--from-backup" } else { "--from-snapshot" };
    let Some(address) = cli.advertise else {
        bail!(
            "--advertise is needed with {option}: IP:PORT at which others will reach this manager"
        );
    };
    let mut backup_inputs = BackupInputs::default();
    let (archive, from) = match (&cli.from_backup, &cli.from_snapshot) {
        (Some(target), _) => {
            let bytes;
            (bytes, backup_inputs) = super::backup::fetch_state_backup(cli, target)?;
            (cluster_archive::read(&bytes[..]), target.clone())
        }
        (None, Some(file)) => {
            let opened =
                File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
            (cluster_archive::read(BufReader::new(opened)), file.display().to_string())
        }
        (None, None) => bail!("--from-data, --from-snapshot or --from-backup is needed"),
    };
    let (header, state) = archive.with_context(|| format!("cannot use {from} ({option})"))?;
    let cluster = state.cluster().context("the snapshot holds no cluster")?;
    let cluster_id = cluster.id;
    let dropped_managers = saved_managers(&state, None);
    let kind =
        SourceKind::Snapshot { created_at_ms: header.created_at_ms, version: header.program };
    let position = (header.term, header.term, header.index);
    let source = build_source(
        state,
        cluster_id,
        position,
        kind,
        dropped_managers,
        name,
        address.to_string(),
    )?;
    Ok(RecoverySource { backup_inputs, ..source })
}

/// Returns the first log position after a recovery. The jump grows with the wall clock, because the same snapshot may
/// be restored a second time, and workers reject assignments that are older than the first recovery's.
fn new_log_start(index: u64, term: u64, now_ms: u64) -> InitialPosition {
    let jump = now_ms.max(MIN_LOG_JUMP);
    InitialPosition { index: index.saturating_add(jump), term: term.saturating_add(jump) }
}

fn saved_managers(state: &State, except: Option<NodeId>) -> Vec<SavedManager> {
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let others = managers.filter(|(id, _)| Some(**id) != except);
    let member = |(id, manager): (&NodeId, &ManagerMember)| SavedManager {
        id: id.to_string(),
        name: manager.name.clone(),
        address: manager.address.clone(),
    };
    others.map(member).collect()
}

fn build_source(
    state: State,
    cluster_id: ClusterId,
    (newest_term, term, index): (u64, u64, u64),
    kind: SourceKind,
    dropped_managers: Vec<SavedManager>,
    name: String,
    address: String,
) -> anyhow::Result<RecoverySource> {
    cluster_model::validate::name("name", &name).map_err(|invalid| anyhow!("--name: {invalid}"))?;
    if address.parse::<std::net::SocketAddr>().is_err() {
        bail!("--advertise is needed: IP:PORT at which others will reach this manager");
    }
    let hash = state_hash(&state)?;
    let log_start = new_log_start(index, newest_term, unix_time_ms());
    let manager = ManagerMember { name, address, joined_at_ms: unix_time_ms() };
    let node_id = NodeId(random_id());
    let unlock_key = None;
    Ok(RecoverySource {
        state,
        state_hash: hash,
        cluster_id,
        index,
        term,
        kind,
        dropped_managers,
        node_id,
        manager,
        log_start,
        unlock_key,
        backup_inputs: BackupInputs::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_recovery_of_snapshot_starts_above_first() {
        let first = new_log_start(700, 5, 1_800_000_000_000);
        assert!(first.index > 1_000_700 && first.term > 1_000_005);
        // Ten seconds later, after the first recovered group has held some elections and written some entries.
        let second = new_log_start(700, 5, 1_800_000_010_000);
        assert!(second.term > first.term + 1_000 && second.index > first.index + 1_000);
        let without_clock = new_log_start(700, 5, 0);
        assert_eq!(without_clock.index, 1_000_700);
    }
}
