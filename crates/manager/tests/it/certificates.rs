//! Tests of the lifecycle of node certificates: short validity, expiry, CA rotation and node removal.

use std::time::Instant;

use cluster_identity::{
    ChannelOptions, Context, Identity, KeyAndCsr, TlsClient, TlsIdentity, connect, now_unix,
};
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::ca::v1::{ConfirmTrustRequest, RecoverRequest, RenewRequest, RenewResponse};
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::raft::v1 as raft;
use cluster_pb::raft::v1::raft_client::RaftClient;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tonic::{Request, Response, Status};

use crate::harness::{TestCluster, channel, eventually, expect_error, join};
use crate::users;

async fn update_security(cluster: &TestCluster, request: control::UpdateSecurityRequest) {
    cluster.control(0).update_security(request).await.unwrap();
}

async fn set_cert_validity(cluster: &TestCluster, seconds: u64) {
    let request =
        control::UpdateSecurityRequest { cert_validity_s: Some(seconds), ..Default::default() };
    update_security(cluster, request).await;
}

async fn get_security(cluster: &TestCluster, manager: usize) -> control::GetSecurityResponse {
    let request = control::GetSecurityRequest::default();
    cluster.control(manager).get_security(request).await.unwrap().into_inner()
}

/// Loads a manager's identity from disk.
fn stored_identity(cluster: &TestCluster, manager: usize) -> Identity {
    Identity::load_ignoring_expiry(&cluster.managers[manager].data_dir).unwrap()
}

fn to_identity(response: RenewResponse, key: KeyAndCsr) -> Identity {
    Identity::new(response.chain, key.key_pem, response.ca).unwrap()
}

async fn recover_identity(address: &str, identity: &TlsIdentity) -> Result<Identity, Status> {
    let key = KeyAndCsr::generate().unwrap();
    let csr_der = key.csr_pem.clone().into_bytes();
    let current = identity.identity();
    let signature = current.sign(&[b"cluster recover", &csr_der[..]].concat()).unwrap();
    let certificate = current.chain_pem.clone();
    let request = RecoverRequest { certificate, csr_der, signature };
    let client = TlsClient::anonymous(identity).unwrap();
    let channel = connect(address, &client, &ChannelOptions::default()).await.unwrap();
    let response = CaClient::new(channel).recover(request).await?.into_inner();
    Ok(to_identity(response, key))
}

async fn renew_identity(address: &str, identity: &TlsIdentity) -> TlsIdentity {
    let key = KeyAndCsr::generate().unwrap();
    let request = RenewRequest { csr_der: key.csr_pem.clone().into_bytes() };
    let response = CaClient::new(channel(address, identity)).renew(request).await.unwrap();
    TlsIdentity::new(to_identity(response.into_inner(), key)).unwrap()
}

async fn confirm_trust(address: &str, identity: &TlsIdentity) -> Result<(), Status> {
    let digests = identity.identity().ca_digests();
    let request =
        ConfirmTrustRequest { ca_digests: digests.iter().map(ToString::to_string).collect() };
    CaClient::new(channel(address, identity)).confirm_trust(request).await.map(drop)
}

/// Returns `Some` once the last second of a certificate's validity has passed, for use with `eventually`.
fn poll_expired(not_after: u64) -> Option<()> {
    (now_unix() > not_after + 1).then_some(())
}

#[tokio::test]
async fn expired_worker_certificate_is_recovered_only_with_its_key() {
    let cluster = TestCluster::new().await;
    let address = &cluster.managers[0].address;
    set_cert_validity(&cluster, 10).await;
    let worker = cluster.join_worker("worker-1").await;
    let other_worker = cluster.join_worker("worker-2").await;
    let leaf = worker.identity.leaf();
    assert!(leaf.not_after <= now_unix() + 10);
    eventually("the manager's own short certificate", async || {
        (stored_identity(&cluster, 0).not_after().unwrap() <= now_unix() + 10).then_some(())
    })
    .await;
    set_cert_validity(&cluster, 86_400).await;
    let old_admin = Context::load(&cluster.managers[0].data_dir.join("admin.json")).unwrap();
    eventually("the certificate to expire", async || poll_expired(leaf.not_after)).await;

    let result =
        connect(address, &TlsClient::for_any_manager(&worker.identity), &ChannelOptions::default())
            .await;
    assert!(result.is_err(), "an expired certificate must be rejected");
    let recovered = recover_identity(address, &worker.identity).await.unwrap();
    assert_eq!(recovered.subject(), worker.identity.identity().subject(), "the same node");
    assert!(recovered.not_after().unwrap() > now_unix() + 80_000);
    let recovered_worker = crate::harness::FakeWorker::new(TlsIdentity::new(recovered).unwrap());
    recovered_worker.connect(&cluster.managers[0]).await;

    // Recovery fails for a client that has the certificate, which is public, but not its private key.
    let (stolen, other_identity) = (worker.identity.identity(), other_worker.identity.identity());
    let csr_der = KeyAndCsr::generate().unwrap().csr_pem.into_bytes();
    let signature = other_identity.sign(&[b"cluster recover", &csr_der[..]].concat()).unwrap();
    let request = RecoverRequest { certificate: stolen.chain_pem.clone(), csr_der, signature };
    let anonymous = TlsClient::anonymous(&worker.identity).unwrap();
    let anonymous = connect(address, &anonymous, &ChannelOptions::default()).await.unwrap();
    let result = CaClient::new(anonymous).recover(request).await;
    assert_eq!(expect_error(result).0, Code::NoCertificate);

    // A manager's certificate cannot be recovered as a worker's, and neither can the certificate of a removed node.
    let manager = TlsIdentity::new(stored_identity(&cluster, 0)).unwrap();
    let recovery_error = async |identity: &TlsIdentity| {
        code_of(
            &recover_identity(address, identity)
                .await
                .expect_err("the recovery should be rejected"),
        )
    };
    assert_eq!(recovery_error(&manager).await, Some(Code::Removed));
    let remove = control::RemoveNodeRequest { node: other_worker.id.clone(), force: true };
    cluster.control(0).remove_node(remove).await.unwrap();
    assert_eq!(recovery_error(&other_worker.identity).await, Some(Code::Removed));

    // The manager has kept renewing the admin context in its data directory.
    let admin = eventually("a fresh context file", async || {
        let context = Context::load(&cluster.managers[0].data_dir.join("admin.json")).ok()?;
        (context.identity().ok()?.not_after().ok()? > now_unix() + 80_000).then_some(context)
    })
    .await;
    assert_ne!(admin.chain_pem, old_admin.chain_pem);
}

/// All managers were down for longer than the certificate validity, so none of them can authenticate to another.
#[tokio::test]
async fn managers_recover_after_all_certificates_expired() {
    let mut cluster = TestCluster::with_managers(3).await;
    let service = cluster.create_service("web", 0, 0).await;
    set_cert_validity(&cluster, 10).await;
    for manager in 0..3 {
        eventually("short certificates", async || {
            (stored_identity(&cluster, manager).not_after().unwrap() <= now_unix() + 10)
                .then_some(())
        })
        .await;
    }
    for manager in &mut cluster.managers {
        manager.kill();
    }
    let last_expiry = (0..3)
        .map(|manager| stored_identity(&cluster, manager).not_after().unwrap())
        .max()
        .unwrap();
    eventually("the certificates to expire", async || poll_expired(last_expiry)).await;
    for manager in &mut cluster.managers {
        manager.restart(&[]);
    }
    let path = cluster.managers[0].data_dir.join("admin.json");
    let fetched = eventually("a response", async || {
        let context = Context::load(&path).ok()?;
        let identity = TlsIdentity::new(context.identity().ok()?).ok()?;
        let request = control::GetServiceRequest { service: "web".into(), stale: false };
        let address = &cluster.managers[1].address;
        let mut control = control::control_client::ControlClient::new(channel(address, &identity));
        control.get_service(request).await.ok()?.into_inner().service
    })
    .await;
    assert_eq!(fetched.id, service);
    assert!(cluster.managers[0].read_log().contains("the certificate had expired"));
}

/// The manager received a certificate, never became a member, and was down until the certificate expired.
#[tokio::test]
async fn expired_non_member_rejoins_once_cluster_responds() {
    let mut cluster = TestCluster::new().await;
    let (address, token) =
        (cluster.managers[0].address.clone(), cluster.join_token("manager").await);
    set_cert_validity(&cluster, 10).await;
    let expiring_identity =
        join(&address, &token, "manager", "manager-2").await.unwrap().identity();
    set_cert_validity(&cluster, 86_400).await;
    let dir = cluster.managers[0].data_dir.with_file_name("manager-2");
    std::fs::create_dir(&dir).unwrap();
    expiring_identity.store(&dir).unwrap();
    eventually("the certificate to expire", async || {
        poll_expired(expiring_identity.not_after().unwrap())
    })
    .await;

    let args = ["--join", &address, "--token", &token];
    cluster.managers[0].kill();
    cluster.start_manager("manager-2", &args);
    eventually("the renewal to fail", async || {
        cluster.managers[1].read_log().contains("there is no new one yet").then_some(())
    })
    .await;
    assert_eq!(stored_identity(&cluster, 1).chain_pem, expiring_identity.chain_pem);
    assert_eq!(std::fs::read_dir(dir.join("raft/log")).unwrap().count(), 1, "the Raft log is kept");
    cluster.managers[1].kill();

    cluster.managers[0].restart(&[]);
    eventually("the first manager to respond", async || cluster.info(0).await).await;
    cluster.managers[1].restart(&args);
    eventually("the manager to become a voter", async || {
        let managers = cluster.info(0).await?.managers;
        managers.iter().any(|manager| manager.name == "manager-2" && manager.voter).then_some(())
    })
    .await;
    assert_ne!(stored_identity(&cluster, 1).node_id, expiring_identity.node_id);
}

#[tokio::test]
async fn ca_rotation_completes_across_a_leader_change() {
    let mut cluster = TestCluster::with_managers(3).await;
    let address = cluster.managers[1].address.clone();
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[1]).await;
    let (old_token, old_admin) =
        (cluster.join_token("worker").await, cluster.admin_identity.clone());
    let initial_security = get_security(&cluster, 0).await;
    assert!(initial_security.rotation.is_none());
    cluster.control(0).rotate_ca(control::RotateCaRequest { force: false }).await.unwrap();
    let again = cluster.control(0).rotate_ca(control::RotateCaRequest { force: false }).await;
    assert_eq!(expect_error(again).0, Code::CaNotNow);

    // Managers rotate their certificates automatically. The worker is notified, and the rotation waits for it.
    session
        .wait_for("a trust bundle with two CAs", |view| {
            view.trust.as_ref().is_some_and(|trust| {
                trust.confirm && trust.cas.matches("BEGIN CERTIFICATE").count() == 2
            })
        })
        .await;
    let progress = eventually("all nodes except the worker", async || {
        let rotation = get_security(&cluster, 1).await.rotation?;
        (rotation.done == 3).then_some(rotation)
    })
    .await;
    assert_eq!((progress.nodes, progress.missing.len()), (4, 1));
    assert_eq!(progress.missing[0].id, worker.id);
    assert!(progress.missing[0].waited_for);
    // The worker cannot confirm that it trusts the new CA while it uses its old certificate, although that certificate
    // is still valid for all other requests.
    let early_error = confirm_trust(&address, &worker.identity).await.unwrap_err();
    assert_eq!(code_of(&early_error), Some(Code::CaNotNow));
    // A token from before the rotation still works.
    join(&address, &old_token, "worker", "worker-2").await.unwrap();
    let remove = control::RemoveNodeRequest { node: "worker-2".into(), force: true };
    cluster.control(1).remove_node(remove).await.unwrap();

    let leader = cluster.leader(1).await.unwrap();
    cluster.managers[leader].kill();
    let survivor = (leader + 1) % 3;
    eventually("another leader", async || cluster.leader(survivor).await.filter(|l| *l != leader))
        .await;
    let address = cluster.managers[survivor].address.clone();
    let renewed = renew_identity(&address, &worker.identity).await;
    assert_eq!(renewed.identity().ca_digests().len(), 2);
    // Renew the admin certificate before the last confirmation: the rotation does not wait for users, so the old CA may
    // be dropped immediately.
    cluster.admin_identity = renew_identity(&address, &old_admin).await;
    confirm_trust(&address, &renewed).await.unwrap();
    // The old CA is dropped without waiting for the worker, whose session is gone.
    eventually("the old CA to be dropped", async || {
        let status = get_security(&cluster, survivor).await;
        let is_retired = status.rotation.is_none_or(|rotation| rotation.phase == "retire");
        (is_retired && status.ca_digest != initial_security.ca_digest).then_some(())
    })
    .await;
    let final_identity = renew_identity(&address, &renewed).await;
    assert_eq!(final_identity.identity().ca_digests().len(), 1);
    confirm_trust(&address, &final_identity).await.unwrap();
    cluster.admin_identity = renew_identity(&address, &cluster.admin_identity).await;
    eventually("the rotation to finish", async || {
        get_security(&cluster, survivor).await.rotation.is_none().then_some(())
    })
    .await;

    // Certificates of the old CA are no longer accepted.
    for identity in [&old_admin, &worker.identity] {
        let result =
            connect(&address, &TlsClient::for_any_manager(identity), &ChannelOptions::default())
                .await;
        assert!(result.is_err(), "{identity:?}");
    }
    let request = control::GetTokenRequest { role: "worker".into(), rotate: false };
    let token = cluster.control(survivor).get_token(request).await.unwrap().into_inner().token;
    assert_ne!(token, old_token);
    join(&address, &token, "worker", "worker-3").await.unwrap();
    // The manager that was down during the rotation rejoins.
    cluster.managers[leader].restart(&[]);
    let start = Instant::now();
    eventually("the restarted manager", async || cluster.info(leader).await).await;
    println!("back after {:?}", start.elapsed());
}

#[tokio::test]
async fn removal_revokes_certificates_immediately() {
    let mut cluster = TestCluster::with_managers(3).await;
    users::check_user_lifecycle(&mut cluster).await;
    let address = cluster.managers[0].address.clone();
    let worker = cluster.join_worker("worker-1").await;
    let other_worker = cluster.join_worker("worker-2").await;
    let mut other_session = other_worker.connect(&cluster.managers[0]).await;
    let session = worker.connect(&cluster.managers[0]).await;
    let remove = control::RemoveNodeRequest { node: worker.id.clone(), force: true };
    cluster.control(0).remove_node(remove).await.unwrap();
    other_session
        .wait_for("the revocation", |view| {
            view.trust.as_ref().is_some_and(|trust| trust.revoked.contains(&worker.id))
        })
        .await;
    drop(session);
    // Every request is rejected, on existing connections and on new ones.
    let as_worker = channel(&address, &worker.identity);
    let result = DispatcherClient::new(as_worker).session(tokio_stream::empty()).await;
    assert_eq!(expect_error(result).0, Code::Removed);

    // The certificate of a manager grants access to the Raft protocol until the manager is removed.
    let identity = TlsIdentity::new(stored_identity(&cluster, 2)).unwrap();
    let mut raft_client = RaftClient::new(channel(&address, &identity));
    let request = || Request::new(raft::ReadIndexRequest { to: 0, timeout_ms: 10 });
    let before_removal: Result<Response<_>, Status> = raft_client.read_index(request()).await;
    assert!(
        before_removal.is_err_and(|status| code_of(&status).is_none()),
        "the request is authorized but invalid"
    );
    cluster.managers[2].kill();
    let remove = control::RemoveNodeRequest { node: "manager-3".into(), force: true };
    cluster.control(0).remove_node(remove).await.unwrap();
    eventually("the removed manager to be refused", async || {
        let result = raft_client.read_index(request()).await;
        result.is_err_and(|status| code_of(&status) == Some(Code::Removed)).then_some(())
    })
    .await;
    assert_eq!(get_security(&cluster, 0).await.revoked, 2);
}
