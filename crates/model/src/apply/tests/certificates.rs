//! Certificates of routes: which one serves, and steps that come late, twice, or from a deposed leader.

use std::sync::Arc;

use super::fixture::{Fixture, WEB};
use crate::ClusterVersion;
use crate::cluster::Secret;
use crate::command::ServiceWrite;
use crate::command::{Command, Refusal, Reply, ServiceChange};
use crate::ingress::certificates::{
    Account, Certificate, CertificateChange, Challenge, HostStep, InternalCa, IssuanceStep, Order,
    Source,
};
use crate::ingress::{IngressChange, Route, Routing, SettingsChange};
use crate::testing::oldest_reader;

const PUBLIC: &str = "app.example.com";
const PRIVATE: &str = "app.lab.internal";
const DIRECTORY: &str = "https://ca.example.com/directory";

fn key() -> Secret {
    Secret::new("key".into())
}

fn certificate(source: Source) -> Certificate {
    let (chain_pem, issuer) = Default::default();
    Certificate {
        chain_pem,
        key_pem: key(),
        source,
        issuer,
        not_before_ms: 1,
        not_after_ms: 9,
        ca_generation: 0,
    }
}

fn issued(source: Source) -> IssuanceStep {
    IssuanceStep::Issued { certificate: Arc::new(certificate(source)), at_ms: 2 }
}

fn from_acme() -> IssuanceStep {
    issued(Source::Acme { directory: DIRECTORY.into() })
}

fn ordered(account: &str) -> IssuanceStep {
    let (url, profile) = Default::default();
    IssuanceStep::Ordered(Order { url, account_url: account.into(), profile, key_pem: key() })
}

fn challenged() -> IssuanceStep {
    IssuanceStep::Challenged(Challenge { token: "token".into(), answer: "answer".into() })
}

fn set_account(directory: &str, before: Option<&str>, url: &str) -> CertificateChange {
    let (directory, email) = (directory.to_owned(), String::new());
    let account = Account {
        directory: directory.clone(),
        url: url.into(),
        key: key(),
        email,
        binding_key_id: None,
    };
    CertificateChange::SetAccount {
        directory,
        before: before.map(Into::into),
        account: Some(account),
    }
}

impl Fixture {
    /// With the account `a`, and an order for the public host.
    fn ordering() -> Self {
        let mut fixture = Self::web();
        fixture.serve(&[PUBLIC, PRIVATE]);
        fixture.order_from(DIRECTORY);
        fixture.certify(set_account(DIRECTORY, None, "a")).unwrap();
        assert!(fixture.takes(PUBLIC, ordered("a")));
        fixture
    }

    fn serve(&mut self, hosts: &[&str]) {
        let known = self.state.service(WEB).unwrap();
        let (version, mut spec) = (known.version, known.spec.clone());
        Arc::make_mut(&mut spec).ports.clear();
        let routes = hosts.iter().copied().map(Route::new).collect();
        self.apply(Command::from(ServiceWrite {
            routing: Some(Routing { routes, scaling: None }),
            ..ServiceWrite::new(
                ServiceChange::Update { id: WEB, version, spec, give_up: Vec::new() },
                6,
            )
        }))
        .unwrap();
    }

    fn order_from(&mut self, directory: &str) {
        let change =
            SettingsChange { acme_directory: Some(directory.into()), ..Default::default() };
        self.apply(Command::ChangeIngress(IngressChange::Settings(Box::new(change)))).unwrap();
    }

    fn certify(&mut self, change: CertificateChange) -> Result<Reply, Refusal> {
        self.apply(Command::ChangeCertificates(change))
    }

    fn next_step(&self, host: &str, step: IssuanceStep) -> CertificateChange {
        let version = self.state.certificates().issuance(host).map_or(0, |it| it.version);
        CertificateChange::Advance(vec![HostStep { host: host.into(), version, step }])
    }

    fn takes(&mut self, host: &str, step: IssuanceStep) -> bool {
        self.certify(self.next_step(host, step)) == Ok(Reply::Counted { taken: 1, refused: 0 })
    }

    fn tells_workers(&self) -> bool {
        self.state.endpoints_version() == self.index
    }
}

#[test]
fn workers_learn_of_challenges_and_certificates_only() {
    let mut fixture = Fixture::ordering();
    assert!(!fixture.tells_workers());
    assert!(fixture.takes(PUBLIC, challenged()) && fixture.tells_workers());
    assert!(fixture.state.certificates().challenges().eq([("token", "answer")]));
    assert!(fixture.takes(PUBLIC, from_acme()) && fixture.tells_workers());
    assert_eq!(fixture.state.certificates().challenges().count(), 0);
    assert!(!fixture.state.certificates().issuance(PUBLIC).unwrap().has_attempt());
    let window = IssuanceStep::Window { start_ms: 5, end_ms: 6 };
    assert!(fixture.takes(PUBLIC, window) && !fixture.tells_workers());
}

#[test]
fn a_step_that_is_repeated_or_overtaken_changes_nothing() {
    let mut fixture = Fixture::ordering();
    let [first, deposed] = [challenged(), ordered("a")].map(|it| fixture.next_step(PUBLIC, it));
    fixture.certify(first.clone()).unwrap();
    let before = fixture.state.certificates().clone();
    for late in [first, deposed] {
        assert_eq!(fixture.certify(late), Ok(Reply::Counted { taken: 0, refused: 1 }));
    }
    assert_eq!(fixture.state.certificates(), &before);
}

#[test]
fn steps_are_checked_against_routes_and_settings() {
    let mut fixture = Fixture::ordering();
    for (host, step) in [
        (PUBLIC, ordered("other")),
        (PUBLIC, issued(Source::Internal)),
        (PUBLIC, issued(Source::Uploaded)),
        (PUBLIC, IssuanceStep::Forget),
        (PRIVATE, ordered("a")),
        ("unrouted.internal", issued(Source::Internal)),
    ] {
        assert!(!fixture.takes(host, step.clone()), "{host}: {step:?}");
    }
    fixture.order_from("https://other.example.com/directory");
    assert!(!fixture.takes(PUBLIC, from_acme()));
    fixture.order_from(DIRECTORY);
    fixture.serve(&[PRIVATE]);
    assert!(!fixture.takes(PUBLIC, challenged()));
    assert!(fixture.takes(PUBLIC, from_acme()), "it has been paid for");
    assert!(fixture.takes(PUBLIC, IssuanceStep::Forget));
    assert_eq!(fixture.state.certificates().issuances().count(), 0);
}

#[test]
fn uploads_win_the_exact_one_first_and_stop_orders() {
    let mut fixture = Fixture::ordering();
    assert!(fixture.takes(PUBLIC, from_acme()));
    for host in ["*.example.com", PUBLIC] {
        let certificate = Some(certificate(Source::Uploaded));
        let upload = CertificateChange::Upload { host: host.into(), certificate };
        fixture.certify(upload.clone()).unwrap();
        assert!(fixture.tells_workers());
        let (name, serving) = fixture.state.certificates().serving(PUBLIC).unwrap();
        assert_eq!((name, &serving.source), (host, &Source::Uploaded));
        fixture.certify(upload).unwrap();
        assert!(!fixture.tells_workers() && !fixture.takes(PUBLIC, ordered("a")));
    }
    assert!(fixture.state.certificates().serving("a.b.example.com").is_none());
    assert!(
        fixture.certify(CertificateChange::Retry { host: PUBLIC.into(), new_key: true }).is_err()
    );
}

#[test]
fn the_first_ca_and_account_stay_and_accounts_are_few() {
    let mut fixture = Fixture::ordering();
    for root in ["first", "second"] {
        let ca = InternalCa { certificate_pem: root.into(), key_pem: key() };
        fixture.certify(CertificateChange::CreateCa(ca)).unwrap();
    }
    assert_eq!(fixture.state.certificates().ca().unwrap().certificate_pem, "first");
    assert!(fixture.certify(set_account(DIRECTORY, None, "b")).is_err());
    fixture.certify(set_account(DIRECTORY, Some("a"), "b")).unwrap();
    for other in ["1", "2", "3", "4"] {
        assert_eq!(fixture.state.certificates().account(DIRECTORY).unwrap().url, "b");
        fixture.certify(set_account(other, None, "c")).unwrap();
    }
    assert!(fixture.state.certificates().account(DIRECTORY).is_none());
}

#[test]
fn a_ca_rotation_has_two_steps_and_tolerates_repeated_commands() {
    let ca = |root: &str| InternalCa { certificate_pem: root.into(), key_pem: key() };
    let begin = |root: &str| CertificateChange::BeginCaRotation(ca(root));
    let finish = |root: &str| CertificateChange::FinishCaRotation { certificate_pem: root.into() };
    for change in [begin("new"), finish("new")] {
        assert_eq!(Command::ChangeCertificates(change).min_version(), ClusterVersion::V0_4);
    }
    let mut fixture = Fixture::ordering();
    assert!(fixture.certify(begin("new")).is_err(), "there is no CA to rotate");
    fixture.certify(CertificateChange::CreateCa(ca("old"))).unwrap();
    assert!(fixture.takes(PRIVATE, issued(Source::Internal)));

    fixture.certify(begin("stolen")).unwrap();
    fixture.certify(begin("new")).unwrap();
    assert_eq!(
        (fixture.state.certificates().ca(), oldest_reader(&fixture.state)),
        (Some(&ca("old")), ClusterVersion::V0_4)
    );
    assert!(fixture.certify(finish("stolen")).is_err());

    for change in [finish("new"), finish("new"), begin("new")] {
        fixture.certify(change).unwrap();
        let all = fixture.state.certificates();
        assert_eq!((all.ca(), all.next_ca(), all.ca_generation()), (Some(&ca("new")), None, 1));
        assert!(all.serving(PRIVATE).is_some(), "it is served until it is replaced");
        assert_eq!(oldest_reader(&fixture.state), ClusterVersion::V0_4);
    }
}
