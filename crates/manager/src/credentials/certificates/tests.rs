use cluster_identity::Role;
use cluster_model::cluster::Secret;
use cluster_model::security::NewCa;
use cluster_model::{Cluster, ClusterId, NodeId, apply};

use super::*;

const HOUR: u64 = 3600;

struct CaFixture {
    state: State,
    index: u64,
    ca: ClusterCa,
}

impl CaFixture {
    fn new() -> Self {
        let id = ClusterId(7);
        let ca = ClusterCa::create(&id.to_string(), now_unix()).unwrap();
        let mut fixture = Self { state: State::default(), index: 0, ca };
        let cluster = Cluster {
            ca_certificate: fixture.ca.cert_pem().into(),
            ca_key: Secret::new(fixture.ca.key_pem().expose().into()),
            ..cluster_model::testing::cluster(id.0)
        };
        fixture.apply(Command::Bootstrap(Box::new(cluster)));
        fixture
    }

    fn apply(&mut self, command: Command) {
        self.index += 1;
        apply(&mut self.state, self.index, &command).reply.unwrap();
    }

    fn rotate(&mut self) -> ClusterCa {
        let new_ca = ClusterCa::create(self.ca.cluster_id(), now_unix()).unwrap();
        self.apply(Command::Secure(SecurityCommand::RotateCa(Box::new(NewCa {
            replaces: self.ca.cert_pem().into(),
            certificate: new_ca.cert_pem().into(),
            key: Secret::new(new_ca.key_pem().expose().into()),
            cross_certificate: self.ca.cross_sign(&new_ca, now_unix()).unwrap(),
            worker_token: Secret::new(String::new()),
            manager_token: Secret::new(String::new()),
            at_ms: 1,
        }))));
        new_ca
    }

    fn subject(&self) -> Subject {
        Subject {
            role: Role::Manager,
            node_id: NodeId(1).to_string(),
            cluster_id: self.ca.cluster_id().into(),
        }
    }

    fn is_up_to_date(&self, identity: &Identity, now: u64) -> bool {
        is_up_to_date(identity, &identity.leaf().unwrap(), &self.state, now)
    }
}

#[test]
fn certificate_exceeding_the_configured_validity_is_replaced() {
    let mut fixture = CaFixture::new();
    let identity = issue(&fixture.state, &fixture.subject()).unwrap();
    let now = now_unix();
    assert!(fixture.is_up_to_date(&identity, now));
    fixture.apply(Command::Secure(SecurityCommand::SetCertValidity { seconds: HOUR }));
    assert!(!fixture.is_up_to_date(&identity, now));
    // An hour before it expires, the certificate is within the new validity.
    let not_after = identity.not_after().unwrap();
    assert!(fixture.is_up_to_date(&identity, not_after - HOUR));
    let short_lived = issue(&fixture.state, &fixture.subject()).unwrap();
    assert!(short_lived.not_after().unwrap() <= now_unix() + HOUR);
    assert!(fixture.is_up_to_date(&short_lived, now));
    fixture.apply(Command::Secure(SecurityCommand::SetCertValidity { seconds: 24 * HOUR }));
    assert!(fixture.is_up_to_date(&short_lived, now), "a shorter validity is acceptable");
}

#[test]
fn certificate_signed_with_a_future_clock_is_replaced() {
    let mut fixture = CaFixture::new();
    let now = now_unix();
    for (hours, expected) in [(0, true), (2, false), (400 * 24, false)] {
        let validity = Duration::from_secs(fixture.state.cert_validity_s());
        let identity = fixture.ca.issue(&fixture.subject(), now + hours * HOUR, validity).unwrap();
        assert_eq!(fixture.is_up_to_date(&identity, now), expected, "{hours} h ahead");
        let leaf = identity.leaf().unwrap();
        assert_eq!(
            has_acceptable_validity(&leaf, &fixture.state, now),
            expected,
            "{hours} h ahead"
        );
    }
    fixture.apply(Command::Secure(SecurityCommand::SetCertValidity { seconds: HOUR }));
    assert!(
        fixture.is_up_to_date(&issue(&fixture.state, &fixture.subject()).unwrap(), now - HOUR / 2)
    );
}

#[test]
fn new_ca_signs_with_a_cross_chain_during_rotation() {
    let mut fixture = CaFixture::new();
    let before = issue(&fixture.state, &fixture.subject()).unwrap();
    let new_ca = fixture.rotate();
    let now = now_unix();
    assert!(!fixture.is_up_to_date(&before, now));
    let during = issue(&fixture.state, &fixture.subject()).unwrap();
    assert!(fixture.is_up_to_date(&during, now));
    assert!(during.is_issued_by(new_ca.cert_pem()) && !during.is_issued_by(fixture.ca.cert_pem()));
    assert_eq!(during.ca_digests(), [new_ca.digest(), fixture.ca.digest()]);
    assert_eq!(during.chain_pem.matches("BEGIN CERTIFICATE").count(), 4, "leaf to the old root");
    fixture.apply(Command::Secure(SecurityCommand::AdvanceCa {
        started_at_ms: 1,
        phase: CaPhase::Reissue,
        at_ms: 2,
    }));
    assert!(!fixture.is_up_to_date(&during, now), "the identity still trusts the old CA");
    let after = issue(&fixture.state, &fixture.subject()).unwrap();
    assert_eq!(after.ca_digests(), [new_ca.digest()]);
    assert_eq!(after.chain_pem.matches("BEGIN CERTIFICATE").count(), 2);
}
