//! Tests of rotating the keys that issue route certificates: the internal CA and the ACME account key.

use cluster_identity::routes::trusted_roots;
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;

use super::mock::{MockAcmeServer, problem_response};
use super::test_env::{RouteTestEnv, verify_chain};
use crate::harness::{TestCluster, expect_error};

const APP: &str = "app.example.com";
const VALIDITY_S: u64 = 90 * 86_400;

#[tokio::test]
async fn clients_trusting_both_roots_work_throughout_ca_rotation() {
    let env = RouteTestEnv::new(TestCluster::new().await).await;
    let rotate = async |finish: bool| {
        env.control().rotate_route_ca(pb::RotateRouteCaRequest { finish }).await
    };
    let get_roots = async || {
        let response = env.control().get_route_ca(pb::GetRouteCaRequest {}).await;
        response.unwrap().into_inner().certificate
    };
    assert_eq!(rotate(false).await.unwrap().into_inner().certificate, "", "there is no CA yet");
    env.create_routes("web", &["nas"]).await;
    let first = env.wait_for_certificate("nas").await;
    let old_root = get_roots().await;
    assert_eq!(expect_error(rotate(true).await).0, Code::InvalidField);

    let new_root = rotate(false).await.unwrap().into_inner().certificate;
    let both_roots = get_roots().await;
    assert_eq!(trusted_roots(&both_roots).unwrap().len(), 2);
    env.retry_certificate("nas", true).await.unwrap();
    let second = env.wait_for_new_certificate(&first).await;
    verify_chain(&old_root, &second.chain, "nas");
    verify_chain(&both_roots, &second.chain, "nas");

    rotate(true).await.unwrap();
    let third = env.wait_for_new_certificate(&second).await;
    verify_chain(&new_root, &third.chain, "nas");
    verify_chain(&both_roots, &third.chain, "nas");
    assert_ne!(third.key, second.key);
    assert_eq!(get_roots().await, new_root);
}

#[tokio::test]
async fn acme_key_rotation_stores_key_or_discards_account() {
    let Some(cluster) = TestCluster::with_private_dns(1).await else { return };
    let env = RouteTestEnv::new(cluster).await;
    let mock = MockAcmeServer::start(&env, VALIDITY_S).await;
    env.create_routes_with_dns("web", &[APP]).await;
    let first = env.wait_for_certificate(APP).await;
    for _ in 0..2 {
        assert_eq!(env.rotate_acme_key(false).await.error, "");
    }
    let changes = mock.state().key_changes.clone();
    assert_ne!(changes[0].0, changes[0].1);
    assert_eq!(changes[1].0, changes[0].1, "the second change starts from the first one's key");

    for force in [false, true] {
        let rejection = problem_response(400, "malformed", "JWS verification error", "");
        mock.state().scripted_responses.push(("/key-change", rejection));
        let result = env.rotate_acme_key(force).await;
        assert!(result.error.contains("JWS verification error"), "{result:?}");
        assert!(!result.error.contains("could not be deactivated"), "{result:?}");
        assert_eq!(result.discarded, force);
    }
    assert_eq!(env.wait_for_certificate(APP).await, first);
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_new_certificate(&first).await;
    let account_requests = mock.state().contacts.len();
    assert_eq!(
        account_requests, 3,
        "an account was created and deactivated, and another one created"
    );

    // A CA that no longer accepts the key also rejects the deactivation.
    for path in ["/key-change", "/account/"] {
        mock.state()
            .scripted_responses
            .push((path, problem_response(400, "malformed", "JWS verification error", "")));
    }
    let result = env.rotate_acme_key(true).await;
    assert!(result.discarded && result.error.contains("could not be deactivated"), "{result:?}");
}
