//! What a recovery starts from.

use std::fs::File;
use std::io::BufReader;

use anyhow::{Context as _, anyhow, bail};
use cluster_archive::{SavedManager, state_hash};
use cluster_daemon::date_ms;
use cluster_identity::{Identity, Role, UnlockKey};
use cluster_model::secrets::{Content, FileKind};
use cluster_model::volume::change::DataChange;
use cluster_model::{ClusterId, Command, Manager, NodeId, State};
use cluster_raft::RaftNode;

use super::backup::Fetched;
use crate::cli::Recover;
use crate::ids::mint;
use crate::leader::state_backup::credentials;
use crate::lifecycle::{raft_dir, unlock};
use cluster_raft::disk::OsDisk;
use cluster_raft::offline::{self, Beginning};

/// Terms and indexes after a recovery are at least this far above the old ones: more than a group of old managers
/// could reach before it learns that it is out.
const AHEAD_MIN: u64 = 1_000_000;

/// A state, who had it, and who goes on with it.
pub struct Source {
    pub state: State,
    pub hash: String,
    pub cluster_id: ClusterId,
    /// Position of the last entry in it.
    pub index: u64,
    pub term: u64,
    pub kind: Kind,
    pub dropped: Vec<SavedManager>,
    pub node_id: NodeId,
    pub manager: Manager,
    pub begins: Beginning,
    /// What the folder was locked with; the new one is locked with it, too.
    pub lock: Option<UnlockKey>,
    /// Empty without `--from-backup`.
    pub fetched: Fetched,
}

pub enum Kind {
    /// The manager whose folder it is, what it knew to be committed, and its snapshot.
    Data {
        was: SavedManager,
        committed: u64,
        snapshot: u64,
    },
    Snapshot {
        created_at_ms: u64,
        program: String,
    },
}

impl Source {
    /// The state that the new manager begins with. Machines are lost here and not by an entry of its log: so that
    /// happens once, and before any worker can join.
    pub fn recovered_state(&self, cli: &Recover) -> anyhow::Result<State> {
        let mut state = self.state.clone();
        state.recover_volumes(self.begins.index);
        if let Some(target) = self.new_backup_target(cli)? {
            state.relocate_backups(target);
        }
        state.fork_backups(date_ms());
        self.store_credentials(&mut state)?;
        if cli.machines_are_lost {
            let command =
                Command::ChangeData { change: DataChange::LoseMachines, at_ms: date_ms() };
            let applied = cluster_model::apply(&mut state, self.begins.index, &command);
            applied.reply.context("cannot give the machines up (--machines-are-lost)")?;
        }
        Ok(state)
    }

    /// Makes backups use `--credentials` if they differ from those in the state. They get a new secret, because services
    /// may use the old one.
    fn store_credentials(&self, state: &mut State) -> anyhow::Result<()> {
        let given = self.fetched.credentials.as_slice();
        if given.is_empty() || credentials(state, state.data_settings()) == Some(given) {
            return Ok(());
        }
        let at_ms = date_ms();
        let name = format!("backup-credentials-{at_ms}");
        let command = Command::CreateFile {
            kind: FileKind::Secret,
            name: name.clone(),
            labels: Default::default(),
            template: false,
            content: Content::new(given.to_vec()),
            at_ms,
        };
        let applied = cluster_model::apply(state, self.begins.index, &command);
        applied.reply.context("cannot store --credentials as a secret")?;
        state.set_backup_credentials(name);
        Ok(())
    }

    /// The target of `--from-backup`, if the state names another one. A recovery from a copy must neither read the
    /// original's backups nor write to them.
    fn new_backup_target(&self, cli: &Recover) -> anyhow::Result<Option<String>> {
        let Some(target) = &cli.from_backup else { return Ok(None) };
        let target = match target.contains(':') {
            true => target.clone(),
            false => std::path::absolute(target).context("--from-backup")?.display().to_string(),
        };
        let recorded = self.state.data_settings().backup_to.trim_end_matches('/');
        Ok((target.trim_end_matches('/') != recorded).then_some(target))
    }
}

/// The folder of a manager that survived.
pub fn from_data(cli: &Recover) -> anyhow::Result<Source> {
    let dir = &cli.data_dir;
    let keys = unlock::open_with(dir, cli.unlock_key_file.as_deref())?;
    let identity = keys
        .load_identity()
        .with_context(|| format!("cannot use {}", Identity::path(dir).display()))?;
    if identity.role != Role::Manager {
        bail!("{} belongs to a {}, not to a manager", dir.display(), identity.role);
    }
    let raft = raft_dir(dir);
    if !RaftNode::has_state(&OsDisk, &raft)? {
        bail!("{} holds no log: recover from another manager, or from a snapshot", dir.display());
    }
    let cluster_id: ClusterId =
        identity.cluster_id.parse().context("the certificate names no cluster id")?;
    let own: NodeId = identity.node_id.parse().context("the certificate names no node id")?;
    // Looking makes no keys: what would be written with them could not be read again.
    let ring = keys.is_kept().then(|| keys.ring());
    let contents = offline::read(&raft, cluster_id, own, ring)
        .with_context(|| format!("cannot read {}", raft.display()))?;
    let state = contents.state;
    let cluster = state.cluster().with_context(|| {
        format!("{} holds a log in which no cluster was founded", dir.display())
    })?;
    let known = cluster.managers.get(&own);
    let listed = contents.members.iter().find(|member| member.id == own);
    let was = SavedManager {
        id: own.to_string(),
        name: known.map(|known| known.name.clone()).unwrap_or_default(),
        address: known
            .map(|known| known.address.clone())
            .or_else(|| listed.map(|listed| listed.address.clone()))
            .unwrap_or_default(),
    };
    let mut dropped = members(&state, Some(own));
    for member in contents.members.iter().filter(|member| member.id != own) {
        if !dropped.iter().any(|known| known.id == member.id.to_string()) {
            let (id, address) = (member.id.to_string(), member.address.clone());
            dropped.push(SavedManager { name: id.clone(), id, address });
        }
    }
    let name = cli.name.clone().unwrap_or_else(|| was.name.clone());
    let address = match cli.advertise {
        Some(address) => address.to_string(),
        None => was.address.clone(),
    };
    let kind = Kind::Data { was, committed: contents.committed, snapshot: contents.snapshot };
    let position = (contents.newest_term, contents.term, contents.index);
    let mut source = finish(state, cluster_id, position, kind, dropped, name, address)?;
    source.lock = keys.lock();
    Ok(source)
}

/// A snapshot from a file or from the backups, for a folder that is empty yet.
pub fn from_snapshot(cli: &Recover) -> anyhow::Result<Source> {
    let dir = &cli.data_dir;
    if Identity::path(dir).exists() || RaftNode::has_state(&OsDisk, &raft_dir(dir))? {
        bail!(
            "{} (--data-dir) belongs to a manager already: give a new folder, or recover from this \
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
    let mut fetched = Fetched::default();
    let (read, from) = match (&cli.from_backup, &cli.from_snapshot) {
        (Some(target), _) => {
            let bytes;
            (bytes, fetched) = super::backup::fetch(cli, target)?;
            (cluster_archive::read(&bytes[..]), target.clone())
        }
        (None, Some(file)) => {
            let opened =
                File::open(file).with_context(|| format!("cannot open {}", file.display()))?;
            (cluster_archive::read(BufReader::new(opened)), file.display().to_string())
        }
        (None, None) => bail!("--from-data, --from-snapshot or --from-backup is needed"),
    };
    let (header, state) = read.with_context(|| format!("cannot use {from} ({option})"))?;
    let cluster = state.cluster().context("the snapshot holds no cluster")?;
    let cluster_id = cluster.id;
    let dropped = members(&state, None);
    let kind = Kind::Snapshot { created_at_ms: header.created_at_ms, program: header.program };
    let position = (header.term, header.term, header.index);
    let source = finish(state, cluster_id, position, kind, dropped, name, address.to_string())?;
    Ok(Source { fetched, ..source })
}

/// Further ahead with each millisecond: a snapshot may be restored a second time, and workers refuse what is older
/// than what the first group sent them.
fn beginning(index: u64, term: u64, date_ms: u64) -> Beginning {
    let ahead = date_ms.max(AHEAD_MIN);
    Beginning { index: index.saturating_add(ahead), term: term.saturating_add(ahead) }
}

fn members(state: &State, without: Option<NodeId>) -> Vec<SavedManager> {
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let others = managers.filter(|(id, _)| Some(**id) != without);
    let member = |(id, manager): (&NodeId, &Manager)| SavedManager {
        id: id.to_string(),
        name: manager.name.clone(),
        address: manager.address.clone(),
    };
    others.map(member).collect()
}

fn finish(
    state: State,
    cluster_id: ClusterId,
    (newest_term, term, index): (u64, u64, u64),
    kind: Kind,
    dropped: Vec<SavedManager>,
    name: String,
    address: String,
) -> anyhow::Result<Source> {
    cluster_model::validate::name("name", &name).map_err(|invalid| anyhow!("--name: {invalid}"))?;
    if address.parse::<std::net::SocketAddr>().is_err() {
        bail!("--advertise is needed: IP:PORT at which others will reach this manager");
    }
    let hash = state_hash(&state)?;
    let begins = beginning(index, newest_term, date_ms());
    let manager = Manager { name, address, joined_at_ms: date_ms() };
    let node_id = NodeId(mint());
    let lock = None;
    Ok(Source {
        state,
        hash,
        cluster_id,
        index,
        term,
        kind,
        dropped,
        node_id,
        manager,
        begins,
        lock,
        fetched: Fetched::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_snapshot_begins_above_what_it_led_to_before() {
        let first = beginning(700, 5, 1_800_000_000_000);
        assert!(first.index > 1_000_700 && first.term > 1_000_005);
        // Ten seconds later; that group had some elections, and wrote some entries.
        let second = beginning(700, 5, 1_800_000_010_000);
        assert!(second.term > first.term + 1_000 && second.index > first.index + 1_000);
        let without_clock = beginning(700, 5, 0);
        assert_eq!(without_clock.index, 1_000_700);
    }
}
