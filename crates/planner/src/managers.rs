//! Raft membership rules: which changes to the voters are safe now, and which dead voter a spare (a non-voting manager)
//! should replace.
//!
//! Only reachable managers count, because a voter that is merely listed does not contribute to a quorum. Every change
//! needs a reachable majority before it, so that it can commit, and after it, so that later entries can.

use cluster_input::duration;
use cluster_model::NodeId;

/// A manager that has not responded for longer than this is unreachable. The value covers many heartbeats and is
/// shorter than users are willing to wait.
pub const REACHABLE_TIMEOUT_MS: u64 = 1_500;
/// Maximum number of log entries that a manager may lack when it becomes a voter.
pub const MAX_PROMOTION_LAG: u64 = 1_000;

/// The leader's view of one manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerPeer {
    pub id: NodeId,
    pub name: String,
    pub is_voter: bool,
    /// Milliseconds since the manager last responded; 0 for the leader itself.
    pub since_contact_ms: u64,
    /// Number of log entries that the manager does not have yet.
    pub lag: u64,
}

impl ManagerPeer {
    pub fn is_reachable(&self) -> bool {
        self.since_contact_ms <= REACHABLE_TIMEOUT_MS
    }
}

/// A membership change that a user requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterChange {
    Promote(NodeId),
    Demote(NodeId),
    Remove(NodeId),
}

/// The next action for dead voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoterReplacement {
    /// No voter has been unreachable for long enough. Check again after `recheck_in_ms` at the latest.
    NotNeeded { recheck_in_ms: Option<u64> },
    /// Promote the spare and demote the dead voter in one step.
    Swap { promote: NodeId, demote: NodeId },
    /// A dead voter should be replaced but cannot be. Contains a human-readable reason.
    Blocked(String),
}

/// Returns the quorum size for this number of voters.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns the number of additional voters that may fail before writes stop.
pub fn failure_tolerance(peers: &[ManagerPeer]) -> usize {
    let voters = peers.iter().filter(|peer| peer.is_voter).count();
    let reachable = peers.iter().filter(|peer| peer.is_voter && peer.is_reachable()).count();
    reachable.saturating_sub(majority(voters))
}

fn format_peers(peers: &[&ManagerPeer]) -> String {
    let format_peer = |peer: &&ManagerPeer| {
        format!("{} (for {})", peer.name, duration::format_rounded(peer.since_contact_ms))
    };
    peers.iter().map(format_peer).collect::<Vec<_>>().join(", ")
}

/// Checks that these voters have a reachable majority now. The error names the unreachable ones.
fn check_quorum(voters: &[&ManagerPeer], when: &str) -> Result<(), String> {
    let unreachable: Vec<&ManagerPeer> =
        voters.iter().copied().filter(|peer| !peer.is_reachable()).collect();
    let (reachable, needed) = (voters.len() - unreachable.len(), majority(voters.len()));
    if reachable >= needed {
        return Ok(());
    }
    Err(format!(
        "{when} only {reachable} of {} voters {} reachable, and a quorum needs {needed}. Unreachable: {}",
        voters.len(),
        if reachable == 1 { "is" } else { "are" },
        format_peers(&unreachable)
    ))
}

/// Refuses a change that would leave the managers without a quorum. The error names the unreachable managers and
/// suggests a remedy. A change that is already in effect is accepted.
pub fn check_change(peers: &[ManagerPeer], change: VoterChange) -> Result<(), String> {
    let voters: Vec<&ManagerPeer> = peers.iter().filter(|peer| peer.is_voter).collect();
    let (VoterChange::Promote(id) | VoterChange::Demote(id) | VoterChange::Remove(id)) = change;
    let Some(peer) = peers.iter().find(|peer| peer.id == id) else {
        return match change {
            VoterChange::Remove(_) => Ok(()),
            _ => Err(format!("manager {id} is not in the group")),
        };
    };
    check_quorum(&voters, "at present,").map_err(|error| {
        format!("{error}. Start them again; if they are lost for good: `cluster-manager recover`")
    })?;
    let name = &peer.name;
    let voters_after: Vec<&ManagerPeer> = match change {
        VoterChange::Promote(_) if peer.is_voter => return Ok(()),
        VoterChange::Promote(_) if !peer.is_reachable() => {
            let downtime = duration::format_rounded(peer.since_contact_ms);
            return Err(format!(
                "{name} has been unreachable for {downtime}: start it, then promote it"
            ));
        }
        VoterChange::Promote(_) if peer.lag > MAX_PROMOTION_LAG => {
            let lag = peer.lag;
            return Err(format!("{name} still lacks {lag} entries of the log; try again shortly"));
        }
        VoterChange::Promote(_) => voters.iter().copied().chain([peer]).collect(),
        VoterChange::Demote(_) | VoterChange::Remove(_) if !peer.is_voter => return Ok(()),
        VoterChange::Demote(_) | VoterChange::Remove(_) => {
            voters.iter().copied().filter(|other| other.id != id).collect()
        }
    };
    if voters_after.is_empty() {
        return Err(format!(
            "{name} is the only voter; join another manager or promote a spare first"
        ));
    }
    let preposition = if matches!(change, VoterChange::Promote(_)) { "with" } else { "without" };
    check_quorum(&voters_after, &format!("{preposition} {name},"))
        .map_err(|error| format!("{error}. Start them again, or demote or remove those first"))
}

/// Decides which spare replaces which dead voter: the most up-to-date spare replaces the voter that has been
/// unreachable longest. Only one voter is replaced at a time, and never if too few voters would be reachable.
pub fn plan_replacement(peers: &[ManagerPeer], dead_after_ms: u64) -> VoterReplacement {
    if dead_after_ms == 0 {
        return VoterReplacement::NotNeeded { recheck_in_ms: None };
    }
    let voters: Vec<&ManagerPeer> = peers.iter().filter(|peer| peer.is_voter).collect();
    let dead = voters
        .iter()
        .copied()
        .filter(|peer| !peer.is_reachable() && peer.since_contact_ms >= dead_after_ms)
        .max_by_key(|peer| (peer.since_contact_ms, peer.id));
    let Some(dead) = dead else {
        let unreachable = voters.iter().filter(|peer| !peer.is_reachable());
        let recheck_in_ms =
            unreachable.map(|peer| dead_after_ms.saturating_sub(peer.since_contact_ms)).min();
        return VoterReplacement::NotNeeded { recheck_in_ms };
    };
    let dead_for = duration::format_rounded(dead.since_contact_ms);
    let spare = peers
        .iter()
        .filter(|peer| !peer.is_voter && peer.is_reachable() && peer.lag <= MAX_PROMOTION_LAG)
        .min_by_key(|peer| (peer.lag, peer.id));
    let Some(spare) = spare else {
        return VoterReplacement::Blocked(format!(
            "{} has been unreachable for {dead_for}, and there is no spare to replace it; join one with \
             `cluster-manager --join … --spare`",
            dead.name
        ));
    };
    let voters_after: Vec<&ManagerPeer> =
        voters.iter().copied().filter(|peer| peer.id != dead.id).chain([spare]).collect();
    match check_quorum(&voters, "at present,")
        .and_then(|()| check_quorum(&voters_after, "afterwards,"))
    {
        Ok(()) => VoterReplacement::Swap { promote: spare.id, demote: dead.id },
        Err(error) => {
            VoterReplacement::Blocked(format!("{} cannot be replaced: {error}", dead.name))
        }
    }
}
