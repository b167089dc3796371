//! Certificates of routes, from the user's call to the worker: uploaded, internal, and ordered.

mod mock;
mod orders;
mod pebble;
mod renewals;
mod rotation;
mod self_check;
mod site;

use cluster_identity::routes::RouteCa;
use cluster_pb::control::v1 as pb;
use cluster_wire::Code;

use self::site::Site;
use crate::harness::{Cluster, refusal};

#[tokio::test]
async fn private_names_get_certificates_of_the_internal_ca() {
    let site = Site::on(Cluster::new().await).await;
    site.route("web", &["nas", "*.lab.internal", "*.example.com", "app.example.com"]).await;
    let first = site.certificate("nas").await;
    site.certificate("*.lab.internal").await;
    let status = site.status("nas").await;
    assert_eq!(
        (&*status.certificate.unwrap().source, status.awaits_certificate),
        ("internal", false)
    );
    site.problem("*.example.com", "a wildcard cannot be ordered").await;
    site.problem("app.example.com", "no certificates for example names").await;

    let root = site.control().get_route_ca(pb::GetRouteCaRequest {}).await.unwrap().into_inner();
    site::verify(&root.certificate, &first.chain, "nas");
    assert!(!site.cluster.admin.identity().ca_pem.contains(&root.certificate));

    site.retry("nas", false).await.unwrap();
    site.retry("nas", true).await.unwrap();
    assert_ne!(site.next_certificate(&first).await.key, first.key);
    assert_eq!(refusal(site.retry("other", false).await).0, Code::NotFound);
    assert!(refusal(site.retry("*.example.com", false).await).1.contains("route cert"));
}

#[tokio::test]
async fn an_uploaded_certificate_wins_until_it_is_removed() {
    let site = Site::on(Cluster::new().await).await;
    site.route("web", &["app.lab.internal"]).await;
    let internal = site.certificate("app.lab.internal").await;
    let upload = async |host: &str, chain: &str, key: &str| {
        let (host, chain, key) = (host.into(), chain.into(), key.into());
        site.control()
            .set_route_certificate(pb::SetRouteCertificateRequest {
                host,
                chain,
                key,
                keep_until_replaced: true,
            })
            .await
    };
    let (now, day) = (cluster_identity::now_unix(), 86_400);
    let ca = RouteCa::create("company", now - 100 * day).unwrap();
    let early = ca.issue("*.lab.internal", now + day).unwrap();
    let old = ca.issue("*.lab.internal", now - 80 * day).unwrap();
    for (host, chain, key, expected) in [
        ("*.lab.internal", &old, &early, "field `key`: the key does not belong"),
        ("lab.internal", &old, &old, "field `chain`: the certificate is for `*.lab.internal`"),
        ("*.lab.internal", &early, &early, "field `chain`: it is valid only from"),
        ("*", &old, &old, "field `host`"),
    ] {
        let (code, text) = refusal(upload(host, &chain.chain_pem, key.key_pem.expose()).await);
        assert!(code == Code::InvalidField && text.contains(expected), "{text}");
    }

    upload("*.lab.internal", &old.chain_pem, old.key_pem.expose()).await.unwrap();
    assert_eq!(site.certificate("*.lab.internal").await.chain, old.chain_pem);
    site.worker_until("only the wildcard", |front| front.certificates.len() == 1).await;
    site.problem("app.lab.internal", "the uploaded certificate expires in 9 days").await;
    let info = format!("{:?}", site.cluster.info(0).await.unwrap());
    assert!(info.contains("the certificate of *.lab.internal expires in 9 days"), "{info}");
    assert!(refusal(site.retry("app.lab.internal", true).await).1.contains("uploaded"));

    let spare = ca.issue("spare.test", now).unwrap();
    upload("spare.test", &spare.chain_pem, spare.key_pem.expose()).await.unwrap();
    let listed = site.control().list_routes(pb::ListRoutesRequest::default()).await.unwrap();
    let warning = listed.into_inner().warnings.pop().unwrap();
    assert!(
        warning.starts_with("no route uses the certificate uploaded for spare.test;"),
        "{warning}"
    );

    upload("*.lab.internal", "", "").await.unwrap();
    assert_eq!(site.certificate("app.lab.internal").await, internal);
}

#[tokio::test]
async fn files_for_the_acme_server_are_checked_when_they_are_given() {
    let cluster = Cluster::new().await;
    let binding = pb::AcmeBinding { key_id: "kid".into(), hmac_key: "not base64!".into() };
    let none = pb::UpdateIngressSettingsRequest::default;
    for (request, field) in [
        (pb::UpdateIngressSettingsRequest { acme_ca: Some("text".into()), ..none() }, "`acme_ca`"),
        (pb::UpdateIngressSettingsRequest { acme_eab: Some(binding), ..none() }, "`acme_eab`"),
    ] {
        let (code, text) = refusal(cluster.control(0).update_ingress_settings(request).await);
        assert!(code == Code::InvalidField && text.contains(field), "{text}");
    }
}
