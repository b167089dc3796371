//! Tests of proposals: approval as one change, staleness, lapsing and limits.

use std::sync::Arc;

use super::fixture::{ApplyFixture, WEB, spec};
use crate::command::{ApplyError, ApplyReply, Command};
use crate::id::ServiceId;
use crate::proposal::{
    OPEN_PROPOSALS_OF_USER_MAX, PROPOSAL_LIFETIME_MS, Proposal, ProposalChange, ProposalStatus,
    ProposalStep,
};
use crate::spec::{ServiceMode, ServiceSpec};
use crate::{Envelope, testing};

impl ApplyFixture {
    fn change_proposals(
        &mut self,
        user: &str,
        change: ProposalChange,
    ) -> Result<ApplyReply, ApplyError> {
        let command = Command::ChangeProposals { change, at_ms: 10 };
        self.apply(Envelope { user: user.into(), ..command.into() })
    }

    fn propose(&mut self, commands: Vec<Command>) -> Result<ApplyReply, ApplyError> {
        let proposal = Proposal {
            id: self.index,
            author: "assistant".into(),
            created_at_ms: 10,
            summary: vec!["a step".into(); commands.len()],
            steps: commands
                .into_iter()
                .map(|command| ProposalStep::new(&self.state, command))
                .collect(),
            ..Proposal::default()
        };
        self.change_proposals("assistant", ProposalChange::Create(Box::new(proposal)))
    }

    fn new_image(&self) -> Command {
        let web = self.state.service(WEB).unwrap();
        let mut spec = ServiceSpec::clone(&web.spec);
        spec.task.container.image = "web:2".into();
        Command::update_service(WEB, web.version, Arc::new(spec), 10)
    }

    fn current_commands(&self) -> Result<Vec<Command>, String> {
        self.state.proposal(1).unwrap().current_commands(&self.state, 20)
    }

    fn approve(&mut self) -> Result<ApplyReply, ApplyError> {
        let commands = self.current_commands().unwrap();
        self.change_proposals("anna", ProposalChange::Approve { number: 1, commands })
    }

    fn status_at(&self, now_ms: u64) -> ProposalStatus {
        self.state.proposal(1).unwrap().status(&self.state, now_ms)
    }
}

#[test]
fn approval_keeps_scaling_and_happens_once() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.propose(vec![fixture.new_image()]).unwrap();
    assert_eq!(testing::round_trip(&fixture.state).proposal(1), fixture.state.proposal(1));
    let mode = ServiceMode::Replicated { replicas: 7 };
    fixture.update(WEB, |spec| spec.mode = mode).unwrap();
    fixture.approve().unwrap();
    let web = &fixture.state.service(WEB).unwrap().spec;
    assert_eq!((web.task.container.image.as_str(), web.mode), ("web:2", mode));
    assert_eq!(fixture.status_at(20), ProposalStatus::Approved);
    assert!(fixture.state.proposal(1).unwrap().steps.is_empty());
    assert!(fixture.approve().is_err());
}

#[test]
fn other_change_of_the_service_makes_the_proposal_stale() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.propose(vec![fixture.new_image()]).unwrap();
    fixture.update(WEB, |spec| spec.task.container.args = vec!["--safe".into()]).unwrap();
    assert!(fixture.current_commands().is_err());
}

#[test]
fn refused_step_leaves_everything_unchanged() {
    let mut fixture = ApplyFixture::with_web_service();
    let takes_port = Command::create_service(ServiceId(2), Arc::new(spec("api", &[(80, 80)])), 10);
    fixture.propose(vec![fixture.new_image(), takes_port]).unwrap();
    // The fixture compares the state after a refusal.
    assert!(fixture.approve().is_err());
    assert_eq!(fixture.status_at(20), ProposalStatus::Open);
}

#[test]
fn proposal_is_withdrawn_rejected_or_lapses() {
    for (user, status) in
        [("assistant", ProposalStatus::Withdrawn), ("anna", ProposalStatus::Rejected)]
    {
        let mut fixture = ApplyFixture::with_web_service();
        fixture.propose(vec![fixture.new_image()]).unwrap();
        assert_eq!(fixture.status_at(PROPOSAL_LIFETIME_MS + 11), ProposalStatus::Lapsed);
        fixture.change_proposals(user, ProposalChange::Close { number: 1 }).unwrap();
        assert_eq!(fixture.status_at(20), status);
    }
}

#[test]
fn open_proposals_of_one_user_are_limited() {
    let mut fixture = ApplyFixture::with_web_service();
    for _ in 0..OPEN_PROPOSALS_OF_USER_MAX {
        fixture.propose(vec![fixture.new_image()]).unwrap();
    }
    assert!(fixture.propose(vec![fixture.new_image()]).is_err());
    fixture.change_proposals("assistant", ProposalChange::Close { number: 1 }).unwrap();
    fixture.propose(vec![fixture.new_image()]).unwrap();
}
