//! gRPC connections of cluster members and joining nodes, and the peers that must be rejected.

use rustls_pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{start_server, tls, whoami, with_timeout};
use crate::testing::{
    DAY, ca, error_chain, member, member_issued_in_future, member_issued_in_past,
};
use crate::{
    AlpnProtocol, CaDigest, ChannelOptions, ConnectError, Identity, PinnedCa, Role, TlsClient,
    TlsError, connect, connect_lazy, find_connect_error,
};

async fn dial_error(address: &str, client: &TlsClient) -> ConnectError {
    with_timeout(connect(address, client, &ChannelOptions::default())).await.unwrap_err()
}

#[tokio::test]
async fn server_identifies_clients_of_every_role() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    for role in [Role::Manager, Role::Worker, Role::Admin] {
        let identity = member(&ca, role, "n1");
        let expected = format!("{role} n1 clusterone {}", identity.not_after().unwrap());
        let client = TlsClient::for_any_manager(&tls(identity));
        let options = ChannelOptions::default();
        let channel = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
        assert_eq!(whoami(&channel).await.unwrap(), expected);
        let lazy = connect_lazy(&server.address, &client, &options).unwrap();
        assert_eq!(whoami(&lazy).await.unwrap(), expected);
    }
}

/// Dialing prefetches the server's first bytes. The caller must receive all of them, whatever its buffer size.
#[tokio::test]
async fn prefetched_bytes_reach_the_caller() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Worker, "w1")));
    let mut stream = client.dial(&server.address, super::HANG_TIMEOUT).await.unwrap();
    // The server's first bytes are an HTTP/2 SETTINGS frame: a 9-byte header, then 6 bytes for each setting.
    let mut header = [0; 9];
    for byte in &mut header {
        *byte = with_timeout(stream.read_u8()).await.unwrap();
    }
    let settings_type = 4;
    assert_eq!(header[3], settings_type, "{header:?}");
    let mut settings = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
    assert!(!settings.is_empty());
    with_timeout(stream.read_exact(&mut settings)).await.unwrap();
    assert_eq!(settings.len() % 6, 0);
    assert!(settings.chunks(6).all(|setting| setting[0] == 0 && setting[1] < 9), "{settings:?}");
}

#[tokio::test]
async fn manager_with_unexpected_node_id_is_rejected() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let identity = tls(member(&ca, Role::Manager, "m2"));
    let options = ChannelOptions::default();
    let matching_client = TlsClient::for_manager(&identity, "m1");
    with_timeout(connect(&server.address, &matching_client, &options)).await.unwrap();
    let error = dial_error(&server.address, &TlsClient::for_manager(&identity, "m3")).await;
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    assert!(error.to_string().contains("is not the manager m3"), "{error}");
}

#[tokio::test]
async fn joining_node_is_anonymous_and_learns_the_ca() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let joining_client = TlsClient::pinned(ca.digest()).unwrap();
    assert_eq!(joining_client.pinned_ca(), None);
    let options = ChannelOptions::default();
    let channel = with_timeout(connect(&server.address, &joining_client, &options)).await.unwrap();
    assert_eq!(whoami(&channel).await.unwrap(), "anonymous");
    let expected =
        PinnedCa { ca_pem: ca.cert_pem().to_owned(), cluster_id: "clusterone".to_owned() };
    assert_eq!(joining_client.pinned_ca(), Some(expected));
}

#[tokio::test]
async fn joining_node_accepts_only_pinned_ca_managers() {
    let (our_ca, other_ca) = (ca("clusterone"), ca("clustertwo"));
    let manager = start_server(&tls(member(&our_ca, Role::Manager, "m1"))).await;
    for digest in [other_ca.digest(), CaDigest::from_der(b"nothing")] {
        let joining_client = TlsClient::pinned(digest).unwrap();
        let error = dial_error(&manager.address, &joining_client).await;
        assert!(matches!(error, ConnectError::TokenCaMismatch { .. }), "{error:?}");
        assert_eq!(joining_client.pinned_ca(), None);
    }

    let joining_client = TlsClient::pinned(our_ca.digest()).unwrap();
    let worker = start_server(&tls(member(&our_ca, Role::Worker, "w1"))).await;
    let error = dial_error(&worker.address, &joining_client).await;
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    let expired =
        start_server(&tls(member_issued_in_past(&our_ca, Role::Manager, "m2", 3 * DAY))).await;
    let error = dial_error(&expired.address, &joining_client).await;
    assert!(matches!(error, ConnectError::PeerExpired { .. }), "{error:?}");
    assert_eq!(joining_client.pinned_ca(), None);
}

#[tokio::test]
async fn foreign_leaf_with_pinned_root_is_rejected() {
    // The root certificate is public, so an attacker can include it in a chain.
    let (our_ca, other_ca) = (ca("clusterone"), ca("clustertwo"));
    let mut impostor = member(&other_ca, Role::Manager, "m1");
    impostor.chain_pem.push_str(our_ca.cert_pem());
    let server = start_server(&tls(impostor)).await;
    let joining_client = TlsClient::pinned(our_ca.digest()).unwrap();
    let error = dial_error(&server.address, &joining_client).await;
    assert!(matches!(error, ConnectError::TokenCaMismatch { .. }), "{error:?}");
    assert_eq!(joining_client.pinned_ca(), None);
}

#[tokio::test]
async fn server_of_another_cluster_is_reported() {
    let server = start_server(&tls(member(&ca("clusterone"), Role::Manager, "m1"))).await;
    let foreign = tls(member(&ca("clustertwo"), Role::Admin, "root"));
    let error = dial_error(&server.address, &TlsClient::for_any_manager(&foreign)).await;
    assert!(matches!(error, ConnectError::OtherCluster { .. }), "{error:?}");
    assert!(!error.is_retryable());
    // The same cause can be extracted from a failed request on a lazy channel.
    let options = ChannelOptions::default();
    let lazy =
        connect_lazy(&server.address, &TlsClient::for_any_manager(&foreign), &options).unwrap();
    let error = whoami(&lazy).await.unwrap_err();
    let found = find_connect_error(&error);
    assert!(matches!(found, Some(ConnectError::OtherCluster { .. })), "{}", error_chain(&error));
    // The cause also survives the conversion to a `Status` in generated clients.
    let status = tonic::Status::from_error(Box::new(error));
    assert_eq!(status.code(), tonic::Code::Unavailable);
    let found = find_connect_error(&status);
    assert!(matches!(found, Some(ConnectError::OtherCluster { .. })), "{}", error_chain(&status));
}

#[tokio::test]
async fn foreign_client_certificate_is_rejected() {
    let (our_ca, other_ca) = (ca("clusterone"), ca("clustertwo"));
    let server = start_server(&tls(member(&our_ca, Role::Manager, "m1"))).await;
    // The client trusts the server's CA, so its own verification passes, but another CA issued its certificate.
    let foreign = member(&other_ca, Role::Admin, "root");
    let foreign =
        Identity { ca_pem: our_ca.cert_pem().into(), cluster_id: "clusterone".into(), ..foreign };
    let error = dial_error(&server.address, &TlsClient::for_any_manager(&tls(foreign))).await;
    assert!(matches!(error, ConnectError::LocalCertIssuerRejected { .. }), "{error:?}");
}

#[tokio::test]
async fn expired_or_future_server_certificate_is_reported() {
    let ca = ca("clusterone");
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Worker, "w1")));
    let expired =
        start_server(&tls(member_issued_in_past(&ca, Role::Manager, "m1", 3 * DAY))).await;
    let error = dial_error(&expired.address, &client).await;
    assert!(matches!(error, ConnectError::PeerExpired { .. }), "{error:?}");
    let not_yet_valid =
        start_server(&tls(member_issued_in_future(&ca, Role::Manager, "m1", 2 * DAY))).await;
    let error = dial_error(&not_yet_valid.address, &client).await;
    assert!(matches!(error, ConnectError::PeerNotYetValid { .. }), "{error:?}");
    assert!(error.to_string().contains("clock"), "{error}");
    // Certificates are backdated, so a clock skew of half an hour is tolerated. A skew of two hours would not be.
    let skew = std::time::Duration::from_secs(1800);
    let server = start_server(&tls(member_issued_in_future(&ca, Role::Manager, "m1", skew))).await;
    with_timeout(connect(&server.address, &client, &ChannelOptions::default())).await.unwrap();
}

#[tokio::test]
async fn client_detects_own_expired_or_future_certificate() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let expired = tls(member_issued_in_past(&ca, Role::Worker, "w1", 3 * DAY));
    let error = dial_error(&server.address, &TlsClient::for_any_manager(&expired)).await;
    assert!(matches!(error, ConnectError::LocalCertExpired { .. }), "{error:?}");
    let not_yet_valid = tls(member_issued_in_future(&ca, Role::Worker, "w1", 2 * DAY));
    let error = dial_error(&server.address, &TlsClient::for_any_manager(&not_yet_valid)).await;
    assert!(matches!(error, ConnectError::LocalCertNotYetValid { .. }), "{error:?}");
}

/// A client with a wrong clock does not detect that its certificate has expired, so the server must.
#[tokio::test]
async fn server_rejects_expired_or_future_client_certificate() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    for identity in [
        member_issued_in_past(&ca, Role::Admin, "root", 3 * DAY),
        member_issued_in_future(&ca, Role::Admin, "root", 2 * DAY),
    ] {
        let config = tls(identity).loaded().client_config(AlpnProtocol::Grpc);
        let name = ServerName::try_from("manager.clusterone.cluster.internal").unwrap();
        let tcp = TcpStream::connect(&server.address).await.unwrap();
        let mut stream = with_timeout(TlsConnector::from(config).connect(name, tcp)).await.unwrap();
        let error = with_timeout(stream.read_u8()).await.unwrap_err();
        let error = ConnectError::from_tls(&server.address, "a manager", false, error);
        assert!(matches!(error, ConnectError::LocalCertDatesRejected { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn worker_cannot_impersonate_a_manager() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Worker, "w1"))).await;
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Admin, "root")));
    let error = dial_error(&server.address, &client).await;
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    assert!(error.to_string().contains("is not a manager of cluster clusterone"), "{error}");
}

#[tokio::test]
async fn replaced_identity_affects_only_new_connections() {
    let ca = ca("clusterone");
    let server_identity = tls(member(&ca, Role::Manager, "m1"));
    let server = start_server(&server_identity).await;
    let identity = tls(member(&ca, Role::Worker, "w1"));
    let client = TlsClient::for_any_manager(&identity);
    let options = ChannelOptions::default();
    let old_channel = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
    let old_whoami = whoami(&old_channel).await.unwrap();

    let issued_at = crate::now_unix() + 600;
    let subject = crate::testing::subject(&ca, Role::Worker, "w1");
    identity.replace(ca.issue(&subject, issued_at, DAY).unwrap()).unwrap();
    server_identity.replace(member(&ca, Role::Manager, "m1")).unwrap();

    let new_channel = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
    let new_whoami = whoami(&new_channel).await.unwrap();
    assert_eq!(new_whoami, format!("worker w1 clusterone {}", issued_at + DAY.as_secs()));
    assert_eq!(whoami(&old_channel).await.unwrap(), old_whoami);
    assert_ne!(old_whoami, new_whoami);

    let error = identity.replace(member(&ca, Role::Worker, "w2")).unwrap_err();
    assert!(matches!(error, TlsError::SubjectMismatch { .. }), "{error:?}");
    assert_eq!(identity.leaf().not_after, issued_at + DAY.as_secs());
}
