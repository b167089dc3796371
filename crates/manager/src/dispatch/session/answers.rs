//! When a heartbeat is answered. An answer lets containers run on that must have ended before their slot or their data
//! goes elsewhere, so only a node that is ready gets one.
//!
//! *Guarantees*: most nodes are answered when this manager has been in contact with the leader since the heartbeat, and
//! has them as ready. That may be old news, so for a node with a leased part the leader confirms, after the heartbeat,
//! that the state here is current. The node is then declared down only after it sent each heartbeat that was answered.
//! The same is asked until a session has once been current, which also its work for volumes waits for: that has no
//! stamp, and a worker must never get older work than it had.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use cluster_model::{NodeState, State};
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::Who;
use crate::dispatch::Dispatch;
use crate::dispatch::table::Mailbox;
use crate::store;

/// What both directions of a session know.
pub(super) struct Footing {
    /// The state here is no older than any that the worker was told of before this session.
    is_current: AtomicBool,
    /// By the work that was sent last.
    has_lease: AtomicBool,
}

impl Footing {
    pub fn new(is_current: bool) -> Self {
        Self { is_current: AtomicBool::new(is_current), has_lease: AtomicBool::new(false) }
    }

    pub fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Acquire)
    }

    pub fn set_lease(&self, has_lease: bool) {
        self.has_lease.store(has_lease, Ordering::Release);
    }
}

pub(super) struct Answers<'a> {
    dispatch: &'a Dispatch,
    who: Who,
    footing: &'a Footing,
    mailbox: Arc<Mailbox>,
    contact: watch::Receiver<Instant>,
    /// The newest heartbeat that nothing was done for yet, and when it was received.
    waiting: Option<(u64, Instant)>,
    /// The heartbeat for which the leader is being asked, and whether it confirms.
    asking: Option<(u64, BoxFuture<'a, bool>)>,
    /// The newest one that only lacked a ready node.
    refused: Option<(u64, Instant)>,
}

impl<'a> Answers<'a> {
    pub fn new(
        dispatch: &'a Dispatch,
        who: Who,
        footing: &'a Footing,
        mailbox: Arc<Mailbox>,
    ) -> Self {
        let contact = dispatch.contact.watch();
        Self {
            dispatch,
            who,
            footing,
            mailbox,
            contact,
            waiting: None,
            asking: None,
            refused: None,
        }
    }

    pub fn received(&mut self, sequence: u64) {
        self.waiting = Some((sequence, Instant::now()));
        self.refused = None;
    }

    /// The node may have become ready, and need not wait for its next heartbeat.
    pub fn reconsider(&mut self) {
        self.waiting = self.waiting.or(self.refused.take());
    }

    /// Resolves with the number of a heartbeat to answer. Safe to stop waiting for.
    pub async fn next(&mut self) -> u64 {
        loop {
            let Some(sequence) = self.confirm().await else { continue };
            if self.dispatch.raft.look(|view| self.is_ready(&view.state)) {
                return sequence;
            }
            self.refused = Some((sequence, Instant::now()));
        }
    }

    /// One step. Returns a heartbeat for which the state here may be believed.
    async fn confirm(&mut self) -> Option<u64> {
        if let Some((sequence, asking)) = &mut self.asking {
            let confirmed = asking.await.then_some(*sequence);
            self.asking = None;
            if confirmed.is_some() && !self.footing.is_current.swap(true, Ordering::AcqRel) {
                self.mailbox.wake.notify_one();
            }
            return confirmed;
        }
        let Some((sequence, received)) = self.waiting else { return std::future::pending().await };
        // A heartbeat that reaches only a cut-off manager does not count.
        let in_contact = self.contact.wait_for(|last| *last >= received).await.is_ok();
        self.waiting = None;
        if self.footing.is_current() && !self.footing.has_lease.load(Ordering::Acquire) {
            return in_contact.then_some(sequence);
        }
        let raft = &self.dispatch.raft;
        self.asking = Some((sequence, Box::pin(async { store::read(raft, false).await.is_ok() })));
        None
    }

    fn is_ready(&self, state: &State) -> bool {
        self.who.standing(state).is_ok_and(|node| node.state == NodeState::Ready)
    }
}
