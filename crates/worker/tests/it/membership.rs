//! Joining, certificates over their life, and the end of a membership.

use std::time::Duration;

use cluster_identity::net::Net;
use cluster_identity::{Identity, KeyAndCsr, Role, TlsIdentity, now_unix};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Says;
use cluster_wire::{Code, Failure};
use cluster_worker::managers::join;

use crate::manager::{Manager, SOON};
use crate::site::{Site, id, task};

/// Another certificate than the one that ends then.
async fn renewed(tls: &TlsIdentity, before: u64) {
    let renewed = async {
        while tls.leaf().not_after == before {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, renewed).await.expect("no new certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_gives_an_identity_and_a_wrong_one_a_clear_refusal() {
    let manager = Manager::start().await;
    let other = Manager::start().await;
    let addresses = [manager.address()];
    let token = join::token(&manager.token(Role::Worker)).unwrap();
    let key = KeyAndCsr::generate().unwrap();
    let (identity, managers) =
        join::join(&addresses, &token, "w", &key, SOON, &Net::default()).await.unwrap();
    assert_eq!(identity.role, Role::Worker);
    assert_eq!(managers, addresses);

    let dir = tempfile::tempdir().unwrap();
    identity.store(dir.path()).unwrap();
    let kept: Identity = join::kept(dir.path(), Some(&token)).unwrap().unwrap();
    assert_eq!(kept.node_id, identity.node_id);

    // A token of another cluster: for joining, and beside a folder that belongs to this one.
    let foreign = join::token(&other.token(Role::Worker)).unwrap();
    let error =
        join::join(&addresses, &foreign, "w", &key, SOON, &Net::default()).await.unwrap_err();
    assert!(!error.is_unreachable());
    let text = format!("{:#}", anyhow::Error::new(error));
    assert!(text.contains("another cluster"), "{text}");
    let error = join::kept(dir.path(), Some(&foreign)).unwrap_err();
    assert!(matches!(error, join::Error::OtherCluster { .. }), "{error}");
    // A rotated one: right CA, wrong secret.
    let rotated = cluster_identity::JoinToken { secret: foreign.secret, ..token };
    let error =
        join::join(&addresses, &rotated, "w", &key, SOON, &Net::default()).await.unwrap_err();
    assert!(error.to_string().contains("rotated"), "{error}");
    let error = join::token(&manager.token(Role::Manager)).unwrap_err();
    assert!(error.to_string().contains("--role worker"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_stops_what_it_runs_and_ends() {
    let mut manager = Manager::start().await;
    let mut site = Site::new(&manager);
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.recorded(&id(1), "running").await;
    session.refuse(Failure::new(Code::Removed, "gone").into()).await;
    let failure = tokio::time::timeout(SOON, scope.failed()).await.unwrap();
    assert!(failure.error.contains("removed from the cluster"), "{failure}");
    assert!(failure.error.contains("keep the data folder"), "{failure}");
    assert!(site.containers().await.is_empty());
    site.stop(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed_in_time_without_a_restart() {
    let mut manager = Manager::start().await;
    let minute = Duration::from_secs(60);
    let mut site = Site::with_certificate(&manager, minute * 9, minute * 10);
    let before = site.tls.leaf().not_after;
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    renewed(&site.tls, before).await;
    let kept = Identity::load(site.dir.path()).unwrap();
    assert_eq!(kept.not_after().unwrap(), site.tls.leaf().not_after);
    // The session that was open goes on.
    session.assign(10, true, vec![task(1, "running")]).await;
    session.recorded(&id(1), "running").await;
    site.stop(scope).await;
}

/// By the clock here the certificate is good for two more hours, which the managers' clock is ahead.
#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed_in_time_by_the_managers_clock() {
    let mut manager = Manager::start().await;
    let hour = Duration::from_secs(3600);
    let mut site = Site::with_certificate(&manager, Duration::ZERO, hour * 2);
    let before = site.tls.leaf().not_after;
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.recorded(&id(1), "running").await;
    assert_eq!(site.tls.leaf().not_after, before);
    let now_ms = (now_unix() + 7_100) * 1000;
    session.say(Says::Welcome(pb::Welcome { now_ms, ..Default::default() })).await;
    renewed(&site.tls, before).await;
    site.stop(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_that_slept_past_its_certificate_comes_back_as_the_same_node() {
    let mut manager = Manager::start().await;
    let hour = Duration::from_secs(3600);
    let mut site = Site::with_certificate(&manager, hour * 48, hour * 24);
    assert!(site.tls.leaf().not_after < now_unix());
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.recorded(&id(1), "running").await;
    assert_eq!(manager.taken_back(), 1);
    let kept = Identity::load(site.dir.path()).unwrap();
    assert_eq!(kept.node_id, "00000000000w1");
    site.stop(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ca_is_taken_and_confirmed_while_tasks_run_on() {
    let mut manager = Manager::start().await;
    let mut site = Site::new(&manager);
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.recorded(&id(1), "running").await;
    let before = site.tls.identity().ca_digests();
    let told = manager.replace_ca();
    session.say(Says::Trust(told.clone())).await;
    let confirmed = async {
        while manager.confirmed().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, confirmed).await.unwrap();
    let now = site.tls.identity();
    assert_eq!(now.ca_pem, told.cas);
    assert!(now.is_issued_by(&told.cas), "by the new one");
    let digests: Vec<String> = now.ca_digests().iter().map(ToString::to_string).collect();
    assert_eq!(manager.confirmed(), [digests]);
    let kept = Identity::load(site.dir.path()).unwrap();
    assert!(kept.knew_ca(site.dir.path(), &before[0]), "tokens of the old CA are known");
    // A node that was removed is refused from then on.
    let revoked = vec!["00000000000w7".to_owned()];
    session.say(Says::Trust(pb::Trust { revoked, confirm: false, ..told })).await;
    let denied = async {
        while !site.tls.is_denied("00000000000w7") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, denied).await.unwrap();
    session.assign(11, true, vec![task(1, "running"), task(2, "running")]).await;
    session.recorded(&id(2), "running").await;
    site.stop(scope).await;
}
