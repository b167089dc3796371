//! Rotation of the keys with which the certificates of routes are issued.

use cluster_identity::routes::trusted_roots;
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;

use super::site::{Site, verify};
use crate::harness::{Cluster, refusal};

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
