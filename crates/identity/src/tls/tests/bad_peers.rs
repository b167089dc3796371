//! Peers that speak another protocol, send nothing, or are unreachable.

use std::time::{Duration, Instant};

use rustls::ClientConfig;
use rustls::version::TLS13;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_stream::StreamExt as _;

use super::{HANG_TIMEOUT, listen, start_bounded_server, start_server, tls, whoami, with_timeout};
use crate::net::NetSocket;
use crate::testing::{ca, member};
use crate::tls::pinned::PinnedVerifier;
use crate::{
    AlpnProtocol, ChannelOptions, ConnectError, Role, TlsClient, TlsServer, connect,
    serve_tls_until,
};

#[tokio::test]
async fn garbage_and_plain_http_are_rejected() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let noise = vec![0xa5u8; 100_000];
    for bytes in [
        &b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..],
        b"\0\0\0\0\0\0\0\0",
        &noise,
        b"PRI * HTTP/2.0\r\n",
    ] {
        let mut tcp = TcpStream::connect(&server.address).await.unwrap();
        // The server may close the connection before it has read everything.
        let _ = tcp.write_all(bytes).await;
        let mut response = Vec::new();
        let _ = with_timeout(tcp.read_to_end(&mut response)).await;
        assert!(response.len() < 64, "{response:?}");
        assert!(!response.starts_with(b"HTTP"));
    }
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Admin, "root")));
    let channel =
        with_timeout(connect(&server.address, &client, &ChannelOptions::default())).await.unwrap();
    assert!(whoami(&channel).await.unwrap().starts_with("admin root"));
}

#[tokio::test]
async fn idle_clients_cannot_exhaust_handshake_slots() {
    let ca = ca("clusterone");
    let server = start_bounded_server(&tls(member(&ca, Role::Manager, "m1")), 4).await;
    let mut idle = Vec::new();
    for _ in 0..6 {
        idle.push(TcpStream::connect(&server.address).await.unwrap());
        // Handshakes are paced, newest first. Without a pause, the real client would get a slot before the idle ones.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Admin, "root")));
    let options =
        ChannelOptions { connect_timeout: Duration::from_secs(10), ..ChannelOptions::default() };
    let started = Instant::now();
    let channel = with_timeout(connect(&server.address, &client, &options)).await.unwrap();
    assert!(whoami(&channel).await.unwrap().starts_with("admin root"));
    // The client got a slot before the idle clients reached the handshake timeout.
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    // The server evicted the oldest idle client.
    assert_eq!(with_timeout(idle[0].read(&mut [0; 8])).await.unwrap_or(0), 0);
}

#[tokio::test]
async fn disconnect_is_detected_despite_unread_data() {
    let (listener, address) = listen().await;
    let mut client = TcpStream::connect(&address).await.unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    client.write_all(b"hello").await.unwrap();
    accepted.readable().await.unwrap();
    let socket = NetSocket::from(accepted);
    assert!(!socket.is_closed_by_peer());
    drop(client);
    with_timeout(async {
        while !socket.is_closed_by_peer() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn client_without_alpn_is_not_served() {
    let ca = ca("clusterone");
    let server = start_server(&tls(member(&ca, Role::Manager, "m1"))).await;
    let config = ClientConfig::builder_with_provider(crate::tls::crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(std::sync::Arc::new(PinnedVerifier::new(ca.digest())))
        .with_no_client_auth();
    let tcp = TcpStream::connect(&server.address).await.unwrap();
    let name = ServerName::try_from("any.example").unwrap();
    let connected =
        with_timeout(TlsConnector::from(std::sync::Arc::new(config)).connect(name, tcp)).await;
    if let Ok(mut stream) = connected {
        let read = with_timeout(stream.read(&mut [0; 8])).await;
        assert!(!matches!(read, Ok(1..)), "{read:?}");
    }
}

/// Starts a server that responds to every connection with `bytes` and then closes it.
async fn start_stub_server(bytes: &'static [u8]) -> String {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = listener.accept().await {
            let mut hello = [0; 4096];
            let _ = connection.read(&mut hello).await;
            let _ = connection.write_all(bytes).await;
        }
    });
    address
}

#[tokio::test]
async fn non_cluster_endpoints_have_specific_errors() {
    let ca = ca("clusterone");
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Admin, "root")));
    let joining_client = TlsClient::pinned(ca.digest()).unwrap();
    let short_timeout =
        ChannelOptions { connect_timeout: Duration::from_millis(300), ..ChannelOptions::default() };
    let defaults = ChannelOptions::default();

    for client in [&client, &joining_client] {
        let http = start_stub_server(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        let error = with_timeout(connect(&http, client, &defaults)).await.unwrap_err();
        assert!(matches!(error, ConnectError::NotTls { .. }), "{error:?}");

        let closing_server = start_stub_server(b"").await;
        let error = with_timeout(connect(&closing_server, client, &defaults)).await.unwrap_err();
        assert!(matches!(error, ConnectError::Closed { .. }), "{error:?}");

        // The kernel accepts the connection into the backlog, but the server never responds.
        let (listener, unresponsive) = listen().await;
        let error = with_timeout(connect(&unresponsive, client, &short_timeout)).await.unwrap_err();
        assert!(matches!(error, ConnectError::Timeout { .. }), "{error:?}");
        drop(listener);

        let error = with_timeout(connect(&unresponsive, client, &defaults)).await.unwrap_err();
        assert!(matches!(error, ConnectError::Unreachable { .. }), "{error:?}");
        assert!(error.is_retryable());

        for address in ["", "127.0.0.1", "127.0.0.1:0", "127.0.0.1:70000", "a b:7100", "x:y"] {
            let error = with_timeout(connect(address, client, &defaults)).await.unwrap_err();
            assert!(matches!(error, ConnectError::BadAddress { .. }), "{address:?}: {error:?}");
        }
    }
}

#[tokio::test]
async fn shutdown_refuses_new_connections_and_awaits_handshakes() {
    let ca = ca("clusterone");
    let (listener, address) = listen().await;
    let (shutdown_tx, shutdown_rx) = tokio::sync::oneshot::channel::<()>();
    let shutdown = async {
        let _ = shutdown_rx.await;
    };
    let server = TlsServer::new(&tls(member(&ca, Role::Manager, "m1")), AlpnProtocol::Grpc);
    let mut incoming = serve_tls_until(listener, server, shutdown);
    // The idle client connects first. When the server has completed the handshake of the dialing client, it must
    // therefore have accepted the idle client too.
    let client = TlsClient::for_any_manager(&tls(member(&ca, Role::Admin, "root")));
    let mut idle_client = TcpStream::connect(&address).await.unwrap();
    let target = address.clone();
    let dial_task = tokio::spawn(async move { client.dial(&target, HANG_TIMEOUT).await.is_ok() });
    let first = with_timeout(incoming.next()).await.unwrap().unwrap();
    assert!(first.info().peer.is_some());
    dial_task.abort();
    shutdown_tx.send(()).unwrap();
    with_timeout(async {
        while TcpStream::connect(&address).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    let next = tokio::time::timeout(Duration::from_millis(100), incoming.next()).await;
    assert!(next.is_err(), "the stream must stay open during a handshake");
    idle_client.shutdown().await.unwrap();
    drop(idle_client);
    assert!(with_timeout(incoming.next()).await.is_none(), "the stream must end");
}
