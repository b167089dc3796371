//! Tests of users: personal certificates that become invalid when the user is revoked.

use cluster_identity::{Context, Identity, KeyAndCsr, TlsIdentity};
use cluster_pb::ca::v1::RenewRequest;
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tonic::{Response, Status};

use crate::harness::{TestCluster, channel, eventually, expect_error, hang_timeout};

async fn create_user(cluster: &TestCluster, caller: &TlsIdentity, name: &str) -> TlsIdentity {
    let key = KeyAndCsr::generate().unwrap();
    let csr_der = key.csr_pem.clone().into_bytes();
    let request = control::CreateUserRequest { name: name.into(), csr_der, ..Default::default() };
    let mut client = ControlClient::new(channel(&cluster.managers[0].address, caller));
    let response = client.create_user(request).await.unwrap().into_inner();
    TlsIdentity::new(Identity::new(response.chain, key.key_pem, response.ca).unwrap()).unwrap()
}

async fn revoke_user(
    address: &str,
    caller: &TlsIdentity,
    name: &str,
) -> Result<Response<()>, Status> {
    let request = control::RevokeUserRequest { name: name.into() };
    let result = ControlClient::new(channel(address, caller)).revoke_user(request).await;
    result.map(|response| response.map(drop))
}

/// Sends a stale read, which any manager serves locally.
async fn list_users(
    address: &str,
    user: &TlsIdentity,
) -> Result<Response<control::ListUsersResponse>, Status> {
    let request = control::ListUsersRequest { stale: true };
    ControlClient::new(channel(address, user)).list_users(request).await
}

async fn assert_revoked_everywhere(cluster: &TestCluster, user: &TlsIdentity) {
    for manager in &cluster.managers {
        eventually("a revoked user to be refused", async || {
            let error = list_users(&manager.address, user).await.err()?;
            (code_of(&error) == Some(Code::Revoked)).then_some(())
        })
        .await;
    }
}

/// Tests the creation and revocation of users on three managers. Replaces the cluster's `admin.json` identity.
pub async fn check_user_lifecycle(cluster: &mut TestCluster) {
    let address = cluster.managers[0].address.clone();
    let anna = create_user(cluster, &cluster.admin_identity, "anna").await;
    // The new user is accepted immediately, even by a manager that may not have applied the creation yet.
    for manager in &cluster.managers {
        list_users(&manager.address, &anna).await.unwrap();
    }
    let ben = create_user(cluster, &anna, "ben").await;
    let listed = list_users(&address, &ben).await.unwrap().into_inner().users;
    let listed: Vec<_> = listed.iter().map(|user| (&*user.name, &*user.created_by)).collect();
    assert_eq!(listed, [("admin.json", ""), ("anna", "admin.json"), ("ben", "anna")]);
    assert!(cluster.managers[0].read_log().contains("by=\"anna\""), "the acting user is logged");

    // Users cannot revoke themselves, and the open connections of a revoked user are closed.
    assert_eq!(expect_error(revoke_user(&address, &anna, "anna").await).0, Code::InvalidField);
    let service = cluster.create_service("watched", 0, 0).await;
    let mut client = ControlClient::new(channel(&cluster.managers[1].address, &ben));
    let watch = control::WatchServiceRequest { service };
    let mut stream = client.watch_service(watch).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().is_some());
    revoke_user(&address, &anna, "ben").await.unwrap();
    let closed = async { while stream.message().await.is_ok_and(|update| update.is_some()) {} };
    tokio::time::timeout(hang_timeout(), closed).await.unwrap();
    assert_revoked_everywhere(cluster, &ben).await;
    let csr_der = KeyAndCsr::generate().unwrap().csr_pem.into_bytes();
    let renewal = CaClient::new(channel(&address, &ben)).renew(RenewRequest { csr_der }).await;
    assert_eq!(expect_error(renewal).0, Code::Revoked);

    // Revoking `admin.json` invalidates all copies of that file, and the first manager writes a new one.
    let old_admin = cluster.admin_identity.clone();
    assert_eq!(
        expect_error(revoke_user(&address, &old_admin, "admin.json").await).0,
        Code::InvalidField
    );
    revoke_user(&address, &anna, "admin.json").await.unwrap();
    assert_revoked_everywhere(cluster, &old_admin).await;
    let path = cluster.managers[0].data_dir.join("admin.json");
    cluster.admin_identity = eventually("another admin.json", async || {
        let identity = Context::load(&path).ok()?.identity().ok()?;
        let is_new = identity.node_id != old_admin.identity().node_id;
        is_new.then(|| TlsIdentity::new(identity).unwrap())
    })
    .await;
    for manager in &cluster.managers {
        list_users(&manager.address, &cluster.admin_identity).await.unwrap();
    }

    cluster.managers[1].stop();
    cluster.managers[1].restart(&[]);
    let restarted_address = cluster.managers[1].address.clone();
    eventually("the manager to be back", async || list_users(&restarted_address, &anna).await.ok())
        .await;
    assert_revoked_everywhere(cluster, &ben).await;
}
