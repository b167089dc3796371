//! Which nodes hold which copies of a part. What a change leaves out of these is thrown away, and nothing else is.

use std::collections::BTreeSet;

use super::Part;
use super::backups::Work;
use super::protection::Form;
use super::restoring::Origin;
use crate::id::NodeId;
use crate::mutants::{Mutant, is};

impl Part {
    /// The node and epoch of each copy that is still needed.
    pub(crate) fn copies(&self) -> BTreeSet<(NodeId, u64)> {
        let mut copies = BTreeSet::new();
        copies.extend((self.epoch > 0).then_some((self.home, self.epoch)));
        copies.extend(self.transfer.iter().map(|transfer| (transfer.to, transfer.epoch)));
        copies.extend(self.restore.iter().filter_map(|it| Some((it.node?, it.epoch))));
        for second in self.replicas() {
            copies.extend(second.epochs().map(|epoch| (second.node, epoch)));
        }
        for aside in &self.asides {
            copies.extend(aside.epochs.iter().map(|epoch| (aside.node, *epoch)));
        }
        copies
    }

    /// The node of each image that the part takes room for. A copy with several names counts once.
    pub(crate) fn images(&self) -> Vec<NodeId> {
        let mut images = BTreeSet::new();
        let coming = self.transfer.iter().map(|transfer| (transfer.to, transfer.epoch));
        images
            .extend(coming.chain(self.restore.iter().filter_map(|it| Some((it.node?, it.epoch)))));
        images.extend(self.replicas().map(|second| (second.node, second.epoch)));
        images.extend(self.asides.iter().filter_map(|it| Some((it.node, *it.epochs.last()?))));
        let is_image = !self.lost && self.form != Some(Form::Folder);
        if is_image && (self.epoch > 0 || images.iter().all(|(node, _)| *node != self.home)) {
            images.insert((self.home, self.epoch));
        }
        images.into_iter().map(|(node, _)| node).collect()
    }

    /// Nothing is about to give it another home or other data.
    pub fn is_settled(&self) -> bool {
        self.epoch > 0
            && !self.lost
            && self.transfer.is_none()
            && self.restore.is_none()
            && self.takeover().is_none()
    }

    /// Something of it is on the node, or is done there, beside the home's own copy.
    pub(crate) fn involves(&self, node: NodeId) -> bool {
        self.replicas().any(|second| second.node == node)
            || self.asides.iter().any(|aside| aside.node == node)
            || self.backups.run.iter().any(|run| run.node == node)
            || self.restore.iter().any(|restore| restore.node == Some(node))
    }

    /// Its own copy is being given other data, so only its home knows what that holds.
    pub fn is_restored_in_place(&self) -> bool {
        !self.lost && self.restore.iter().any(|restore| restore.epoch == self.epoch)
    }

    /// Its second copy is given up, and with it a backup that reads that copy.
    pub(crate) fn give_up_second(&mut self, at_ms: u64) {
        let node = self.second.take().map(|second| second.node);
        if self.backups.run.iter().any(|run| run.work == Work::Backup && Some(run.node) == node) {
            self.backups.end_run(Some("the second copy that it read was given up".into()), at_ms);
        }
    }

    /// This copy is the part from now on.
    pub(crate) fn settle(&mut self, home: NodeId, epoch: u64, at_ms: u64) {
        (self.home, self.epoch) = (home, epoch);
        (self.written, self.lost) = (true, false);
        (self.transfer, self.trouble) = (None, None);
        self.backups.end_run(Some("the part got another home meanwhile".to_owned()), at_ms);
    }

    /// Its second copy gets a higher epoch, and with it what is set aside in that copy.
    pub(crate) fn rename_second(&mut self, epoch: u64) {
        let Some(second) = self.second.as_mut().filter(|_| !is(Mutant::OldEpochAccepted)) else {
            return;
        };
        for aside in &mut self.asides {
            if aside.node == second.node && aside.epochs.contains(&second.epoch) {
                aside.epochs.push(epoch);
            }
        }
        second.continues.push(second.epoch);
        second.epoch = epoch;
    }

    /// It is gone with all that it had, but for the home's own copy.
    pub(crate) fn forget_node(&mut self, node: NodeId, at_ms: u64) {
        let gone = || Some("its node was removed".to_owned());
        self.replacement.take_if(|replacement| replacement.node == node);
        if self.second.take_if(|second| second.node == node).is_some() {
            self.second = self.replacement.take();
        }
        self.asides.retain(|aside| aside.node != node);
        if self.backups.run.as_ref().is_some_and(|run| run.node == node) {
            self.backups.end_run(gone(), at_ms);
        }
        if let Some(mut restore) = self.restore.take_if(|restore| restore.node == Some(node)) {
            self.restored = Some(super::Outcome { ticket: restore.ticket, at_ms, error: gone() });
            restore.node = None;
            if restore.epoch == self.epoch {
                // It may have got half a dump, and must not take over by itself with that.
                self.second.iter_mut().for_each(|it| it.begin_again(restore.ticket, at_ms));
            }
            let can_go_on = restore.is_needed && matches!(restore.origin, Origin::Backup { .. });
            self.restore = can_go_on.then_some(restore);
        }
    }
}
