//! Tests of route certificates, from the user's request to the worker: uploaded, issued by the internal CA, and ordered
//! through ACME.

mod mock;
mod orders;
mod pebble;
mod persistent_record;
mod renewals;
mod rotation;
mod self_check;
mod test_env;

use cluster_identity::routes::RouteCa;
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;

use self::test_env::RouteTestEnv;
use crate::harness::{TestCluster, expect_error};

#[tokio::test]
async fn private_names_use_the_internal_ca() {
    let env = RouteTestEnv::new(TestCluster::new().await).await;
    env.create_routes("web", &["nas", "*.lab.internal", "*.example.com", "app.example.com"]).await;
    let first = env.wait_for_certificate("nas").await;
    env.wait_for_certificate("*.lab.internal").await;
    let status = env.route_status("nas").await;
    assert_eq!(
        (&*status.certificate.unwrap().source, status.awaits_certificate),
        ("internal", false)
    );
    env.wait_for_problem("*.example.com", "a wildcard cannot be ordered").await;
    env.wait_for_problem("app.example.com", "no certificates for example names").await;

    let root = env.control().get_route_ca(pb::GetRouteCaRequest {}).await.unwrap().into_inner();
    test_env::verify_chain(&root.certificate, &first.chain, "nas");
    assert!(!env.cluster.admin_identity.identity().ca_pem.contains(&root.certificate));

    env.retry_certificate("nas", false).await.unwrap();
    env.retry_certificate("nas", true).await.unwrap();
    assert_ne!(env.wait_for_new_certificate(&first).await.key, first.key);
    assert_eq!(expect_error(env.retry_certificate("other", false).await).0, Code::NotFound);
    assert!(
        expect_error(env.retry_certificate("*.example.com", false).await).1.contains("route cert")
    );
}

#[tokio::test]
async fn uploaded_certificate_takes_precedence_until_removed() {
    let env = RouteTestEnv::new(TestCluster::new().await).await;
    env.create_routes("web", &["app.lab.internal"]).await;
    let internal_cert = env.wait_for_certificate("app.lab.internal").await;
    let upload = async |host: &str, chain: &str, key: &str| {
        let (host, chain, key) = (host.into(), chain.into(), key.into());
        env.control()
            .set_route_certificate(pb::SetRouteCertificateRequest {
                host,
                chain,
                key,
                keep_until_replaced: true,
            })
            .await
    };
    let (now, day_s) = (cluster_identity::now_unix(), 86_400);
    let ca = RouteCa::create("company", now - 100 * day_s).unwrap();
    let not_yet_valid = ca.issue("*.lab.internal", now + day_s).unwrap();
    let expiring = ca.issue("*.lab.internal", now - 80 * day_s).unwrap();
    for (host, chain, key, expected) in [
        ("*.lab.internal", &expiring, &not_yet_valid, "field `key`: the key does not belong"),
        (
            "lab.internal",
            &expiring,
            &expiring,
            "field `chain`: the certificate is for `*.lab.internal`",
        ),
        ("*.lab.internal", &not_yet_valid, &not_yet_valid, "field `chain`: it is valid only from"),
        ("*", &expiring, &expiring, "field `host`"),
    ] {
        let (code, text) = expect_error(upload(host, &chain.chain_pem, key.key_pem.expose()).await);
        assert!(code == Code::InvalidField && text.contains(expected), "{text}");
    }

    upload("*.lab.internal", &expiring.chain_pem, expiring.key_pem.expose()).await.unwrap();
    assert_eq!(env.wait_for_certificate("*.lab.internal").await.chain, expiring.chain_pem);
    env.wait_for_ingress("only the wildcard", |ingress| ingress.certificates.len() == 1).await;
    env.wait_for_problem("app.lab.internal", "the uploaded certificate expires in 9 days").await;
    let info = format!("{:?}", env.cluster.info(0).await.unwrap());
    assert!(info.contains("the certificate of *.lab.internal expires in 9 days"), "{info}");
    assert!(
        expect_error(env.retry_certificate("app.lab.internal", true).await).1.contains("uploaded")
    );

    let unused = ca.issue("spare.test", now).unwrap();
    upload("spare.test", &unused.chain_pem, unused.key_pem.expose()).await.unwrap();
    let listed = env.control().list_routes(pb::ListRoutesRequest::default()).await.unwrap();
    let warning = listed.into_inner().warnings.pop().unwrap();
    assert!(
        warning.starts_with("no route uses the certificate uploaded for spare.test;"),
        "{warning}"
    );

    upload("*.lab.internal", "", "").await.unwrap();
    assert_eq!(env.wait_for_certificate("app.lab.internal").await, internal_cert);
}

#[tokio::test]
async fn invalid_acme_settings_are_rejected() {
    let cluster = TestCluster::new().await;
    let binding = pb::AcmeBinding { key_id: "kid".into(), hmac_key: "not base64!".into() };
    let defaults = pb::UpdateIngressSettingsRequest::default;
    for (request, field) in [
        (
            pb::UpdateIngressSettingsRequest { acme_ca: Some("text".into()), ..defaults() },
            "`acme_ca`",
        ),
        (pb::UpdateIngressSettingsRequest { acme_eab: Some(binding), ..defaults() }, "`acme_eab`"),
    ] {
        let (code, text) = expect_error(cluster.control(0).update_ingress_settings(request).await);
        assert!(code == Code::InvalidField && text.contains(field), "{text}");
    }
}
