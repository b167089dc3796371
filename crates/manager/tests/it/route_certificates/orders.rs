//! Orders from a real ACME server.

use cluster_identity::routes::RouteCa;
use cluster_pb::control::v1 as pb;

use super::pebble::{HMAC_KEY, KEY_ID, Options, Pebble};
use super::site::Site;
use crate::harness::{Cluster, eventually};

const APP: &str = "app.example.com";

async fn start(managers: usize, options: Options) -> Option<(Site, Pebble)> {
    let site = Site::on(Cluster::with_own_names(managers).await?).await;
    let pebble = Pebble::serving(&site, options).await?;
    Some((site, pebble))
}

#[tokio::test]
async fn each_name_gets_one_order_though_nonces_are_refused() {
    let options = Options { bad_nonces_percent: 40, ..Options::default() };
    let Some((site, pebble)) = start(1, options).await else { return };
    let mut hosts: Vec<_> = (0..7).map(|number| format!("app-{number}.example.com")).collect();
    hosts.push(format!("{0}.{0}.example.com", "a".repeat(40)));
    site.publish("web", &hosts.iter().map(String::as_str).collect::<Vec<_>>()).await;
    site.worker_until("all", |it| it.certificates.len() == 8 && it.challenges.is_empty()).await;
    assert_eq!((pebble.orders(), pebble.accounts()), (8, 1));
    assert!(site.front.borrow().most_challenges <= 5);
    let certificate = site.status(&hosts[0]).await.certificate.unwrap();
    assert!(certificate.source == "acme" && certificate.issuer.starts_with("Pebble"));
    assert_eq!(site.certificate(&hosts[0]).await.chain.matches("BEGIN CERTIFICATE").count(), 2);
}

#[tokio::test]
async fn a_name_that_does_not_lead_here_gets_no_order_until_a_user_asks() {
    let Some((site, pebble)) = start(1, Options::default()).await else { return };
    site.cluster.add_name("own.example.com", "127.0.1.1");
    site.route("web", &[APP, "own.example.com"]).await;
    site.problem(APP, "DNS has no such name; next look-up in ").await;
    site.problem("own.example.com", "resolves the name to 127.0.1.1").await;
    assert!(!site.status(APP).await.awaits_certificate);
    assert_eq!((pebble.orders(), pebble.accounts()), (0, 0));
    site.retry(APP, false).await.unwrap();
    site.certificate(APP).await;
    assert_eq!(pebble.orders(), 1);
}

#[tokio::test]
async fn a_failed_check_is_explained_and_waits() {
    let Some((site, pebble)) = start(1, Options::default()).await else { return };
    site.front.send_modify(|front| front.is_broken = true);
    site.publish("web", &[APP]).await;
    let problem = site.problem(APP, "the CA's check failed").await;
    assert!(
        problem.contains("404") && problem.contains("open to the CA; next try in "),
        "{problem}"
    );
    site.worker_until("no challenge", |front| front.challenges.is_empty()).await;
    assert_eq!(pebble.orders(), 1);
    site.front.send_modify(|front| front.is_broken = false);
    site.retry(APP, false).await.unwrap();
    site.certificate(APP).await;
}

#[tokio::test]
async fn a_new_leader_finishes_the_order() {
    let Some((mut site, pebble)) = start(3, Options::default()).await else { return };
    site.front.send_modify(|front| front.is_held = true);
    site.publish("web", &[APP]).await;
    site.worker_until("the CA's request", |front| front.requests > 0).await;
    let leader = eventually("the leader", async || site.cluster.leader(0).await).await;
    site.cluster.managers[leader].kill();
    site.front.send_modify(|front| front.is_held = false);
    site.certificate(APP).await;
    assert_eq!((pebble.orders(), pebble.accounts()), (1, 1));
}

#[tokio::test]
async fn the_account_orders_with_its_rotated_key() {
    let Some((site, pebble)) = start(1, Options::default()).await else { return };
    site.publish("web", &[APP]).await;
    let first = site.certificate(APP).await;
    assert_eq!(site.rotate_acme_key(false).await.error, "");
    site.retry(APP, true).await.unwrap();
    site.next_certificate(&first).await;
    assert_eq!((pebble.orders(), pebble.accounts()), (2, 1));
}

#[tokio::test]
async fn other_settings_end_the_wait_after_a_failure() {
    let options = Options { needs_binding: true, ..Options::default() };
    let Some((site, pebble)) = start(1, options).await else { return };
    site.order_from(&pebble.directory, "").await;
    site.publish("web", &[APP]).await;
    site.problem(APP, "--acme-ca").await;
    site.order_from(&pebble.directory, &pebble.root).await;
    site.problem(APP, "--acme-eab").await;
    let binding = pb::AcmeBinding { key_id: KEY_ID.into(), hmac_key: format!("{HMAC_KEY}\n") };
    site.set(|it| it.acme_eab = Some(binding)).await;
    site.certificate(APP).await;
}

#[tokio::test]
async fn a_certificate_outlasts_its_route_and_is_replaced_for_a_reason_only() {
    let options = Options { reuses_authorizations: true, ..Options::default() };
    let Some((site, mut pebble)) = start(1, options).await else { return };
    let id = site.publish("web", &[APP]).await;
    let first = site.certificate(APP).await;
    let request = pb::RemoveServiceRequest { service: id, ..Default::default() };
    site.control().remove_service(request).await.unwrap();
    site.worker_until("its key to go", |front| front.certificates.is_empty()).await;
    site.route("again", &[APP]).await;
    assert_eq!((site.certificate(APP).await, pebble.orders()), (first.clone(), 1));

    let requests = site.front.borrow().requests;
    site.retry(APP, true).await.unwrap();
    let second = site.next_certificate(&first).await;
    assert_ne!(second.key, first.key);
    assert_eq!(site.front.borrow().requests, requests, "the authorization is still valid");

    pebble.restart().await;
    site.retry(APP, true).await.unwrap();
    let third = site.next_certificate(&second).await;
    assert_eq!((pebble.orders(), pebble.accounts()), (1, 1), "a new account for the lost one");

    let other = Pebble::serving(&site, Options::default()).await.unwrap();
    site.next_certificate(&third).await;
    assert_eq!(other.orders(), 1);
}

#[tokio::test]
async fn removed_upload_serves_until_an_order_succeeds() {
    let Some((site, _pebble)) = start(1, Options::default()).await else { return };
    let now = cluster_identity::now_unix();
    let own = RouteCa::create("company", now).unwrap().issue(APP, now).unwrap();
    let removal = pb::SetRouteCertificateRequest {
        host: APP.into(),
        keep_until_replaced: true,
        ..Default::default()
    };
    let (chain, key) = (own.chain_pem.clone(), own.key_pem.expose().to_owned());
    let upload = pb::SetRouteCertificateRequest { chain, key, ..removal.clone() };
    site.control().set_route_certificate(upload).await.unwrap();
    site.publish("web", &[APP]).await;
    let uploaded = site.certificate(APP).await;

    site.front.send_modify(|front| front.is_broken = true);
    site.control().set_route_certificate(removal).await.unwrap();
    site.problem(APP, "the CA's check failed").await;
    assert_eq!(site.front.borrow().certificates.get(APP), Some(&uploaded));

    site.front.send_modify(|front| front.is_broken = false);
    site.retry(APP, false).await.unwrap();
    site.next_certificate(&uploaded).await;
    assert_eq!(site.status(APP).await.certificate.unwrap().source, "acme");
}

#[tokio::test]
async fn withdrawn_upload_leaves_workers_without_a_successor() {
    let Some((site, _pebble)) = start(1, Options::default()).await else { return };
    site.front.send_modify(|front| front.is_broken = true);
    site.publish("web", &[APP]).await;
    let now = cluster_identity::now_unix();
    let own = RouteCa::create("company", now).unwrap().issue(APP, now).unwrap();
    let set = async |chain: &str, key: &str, immediately: bool| {
        let (host, chain, key) = (APP.into(), chain.into(), key.into());
        let request =
            pb::SetRouteCertificateRequest { host, chain, key, keep_until_replaced: !immediately };
        site.control().set_route_certificate(request).await.unwrap().into_inner().warnings.concat()
    };
    for is_removed_first in [false, true] {
        set(&own.chain_pem, own.key_pem.expose(), false).await;
        site.certificate(APP).await;
        if is_removed_first {
            assert!(set("", "", false).await.contains("--rm --now"));
        }
        assert_eq!(set("", "", true).await, "");
        let is_gone = async || site.front.borrow().certificates.is_empty().then_some(());
        eventually("the withdrawal", is_gone).await;
    }
}

#[tokio::test]
async fn compromised_certificate_is_revoked_after_its_successor_serves() {
    let Some((mut site, pebble)) = start(3, Options::default()).await else { return };
    site.publish("web", &[APP]).await;
    let old = site.certificate(APP).await;
    site.front.send_modify(|front| front.is_held = true);
    site.retry(APP, true).await.unwrap();
    let leader = eventually("the leader", async || site.cluster.leader(0).await).await;
    site.cluster.managers[leader].kill();
    site.front.send_modify(|front| front.is_held = false);

    let new = site.next_certificate(&old).await;
    let revoked =
        async || Some(pebble.certificate_status(&old.chain)).filter(|it| it["Status"] == "Revoked");
    assert_eq!(eventually("the revocation", revoked).await["Reason"], 1, "keyCompromise");
    assert_eq!(pebble.certificate_status(&new.chain)["Status"], "Valid");
}
