//! Tests of certificate orders against Pebble, a real ACME server.

use cluster_identity::routes::RouteCa;
use cluster_pb::control::v1 as pb;

use super::pebble::{HMAC_KEY, KEY_ID, PebbleOptions, PebbleServer};
use super::test_env::RouteTestEnv;
use crate::harness::{TestCluster, eventually};

const APP: &str = "app.example.com";

async fn start(managers: usize, options: PebbleOptions) -> Option<(RouteTestEnv, PebbleServer)> {
    let env = RouteTestEnv::new(TestCluster::with_private_dns(managers).await?).await;
    let pebble = PebbleServer::start(&env, options).await?;
    Some((env, pebble))
}

#[tokio::test]
async fn each_host_gets_one_order_despite_bad_nonces() {
    let options = PebbleOptions { bad_nonces_percent: 40, ..PebbleOptions::default() };
    let Some((env, pebble)) = start(1, options).await else { return };
    let mut hosts: Vec<_> = (0..7).map(|number| format!("app-{number}.example.com")).collect();
    hosts.push(format!("{0}.{0}.example.com", "a".repeat(40)));
    env.create_routes_with_dns("web", &hosts.iter().map(String::as_str).collect::<Vec<_>>()).await;
    env.wait_for_ingress("all certificates", |ingress| {
        ingress.certificates.len() == 8 && ingress.challenges.is_empty()
    })
    .await;
    assert_eq!((pebble.order_count(), pebble.account_count()), (8, 1));
    assert!(env.ingress.borrow().peak_challenges <= 5);
    let certificate = env.route_status(&hosts[0]).await.certificate.unwrap();
    assert!(certificate.source == "acme" && certificate.issuer.starts_with("Pebble"));
    assert_eq!(
        env.wait_for_certificate(&hosts[0]).await.chain.matches("BEGIN CERTIFICATE").count(),
        2
    );
}

#[tokio::test]
async fn host_with_wrong_dns_is_ordered_only_on_retry() {
    let Some((env, pebble)) = start(1, PebbleOptions::default()).await else { return };
    env.cluster.add_host_entry("own.example.com", "127.0.1.1");
    env.create_routes("web", &[APP, "own.example.com"]).await;
    env.wait_for_problem(APP, "DNS has no such name; next look-up in ").await;
    env.wait_for_problem("own.example.com", "resolves the name to 127.0.1.1").await;
    assert!(!env.route_status(APP).await.awaits_certificate);
    assert_eq!((pebble.order_count(), pebble.account_count()), (0, 0));
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_certificate(APP).await;
    assert_eq!(pebble.order_count(), 1);
}

#[tokio::test]
async fn failed_challenge_is_explained_and_backs_off() {
    let Some((env, pebble)) = start(1, PebbleOptions::default()).await else { return };
    env.ingress.send_modify(|ingress| ingress.responds_not_found = true);
    env.create_routes_with_dns("web", &[APP]).await;
    let problem = env.wait_for_problem(APP, "the CA's check failed").await;
    assert!(
        problem.contains("404") && problem.contains("open to the CA; next try in "),
        "{problem}"
    );
    env.wait_for_ingress("no challenge", |ingress| ingress.challenges.is_empty()).await;
    assert_eq!(pebble.order_count(), 1);
    env.ingress.send_modify(|ingress| ingress.responds_not_found = false);
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_certificate(APP).await;
}

#[tokio::test]
async fn new_leader_finishes_pending_order() {
    let Some((mut env, pebble)) = start(3, PebbleOptions::default()).await else { return };
    env.ingress.send_modify(|ingress| ingress.is_paused = true);
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_ingress("the CA's request", |ingress| ingress.request_count > 0).await;
    env.kill_leader().await;
    env.wait_for_certificate(APP).await;
    assert_eq!((pebble.order_count(), pebble.account_count()), (1, 1));
}

#[tokio::test]
async fn account_orders_with_its_rotated_key() {
    let Some((env, pebble)) = start(1, PebbleOptions::default()).await else { return };
    env.create_routes_with_dns("web", &[APP]).await;
    let first = env.wait_for_certificate(APP).await;
    assert_eq!(env.rotate_acme_key(false).await.error, "");
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_new_certificate(&first).await;
    assert_eq!((pebble.order_count(), pebble.account_count()), (2, 1));
}

#[tokio::test]
async fn settings_change_resets_the_backoff() {
    let options = PebbleOptions { requires_eab: true, ..PebbleOptions::default() };
    let Some((env, pebble)) = start(1, options).await else { return };
    env.use_acme_server(&pebble.directory_url, "").await;
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "--acme-ca").await;
    env.use_acme_server(&pebble.directory_url, &pebble.root_pem).await;
    env.wait_for_problem(APP, "--acme-eab").await;
    let binding = pb::AcmeBinding { key_id: KEY_ID.into(), hmac_key: format!("{HMAC_KEY}\n") };
    env.update_settings(|settings| settings.acme_eab = Some(binding)).await;
    env.wait_for_certificate(APP).await;
}

#[tokio::test]
async fn certificate_outlives_route_and_is_reused() {
    let options = PebbleOptions { reuses_authorizations: true, ..PebbleOptions::default() };
    let Some((env, mut pebble)) = start(1, options).await else { return };
    let id = env.create_routes_with_dns("web", &[APP]).await;
    let first = env.wait_for_certificate(APP).await;
    let request = pb::RemoveServiceRequest { service: id, ..Default::default() };
    env.control().remove_service(request).await.unwrap();
    env.wait_for_ingress("the certificate to be withdrawn", |ingress| {
        ingress.certificates.is_empty()
    })
    .await;
    env.create_routes("again", &[APP]).await;
    assert_eq!((env.wait_for_certificate(APP).await, pebble.order_count()), (first.clone(), 1));

    let request_count = env.ingress.borrow().request_count;
    env.retry_certificate(APP, true).await.unwrap();
    let second = env.wait_for_new_certificate(&first).await;
    assert_ne!(second.key, first.key);
    assert_eq!(
        env.ingress.borrow().request_count,
        request_count,
        "the authorization is still valid"
    );

    pebble.restart().await;
    env.retry_certificate(APP, true).await.unwrap();
    let third = env.wait_for_new_certificate(&second).await;
    assert_eq!(
        (pebble.order_count(), pebble.account_count()),
        (1, 1),
        "a new account replaces the lost one"
    );

    let other_ca = PebbleServer::start(&env, PebbleOptions::default()).await.unwrap();
    env.wait_for_new_certificate(&third).await;
    assert_eq!(other_ca.order_count(), 1);
}

#[tokio::test]
async fn removed_upload_is_served_until_order_succeeds() {
    let Some((env, _pebble)) = start(1, PebbleOptions::default()).await else { return };
    let now = cluster_identity::now_unix();
    let company_cert = RouteCa::create("company", now).unwrap().issue(APP, now).unwrap();
    let removal = pb::SetRouteCertificateRequest {
        host: APP.into(),
        keep_until_replaced: true,
        ..Default::default()
    };
    let (chain, key) = (company_cert.chain_pem.clone(), company_cert.key_pem.expose().to_owned());
    let upload = pb::SetRouteCertificateRequest { chain, key, ..removal.clone() };
    env.control().set_route_certificate(upload).await.unwrap();
    env.create_routes_with_dns("web", &[APP]).await;
    let uploaded = env.wait_for_certificate(APP).await;

    env.ingress.send_modify(|ingress| ingress.responds_not_found = true);
    env.control().set_route_certificate(removal).await.unwrap();
    env.wait_for_problem(APP, "the CA's check failed").await;
    assert_eq!(env.ingress.borrow().certificates.get(APP), Some(&uploaded));

    env.ingress.send_modify(|ingress| ingress.responds_not_found = false);
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_new_certificate(&uploaded).await;
    assert_eq!(env.route_status(APP).await.certificate.unwrap().source, "acme");
}

#[tokio::test]
async fn immediate_removal_does_not_wait_for_a_replacement() {
    let Some((env, _pebble)) = start(1, PebbleOptions::default()).await else { return };
    env.ingress.send_modify(|ingress| ingress.responds_not_found = true);
    env.create_routes_with_dns("web", &[APP]).await;
    let now = cluster_identity::now_unix();
    let company_cert = RouteCa::create("company", now).unwrap().issue(APP, now).unwrap();
    // Uploads a certificate, or removes the upload if `chain` and `key` are empty. Returns the warnings.
    let set_certificate = async |chain: &str, key: &str, immediately: bool| {
        let (host, chain, key) = (APP.into(), chain.into(), key.into());
        let request =
            pb::SetRouteCertificateRequest { host, chain, key, keep_until_replaced: !immediately };
        env.control().set_route_certificate(request).await.unwrap().into_inner().warnings.concat()
    };
    for is_removed_first in [false, true] {
        set_certificate(&company_cert.chain_pem, company_cert.key_pem.expose(), false).await;
        env.wait_for_certificate(APP).await;
        if is_removed_first {
            assert!(set_certificate("", "", false).await.contains("--rm --now"));
        }
        assert_eq!(set_certificate("", "", true).await, "");
        let is_gone = async || env.ingress.borrow().certificates.is_empty().then_some(());
        eventually("the withdrawal", is_gone).await;
    }
}

#[tokio::test]
async fn compromised_certificate_is_revoked_once_replaced() {
    let Some((mut env, pebble)) = start(3, PebbleOptions::default()).await else { return };
    env.create_routes_with_dns("web", &[APP]).await;
    let old = env.wait_for_certificate(APP).await;
    env.ingress.send_modify(|ingress| ingress.is_paused = true);
    env.retry_certificate(APP, true).await.unwrap();
    env.kill_leader().await;

    let new = env.wait_for_new_certificate(&old).await;
    let poll_revoked = async || {
        Some(pebble.certificate_status(&old.chain)).filter(|status| status["Status"] == "Revoked")
    };
    assert_eq!(eventually("the revocation", poll_revoked).await["Reason"], 1, "keyCompromise");
    assert_eq!(pebble.certificate_status(&new.chain)["Status"], "Valid");
}
