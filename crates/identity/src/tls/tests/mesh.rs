//! Routing mesh connections: role checks, session resumption and protocol negotiation.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;

use super::{HANG_TIMEOUT, listen, start_server, tls, with_timeout};
use crate::testing::{ca, member};
use crate::{
    AlpnProtocol, ClusterCa, ConnectError, Identity, Role, TlsClient, TlsConn, TlsIdentity,
    TlsServer, now_unix, serve_tls,
};

/// Starts a server that sends `!` on each connection and then echoes one byte.
async fn start_echo_server(identity: &TlsIdentity) -> (String, JoinHandle<()>) {
    let (listener, address) = listen().await;
    let mut incoming = serve_tls(listener, TlsServer::new(identity, AlpnProtocol::Mesh));
    let task = tokio::spawn(async move {
        while let Some(Ok(mut connection)) = incoming.next().await {
            // A client that disconnects early must not stop the server.
            let _ = serve_echo(&mut connection).await;
        }
    });
    (address, task)
}

async fn serve_echo(connection: &mut TlsConn) -> std::io::Result<()> {
    connection.write_u8(b'!').await?;
    let byte = connection.read_u8().await?;
    connection.write_u8(byte).await?;
    connection.shutdown().await
}

/// Performs one echo exchange. Returns whether the TLS session was resumed.
async fn echo_was_resumed(address: &str, client: &TlsClient) -> bool {
    let mut stream = client.dial(address, HANG_TIMEOUT).await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), b'!');
    stream.write_u8(b'x').await.unwrap();
    assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), b'x');
    assert_eq!(with_timeout(stream.read(&mut [0; 8])).await.unwrap(), 0);
    stream.is_resumed()
}

#[tokio::test]
async fn moved_connection_outlives_its_original_runtime() {
    let ca = ca("clusterone");
    let (server_identity, client_identity) =
        (member(&ca, Role::Worker, "w1"), member(&ca, Role::Worker, "w2"));
    let (address_tx, address_rx) = std::sync::mpsc::channel();
    let test_runtime = tokio::runtime::Handle::current();
    // A second runtime performs the handshake, hands the connection over, and shuts down.
    let accept_thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (listener, address) = listen().await;
            address_tx.send(address).unwrap();
            let (socket, peer_addr) = listener.accept().await.unwrap();
            let server = TlsServer::new(&tls(server_identity), AlpnProtocol::Mesh);
            server.accept(socket, peer_addr).await.unwrap().move_to_runtime(&test_runtime).unwrap()
        })
    });
    let address = address_rx.recv().unwrap();
    let client_task = tokio::spawn(async move {
        echo_was_resumed(&address, &TlsClient::for_mesh_peer(&tls(client_identity), "w1")).await
    });
    let accepted = tokio::task::spawn_blocking(move || accept_thread.join().unwrap());
    let mut connection = with_timeout(accepted).await.unwrap();
    with_timeout(serve_echo(&mut connection)).await.unwrap();
    assert!(!with_timeout(client_task).await.unwrap());
}

#[tokio::test]
async fn sessions_resume_until_the_identity_changes() {
    let ca = ca("clusterone");
    let server_identity = tls(member(&ca, Role::Worker, "w1"));
    let (address, task) = start_echo_server(&server_identity).await;
    let client = TlsClient::for_mesh_peer(&tls(member(&ca, Role::Worker, "w2")), "w1");
    assert!(!echo_was_resumed(&address, &client).await);
    assert!(echo_was_resumed(&address, &client).await);
    assert!(echo_was_resumed(&address, &client).await);
    // Replacing the identity invalidates earlier session tickets.
    server_identity.replace(member(&ca, Role::Worker, "w1")).unwrap();
    assert!(!echo_was_resumed(&address, &client).await);
    assert!(echo_was_resumed(&address, &client).await);
    task.abort();
}

#[tokio::test]
async fn server_with_wrong_id_or_role_is_rejected() {
    let ca = ca("clusterone");
    let identity = tls(member(&ca, Role::Worker, "w2"));
    let (address, task) = start_echo_server(&tls(member(&ca, Role::Worker, "w1"))).await;
    let error =
        TlsClient::for_mesh_peer(&identity, "w3").dial(&address, HANG_TIMEOUT).await.err().unwrap();
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    assert!(!echo_was_resumed(&address, &TlsClient::for_any_mesh_peer(&identity)).await);
    task.abort();
    // This certificate has the expected node name, but the manager role.
    let (address, task) = start_echo_server(&tls(member(&ca, Role::Manager, "w1"))).await;
    let error =
        TlsClient::for_mesh_peer(&identity, "w1").dial(&address, HANG_TIMEOUT).await.err().unwrap();
    assert!(matches!(error, ConnectError::WrongPeer { .. }), "{error:?}");
    task.abort();
}

#[tokio::test]
async fn mesh_port_rejects_a_manager_client() {
    let ca = ca("clusterone");
    let (address, task) = start_echo_server(&tls(member(&ca, Role::Worker, "w1"))).await;
    let manager = TlsClient::for_mesh_peer(&tls(member(&ca, Role::Manager, "m1")), "w1");
    let mut stream = manager.dial(&address, HANG_TIMEOUT).await.unwrap();
    let mut buffer = [0; 1];
    let read = with_timeout(stream.read(&mut buffer)).await;
    assert!(!matches!(read, Ok(1)), "{read:?}");
    task.abort();
}

#[tokio::test]
async fn wrong_cluster_port_reports_protocol_mismatch() {
    let ca = ca("clusterone");
    let identity = tls(member(&ca, Role::Worker, "w1"));
    let (mesh_address, task) = start_echo_server(&identity).await;
    let error = TlsClient::for_any_manager(&identity)
        .dial(&mesh_address, HANG_TIMEOUT)
        .await
        .err()
        .unwrap();
    assert!(matches!(error, ConnectError::WrongProtocol { .. }), "{error:?}");
    task.abort();
    let grpc_server = start_server(&tls(member(&ca, Role::Worker, "w1"))).await;
    let error = TlsClient::for_mesh_peer(&identity, "w1")
        .dial(&grpc_server.address, HANG_TIMEOUT)
        .await
        .err()
        .unwrap();
    assert!(matches!(error, ConnectError::WrongProtocol { .. }), "{error:?}");
}

/// Returns an identity from the new CA, in the form that managers issue during a CA rotation.
fn reissued(old: &ClusterCa, new: &ClusterCa, node_id: &str) -> Identity {
    let fresh = member(new, Role::Worker, node_id);
    let cross_cert = old.cross_sign(new, now_unix()).unwrap();
    let chain = format!("{}{cross_cert}{}", fresh.chain_pem, old.cert_pem());
    let trusted = format!("{}{}", new.cert_pem(), old.cert_pem());
    Identity::new(chain, fresh.key_pem, trusted).unwrap()
}

#[tokio::test]
async fn ca_rotation_keeps_connectivity_then_distrusts_old_ca() {
    let (old, new) = (ca("clusterone"), ca("clusterone"));
    let old_ca_only = tls(member(&old, Role::Worker, "w1"));
    let both_cas = tls(reissued(&old, &new, "w2"));
    let new_ca_only = tls(member(&new, Role::Worker, "w3"));
    let mut servers = Vec::new();
    for identity in [&old_ca_only, &both_cas, &new_ca_only] {
        servers.push(start_echo_server(identity).await);
    }
    let can_connect = async |from: &TlsIdentity, server_index: usize| {
        let node = ["w1", "w2", "w3"][server_index];
        let client = TlsClient::for_mesh_peer(from, node);
        let stream = client.dial(&servers[server_index].0, HANG_TIMEOUT).await.ok();
        // In TLS 1.3, a client learns of a rejection only on its first read.
        match stream {
            Some(mut stream) => with_timeout(stream.read_u8()).await.is_ok(),
            None => false,
        }
    };
    assert!(can_connect(&old_ca_only, 1).await, "the cross certificate leads to the old CA");
    assert!(can_connect(&both_cas, 0).await);
    assert!(can_connect(&both_cas, 2).await);
    assert!(can_connect(&new_ca_only, 1).await);
    assert!(!can_connect(&new_ca_only, 0).await, "the old CA is no longer trusted");
    assert!(!can_connect(&old_ca_only, 2).await);
}

#[tokio::test]
async fn removed_worker_is_rejected_in_both_directions() {
    let ca = ca("clusterone");
    let (server_identity, client_identity) =
        (tls(member(&ca, Role::Worker, "w1")), tls(member(&ca, Role::Worker, "w2")));
    let (address, _task) = start_echo_server(&server_identity).await;
    let client = TlsClient::for_mesh_peer(&client_identity, "w1");
    assert!(!echo_was_resumed(&address, &client).await);
    server_identity.set_denied_nodes(["w2".to_owned()].into());
    // A session ticket from before the removal does not bypass the deny list.
    let refused = match client.dial(&address, HANG_TIMEOUT).await {
        Ok(mut stream) => with_timeout(stream.read_u8()).await.is_err(),
        Err(_) => true,
    };
    assert!(refused);
    server_identity.set_denied_nodes(Default::default());
    echo_was_resumed(&address, &client).await;
    client_identity.set_denied_nodes(["w1".to_owned()].into());
    let error = client.dial(&address, HANG_TIMEOUT).await.map(|_| ()).unwrap_err();
    assert!(matches!(error, ConnectError::PeerRemoved { .. }), "{error:?}");
}
