//! Rotation of the keys with which the certificates of routes are issued.

use cluster_identity::routes::trusted_roots;
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;

use super::mock::{Mock, problem};
use super::site::{Site, verify};
use crate::harness::{Cluster, refusal};

const APP: &str = "app.example.com";
const LIFE_S: u64 = 90 * 86_400;

#[tokio::test]
async fn clients_that_trust_both_roots_are_served_throughout_a_ca_rotation() {
    let site = Site::on(Cluster::new().await).await;
    let rotate = async |finish: bool| {
        site.control().rotate_route_ca(pb::RotateRouteCaRequest { finish }).await
    };
    let roots = async || {
        let response = site.control().get_route_ca(pb::GetRouteCaRequest {}).await;
        response.unwrap().into_inner().certificate
    };
    assert_eq!(rotate(false).await.unwrap().into_inner().certificate, "", "there is no CA yet");
    site.route("web", &["nas"]).await;
    let first = site.certificate("nas").await;
    let old_root = roots().await;
    assert_eq!(refusal(rotate(true).await).0, Code::InvalidField);

    let new_root = rotate(false).await.unwrap().into_inner().certificate;
    let both = roots().await;
    assert_eq!(trusted_roots(&both).unwrap().len(), 2);
    site.retry("nas", true).await.unwrap();
    let second = site.next_certificate(&first).await;
    verify(&old_root, &second.chain, "nas");
    verify(&both, &second.chain, "nas");

    rotate(true).await.unwrap();
    let third = site.next_certificate(&second).await;
    verify(&new_root, &third.chain, "nas");
    verify(&both, &third.chain, "nas");
    assert_ne!(third.key, second.key);
    assert_eq!(roots().await, new_root);
}

#[tokio::test]
async fn the_new_key_of_an_acme_account_is_stored_and_a_lost_account_can_be_discarded() {
    let Some(cluster) = Cluster::with_own_names(1).await else { return };
    let site = Site::on(cluster).await;
    let mock = Mock::serving(&site, LIFE_S).await;
    site.publish("web", &[APP]).await;
    let first = site.certificate(APP).await;
    for _ in 0..2 {
        assert_eq!(site.rotate_acme_key(false).await.error, "");
    }
    let changes = mock.books().key_changes.clone();
    assert_ne!(changes[0].0, changes[0].1);
    assert_eq!(changes[1].0, changes[0].1, "the second change starts from the first one's key");

    for force in [false, true] {
        let refused = problem(400, "malformed", "JWS verification error", "");
        mock.books().scripted.push(("/key-change", refused));
        let result = site.rotate_acme_key(force).await;
        assert!(result.error.contains("JWS verification error"), "{result:?}");
        assert!(!result.error.contains("could not be deactivated"), "{result:?}");
        assert_eq!(result.discarded, force);
    }
    assert_eq!(site.certificate(APP).await, first);
    site.retry(APP, true).await.unwrap();
    site.next_certificate(&first).await;
    let requests = mock.books().contacts.len();
    assert_eq!(requests, 3, "an account was created and deactivated, and another one created");

    // A CA that no longer accepts the key refuses the deactivation too.
    for path in ["/key-change", "/account/"] {
        mock.books().scripted.push((path, problem(400, "malformed", "JWS verification error", "")));
    }
    let result = site.rotate_acme_key(true).await;
    assert!(result.discarded && result.error.contains("could not be deactivated"), "{result:?}");
}
