//! Second copies: where they are, what their homes say of them, and takeovers.

use super::not_now;
use crate::apply::Step;
use crate::command::Refusal;
use crate::id::{NodeId, TaskId};
use crate::mutants::{Mutant, is};
use crate::volume::change::PartAt;
use crate::volume::copies::{Cause, CopyState, SecondCopy, Takeover};
use crate::volume::restoring::{Aside, AsideCause};

impl Step<'_> {
    pub(super) fn place_second(
        &mut self,
        at: &PartAt,
        node: NodeId,
        leased: bool,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (volume, part) = self.part_at(at)?;
        self.existing_node(node)?;
        let is_wanted = volume.spec.protection.second_copy && part.is_btrfs() && part.written;
        // While its home is away, the copy that there is may be all there is.
        if !is_wanted || !part.is_settled() || part.home == node || self.state.is_away(part) {
            return Err(not_now(at, "gets no second copy there now"));
        }
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            match part.second.as_mut().filter(|second| second.node == node) {
                Some(second) => {
                    second.leased = leased;
                    second.begin_again(ticket, at_ms);
                }
                None => {
                    part.give_up_second(at_ms);
                    part.replacement = None;
                    let epoch = volume.next_epoch();
                    part.second = Some(SecondCopy::new(node, epoch, ticket, leased, at_ms));
                }
            }
        });
        Ok(())
    }

    pub(super) fn place_replacement(
        &mut self,
        at: &PartAt,
        node: Option<NodeId>,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        if let Some(node) = node {
            self.existing_node(node)?;
            let is_occupied = part.home == node || part.replicas().any(|it| it.node == node);
            if is_occupied || part.second.is_none() || !part.is_settled() {
                return Err(not_now(at, "cannot get a new second copy on that node now"));
            }
        }
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            let leased = part.second.as_ref().is_some_and(|second| second.leased);
            let new = |node| SecondCopy::new(node, volume.next_epoch(), ticket, leased, at_ms);
            part.replacement = node.map(new);
        });
        Ok(())
    }

    pub(super) fn promote_replacement(
        &mut self,
        at: &PartAt,
        node: NodeId,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        if !self.state.can_promote_replacement(part, node, at_ms) {
            return Err(not_now(at, "keeps its second copy until the replacement is current"));
        }
        self.change_part(&at.volume, at.part, at_ms, |_, part| {
            part.give_up_second(at_ms);
            part.second = part.replacement.take();
        });
        Ok(())
    }

    pub(super) fn drop_second(&mut self, at: &PartAt, at_ms: u64) -> Result<(), Refusal> {
        let (volume, part) = self.part_at(at)?;
        if volume.spec.protection.second_copy || !part.is_settled() || self.state.is_away(part) {
            return Err(not_now(at, "keeps its second copy"));
        }
        self.change_part(&at.volume, at.part, at_ms, |_, part| part.give_up_second(at_ms));
        Ok(())
    }

    pub(super) fn shipped(
        &mut self,
        at: &PartAt,
        ticket: u64,
        (state, trouble): (CopyState, Option<&str>),
        home_failed: bool,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        let second = part.replicas().find(|replica| replica.ticket == ticket);
        let second = second.ok_or_else(|| not_now(at, "has another second copy by now"))?;
        let (before, state) = (second.state, second.state_after(state));
        let node = self.node_name(second.node);
        self.change_part(&at.volume, at.part, at_ms, |_, part| {
            let mut replicas = part.second.iter_mut().chain(&mut part.replacement);
            let Some(second) = replicas.find(|replica| replica.ticket == ticket) else { return };
            if state != second.state {
                (second.state, second.since_ms) = (state, at_ms);
            }
            second.trouble = trouble.map(str::to_owned);
            second.home_failed = home_failed;
            if state == CopyState::Current {
                // Its node has renamed what it goes on from.
                let (node, earlier) = (second.node, std::mem::take(&mut second.continues));
                (second.sets_aside, second.confirmed) = (0, true);
                let renamed =
                    |aside: &&mut Aside| aside.node == node && aside.epochs.contains(&second.epoch);
                for aside in part.asides.iter_mut().filter(renamed) {
                    aside.epochs.retain(|epoch| !earlier.contains(epoch));
                }
            }
        });
        if before == CopyState::Current && state != before {
            self.tell_owner(&at.volume, &format!("the copy of {at} on {node} is late"), at_ms);
        }
        Ok(())
    }

    pub(super) fn order_takeover(
        &mut self,
        at: &PartAt,
        cause: Cause,
        accepts_loss: bool,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        if let Some(why) = self.state.takeover_objection(part, cause, accepts_loss) {
            return Err(not_now(at, &why));
        }
        let (order, begun_at_ms) = (self.index, at_ms);
        self.end_transfer(&at.volume, at.part, Some("its home failed".to_owned()), at_ms);
        self.edit_part(&at.volume, at.part, |part| {
            let Some(second) = &mut part.second else { return };
            second.takeover =
                Some(Takeover { order, begun_at_ms, cause, accepts_loss, ready: false });
        });
        Ok(())
    }

    pub(super) fn ready(
        &mut self,
        at: &PartAt,
        order: u64,
        is_late: bool,
        error: Option<&str>,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let accepts_loss = self.takeover_of(at, order)?.accepts_loss;
        self.edit_part(&at.volume, at.part, |part| {
            let Some(second) = &mut part.second else { return };
            let state = match error {
                // A full disk may be the cause, and this the only data that is left: users can ask again.
                Some(_) => CopyState::Late { as_of_ms: None },
                None if is_late && !accepts_loss && !is(Mutant::LateCopyTakesOver) => {
                    CopyState::Late { as_of_ms: None }
                }
                None => return second.takeover.iter_mut().for_each(|it| it.ready = true),
            };
            (second.state, second.since_ms, second.takeover) = (state, at_ms, None);
            second.trouble = error.map(str::to_owned);
        });
        Ok(())
    }

    pub(super) fn call_off_takeover(&mut self, at: &PartAt, order: u64) -> Result<(), Refusal> {
        self.takeover_of(at, order)?;
        self.edit_part(&at.volume, at.part, |part| {
            part.second.iter_mut().for_each(|second| second.takeover = None);
        });
        Ok(())
    }

    pub(super) fn take_over(
        &mut self,
        at: &PartAt,
        order: u64,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let takeover = self.takeover_of(at, order)?.clone();
        let (_, part) = self.part_at(at)?;
        let is_held = takeover.cause == Cause::Failed && part.is_held();
        if !takeover.ready || is_held || !self.state.stands(part, &takeover) {
            return Err(not_now(at, "cannot be taken over now"));
        }
        let (from, tasks) = (self.node_name(part.home), part.tasks.clone());
        let to = part.second.as_ref().map(|second| self.node_name(second.node)).unwrap_or_default();
        self.give_up_restore(at, "its second copy took over", at_ms);
        let lose = |id: TaskId| self.lose_task(id, at_ms, "its data was taken over");
        tasks.into_iter().for_each(lose);
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            let Some(second) = part.second.take() else { return };
            let (node, epoch, was_lost) = (part.home, part.epoch, part.lost);
            part.settle(second.node, second.epoch, at_ms);
            if was_lost {
                return;
            }
            let (number, cause) = (volume.next_epoch(), AsideCause::Takeover);
            part.asides.push(Aside { number, node, epochs: vec![epoch], at_ms, cause });
            if takeover.cause != Cause::Failed {
                let new = SecondCopy::new(node, epoch, ticket, second.leased, at_ms);
                part.second = Some(SecondCopy { sets_aside: number, ..new });
                part.rename_second(volume.next_epoch());
            }
        });
        self.tell_owner(&at.volume, &format!("{to} took over {at} from {from}"), at_ms);
        Ok(())
    }

    fn takeover_of(&self, at: &PartAt, order: u64) -> Result<&Takeover, Refusal> {
        let takeover = self.part_at(at)?.1.takeover().filter(|takeover| takeover.order == order);
        takeover.ok_or_else(|| not_now(at, "has no such takeover under way"))
    }
}
