//! The components that the handlers and loops of a running manager share. The components themselves never receive the
//! context: each gets only the dependencies that it uses.

use std::sync::Arc;

use cluster_daemon::BackgroundExecutor;
use cluster_daemon::metrics::MetricsRegistry;
use cluster_identity::{TlsIdentity, now_unix};
use cluster_model::rights::Rights;
use cluster_model::volume::change::DataChange;
use cluster_model::{ApplyReply, Command, Envelope, NodeId};
use cluster_pb::control::v1::HostDelays;
use cluster_pb::peer::v1::ManagerWellbeing;
use cluster_raft::{RaftDelays, RaftNode, StateView};
use cluster_wire::ApiError;

use crate::audit::AuditQueue;
use crate::clock::ClusterClock;
use crate::compute_queue::ComputeLimits;
use crate::dispatch::DispatchState;
use crate::health::HealthTracker;
use crate::peers::PeerClients;
use crate::store;
use crate::usage::history::UsageHistory;

/// Handles to the shared components of a manager. Cheap to clone.
#[derive(Clone)]
pub struct ManagerContext {
    pub node_id: NodeId,
    pub raft: RaftNode,
    pub clock: ClusterClock,
    pub identity: TlsIdentity,
    pub peers: PeerClients,
    pub dispatch: Arc<DispatchState>,
    pub health: Arc<HealthTracker>,
    pub computations: Arc<ComputeLimits>,
    pub usage_history: Arc<UsageHistory>,
    /// The metrics that this manager records itself.
    pub metrics: MetricsRegistry,
    /// The executor on which plans are computed.
    pub background_executor: BackgroundExecutor,
    pub audit: Arc<AuditQueue>,
    /// The caller. Events that result from commands proposed through this context are attributed to this user. Empty if
    /// no user is involved.
    pub user: Arc<str>,
    /// The rights of the calling user. Callers that are not users, such as hooks and the managers themselves, have their
    /// own checks, and act as admins.
    pub rights: Arc<Rights>,
}

impl ManagerContext {
    /// Proposes a command and waits until this manager has applied it. Returns its index and its reply.
    pub async fn propose(&self, command: Command) -> Result<(u64, ApplyReply), ApiError> {
        if !self.rights.is_admin() {
            Box::pin(self.authorize_command(&command)).await?;
        } else if !self.user.is_empty() && self.raft.with_view(|view| view.state.uses_branches()) {
            Box::pin(self.check_branch_rules(&command)).await?;
        }
        // The command's events take their time from the envelope's `at_ms`. That field is omitted only for a command
        // that has no user and carries its own timestamp, which the events then use.
        let at_ms =
            (!self.user.is_empty() || command.at_ms().is_none()).then(|| self.clock.now_ms());
        store::propose(
            &self.raft,
            Envelope { user: self.user.to_string(), at_ms, ..command.into() },
        )
        .await
    }

    pub async fn propose_data_change(
        &self,
        change: DataChange,
    ) -> Result<(u64, ApplyReply), ApiError> {
        self.propose(Command::ChangeData { change, at_ms: self.clock.now_ms() }).await
    }

    /// Returns a copy of the context whose events are attributed to `user`.
    pub fn with_user(&self, user: &str) -> Self {
        Self { user: user.into(), ..self.clone() }
    }

    /// Returns a copy of the context that acts on behalf of a user, and within that user's rights.
    pub fn for_user(&self, user: &str, rights: Arc<Rights>) -> Self {
        Self { user: user.into(), rights, ..self.clone() }
    }

    /// Returns a view that includes every write acknowledged before the call. With `stale`, the view may be older.
    pub async fn read(&self, stale: bool) -> Result<StateView, ApiError> {
        store::read(&self.raft, stale).await
    }

    /// Returns whether this manager runs the leader's loops.
    pub fn is_leader(&self) -> bool {
        self.health.leader_since().is_some()
    }

    /// Returns this manager's health, which is reported to other managers and to users.
    pub fn local_health(&self) -> ManagerWellbeing {
        let mut health = self.health.own_report();
        if let Some(error) = self.raft.snapshot_failure() {
            health.snapshot_failure = error;
        }
        health.panic = cluster_daemon::panics::first_recent_panic()
            .map(|panic| panic.to_string())
            .unwrap_or_default();
        let RaftDelays { slow_sync, pauses: (pauses, longest_pause), elections, .. } =
            self.raft.delays();
        let millis =
            |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        health.delays = Some(HostDelays {
            slow_fsync_ms: slow_sync.map_or(0, millis),
            pauses,
            longest_pause_ms: millis(longest_pause),
            elections: elections.map_or(0, |count| u32::try_from(count).unwrap_or(u32::MAX)),
            ..health.delays.unwrap_or_default()
        });
        health.overdue_certificate_not_after =
            self.identity.leaf().expiry_if_renewal_overdue(now_unix());
        health
    }
}
