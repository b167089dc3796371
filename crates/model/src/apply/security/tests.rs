use std::collections::BTreeMap;

use super::*;
use crate::cluster::{Cluster, ManagerMember, Secret};
use crate::command::Command;
use crate::node::NodeDescription;
use crate::{apply, security};

const MANAGER: NodeId = NodeId(1);
const READY_NODE: NodeId = NodeId(11);
const ABSENT_NODE: NodeId = NodeId(12);

struct SecurityFixture {
    state: State,
    index: u64,
}

impl SecurityFixture {
    fn new() -> Self {
        let mut fixture = Self { state: State::default(), index: 0 };
        let manager =
            ManagerMember { name: "m".into(), address: "10.0.0.1:7100".into(), joined_at_ms: 0 };
        fixture.apply_ok(Command::Bootstrap(Box::new(Cluster {
            ca_certificate: "old\n".into(),
            ca_key: Secret::new("old key".into()),
            worker_token: Secret::new("w1".into()),
            manager_token: Secret::new("m1".into()),
            managers: BTreeMap::from([(MANAGER, manager)]),
            ..crate::testing::cluster(7)
        })));
        for id in [READY_NODE, ABSENT_NODE] {
            fixture.apply_ok(Command::RegisterNode { id, name: format!("n{}", id.0), at_ms: 1 });
        }
        let description = Box::new(NodeDescription::default());
        fixture.apply_ok(Command::NodeReady { id: READY_NODE, description, at_ms: 2 });
        fixture
    }

    fn apply(&mut self, command: Command) -> Result<ApplyReply, ApplyError> {
        self.index += 1;
        apply(&mut self.state, self.index, &command).reply
    }

    fn apply_ok(&mut self, command: Command) {
        self.apply(command).unwrap();
    }

    fn apply_security(
        &mut self,
        security_command: SecurityCommand,
    ) -> Result<ApplyReply, ApplyError> {
        self.apply(Command::Secure(security_command))
    }

    fn rotate(&mut self) -> Result<ApplyReply, ApplyError> {
        self.apply_security(SecurityCommand::RotateCa(Box::new(NewCa {
            replaces: "old\n".into(),
            certificate: "new\n".into(),
            key: Secret::new("new key".into()),
            cross_certificate: "cross\n".into(),
            worker_token: Secret::new("w2".into()),
            manager_token: Secret::new("m2".into()),
            at_ms: 100,
        })))
    }

    fn confirm(&mut self, node: NodeId, phase: CaPhase) {
        self.apply_security(SecurityCommand::ConfirmCa { node, started_at_ms: 100, phase })
            .unwrap();
    }

    fn advance(&mut self, phase: CaPhase) -> Result<ApplyReply, ApplyError> {
        self.apply_security(SecurityCommand::AdvanceCa { started_at_ms: 100, phase, at_ms: 200 })
    }

    fn blockers(&self) -> Vec<NodeId> {
        self.state.ca_rotation_blockers().collect()
    }

    fn cluster(&self) -> &Cluster {
        self.state.cluster().unwrap()
    }
}

#[test]
fn ca_rotation_waits_for_all_members_then_retires_old_ca() {
    let mut fixture = SecurityFixture::new();
    assert_eq!(fixture.state.trusted_cas(), "old\n");
    fixture.rotate().unwrap();
    assert!(
        matches!(fixture.rotate(), Err(ApplyError::CaNotNow(_))),
        "only one rotation may run at a time"
    );
    assert_eq!(fixture.state.trusted_cas(), "new\nold\n");
    assert_eq!(fixture.cluster().ca_key.expose(), "new key", "the new CA signs");
    assert_eq!(fixture.cluster().worker_token.expose(), "w1", "old tokens work for now");
    assert_eq!(fixture.blockers(), [MANAGER, READY_NODE, ABSENT_NODE]);
    for node in [MANAGER, READY_NODE] {
        fixture.confirm(node, CaPhase::Reissue);
    }
    assert!(fixture.advance(CaPhase::Reissue).is_err(), "one node has not confirmed");
    fixture.confirm(ABSENT_NODE, CaPhase::Reissue);
    assert!(fixture.advance(CaPhase::Retire).is_err(), "the retire phase has not started");
    fixture.advance(CaPhase::Reissue).unwrap();
    assert!(fixture.advance(CaPhase::Reissue).is_err(), "a stale advance is refused");
    assert_eq!(fixture.state.trusted_cas(), "new\n");
    assert_eq!(fixture.cluster().worker_token.expose(), "w2");
    assert_eq!(fixture.cluster().manager_token.expose(), "m2");
    assert_eq!(fixture.blockers(), [READY_NODE], "managers and absent nodes do not block");
    fixture.confirm(READY_NODE, CaPhase::Retire);
    fixture.advance(CaPhase::Retire).unwrap();
    assert!(fixture.state.ca_rotation().is_none());
    assert_eq!(fixture.state.security().unwrap().ca_rotated_at_ms, 200);
    assert!(fixture.rotate().is_err(), "the CA to replace is already retired");
}

#[test]
fn forced_rotation_still_waits_for_ready_nodes() {
    let mut fixture = SecurityFixture::new();
    fixture.rotate().unwrap();
    assert!(fixture.apply_security(SecurityCommand::ForceCa).is_ok());
    fixture.confirm(MANAGER, CaPhase::Reissue);
    assert_eq!(fixture.blockers(), [READY_NODE]);
    assert!(fixture.advance(CaPhase::Reissue).is_err());
    fixture.confirm(READY_NODE, CaPhase::Reissue);
    fixture.advance(CaPhase::Reissue).unwrap();
    let unconfirmed: Vec<NodeId> = fixture.state.ca_unconfirmed_members().collect();
    assert_eq!(unconfirmed, [MANAGER, READY_NODE, ABSENT_NODE]);
}

#[test]
fn rotation_ignores_removed_nodes_and_stale_confirmations() {
    let mut fixture = SecurityFixture::new();
    fixture.rotate().unwrap();
    fixture.apply_ok(Command::RemoveNode { id: ABSENT_NODE, force: false, at_ms: 3 });
    assert_eq!(fixture.blockers(), [MANAGER, READY_NODE]);
    fixture.confirm(ABSENT_NODE, CaPhase::Reissue);
    assert!(!fixture.state.ca_rotation().unwrap().confirmed.contains_key(&ABSENT_NODE));
    let from_other_rotation =
        SecurityCommand::ConfirmCa { node: READY_NODE, started_at_ms: 99, phase: CaPhase::Reissue };
    fixture.apply_security(from_other_rotation).unwrap();
    fixture.confirm(READY_NODE, CaPhase::Retire);
    assert_eq!(
        fixture.blockers(),
        [MANAGER, READY_NODE],
        "other rotations and later phases are ignored"
    );
}

#[test]
fn removal_revokes_and_rejoining_lifts_revocation() {
    let mut fixture = SecurityFixture::new();
    assert!(!fixture.state.is_revoked(READY_NODE));
    fixture.apply_ok(Command::RemoveNode { id: READY_NODE, force: true, at_ms: 3 });
    assert!(fixture.state.is_revoked(READY_NODE));
    let manager = fixture.cluster().managers[&MANAGER].clone();
    fixture.apply_ok(Command::RemoveManager { id: MANAGER });
    assert!(fixture.state.is_revoked(MANAGER));
    fixture.apply_ok(Command::PutManager { id: MANAGER, manager });
    assert!(!fixture.state.is_revoked(MANAGER));
    // An id that was never a member is not recorded as revoked.
    fixture.apply_ok(Command::RemoveManager { id: NodeId(99) });
    assert!(!fixture.state.is_revoked(NodeId(99)));
    for id in 1000..1000 + security::REVOKED_MAX as u64 {
        fixture.apply_ok(Command::RegisterNode {
            id: NodeId(id),
            name: format!("x{id}"),
            at_ms: 1,
        });
        fixture.apply_ok(Command::RemoveNode { id: NodeId(id), force: true, at_ms: 3 });
    }
    assert_eq!(fixture.state.security().unwrap().revoked.len(), security::REVOKED_MAX);
    assert!(!fixture.state.is_revoked(READY_NODE), "the oldest revocation is evicted");
}

#[test]
fn validity_is_bounded_and_confirmations_keep_trust_version() {
    let mut fixture = SecurityFixture::new();
    for seconds in [0, 9, security::CERT_VALIDITY_MAX_S + 1] {
        let refused = fixture.apply_security(SecurityCommand::SetCertValidity { seconds });
        assert!(matches!(refused, Err(ApplyError::Invalid(_))), "{seconds}");
    }
    let before = fixture.state.clone();
    fixture.apply_security(SecurityCommand::SetCertValidity { seconds: 3600 }).unwrap();
    assert!(fixture.state.changes(&before).trust);
    assert_eq!(fixture.state.cert_validity_s(), 3600);
    fixture.rotate().unwrap();
    let before = fixture.state.clone();
    fixture.confirm(READY_NODE, CaPhase::Reissue);
    assert!(!fixture.state.changes(&before).trust);
}

#[test]
fn state_without_security_table_is_decoded() {
    let mut fixture = SecurityFixture::new();
    let encode = |state: &State| {
        let mut bytes = Vec::new();
        crate::format::encode_state(state, &mut bytes).unwrap();
        bytes
    };
    let decode = |mut bytes: &[u8]| crate::format::decode_state(&mut bytes).ok();
    let bytes = encode(&fixture.state);
    let (last, without_table) = bytes.split_last().unwrap();
    assert_eq!(*last, 0, "the security table is absent");
    assert_eq!(decode(without_table).as_ref(), Some(&fixture.state));
    fixture.rotate().unwrap();
    let bytes = encode(&fixture.state);
    assert_eq!(decode(&bytes), Some(fixture.state));
    assert_eq!(decode(&bytes[..bytes.len() - 1]), None, "a truncated table is an error");
}
