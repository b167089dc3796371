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
    let right = TlsClient::for_manager(&identity, "m1");
    with_timeout(connect(&server.address, &right, &options)).await.unwrap();
    let error = dial_error(&server.address, &TlsClient::for_manager(&identity, "m3")).await;
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    assert!(error.to_string().contains("is not the manager m3"), "{error}");
}

#[tokio::test]
async fn joining_node_is_anonymous_and_learns_the_ca() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let joiner = TlsClient::pinned(ca.digest()).unwrap();
    assert_eq!(joiner.pinned_ca(), None);
    let options = ChannelOptions::default();
    let channel = with_timeout(connect(&server.address, &joiner, &options)).await.unwrap();
    assert_eq!(whoami(&channel).await.unwrap(), "anonymous");
    let expected =
        PinnedCa { ca_pem: ca.cert_pem().to_owned(), cluster_id: "clusterone".to_owned() };
    assert_eq!(joiner.pinned_ca(), Some(expected));
}

#[tokio::test]
async fn joining_node_accepts_only_pinned_ca_managers() {
    let (one, two) = (ca("clusterone"), ca("clustertwo"));
    let manager = start_server(&tls(member(&one, Role::Manager, "m1"))).await;
    for digest in [two.digest(), CaDigest::from_der(b"nothing")] {
        let joiner = TlsClient::pinned(digest).unwrap();
        let error = dial_error(&manager.address, &joiner).await;
        assert!(matches!(error, ConnectError::TokenCaMismatch { .. }), "{error:?}");
        assert_eq!(joiner.pinned_ca(), None);
    }

    let joiner = TlsClient::pinned(one.digest()).unwrap();
    let worker = start_server(&tls(member(&one, Role::Worker, "w1"))).await;
    let error = dial_error(&worker.address, &joiner).await;
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    let expired =
        start_server(&tls(member_issued_in_past(&one, Role::Manager, "m2", 3 * DAY))).await;
    let error = dial_error(&expired.address, &joiner).await;
    assert!(matches!(error, ConnectError::PeerExpired { .. }), "{error:?}");
    assert_eq!(joiner.pinned_ca(), None);
}

#[tokio::test]
async fn foreign_leaf_with_pinned_root_is_rejected() {
    // The root certificate is public, so an attacker can include it in a chain.
    let (one, two) = (ca("clusterone"), ca("clustertwo"));
    let mut impostor = member(&two, Role::Manager, "m1");
    impostor.chain_pem.push_str(one.cert_pem());
    let server = start_server(&tls(impostor)).await;
    let joiner = TlsClient::pinned(one.digest()).unwrap();
    let error = dial_error(&server.address, &joiner).await;
    assert!(matches!(error, ConnectError::TokenCaMismatch { .. }), "{error:?}");
    assert_eq!(joiner.pinned_ca(), None);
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
    let (one, two) = (ca("clusterone"), ca("clustertwo"));
    let server = start_server(&tls(member(&one, Role::Manager, "m1"))).await;
    // The client trusts the server's CA, so its own verification passes, but another CA issued its certificate.
    let foreign = member(&two, Role::Admin, "root");
    let foreign =
        Identity { ca_pem: one.cert_pem().into(), cluster_id: "clusterone".into(), ..foreign };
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
    let early =
        start_server(&tls(member_issued_in_future(&ca, Role::Manager, "m1", 2 * DAY))).await;
    let error = dial_error(&early.address, &client).await;
    assert!(matches!(error, ConnectError::PeerNotYetValid { .. }), "{error:?}");
    assert!(error.to_string().contains("clock"), "{error}");
    // Backdating covers half an hour of clock skew, but not two hours.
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
    let early = tls(member_issued_in_future(&ca, Role::Worker, "w1", 2 * DAY));
    let error = dial_error(&server.address, &TlsClient::for_any_manager(&early)).await;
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
    let before = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
    let first = whoami(&before).await.unwrap();

    let later = crate::now_unix() + 600;
    let worker = crate::testing::subject(&ca, Role::Worker, "w1");
    identity.replace(ca.issue(&worker, later, DAY).unwrap()).unwrap();
    server_identity.replace(member(&ca, Role::Manager, "m1")).unwrap();

    let after = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
    let second = whoami(&after).await.unwrap();
    assert_eq!(second, format!("worker w1 clusterone {}", later + DAY.as_secs()));
    assert_eq!(whoami(&before).await.unwrap(), first);
    assert_ne!(first, second);

    let error = identity.replace(member(&ca, Role::Worker, "w2")).unwrap_err();
    assert!(matches!(error, TlsError::SubjectMismatch { .. }), "{error:?}");
    assert_eq!(identity.leaf().not_after, later + DAY.as_secs());
}
