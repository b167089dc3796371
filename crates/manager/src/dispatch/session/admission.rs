//! Decides whether the server behind a new session may act as its node; see [`cluster_model::node_instance`].
//!
//! *Flow*: a new instance is admitted at once if the node is down, or if the instance owns the node's address, as after a
//! reboot. Otherwise it records a claim and waits. If the session of the admitted instance receives messages after the claim,
//! it refutes the claim, and the new instance is refused for good. If it stays silent, the new instance is admitted.
//!
//! An instance whose boot counter is too low, because its disk was restored, gets the next number of the cluster's counter.

use std::net::IpAddr;
use std::time::Duration;

use cluster_model::node_instance::{InstanceChange, InstanceStep};
use cluster_model::{ClusterVersion, Command, Node, NodeState, State};
use cluster_wire::{ApiError, Code};
use tokio::time::{Instant, sleep};

use super::WorkerInstance;
use crate::dispatch::DispatchState;
use crate::store;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A claim succeeds after this time without a refutation, even if a long lease keeps the node ready. It exceeds the largest
/// adaptive pause allowance.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);
/// The admitted instance must answer twice, this far apart. A single message may have been under way when its server stopped.
const REFUTATION_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum Admission {
    /// The session goes on, with this boot counter.
    Admitted { boot: u64 },
    /// Another server, with this address, runs as the node.
    Duplicate { address: String },
}

/// `advertised` is the address in the worker's hello, and `source` the address from which it has connected.
pub(super) async fn admit(
    dispatch: &DispatchState,
    worker: WorkerInstance,
    advertised: &str,
    source: Option<IpAddr>,
) -> Result<Admission, ApiError> {
    let unchanged = Ok(Admission::Admitted { boot: worker.boot });
    let local_state = dispatch.raft.view().state;
    // A copy from before the node's upgrade has no id, and so cannot make a claim.
    let runs_elsewhere = |node: &Node| {
        node.instance.id != 0
            && node.state == NodeState::Ready
            && node.description.address != advertised
    };
    if worker.id == 0 && local_state.node(worker.node).is_some_and(runs_elsewhere) {
        return Err(ApiError::new(Code::Busy, "another server runs as this node"));
    }
    if !needs_admission(&local_state, worker) {
        return unchanged;
    }
    let state = store::read(&dispatch.raft, false).await?.state;
    let Some(node) = state.node(worker.node).filter(|_| needs_admission(&state, worker)) else {
        return unchanged;
    };
    let (admitted, recorded_boot) = (node.instance.id, node.description.boot);
    let propose = |step| {
        let at_ms = dispatch.clock.now_ms();
        let change = InstanceChange { node: worker.node, admitted, step, at_ms };
        store::propose(&dispatch.raft, Command::ChangeInstance(Box::new(change)))
    };
    let is_new = worker.id != 0 && worker.id != admitted;
    // A copied setting may make another server advertise the node's address. It connects from that address only behind
    // the same NAT gateway, and then the boot counter keeps the two from replacing each other for ever.
    let has_rebooted = advertised == node.description.address
        && (admitted == 0 || advertised.parse().ok() == source && worker.boot > recorded_boot);
    if is_new && node.state == NodeState::Ready && !has_rebooted {
        let address = source.map_or_else(|| advertised.to_owned(), |source| source.to_string());
        propose(InstanceStep::Claim { id: worker.id, address }).await?;
        wait_for_refutation(dispatch, worker).await?;
    }
    let view = dispatch.raft.view();
    if view.state.node(worker.node).is_some_and(|node| node.instance.has_refused(worker.id)) {
        return Ok(Admission::Duplicate { address: node.description.address.clone() });
    }
    // Without a recorded id, an equal counter belongs to the same process.
    let is_boot_used = worker.boot < recorded_boot || worker.boot == recorded_boot && admitted != 0;
    if is_new {
        propose(InstanceStep::Admit { id: worker.id, has_older_disk: is_boot_used }).await?;
    }
    let boot = if is_boot_used { recorded_boot.saturating_add(1) } else { worker.boot };
    Ok(Admission::Admitted { boot })
}

fn needs_admission(state: &State, worker: WorkerInstance) -> bool {
    // A worker that has just joined through another manager is admitted too.
    let Some(node) = state.node(worker.node) else { return worker.id != 0 };
    let has_lower_boot = worker.boot < node.description.boot;
    if worker.id == 0 || state.version() < ClusterVersion::V0_5 {
        return worker.id == 0 && has_lower_boot && node.state == NodeState::Down;
    }
    has_lower_boot || worker.id != node.instance.id
}

/// Returns when the worker's claim is refused, or when the admitted instance counts as stopped.
async fn wait_for_refutation(
    dispatch: &DispatchState,
    worker: WorkerInstance,
) -> Result<(), ApiError> {
    let started = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        // Without a leader, the admitted instance cannot refute the claim, so the claim begins again.
        let state = store::read(&dispatch.raft, false).await?.state;
        let (Some(node), Some(cluster)) = (state.node(worker.node), state.cluster()) else {
            return Ok(());
        };
        if node.instance.has_refused(worker.id) {
            return Ok(());
        }
        if node.instance.open_claim() != Some(worker.id) {
            return Err(ApiError::new(Code::Busy, "another server claims to be this node too"));
        }
        let slack_ms = cluster.heartbeat_period_ms.saturating_mul(3)
            + cluster.pause_allowance_ms.unwrap_or_default();
        let timeout = CLAIM_TIMEOUT + Duration::from_millis(slack_ms);
        if node.state != NodeState::Ready || started.elapsed() > timeout {
            return Ok(());
        }
    }
}

/// Refutes claims on behalf of the admitted instance.
#[derive(Default)]
pub(super) struct ClaimRefuter {
    /// The open claim, and the time of the first message after it.
    first_answer: Option<(u64, Instant)>,
}

impl ClaimRefuter {
    /// Returns the command that refutes the open claim, if it is due. Call this only when a message has arrived.
    pub fn on_message(&mut self, node: &Node, now_ms: impl Fn() -> u64) -> Option<Command> {
        let id = node.instance.open_claim()?;
        self.first_answer.take_if(|(answered, _)| *answered != id);
        let (_, first) = self.first_answer.get_or_insert_with(|| (id, Instant::now()));
        (first.elapsed() >= REFUTATION_INTERVAL).then(|| {
            let (admitted, step) = (node.instance.id, InstanceStep::Refuse { id });
            let change = InstanceChange { node: node.id, admitted, step, at_ms: now_ms() };
            Command::ChangeInstance(Box::new(change))
        })
    }
}
