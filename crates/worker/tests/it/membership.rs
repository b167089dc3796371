//! Tests joining, the certificate lifecycle, and removal from the cluster.

use std::time::Duration;

use cluster_identity::net::NetTransport;
use cluster_identity::{Identity, KeyAndCsr, Role, TlsIdentity, now_unix};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_wire::{ApiError, Code};
use cluster_worker::managers::join;

use crate::mock_manager::{HANG_TIMEOUT, MockManager};
use crate::simulated_host::{SimulatedHost, id, task};

/// Waits for a certificate whose expiry time differs from `old_expiry`.
async fn wait_for_renewal(tls: &TlsIdentity, old_expiry: u64) {
    let renewed = async {
        while tls.leaf().not_after == old_expiry {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, renewed).await.expect("no new certificate");
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_token_joins_and_invalid_tokens_are_rejected() {
    let manager = MockManager::start().await;
    let other_cluster = MockManager::start().await;
    let addresses = [manager.address()];
    let token = join::parse_token(&manager.token(Role::Worker)).unwrap();
    let key = KeyAndCsr::generate().unwrap();
    let (identity, managers) =
        join::join(&addresses, &token, "w", &key, HANG_TIMEOUT, &NetTransport::default())
            .await
            .unwrap();
    assert_eq!(identity.role, Role::Worker);
    assert_eq!(managers, addresses);

    let dir = tempfile::tempdir().unwrap();
    identity.store(dir.path()).unwrap();
    let stored: Identity = join::load_identity(dir.path(), Some(&token)).unwrap().unwrap();
    assert_eq!(stored.node_id, identity.node_id);

    // A token of another cluster is rejected both when joining and with a data directory that belongs to this cluster.
    let foreign_token = join::parse_token(&other_cluster.token(Role::Worker)).unwrap();
    let error =
        join::join(&addresses, &foreign_token, "w", &key, HANG_TIMEOUT, &NetTransport::default())
            .await
            .unwrap_err();
    assert!(!error.is_unreachable());
    let text = format!("{:#}", anyhow::Error::new(error));
    assert!(text.contains("another cluster"), "{text}");
    let error = join::load_identity(dir.path(), Some(&foreign_token)).unwrap_err();
    assert!(matches!(error, join::JoinError::OtherCluster { .. }), "{error}");
    // A rotated token has the right CA but the wrong secret.
    let rotated_token = cluster_identity::JoinToken { secret: foreign_token.secret, ..token };
    let error =
        join::join(&addresses, &rotated_token, "w", &key, HANG_TIMEOUT, &NetTransport::default())
            .await
            .unwrap_err();
    assert!(error.to_string().contains("rotated"), "{error}");
    let error = join::parse_token(&manager.token(Role::Manager)).unwrap_err();
    assert!(error.to_string().contains("--role worker"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_stops_its_tasks_and_exits() {
    let mut manager = MockManager::start().await;
    let mut host = SimulatedHost::new(&manager);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    session.close_with_error(ApiError::new(Code::Removed, "gone").into()).await;
    let failure = tokio::time::timeout(HANG_TIMEOUT, scope.failed()).await.unwrap();
    assert!(failure.error.contains("removed from the cluster"), "{failure}");
    assert!(failure.error.contains("keep the data directory"), "{failure}");
    assert!(host.containers().await.is_empty());
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_is_renewed_without_a_restart() {
    let mut manager = MockManager::start().await;
    let minute = Duration::from_secs(60);
    let mut host = SimulatedHost::with_certificate(&manager, minute * 9, minute * 10);
    let old_expiry = host.tls.leaf().not_after;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    wait_for_renewal(&host.tls, old_expiry).await;
    let stored = Identity::load(host.dir.path()).unwrap();
    assert_eq!(stored.not_after().unwrap(), host.tls.leaf().not_after);
    // The existing session keeps working.
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
}

/// By the worker's clock, the certificate is valid for two more hours, but the managers' clock is almost two hours
/// ahead.
#[tokio::test(flavor = "multi_thread")]
async fn certificate_renewal_follows_the_managers_clock() {
    let mut manager = MockManager::start().await;
    let hour = Duration::from_secs(3600);
    let mut host = SimulatedHost::with_certificate(&manager, Duration::ZERO, hour * 2);
    let old_expiry = host.tls.leaf().not_after;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    assert_eq!(host.tls.leaf().not_after, old_expiry);
    let now_ms = (now_unix() + 7_100) * 1000;
    session.send(ToWorker::Welcome(pb::Welcome { now_ms, ..Default::default() })).await;
    wait_for_renewal(&host.tls, old_expiry).await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_expired_certificate_recovers_its_identity() {
    let mut manager = MockManager::start().await;
    let hour = Duration::from_secs(3600);
    let mut host = SimulatedHost::with_certificate(&manager, hour * 48, hour * 24);
    assert!(host.tls.leaf().not_after < now_unix());
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    assert_eq!(manager.identity_recoveries(), 1);
    let stored = Identity::load(host.dir.path()).unwrap();
    assert_eq!(stored.node_id, "00000000000w1");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_is_confirmed_while_tasks_keep_running() {
    let mut manager = MockManager::start().await;
    let mut host = SimulatedHost::new(&manager);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    let old_ca_digests = host.tls.identity().ca_digests();
    let trust = manager.rotate_ca();
    session.send(ToWorker::Trust(trust.clone())).await;
    let confirmed = async {
        while manager.confirmed_cas().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, confirmed).await.unwrap();
    let identity = host.tls.identity();
    assert_eq!(identity.ca_pem, trust.cas);
    assert!(identity.is_issued_by(&trust.cas), "the new CA issued the certificate");
    let digests: Vec<String> = identity.ca_digests().iter().map(ToString::to_string).collect();
    assert_eq!(manager.confirmed_cas(), [digests]);
    let stored = Identity::load(host.dir.path()).unwrap();
    assert!(
        stored.has_trusted_ca(host.dir.path(), &old_ca_digests[0]),
        "tokens of the old CA are still recognized"
    );
    // A removed node is denied from then on.
    let revoked = vec!["00000000000w7".to_owned()];
    session.send(ToWorker::Trust(pb::Trust { revoked, confirm: false, ..trust })).await;
    let denied = async {
        while !host.tls.is_denied("00000000000w7") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, denied).await.unwrap();
    session.assign(11, true, vec![task(1, "running"), task(2, "running")]).await;
    session.await_state(&id(2), "running").await;
    host.stop_worker(scope).await;
}
