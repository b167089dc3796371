//! Decides when a manager gives up on its leader, and when a leader gives up on its majority.
//!
//! openraft's timeouts are fixed, and short enough for healthy servers. This module lengthens them where the servers need
//! that, in three ways only: it delays this manager's campaigns, it refuses pre-votes, and it withholds heartbeats. To Raft,
//! these are a slow timer and lost messages, so no safety rule depends on this module.
//!
//! A silence counts only after the following times:
//!
//! - The peer's [pause allowance](cluster_model::pause_allowance). Each manager learns it from the gaps that it observes, and
//!   the leader passes its knowledge on. It is kept in memory, because it must adapt without a quorum.
//! - After a change of the vote, three of the slowest known fsyncs, because each step of an election syncs a vote. The wait
//!   doubles with each term that brings no leader.
//! - The time for which this process was itself paused.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_daemon::delays::DelayLog;
use cluster_model::mutants::{Mutant, is};
use cluster_model::pause_allowance::{
    DetectionTiming, MANAGER_STEPS_MS, MAX_MANAGER_ALLOWANCE_MS, PauseAllowance,
};
use cluster_pb::raft::v1 as pb;

use super::config::{RaftTiming, millis};

/// The longest interval between two calls of [`FailureDetector::observe`], unless the manager is alone.
pub(crate) const TICK: Duration = Duration::from_millis(200);
/// A tick that is later than this means that the process was paused.
const MAX_TICK_DELAY: Duration = Duration::from_millis(100);
/// The number of fsyncs that may precede the next message of an election.
const SYNCS_PER_STEP: u32 = 3;
/// A slower fsync counts as this, so that one hung disk does not delay the other managers without limit.
const MAX_COUNTED_SYNC: Duration = Duration::from_secs(6);
/// The wait after a failed election doubles this many times, to 6.4 s.
const MAX_DOUBLINGS: u32 = 4;
/// The range of the random delay of a first campaign, which keeps two followers from starting at once.
const CAMPAIGN_JITTER: Duration = Duration::from_millis(200);
/// A leader without a majority leaves a follower that answers alone for this long, which exceeds the follower's timeout.
const QUIET_PERIOD: Duration = Duration::from_secs(6);
/// A longer silence of a follower is passed on, so that the next leader does not count it from zero.
const INHERITED_SILENCE: Duration = Duration::from_secs(5);
/// A peer counts as reachable for this long after its last message. This is less than a request waits for a leader.
const REACHABLE_FOR: Duration = Duration::from_secs(2);
/// The clock of the allowances begins here, so that the time of a confirmation before this process started fits in it.
const CLOCK_OFFSET_MS: u64 = 1 << 40;

/// The part of openraft's state that the detector follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftRole {
    pub term: u64,
    pub leader: Option<u64>,
    pub is_sole_voter: bool,
    /// Whether the group has no other member. The detector then gets no ticks.
    pub is_alone: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PeerRecord {
    /// The arrival of the peer's last append or reply.
    pub last_message_at: Option<Instant>,
    /// The arrival of the peer's last request for a vote or pre-vote.
    pub campaigned_at: Option<Instant>,
    /// The start of the current gap, while the peer is expected to send heartbeats or their replies.
    gap_start: Option<Instant>,
    allowance: PauseAllowance,
    /// The start of a long silence, according to an earlier leader.
    pub silent_since: Option<Instant>,
    pub recent_sync: Duration,
    pub round_trip: Duration,
}

#[derive(Debug)]
pub(crate) struct FailureDetector {
    id: u64,
    timing: RaftTiming,
    started_at: Instant,
    role: RaftRole,
    /// The leader before the last election. Its gap spans that election.
    previous_leader: Option<u64>,
    /// The highest term of an append. While openraft syncs a vote, it still shows the role from before.
    newest_leader_term: u64,
    role_changed_at: Instant,
    terms_without_leader: u32,
    /// When a follower last heard its leader, or a leader a majority.
    last_contact: Instant,
    next_tick: Option<Instant>,
    /// A random fraction of [`CAMPAIGN_JITTER`].
    jitter: f64,
    recent_sync: Duration,
    /// The user's override of all allowances.
    pub fixed_allowance_ms: Option<u64>,
    pub peers: BTreeMap<u64, PeerRecord>,
    pub pauses: DelayLog,
    /// The changes of the leader that followed a silence, unlike a handover.
    pub elections: DelayLog,
    has_lost_leader: bool,
}

impl FailureDetector {
    pub fn new(id: u64, timing: RaftTiming, now: Instant) -> Self {
        Self {
            id,
            timing,
            started_at: now,
            role: RaftRole::default(),
            previous_leader: None,
            newest_leader_term: 0,
            role_changed_at: now,
            terms_without_leader: 0,
            last_contact: now,
            next_tick: None,
            jitter: rand::random(),
            recent_sync: Duration::ZERO,
            fixed_allowance_ms: None,
            peers: BTreeMap::new(),
            pauses: DelayLog::default(),
            elections: DelayLog::default(),
            has_lost_leader: false,
        }
    }

    /// Takes a pause of this process out of all silences. After a pause any task may run first, so each use of the detector
    /// begins with this.
    pub fn discount_own_pause(&mut self, now: Instant) {
        let pause = self.next_tick.map(|tick| now.saturating_duration_since(tick));
        let Some(pause) = pause.filter(|pause| *pause > MAX_TICK_DELAY) else { return };
        self.next_tick = Some(now);
        self.pauses.record(now, pause);
        let gap_starts = self.peers.values_mut().filter_map(|peer| peer.gap_start.as_mut());
        for start in gap_starts.chain([&mut self.last_contact, &mut self.role_changed_at]) {
            *start = now.min(*start + pause);
        }
    }

    /// Follows openraft's state. `recent_sync` is the slowest recent fsync of this manager's log.
    pub fn observe(&mut self, role: RaftRole, recent_sync: Duration, now: Instant) {
        self.next_tick = (!role.is_alone).then_some(now + TICK);
        self.recent_sync = recent_sync;
        let before = std::mem::replace(&mut self.role, role);
        if before.is_sole_voter {
            self.last_contact = now;
        }
        if (before.term, before.leader) == (role.term, role.leader) {
            return;
        }
        (self.role_changed_at, self.jitter) = (now, rand::random());
        self.previous_leader = before.leader.or(self.previous_leader);
        let Some(leader) = role.leader else {
            self.terms_without_leader += u32::from(before.term != role.term);
            return;
        };
        if std::mem::take(&mut self.has_lost_leader) && self.previous_leader.is_some() {
            self.elections.record(now, Duration::ZERO);
        }
        (self.terms_without_leader, self.last_contact) = (0, now);
        let still_expected = self.previous_leader.filter(|_| leader == self.id);
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| Some(**id) != still_expected) {
            peer.gap_start = None;
        }
    }

    pub fn record_majority_contact(&mut self, now: Instant) {
        (self.last_contact, self.has_lost_leader) = (now, false);
    }

    /// Records a message of a peer. Peers before 0.5.0 send no `sender`, and teach nothing.
    pub fn record_message(&mut self, from: u64, sender: Option<pb::Sender>, now: Instant) {
        let peer = self.peers.entry(from).or_default();
        (peer.last_message_at, peer.silent_since) = (Some(now), None);
        peer.recent_sync = Duration::from_millis(sender.unwrap_or_default().recent_sync_ms);
    }

    /// Records an append of the leader of `term`.
    pub fn record_append(
        &mut self,
        (leader, term): (u64, u64),
        request: &pb::AppendRequest,
        now: Instant,
    ) {
        if term < self.role.term {
            return;
        }
        (self.last_contact, self.newest_leader_term) = (now, term.max(self.newest_leader_term));
        self.has_lost_leader &= term > self.role.term || self.role.leader != Some(leader);
        self.record_heartbeat(leader, request.sender, now);
        let now_ms = self.clock_ms(now);
        self.peers.values_mut().for_each(|peer| peer.silent_since = None);
        for (id, known) in &request.peers {
            let peer = self.peers.entry(*id).or_default();
            let silence = Some(Duration::from_millis(known.silent_ms)).filter(|it| !it.is_zero());
            peer.silent_since = silence.and_then(|silence| now.checked_sub(silence));
            let allowance = PauseAllowance {
                ms: known.allowance_ms.min(MAX_MANAGER_ALLOWANCE_MS),
                confirmed_at_ms: now_ms.saturating_sub(known.allowance_age_ms),
            };
            let rank = |it: &PauseAllowance| (it.at(now_ms, &MANAGER_STEPS_MS), it.confirmed_at_ms);
            peer.allowance = std::cmp::max_by_key(peer.allowance, allowance, rank);
        }
    }

    /// Records an append or its reply. Both are due in each heartbeat interval.
    pub fn record_heartbeat(&mut self, from: u64, sender: Option<pb::Sender>, now: Instant) {
        self.record_message(from, sender, now);
        let now_ms = self.clock_ms(now);
        let timing = DetectionTiming {
            steps_ms: &MANAGER_STEPS_MS,
            heartbeat_ms: millis(self.timing.heartbeat_interval),
            timeout_ms: millis(self.timing.election_max + self.timing.election_min),
        };
        // The first heartbeats of a term wait for the votes to be synced.
        let synced_at = self.role_changed_at + self.slowest_sync(now) * SYNCS_PER_STEP;
        let spans_election = self.leads() && self.previous_leader == Some(from);
        let peer = self.peers.entry(from).or_default();
        let start =
            peer.gap_start.replace(now).filter(|start| spans_election || *start >= synced_at);
        let Some(gap_ms) = start.map(|start| millis(now - start)) else { return };
        if sender.is_some_and(|sender| sender.uptime_ms > gap_ms)
            && let Some(raised) = peer.allowance.after_gap(gap_ms, now_ms, timing)
        {
            tracing::info!(manager = %cluster_model::NodeId(from), gap_ms, allowance_ms = raised.ms, "a manager has paused");
            peer.allowance = raised;
        }
    }

    /// Describes this manager for its peers.
    pub fn sender(&self, now: Instant) -> pb::Sender {
        pb::Sender {
            uptime_ms: millis(now - self.started_at),
            recent_sync_ms: millis(self.recent_sync),
        }
    }

    /// Returns what a leader passes on. In a healthy group that is nothing.
    pub fn peer_histories(&self, now: Instant) -> BTreeMap<u64, pb::PeerHistory> {
        let now_ms = self.clock_ms(now);
        let histories = self.peers.iter().filter_map(|(id, peer)| {
            let silence = Some(self.silence(*id, now)).filter(|it| *it > INHERITED_SILENCE);
            let history = pb::PeerHistory {
                allowance_ms: peer.allowance.ms,
                allowance_age_ms: now_ms.saturating_sub(peer.allowance.confirmed_at_ms),
                silent_ms: silence.map_or(0, millis),
            };
            (silence.is_some() || peer.allowance.at(now_ms, &MANAGER_STEPS_MS) > 0)
                .then_some((*id, history))
        });
        histories.collect()
    }

    /// Forgets the managers that have left, and begins a record for each new one.
    pub fn set_members(&mut self, members: &[u64]) {
        self.peers.retain(|id, _| members.contains(id));
        for id in members {
            self.peers.entry(*id).or_default();
        }
    }

    /// Returns how long this leader and its predecessors have not heard a follower.
    pub fn silence(&self, id: u64, now: Instant) -> Duration {
        let Some(peer) = self.peers.get(&id).filter(|_| id != self.id) else {
            return Duration::ZERO;
        };
        let since_election =
            peer.last_message_at.map_or(self.role_changed_at, |at| at.max(self.role_changed_at));
        now.saturating_duration_since(peer.silent_since.unwrap_or(since_election))
    }

    pub fn allowance(&self, id: u64, now: Instant) -> Duration {
        let learned = |peer: &PeerRecord| peer.allowance.at(self.clock_ms(now), &MANAGER_STEPS_MS);
        let ms = self.fixed_allowance_ms.or_else(|| self.peers.get(&id).map(learned));
        Duration::from_millis(ms.unwrap_or(0).min(MAX_MANAGER_ALLOWANCE_MS))
    }

    /// Returns whether this manager has given up on the leader or the election. Only then does it grant a pre-vote.
    pub fn suspects_failure(&self, now: Instant) -> bool {
        now >= self.deadline(self.timing.election_max, now)
    }

    /// Returns whether this manager may ask for pre-votes for `term`. openraft retries them while it syncs its own vote, and
    /// would abandon the election that it has just begun.
    pub fn may_request_pre_vote(&self, term: u64, now: Instant) -> bool {
        term <= self.role.term + 1 && (self.leads() || self.suspects_failure(now))
    }

    /// Returns the time from which this manager may campaign. A leader campaigns only after its handover has failed.
    pub fn campaign_time(&mut self, now: Instant) -> Instant {
        if self.role.is_sole_voter || self.leads() {
            return now;
        }
        self.has_lost_leader |= self.suspects_failure(now);
        let jitter = (CAMPAIGN_JITTER * self.backoff_factor()).mul_f64(self.jitter);
        self.deadline(self.timing.election_max, now) + jitter
    }

    /// Returns whether a majority has answered this leader recently.
    pub fn has_majority(&self, now: Instant) -> bool {
        let is_deposed = self.newest_leader_term > self.role.term;
        self.role.is_sole_voter
            || !is_deposed && now < self.deadline(self.timing.election_max * 4, now)
    }

    /// Returns whether a request may still succeed, because a leader works or an election is under way.
    pub fn is_group_working(&self, now: Instant) -> bool {
        if self.leads() { self.has_majority(now) } else { !self.suspects_failure(now) }
    }

    /// Returns whether a leader should send nothing to this follower. A leader without a majority would otherwise keep the
    /// followers that it still reaches from voting for another.
    pub fn must_withhold_heartbeats(&self, follower: u64, now: Instant) -> bool {
        let last_message_at = self.peers.get(&follower).and_then(|peer| peer.last_message_at);
        let answers_alone = |at: Instant| {
            at > self.last_contact + self.timing.election_max
                && now.saturating_duration_since(at) < QUIET_PERIOD
        };
        // A `Mutant` is a deliberate bug that only tests can enable.
        last_message_at.is_some_and(answers_alone)
            && !self.has_majority(now)
            && !is(Mutant::LeaderWithoutMajority)
    }

    /// Returns the recent fsync time of this manager and of each peer that answers it.
    pub fn reachable(&self, now: Instant) -> impl Iterator<Item = (u64, Duration)> {
        let is_reachable = move |peer: &PeerRecord| {
            peer.last_message_at.max(peer.campaigned_at).is_some_and(|at| {
                now.saturating_duration_since(at)
                    < REACHABLE_FOR + peer.recent_sync.min(MAX_COUNTED_SYNC)
            })
        };
        let peers = self.peers.iter().filter(move |(_, peer)| is_reachable(peer));
        peers.map(|(id, peer)| (*id, peer.recent_sync)).chain([(self.id, self.recent_sync)])
    }

    fn deadline(&self, timeout: Duration, now: Instant) -> Instant {
        let allowance = if self.leads() {
            self.peers.keys().map(|id| self.allowance(*id, now)).max()
        } else {
            self.role.leader.map(|leader| self.allowance(leader, now))
        };
        let election_time =
            timeout * self.backoff_factor() + self.slowest_sync(now) * SYNCS_PER_STEP;
        (self.last_contact + timeout + allowance.unwrap_or_default())
            .max(self.role_changed_at + election_time)
    }

    fn backoff_factor(&self) -> u32 {
        1 << self.terms_without_leader.min(MAX_DOUBLINGS)
    }

    fn slowest_sync(&self, now: Instant) -> Duration {
        self.reachable(now).map(|(_, sync)| sync).max().unwrap_or_default().min(MAX_COUNTED_SYNC)
    }

    fn leads(&self) -> bool {
        self.role.leader == Some(self.id)
    }

    fn clock_ms(&self, now: Instant) -> u64 {
        CLOCK_OFFSET_MS + millis(now - self.started_at)
    }
}

#[cfg(test)]
mod tests;
