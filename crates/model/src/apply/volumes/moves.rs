//! Parts on their way to other nodes.

use crate::ClusterVersion;
use crate::apply::Step;
use crate::command::{Refusal, Reply};
use crate::event::{Event, Happened};
use crate::id::NodeId;
use crate::node::Availability;
use crate::volume::copies::SecondCopy;
use crate::volume::moving::{Copied, Transfer, Trouble};
use crate::volume::{Part, PartCopy, PartName, Volume};

impl Step<'_> {
    pub(in crate::apply) fn move_part(
        &mut self,
        name: &str,
        part: PartName,
        to: Option<NodeId>,
        ticket: u64,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let (volume, kept) = self.existing_part(name, part)?;
        let not_now = |what: &str| Err(Refusal::NotNow(format!("{name}/{part} {what}")));
        let Some(to) = to else {
            if kept.transfer.as_ref().is_none_or(|transfer| transfer.source.is_some()) {
                return not_now("is not being moved");
            }
            self.end_transfer(name, part, None, at_ms);
            return Ok(Reply::Done);
        };
        self.existing_node(to)?;
        if matches!(part, PartName::Node(_)) {
            return not_now("belongs to its node");
        }
        if let Some(transfer) = &kept.transfer {
            return match transfer.to == to {
                true => Ok(Reply::Done),
                false => not_now("is on its way to another node; end that with --cancel first"),
            };
        }
        if kept.epoch > 0 && !kept.is_settled() || kept.restore.is_some() {
            return not_now("is being restored or taken over, or its home is gone");
        }
        let is_older = self.existing_node(to)?.description.worker.version < ClusterVersion::V0_3;
        if is_older && volume.next_form(kept).is_some() {
            return not_now("needs btrfs; upgrade the worker of that node first");
        }
        if kept.home == to {
            return not_now("is on that node");
        }
        self.working_node(kept.home)?;
        if self.working_node(to)?.spec.availability == Availability::Drain {
            let why =
                "is not moved to a node that is drained; end that with `clusterctl node undrain`";
            return not_now(why);
        }
        self.begin_transfer(name, part, to, ticket, at_ms);
        Ok(Reply::Done)
    }

    /// As a planner wants it.
    pub(in crate::apply) fn move_part_on(
        &mut self,
        at_ms: u64,
        name: &str,
        part: PartName,
        epoch: u64,
        (to, ticket): (NodeId, u64),
    ) -> bool {
        let Ok((_, kept)) = self.existing_part(name, part) else { return false };
        let is_free = kept.epoch == epoch && kept.transfer.is_none() && kept.home != to;
        let is_free = is_free && !kept.lost && kept.restore.is_none() && kept.takeover().is_none();
        if !is_free || self.state.node(to).is_none() {
            return false;
        }
        self.begin_transfer(name, part, to, ticket, at_ms);
        true
    }

    pub(in crate::apply) fn begin_transfer(
        &mut self,
        name: &str,
        part: PartName,
        to: NodeId,
        ticket: u64,
        at_ms: u64,
    ) {
        self.change_part(name, part, at_ms, |volume, kept| {
            // A second copy there lacks only the last writes.
            let second = kept.second.as_ref().filter(|second| second.node == to);
            let epoch = second.map_or_else(|| volume.next_epoch(), |second| second.epoch);
            kept.trouble = None;
            kept.transfer = Some(Transfer {
                ticket,
                to,
                epoch,
                begun_at_ms: at_ms,
                // What nobody has goes at once.
                closed: kept.tasks.is_empty(),
                source: None,
                form: volume.next_form(kept),
                awaits_finish: false,
            });
        });
    }

    /// Everything stays where it is.
    pub(in crate::apply) fn end_transfer(
        &mut self,
        name: &str,
        part: PartName,
        why: Option<String>,
        at_ms: u64,
    ) {
        if self.existing_part(name, part).is_ok_and(|(_, kept)| kept.transfer.is_some()) {
            self.change_part(name, part, at_ms, |_, kept| {
                let Some(Transfer { to, .. }) = kept.transfer.take() else { return };
                kept.trouble = why.map(|message| Trouble { to, at_ms, message });
            });
        }
    }

    pub(in crate::apply) fn record_volumes(
        &mut self,
        node: NodeId,
        copied: &[Copied],
        discarded: &[PartCopy],
        at_ms: u64,
    ) -> Reply {
        for copy in discarded {
            self.state.discarded(node, copy);
        }
        for copied in copied {
            self.copied(node, copied, at_ms);
        }
        Reply::Done
    }

    fn copied(&mut self, node: NodeId, copied: &Copied, at_ms: u64) {
        let found = self.state.transfers().find(|(.., part, transfer)| {
            transfer.ticket == copied.ticket && transfer.from(part) == node
        });
        let Some((name, _, part, kept, transfer)) = found else { return };
        let is_held = transfer.source.is_none() && kept.is_held();
        let (name, transfer) = (name.to_owned(), transfer.clone());
        if let Some(error) = &copied.error {
            let text = format!("part {part} was not moved: {error}").into();
            self.record(self.event_of_volume(&name, Happened::Noted { text }));
            return self.end_transfer(&name, part, Some(error.clone()), at_ms);
        }
        if !(copied.last && transfer.closed) || is_held {
            // Only users know when the writers of a live import have stopped.
            let is_live = transfer.source.is_some() && !transfer.closed;
            self.edit_part(&name, part, |kept| {
                kept.transfer =
                    Some(Transfer { closed: !is_live, awaits_finish: is_live, ..transfer });
            });
            return;
        }
        let name_of = |id| self.state.node(id).map(|node| node.name.clone()).unwrap_or_default();
        let event = self.event_of_volume(&name, Happened::DataMoved { to: name_of(transfer.to) });
        if node != transfer.to {
            self.record(Event { node: name_of(node), ..event });
        }
        self.change_part(&name, part, at_ms, |volume, kept| arrive(volume, kept, &transfer, at_ms));
    }
}

/// The new copy becomes the part. A second copy goes on behind it: the old home, if the two change places.
fn arrive(volume: &mut Volume, part: &mut Part, transfer: &Transfer, at_ms: u64) {
    let (home, epoch) = (part.home, part.epoch);
    part.settle(transfer.to, transfer.epoch, at_ms);
    part.form = transfer.form;
    let Some(second) = &mut part.second else { return };
    match second.node == transfer.to {
        true => *second = SecondCopy::new(home, epoch, transfer.ticket, second.leased, at_ms),
        false => second.begin_again(transfer.ticket, at_ms),
    }
    part.rename_second(volume.next_epoch());
}
