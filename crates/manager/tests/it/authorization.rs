//! Tests of RPC authorization by role, and of the conditions for joining the cluster.

use cluster_identity::{ChannelOptions, JoinToken, KeyAndCsr, TlsClient, connect};
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::ca::v1::{JoinRequest, RenewRequest};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::peer::v1 as peer;
use cluster_pb::peer::v1::peer_client::PeerClient;
use cluster_wire::Code;
use cluster_wire::error::code_of;

use crate::harness::{TestCluster, channel, expect_error, join, join_request, send_join};

#[tokio::test]
async fn role_can_call_only_its_own_services() {
    let cluster = TestCluster::new().await;
    let address = &cluster.managers[0].address;
    let worker = cluster.join_worker("worker-1").await;
    let list = control::ListServicesRequest::default();

    let as_worker = channel(address, &worker.identity);
    let result = ControlClient::new(as_worker.clone()).list_services(list.clone()).await;
    assert_eq!(expect_error(result).0, Code::WrongRole);
    let join_group = peer::JoinGroupRequest { node_id: worker.id.clone(), ..Default::default() };
    let result = PeerClient::new(as_worker).join_group(join_group).await;
    assert_eq!(expect_error(result).0, Code::WrongRole);
    let admin = channel(address, &cluster.admin_identity);
    let result = DispatcherClient::new(admin).session(tokio_stream::empty()).await;
    assert_eq!(expect_error(result).0, Code::WrongRole);

    let token: JoinToken = cluster.join_token("worker").await.parse().unwrap();
    let anonymous_client = TlsClient::pinned(token.ca_digest).unwrap();
    let anonymous_channel =
        connect(address, &anonymous_client, &ChannelOptions::default()).await.unwrap();
    let result = ControlClient::new(anonymous_channel).list_services(list).await;
    assert_eq!(expect_error(result).0, Code::NoCertificate);
}

#[tokio::test]
async fn join_validates_token_name_and_clock() {
    let cluster = TestCluster::new().await;
    let address = &cluster.managers[0].address;
    let (worker_token, manager_token) =
        (cluster.join_token("worker").await, cluster.join_token("manager").await);
    let join_error = async |token: &str, role: &str, name: &str| {
        code_of(&join(address, token, role, name).await.expect_err("the join should be rejected"))
    };
    assert_eq!(join_error(&manager_token, "worker", "w").await, Some(Code::WrongToken));
    assert_eq!(join_error(&worker_token, "manager", "w").await, Some(Code::WrongToken));
    assert_eq!(join_error(&worker_token, "admin", "w").await, Some(Code::InvalidField));
    assert_eq!(join_error(&worker_token, "worker", "a b").await, Some(Code::InvalidField));
    assert_eq!(join_error(&manager_token, "manager", "manager-1").await, Some(Code::NameTaken));
    join(address, &worker_token, "worker", "w").await.unwrap();
    assert_eq!(join_error(&worker_token, "worker", "w").await, Some(Code::NameTaken));

    let key = KeyAndCsr::generate().unwrap();
    let skewed = JoinRequest { now_ms: 1, ..join_request(&worker_token, "worker", "late", &key) };
    let status = send_join(address, &worker_token, skewed).await.unwrap_err();
    assert_eq!(code_of(&status), Some(Code::ClockOff));

    let rotate = control::GetTokenRequest { role: "worker".into(), rotate: true };
    let new_token = cluster.control(0).get_token(rotate).await.unwrap().into_inner().token;
    assert_eq!(join_error(&worker_token, "worker", "x").await, Some(Code::WrongToken));
    join(address, &new_token, "worker", "x").await.unwrap();
    assert_eq!(
        cluster.join_token("manager").await,
        manager_token,
        "the manager token is unchanged"
    );
}

#[tokio::test]
async fn retried_join_returns_the_same_node() {
    let cluster = TestCluster::new().await;
    let address = &cluster.managers[0].address;
    let token = cluster.join_token("worker").await;
    let request = join_request(&token, "worker", "w", &KeyAndCsr::generate().unwrap());
    let first = send_join(address, &token, request.clone()).await.unwrap();
    let retried = send_join(address, &token, request.clone()).await.unwrap();
    assert_eq!(first.node_id, retried.node_id);

    // A different key cannot take the name, and a different name creates a different node.
    let status = join(address, &token, "worker", "w").await.expect_err("the name is taken");
    assert_eq!(code_of(&status), Some(Code::NameTaken));
    let renamed = JoinRequest { name: "x".into(), ..request.clone() };
    let renamed = send_join(address, &token, renamed).await.unwrap();
    assert_ne!(first.node_id, renamed.node_id);

    // After the node was removed, the same request gets a new ID.
    let remove = control::RemoveNodeRequest { node: first.node_id.clone(), force: false };
    cluster.control(0).remove_node(remove).await.unwrap();
    let rejoined = send_join(address, &token, request).await.unwrap();
    assert_ne!(first.node_id, rejoined.node_id);
}

#[tokio::test]
async fn only_members_can_renew_certificates() {
    let cluster = TestCluster::new().await;
    let address = &cluster.managers[0].address;
    let worker = cluster.join_worker("worker-1").await;
    let mut ca = CaClient::new(channel(address, &worker.identity));
    let renew = || RenewRequest { csr_der: KeyAndCsr::generate().unwrap().csr_pem.into_bytes() };
    ca.renew(renew()).await.unwrap();
    let remove = control::RemoveNodeRequest { node: worker.id.clone(), force: false };
    cluster.control(0).remove_node(remove).await.unwrap();
    assert_eq!(expect_error(ca.renew(renew()).await).0, Code::Removed);

    // The worker and the manager on one host may share a name. Only their IDs distinguish them then.
    join(address, &cluster.join_token("worker").await, "worker", "manager-1").await.unwrap();
    let remove = control::RemoveNodeRequest { node: "manager-1".into(), force: true };
    assert_eq!(expect_error(cluster.control(0).remove_node(remove).await).0, Code::Ambiguous);

    // A manager certificate alone does not confer membership, and names and addresses must be unique.
    let token = cluster.join_token("manager").await;
    let second_manager = join(address, &token, "manager", "manager-2").await.unwrap();
    let mut ca = CaClient::new(channel(address, &second_manager));
    assert_eq!(expect_error(ca.renew(renew()).await).0, Code::Removed);
    let mut peer_client = PeerClient::new(channel(address, &second_manager));
    let request = |name: &str, address: &str| peer::JoinGroupRequest {
        node_id: second_manager.identity().node_id.clone(),
        name: name.into(),
        address: address.into(),
        spare: false,
        version: cluster_model::ClusterVersion::CURRENT.into(),
    };
    // Managers of 0.3.0 report no version, and cannot read the log of this cluster.
    let older = peer::JoinGroupRequest { version: 0, ..request("manager-2", "127.0.0.1:1") };
    assert_eq!(expect_error(peer_client.join_group(older).await).0, Code::NotNow);
    let taken = expect_error(peer_client.join_group(request("manager-1", "127.0.0.1:1")).await);
    assert_eq!(taken.0, Code::NameTaken);
    assert_eq!(
        expect_error(peer_client.join_group(request("manager-2", address)).await).0,
        Code::NameTaken
    );
    assert_eq!(
        expect_error(peer_client.join_group(request("manager-2", "here")).await).0,
        Code::InvalidField
    );
}
