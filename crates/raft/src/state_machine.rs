//! The Raft state machine that openraft drives. It applies committed commands with `cluster_model`, publishes a view
//! after every batch, and builds and installs snapshots.
//!
//! The state is in memory; the log and the snapshots make it durable. A view is a clone that shares its data with the
//! state, so publishing is almost free and readers never wait for a writer.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cluster_daemon::BackgroundExecutor;
use cluster_model::mutants::{Mutant, is};
use cluster_model::{ClusterVersion, Envelope, State, format};
use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::error::StorageError;
use super::recent_commands::RecentCommands;
use super::snapshot::{SnapshotFile, SnapshotStore};
use super::types::{
    ApplyResponse, EncodedCommand, LogId, Snapshot, SnapshotMeta, StoredMembership, Types,
};

/// Number of applied entries after which a view is published even in the middle of a batch.
const MAX_UNPUBLISHED_ENTRIES: usize = 512;

/// A consistent view of the state at one log position.
#[derive(Clone, Debug, Default)]
pub struct StateView {
    /// The state, which is cheap to clone.
    pub state: State,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Term of the last applied entry.
    pub term: u64,
}

/// The channels through which the state machine reports to the rest of the manager.
#[derive(Clone)]
pub(crate) struct StatePublisher {
    pub(crate) view: watch::Sender<StateView>,
    pub(crate) applied_index: watch::Sender<u64>,
    /// Bytes of commands applied since the last snapshot was started. A restart would have to replay them.
    pub(crate) bytes_since_snapshot: watch::Sender<u64>,
    /// The error that stopped the state machine.
    pub(crate) failure: watch::Sender<Option<String>>,
    /// The error of the last snapshot attempt. It is cleared when a snapshot succeeds.
    pub(crate) snapshot_failure: watch::Sender<Option<String>>,
    /// The results of recently applied commands.
    pub(crate) recent_commands: Arc<RecentCommands>,
}

impl StatePublisher {
    pub(crate) fn new() -> Self {
        Self {
            view: watch::Sender::new(StateView::default()),
            applied_index: watch::Sender::new(0),
            bytes_since_snapshot: watch::Sender::new(0),
            failure: watch::Sender::new(None),
            snapshot_failure: watch::Sender::new(None),
            recent_commands: Arc::default(),
        }
    }
}

pub(crate) struct StateMachine {
    state: State,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    snapshots: SnapshotStore,
    publisher: StatePublisher,
    /// The newest version that this manager supports.
    supported_version: ClusterVersion,
    /// The background executor that writes snapshots.
    background: BackgroundExecutor,
}

impl StateMachine {
    /// Creates the state machine from the current snapshot, if there is one.
    pub(crate) fn open(
        snapshots: SnapshotStore,
        publisher: StatePublisher,
        supported_version: ClusterVersion,
        background: BackgroundExecutor,
    ) -> Result<Self, StorageError> {
        let mut machine = Self {
            state: State::default(),
            last_applied: None,
            membership: StoredMembership::default(),
            snapshots,
            publisher,
            supported_version,
            background,
        };
        if let Some((_, file)) = machine.snapshots.current() {
            let (meta, state) = machine.snapshots.read(&file)?;
            machine.restore(&meta, state);
        }
        Ok(machine)
    }

    fn restore(&mut self, meta: &SnapshotMeta, state: State) {
        self.state = state;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.publisher.recent_commands.reset(self.last_applied.map_or(0, |id| id.index));
        self.publish();
    }

    fn publish(&self) {
        let Some(applied) = self.last_applied else { return };
        self.publisher.view.send_replace(StateView {
            state: self.state.clone(),
            applied_index: applied.index,
            term: applied.leader_id.term,
        });
        self.publisher.applied_index.send_replace(applied.index);
    }

    fn apply_command(
        &mut self,
        index: u64,
        proposal: &EncodedCommand,
    ) -> Result<ApplyResponse, StorageError> {
        let command = self.decode(index, proposal)?;
        // A panic in apply must stop this manager rather than leave it running with an inconsistent state.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            cluster_model::apply_entry(&mut self.state, index, &command)
        }));
        match outcome {
            Ok(outcome) => {
                let response = ApplyResponse(Some(outcome.reply));
                self.publisher.recent_commands.record(index, &proposal.0, &response);
                Ok(response)
            }
            Err(_) => Err(StorageError::Stopped {
                reason: format!("applying the command at log index {index} panicked"),
            }),
        }
    }

    /// Decodes a command. A command of a newer version is an error, because skipping it would make the state diverge
    /// from that of the other managers.
    fn decode(&self, index: u64, proposal: &EncodedCommand) -> Result<Envelope, StorageError> {
        let (found, supported) = (format::version_of(&proposal.0), self.supported_version);
        if found > supported {
            return Err(StorageError::NewerCommand { index, found, known: supported });
        }
        format::decode_command(&proposal.0)
            .map_err(|source| StorageError::InvalidCommand { index, source })
    }

    fn fail(&self, error: StorageError) -> io::Error {
        let reason = error.chain();
        tracing::error!(error = %reason, "cannot apply the log; this manager stops");
        self.publisher.failure.send_replace(Some(reason));
        error.into()
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.last_applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        // Responses are sent after the view that includes their effect is published.
        let mut responses: Vec<(ApplyResponder<Types>, ApplyResponse)> = Vec::new();
        let mut unpublished = 0;
        let mut command_bytes = 0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let id = entry.log_id;
            let response = match &entry.payload {
                EntryPayload::Blank => ApplyResponse(None),
                EntryPayload::Normal(proposal) => {
                    command_bytes += proposal.0.len() as u64;
                    self.apply_command(id.index, proposal).map_err(|error| self.fail(error))?
                }
                EntryPayload::Membership(members) => {
                    self.membership = StoredMembership::new(Some(id), members.clone());
                    ApplyResponse(None)
                }
            };
            self.last_applied = Some(id);
            if let Some(responder) = responder {
                responses.push((responder, response));
            }
            unpublished += 1;
            if unpublished >= MAX_UNPUBLISHED_ENTRIES {
                self.publish();
                responses.drain(..).for_each(|(responder, response)| responder.send(response));
                unpublished = 0;
            }
        }
        self.publisher.bytes_since_snapshot.send_modify(|total| *total += command_bytes);
        self.publish();
        responses.into_iter().for_each(|(responder, response)| responder.send(response));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.publisher.bytes_since_snapshot.send_replace(0);
        StateSnapshotBuilder {
            state: self.state.clone(),
            meta: SnapshotMeta {
                last_log_id: self.last_applied,
                last_membership: self.membership.clone(),
            },
            snapshots: self.snapshots.clone(),
            failure: self.publisher.snapshot_failure.clone(),
            background: self.background.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let (store, snapshot_meta) = (self.snapshots.clone(), meta.clone());
        let read = cluster_daemon::run_blocking(move || {
            let (_, state) = store.read(&snapshot)?;
            store.make_current(&snapshot_meta, snapshot)?;
            Ok(state)
        });
        let state = read.await.map_err(io::Error::other)?.map_err(|error| self.fail(error))?;
        self.restore(meta, state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let Some((meta, snapshot)) = self.snapshots.current() else { return Ok(None) };
        // openraft requests the snapshot to send it to another manager, which has different data keys.
        let snapshot = self.snapshots.plaintext_view(snapshot)?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Writes a clone of the state as a snapshot while the state machine continues to apply commands.
pub(crate) struct StateSnapshotBuilder {
    state: State,
    meta: SnapshotMeta,
    snapshots: SnapshotStore,
    failure: watch::Sender<Option<String>>,
    background: BackgroundExecutor,
}

impl RaftSnapshotBuilder<Types> for StateSnapshotBuilder {
    type SnapshotData = SnapshotFile;

    /// Writes the snapshot, or returns the previous snapshot if writing fails. openraft would treat an error as fatal,
    /// but it ignores a snapshot that is not newer than its current snapshot.
    ///
    /// A full disk must not stop this manager: the other managers store the same data, so they would stop in the same
    /// minute. Continuing is safe, because a failed snapshot only delays the purge of the log, which still has
    /// preallocated space.
    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let (state, meta, store) = (self.state.clone(), self.meta.clone(), self.snapshots.clone());
        let write = self.background.run(move || {
            let snapshot = store.write(&meta, &state)?;
            tracing::info!(
                index = meta.last_log_id.map(|id| id.index),
                bytes = snapshot.len,
                "wrote a snapshot"
            );
            Ok::<_, StorageError>(Snapshot { meta, snapshot })
        });
        let reason = match write.await {
            Ok(Ok(snapshot)) => {
                self.failure.send_replace(None);
                return Ok(snapshot);
            }
            Ok(Err(error)) => error.chain(),
            // The other managers have the same state, so they would panic too. Treat the panic as a failed snapshot, so
            // that it does not stop all of them.
            Err(panic) => panic.to_string(),
        };
        // A `Mutant` is a deliberate bug that only tests can enable.
        if is(Mutant::SnapshotFailureIsFatal) {
            return Err(io::Error::other(reason));
        }
        tracing::warn!(error = %reason, "failed to write a snapshot; keeping the log until one succeeds");
        self.failure.send_replace(Some(reason));
        let current = self.snapshots.current();
        let (meta, snapshot) =
            current.unwrap_or_else(|| (Default::default(), SnapshotFile::placeholder()));
        Ok(Snapshot { meta, snapshot })
    }
}
