//! Users: certificates that one person has, and that stop to count when the person is revoked.

use cluster_identity::{Context, Identity, KeyAndCsr, TlsIdentity};
use cluster_pb::ca::v1::RenewRequest;
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tonic::{Response, Status};

use crate::harness::{Cluster, channel, eventually, hang_timeout, refusal};

async fn create(cluster: &Cluster, by: &TlsIdentity, name: &str) -> TlsIdentity {
    let key = KeyAndCsr::generate().unwrap();
    let csr_der = key.csr_pem.clone().into_bytes();
    let request = control::CreateUserRequest { name: name.into(), csr_der, cert_validity_s: None };
    let mut asked = ControlClient::new(channel(&cluster.managers[0].address, by));
    let answer = asked.create_user(request).await.unwrap().into_inner();
    TlsIdentity::new(Identity::new(answer.chain, key.key_pem, answer.ca).unwrap()).unwrap()
}

async fn revoke(address: &str, by: &TlsIdentity, name: &str) -> Result<Response<()>, Status> {
    let request = control::RevokeUserRequest { name: name.into() };
    let done = ControlClient::new(channel(address, by)).revoke_user(request).await;
    done.map(|answer| answer.map(drop))
}

/// A question that any manager answers by itself.
async fn ask(
    address: &str,
    user: &TlsIdentity,
) -> Result<Response<control::ListUsersResponse>, Status> {
    let request = control::ListUsersRequest { stale: true };
    ControlClient::new(channel(address, user)).list_users(request).await
}

async fn refused_everywhere(cluster: &Cluster, user: &TlsIdentity) {
    for manager in &cluster.managers {
        eventually("a revoked user to be refused", async || {
            let refused = ask(&manager.address, user).await.err()?;
            (code_of(&refused) == Some(Code::Revoked)).then_some(())
        })
        .await;
    }
}

/// What becomes of users of three managers. The cluster goes on with another `admin.json`.
pub async fn come_and_go(cluster: &mut Cluster) {
    let first = cluster.managers[0].address.clone();
    let anna = create(cluster, &cluster.admin, "anna").await;
    // At once, also where nobody may have heard of her yet.
    for manager in &cluster.managers {
        ask(&manager.address, &anna).await.unwrap();
    }
    let ben = create(cluster, &anna, "ben").await;
    let listed = ask(&first, &ben).await.unwrap().into_inner().users;
    let listed: Vec<_> = listed.iter().map(|user| (&*user.name, &*user.created_by)).collect();
    assert_eq!(listed, [("admin.json", ""), ("anna", "admin.json"), ("ben", "anna")]);
    assert!(cluster.managers[0].told().contains("by=\"anna\""), "who it was is logged");

    // Nobody shuts themselves out, and a revoked user's open connections end.
    assert_eq!(refusal(revoke(&first, &anna, "anna").await).0, Code::InvalidField);
    let service = cluster.service("watched", 0, 0).await;
    let mut watching = ControlClient::new(channel(&cluster.managers[1].address, &ben));
    let watch = control::WatchServiceRequest { service };
    let mut seen = watching.watch_service(watch).await.unwrap().into_inner();
    assert!(seen.message().await.unwrap().is_some());
    revoke(&first, &anna, "ben").await.unwrap();
    let end = async { while seen.message().await.is_ok_and(|seen| seen.is_some()) {} };
    tokio::time::timeout(hang_timeout(), end).await.unwrap();
    refused_everywhere(cluster, &ben).await;
    let csr_der = KeyAndCsr::generate().unwrap().csr_pem.into_bytes();
    let renewal = CaClient::new(channel(&first, &ben)).renew(RenewRequest { csr_der }).await;
    assert_eq!(refusal(renewal).0, Code::Revoked);

    // Copies of the file that the first manager wrote are shut out too, and it gets another.
    let stolen = cluster.admin.clone();
    assert_eq!(refusal(revoke(&first, &stolen, "admin.json").await).0, Code::InvalidField);
    revoke(&first, &anna, "admin.json").await.unwrap();
    refused_everywhere(cluster, &stolen).await;
    let path = cluster.managers[0].data.join("admin.json");
    cluster.admin = eventually("another admin.json", async || {
        let identity = Context::load(&path).ok()?.identity().ok()?;
        let is_new = identity.node_id != stolen.identity().node_id;
        is_new.then(|| TlsIdentity::new(identity).unwrap())
    })
    .await;
    for manager in &cluster.managers {
        ask(&manager.address, &cluster.admin).await.unwrap();
    }

    cluster.managers[1].stop();
    cluster.managers[1].start_again(&[]);
    let again = cluster.managers[1].address.clone();
    eventually("the manager to be back", async || ask(&again, &anna).await.ok()).await;
    refused_everywhere(cluster, &ben).await;
}
