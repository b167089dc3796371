//! What the handlers and loops of a running manager share. The parts in it never see it: each gets only what it
//! uses.

use std::sync::Arc;

use cluster_daemon::Background;
use cluster_daemon::metrics::Registry;
use cluster_identity::{TlsIdentity, now_unix};
use cluster_model::volume::change::DataChange;
use cluster_model::{Command, Envelope, NodeId, Reply};
use cluster_pb::peer::v1::ManagerWellbeing;
use cluster_raft::{RaftNode, View};
use cluster_wire::{Code, Failure};

use crate::accesses::Accesses;
use crate::clock::ClusterClock;
use crate::dispatch::Dispatch;
use crate::peers::Peers;
use crate::store;
use crate::turns::Computations;
use crate::wellbeing::Wellbeing;

/// Cheap to clone.
#[derive(Clone)]
pub struct Context {
    pub node_id: NodeId,
    pub raft: RaftNode,
    pub clock: ClusterClock,
    pub identity: TlsIdentity,
    pub peers: Peers,
    pub dispatch: Arc<Dispatch>,
    pub wellbeing: Arc<Wellbeing>,
    pub computations: Arc<Computations>,
    /// What this manager counts itself.
    pub metrics: Registry,
    /// Where plans are made.
    pub background: Background,
    pub accesses: Arc<Accesses>,
    /// Whom events name as the cause of what is proposed; empty: nobody.
    pub user: Arc<str>,
}

impl Context {
    /// Proposes a command and waits until this manager has applied it. Returns its index and its reply.
    pub async fn propose(&self, command: Command) -> Result<(u64, Reply), Failure> {
        // Without a user, a command that has its own time passes that on to its events.
        let at_ms =
            (!self.user.is_empty() || command.at_ms().is_none()).then(|| self.clock.now_ms());
        store::propose(
            &self.raft,
            Envelope { user: self.user.to_string(), at_ms, ..command.into() },
        )
        .await
    }

    /// Proposes a change for the data of volumes, or its substitute if a manager is too old for it.
    pub async fn change_data(&self, change: DataChange) -> Result<(u64, Reply), Failure> {
        let (substitute, at_ms) = (change.for_older_managers(), self.clock.now_ms());
        let proposed = self.propose(Command::ChangeData { change, at_ms }).await;
        let is_too_new = proposed.as_ref().is_err_and(|it| it.code == Code::NotUnderstood);
        match substitute.filter(|_| is_too_new) {
            Some(change) => self.propose(Command::ChangeData { change, at_ms }).await,
            None => proposed,
        }
    }

    /// The same context, for what a user asked for.
    pub fn by(&self, user: &str) -> Self {
        Self { user: user.into(), ..self.clone() }
    }

    /// A view that includes every write acknowledged before the call, unless a stale one will do.
    pub async fn read(&self, stale: bool) -> Result<View, Failure> {
        store::read(&self.raft, stale).await
    }

    /// How this manager is doing, for the others and for users.
    pub fn own_wellbeing(&self) -> ManagerWellbeing {
        let mut own = self.wellbeing.own();
        if let Some(why) = self.raft.snapshot_failure() {
            own.snapshot_failure = why;
        }
        own.panic = cluster_daemon::panics::recent().map(|it| it.to_string()).unwrap_or_default();
        own.overdue_certificate_not_after = self.identity.leaf().expiry_if_overdue(now_unix());
        own
    }
}
