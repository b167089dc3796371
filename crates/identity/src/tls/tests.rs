//! Tests with real TLS handshakes and a real gRPC layer on loopback. Only the service is a stub, which responds with
//! the identity of its peer.

mod bad_peers;
mod grpc;
mod mesh;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tonic::body::Body;
use tonic::transport::{Channel, Server};
use tower::ServiceExt;

use crate::tls::server::serve_with_handshake_limit;
use crate::{AlpnProtocol, Identity, PeerInfo, TlsIdentity, TlsServer};

/// This timeout only stops a hung test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future).await.expect("the test timed out")
}

fn tls(identity: Identity) -> TlsIdentity {
    TlsIdentity::new(identity).unwrap()
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// A gRPC server that stops when dropped.
struct TestServer {
    address: String,
    task: JoinHandle<()>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn start_server(identity: &TlsIdentity) -> TestServer {
    start_bounded_server(identity, 64).await
}

async fn start_bounded_server(identity: &TlsIdentity, max_handshakes: usize) -> TestServer {
    let (listener, address) = listen().await;
    let server = TlsServer::new(identity, AlpnProtocol::Grpc);
    let incoming =
        serve_with_handshake_limit(listener.into(), server, max_handshakes, std::future::pending());
    let service = tower::service_fn(|request: http::Request<Body>| async move {
        let peer_info = request.extensions().get::<PeerInfo>().unwrap();
        let caller = match &peer_info.peer {
            Some(peer) => {
                format!("{} {} {} {}", peer.role, peer.node_id, peer.cluster_id, peer.not_after)
            }
            None => "anonymous".into(),
        };
        let response = http::Response::builder()
            .header("who", caller)
            .header("addr", peer_info.addr.to_string())
            .body(Body::empty())
            .unwrap();
        Ok::<_, !>(response)
    });
    let task = tokio::spawn(async move {
        Server::builder().serve_with_incoming(service, incoming).await.unwrap();
    });
    TestServer { address, task }
}

/// Returns the client's identity as the server behind `channel` sees it.
async fn whoami(channel: &Channel) -> Result<String, tonic::transport::Error> {
    let request = http::Request::builder().uri("/any").body(Body::empty()).unwrap();
    let response = with_timeout(channel.clone().oneshot(request)).await?;
    let header = |name| response.headers()[name].to_str().unwrap().to_owned();
    assert!(header("addr").parse::<SocketAddr>().unwrap().ip().is_loopback());
    Ok(header("who"))
}
