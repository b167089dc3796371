use super::fixture::ApplyFixture;
use super::nodes::bootstrap_command;
use crate::cluster::Secret;
use crate::command::{ApplyError, ApplyReply, Command};
use crate::monitoring::MonitoringChange;
use crate::scrape::{GRACE_MAX_MS, MANAGER_PORT, MetricsCa, PREVIOUS_TOKENS_MAX, ScrapingChange};
use crate::{ManagerMember, NodeId};

fn apply_change(
    fixture: &mut ApplyFixture,
    at_ms: u64,
    change: ScrapingChange,
) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::ChangeMonitoring { change: MonitoringChange::Scraping(change), at_ms })
}

fn hash(number: usize) -> String {
    format!("{number:064x}")
}

fn first_token(sha256: String) -> ScrapingChange {
    let ca = MetricsCa { certificate: sha256.clone(), key: Secret::new("key".into()) };
    ScrapingChange::FirstToken { sha256, ca }
}

fn next_token(number: usize, grace_ms: u64) -> ScrapingChange {
    ScrapingChange::NextToken { sha256: hash(number), replaces: hash(number - 1), grace_ms }
}

fn expiry_times(fixture: &ApplyFixture) -> Vec<u64> {
    let access = fixture.state.monitoring().scraping.access.as_ref().unwrap();
    access.previous.iter().map(|token| token.ends_at_ms.unwrap()).collect()
}

#[test]
fn token_rotation_requires_the_current_token() {
    let mut fixture = ApplyFixture::default();
    assert!(matches!(
        apply_change(&mut fixture, 1, first_token("abc".into())),
        Err(ApplyError::Invalid(_))
    ));
    assert!(matches!(apply_change(&mut fixture, 1, next_token(2, 0)), Err(ApplyError::NotNow(_))));
    for step in [first_token(hash(1)), next_token(2, 100)] {
        apply_change(&mut fixture, 1, step.clone()).unwrap();
        let after_first_apply = fixture.state.monitoring().clone();
        apply_change(&mut fixture, 2, step).unwrap();
        assert_eq!(*fixture.state.monitoring(), after_first_apply, "a repeat changes nothing");
    }
    for stale in [first_token(hash(9)), next_token(9, 0)] {
        assert!(matches!(apply_change(&mut fixture, 3, stale), Err(ApplyError::NotNow(_))));
    }
    let access = fixture.state.monitoring().scraping.access.as_ref().unwrap();
    assert_eq!((&access.token.sha256, &access.ca.certificate), (&hash(2), &hash(1)));
    apply_change(&mut fixture, 4, ScrapingChange::Revoke).unwrap();
    let scraping = &fixture.state.monitoring().scraping;
    assert_eq!((&scraping.access, scraping.version), (&None, fixture.index));
}

#[test]
fn previous_tokens_keep_their_grace_period_until_shortened() {
    let mut fixture = ApplyFixture::default();
    apply_change(&mut fixture, 0, first_token(hash(1))).unwrap();
    apply_change(&mut fixture, 10, next_token(2, 100)).unwrap();
    apply_change(&mut fixture, 20, next_token(3, 100)).unwrap();
    assert_eq!(expiry_times(&fixture), [110, 120]);
    apply_change(&mut fixture, 30, ScrapingChange::ShortenGrace { grace_ms: 85 }).unwrap();
    assert_eq!(expiry_times(&fixture), [110, 115]);
    assert!(apply_change(&mut fixture, 30, next_token(4, GRACE_MAX_MS + 1)).is_err());
    for number in 4..=PREVIOUS_TOKENS_MAX + 1 {
        apply_change(&mut fixture, 40, next_token(number, 100)).unwrap();
    }
    assert!(
        apply_change(&mut fixture, 40, next_token(PREVIOUS_TOKENS_MAX + 2, 100)).is_err(),
        "no token is evicted"
    );
    apply_change(&mut fixture, 40, next_token(PREVIOUS_TOKENS_MAX + 2, 0)).unwrap();
    assert!(expiry_times(&fixture).is_empty());
}

#[test]
fn only_non_default_manager_ports_are_stored() {
    let mut fixture = ApplyFixture::default();
    fixture.apply(bootstrap_command()).unwrap();
    let port = |port| ScrapingChange::ManagerPort { manager: NodeId(9), port };
    assert!(matches!(apply_change(&mut fixture, 1, port(1)), Err(ApplyError::NotFound { .. })));
    let manager =
        ManagerMember { name: "m9".into(), address: "10.0.0.9:7100".into(), joined_at_ms: 1 };
    fixture.apply(Command::PutManager { id: NodeId(9), manager }).unwrap();
    apply_change(&mut fixture, 1, port(7205)).unwrap();
    assert_eq!(fixture.state.monitoring().scraping.manager_port(NodeId(9)), 7205);
    apply_change(&mut fixture, 1, port(MANAGER_PORT)).unwrap();
    assert_eq!(fixture.state.monitoring().scraping, Default::default());
}
