//! Creates, approves and closes proposals.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply, Command};
use crate::event::{Event, EventDetail, EventKind};
use crate::proposal::{
    Decision, OPEN_PROPOSALS_MAX, OPEN_PROPOSALS_OF_USER_MAX, PROPOSAL_BYTES_MAX,
    PROPOSAL_LIFETIME_MS, PROPOSALS_MAX, Proposal, ProposalChange, ProposalStatus, TOTAL_BYTES_MAX,
};

impl ApplyContext<'_> {
    pub(super) fn change_proposals(
        &mut self,
        change: &ProposalChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let before = self.state.clone();
        self.remove_old_proposals(at_ms);
        let result = match change {
            ProposalChange::Create(proposal) => self.create_proposal(proposal),
            ProposalChange::Approve { number, commands } => {
                self.approve_proposal(*number, commands, at_ms)
            }
            ProposalChange::Close { number } => self.open_proposal(*number).map(|proposal| {
                let status = if proposal.author == self.user {
                    ProposalStatus::Withdrawn
                } else {
                    ProposalStatus::Rejected
                };
                self.close_proposal(*number, proposal, status, at_ms);
            }),
        };
        if result.is_err() {
            *self.state = before;
        }
        result.map(|()| ApplyReply::Done)
    }

    fn remove_old_proposals(&mut self, at_ms: u64) {
        for (number, proposal) in self.state.tables.proposals.by_number.clone() {
            match &proposal.decision {
                Some(decision) if decision.at_ms.saturating_add(PROPOSAL_LIFETIME_MS) < at_ms => {
                    self.state.tables.proposals.by_number.remove(&number);
                }
                None if proposal.status(self.state, at_ms) == ProposalStatus::Lapsed => {
                    self.close_proposal(
                        number,
                        Proposal::clone(&proposal),
                        ProposalStatus::Lapsed,
                        at_ms,
                    );
                }
                _ => {}
            }
        }
    }

    fn create_proposal(&mut self, new: &Proposal) -> Result<(), ApplyError> {
        if self.state.proposals().any(|(_, proposal)| proposal.id == new.id) {
            return Ok(());
        }
        let refuse = |problem: String| Err(ApplyError::NotNow(problem));
        let open = || {
            self.state
                .proposals()
                .map(|(_, proposal)| proposal)
                .filter(|proposal| proposal.decision.is_none())
        };
        if new.size_bytes > PROPOSAL_BYTES_MAX {
            return refuse(format!(
                "a proposal has at most {} MiB; store large configs first",
                PROPOSAL_BYTES_MAX >> 20
            ));
        }
        if open().filter(|proposal| proposal.author == new.author).count()
            >= OPEN_PROPOSALS_OF_USER_MAX
        {
            return refuse(format!(
                "{} has {OPEN_PROPOSALS_OF_USER_MAX} open proposals; withdraw one first",
                new.author
            ));
        }
        let open_bytes: u64 = open().map(|proposal| proposal.size_bytes).sum();
        if open().count() >= OPEN_PROPOSALS_MAX || open_bytes + new.size_bytes > TOTAL_BYTES_MAX {
            return refuse(
                "the cluster has too many open proposals; approve or reject some first".into(),
            );
        }
        let table = &mut self.state.tables.proposals;
        table.last_number += 1;
        let number = table.last_number;
        table.by_number.insert(number, Arc::new(new.clone()));
        let mut bytes: u64 = table.by_number.values().map(|proposal| proposal.size_bytes).sum();
        for (closed, proposal) in
            table.by_number.clone().into_iter().filter(|(_, proposal)| proposal.decision.is_some())
        {
            if bytes > TOTAL_BYTES_MAX || table.by_number.len() > PROPOSALS_MAX {
                table.by_number.remove(&closed);
                bytes -= proposal.size_bytes;
            }
        }
        self.record_proposal_event(number, new, new.summary.join(", "));
        Ok(())
    }

    fn open_proposal(&self, number: u64) -> Result<Proposal, ApplyError> {
        match self.state.proposal(number) {
            None => Err(ApplyError::NotFound { kind: "proposal".into(), id: number.to_string() }),
            Some(Proposal { decision: Some(decision), .. }) => Err(ApplyError::NotNow(format!(
                "proposal {number} is already {}",
                decision.status.name()
            ))),
            Some(proposal) => Ok(proposal.clone()),
        }
    }

    fn approve_proposal(
        &mut self,
        number: u64,
        commands: &[Command],
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let proposal = self.open_proposal(number)?;
        self.close_proposal(number, proposal, ProposalStatus::Approved, at_ms);
        commands.iter().try_for_each(|command| self.apply_and_record(command).map(drop))
    }

    fn close_proposal(
        &mut self,
        number: u64,
        proposal: Proposal,
        status: ProposalStatus,
        at_ms: u64,
    ) {
        let by = if status == ProposalStatus::Lapsed { "" } else { self.user }.to_owned();
        if !by.is_empty() {
            self.record_proposal_event(number, &proposal, status.name().to_owned());
        }
        let decision = Some(Decision { status, by, at_ms, index: self.index });
        let closed = Proposal { steps: Vec::new(), source: None, decision, ..proposal };
        self.state.tables.proposals.by_number.insert(number, Arc::new(closed));
    }

    fn record_proposal_event(&mut self, number: u64, proposal: &Proposal, text: String) {
        let name = format!("proposal {number} of {}", proposal.author);
        let event = Event::new(
            self.at_ms,
            EventKind::Cluster,
            name,
            EventDetail::Noted { text: text.into() },
        );
        let only_stack =
            proposal.stacks.first().filter(|_| proposal.stacks.len() == 1).cloned().flatten();
        self.record_event(Event { stack: only_stack.unwrap_or_default(), ..event });
    }
}
