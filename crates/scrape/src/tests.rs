//! Tests of the metrics port from a client's perspective, over real TLS on loopback.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix_time_ms;
use cluster_identity::metrics_auth::digest;
use cluster_identity::{
    ClusterCa, Identity, Role, Subject, TlsIdentity, now_unix, role_server_name,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::port::MAX_CONNECTIONS;
use crate::{AcceptedToken, MetricsAccess, PageProvider, ScrapePage, serve};

const METRICS_TEXT: &str = "demo_up 1\n";
/// Timeout that only serves to fail a hanging test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

struct DemoPages;

impl PageProvider for DemoPages {
    async fn page(&self, path: &str) -> Option<ScrapePage> {
        (path == "/metrics").then(|| ScrapePage::Metrics(METRICS_TEXT.into()))
    }
}

fn new_ca() -> ClusterCa {
    ClusterCa::create("c1", now_unix()).unwrap()
}

fn worker_identity(ca: &ClusterCa) -> Identity {
    let subject = Subject { role: Role::Worker, node_id: "w1".into(), cluster_id: "c1".into() };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap()
}

fn accepted_token(token: &str, ends_at_ms: Option<u64>) -> AcceptedToken {
    AcceptedToken { sha256: digest(token.as_bytes()), ends_at_ms }
}

struct TestNode {
    address: SocketAddr,
    tls: TlsIdentity,
    access: watch::Sender<MetricsAccess>,
    metrics_ca: ClusterCa,
}

impl TestNode {
    /// Starts a node without tokens whose port is in use. Also returns the listener that occupies the port.
    async fn start_with_port_in_use() -> (Self, TcpListener) {
        let blocker = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (cluster_ca, metrics_ca) = (new_ca(), new_ca());
        let cross_certificates =
            metrics_ca.cross_sign_all(cluster_ca.cert_pem(), now_unix()).unwrap();
        let node = Self {
            address: blocker.local_addr().unwrap(),
            tls: TlsIdentity::new(worker_identity(&cluster_ca)).unwrap(),
            access: watch::Sender::new(MetricsAccess { tokens: Vec::new(), cross_certificates }),
            metrics_ca,
        };
        tokio::spawn(serve(node.address, node.tls.clone(), node.access.subscribe(), DemoPages));
        (node, blocker)
    }

    /// Starts a node that accepts the token `right`, and waits until its port is open.
    async fn start() -> Self {
        let (node, _) = Self::start_with_port_in_use().await;
        node.set_tokens(vec![accepted_token("right", None)]);
        node.wait_for_port_state(true).await;
        node
    }

    fn set_tokens(&self, tokens: Vec<AcceptedToken>) {
        self.access.send_modify(|access| access.tokens = tokens);
    }

    async fn wait_for_port_state(&self, is_open: bool) {
        let poll_port = async {
            while TcpStream::connect(self.address).await.is_ok() != is_open {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, poll_port)
            .await
            .expect("timed out waiting for the port");
    }

    /// Sends a request from a client that trusts only the metrics CA. Returns the response head and body.
    async fn send(&self, request_line: &str, headers: &str) -> io::Result<(String, Vec<u8>)> {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(self.metrics_ca.cert_pem().as_bytes());
        roots.add(root.unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(cluster_identity::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = role_server_name(Role::Worker, "c1").try_into().unwrap();
        let socket = TcpStream::connect(self.address).await?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        stream
            .write_all(format!("{request_line} HTTP/1.1\r\nHost: w1\r\n{headers}\r\n").as_bytes())
            .await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        let head_end = response
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
            .ok_or(io::ErrorKind::Other)?;
        Ok((
            String::from_utf8_lossy(&response[..head_end]).into_owned(),
            response[head_end + 4..].to_vec(),
        ))
    }

    async fn status(&self, request_line: &str, authorization: &str) -> u16 {
        let headers = format!("Authorization: {authorization}\r\n");
        self.send(request_line, &headers).await.unwrap().0[9..12].parse().unwrap()
    }
}

#[tokio::test]
async fn only_get_with_unexpired_token_is_served() {
    let node = TestNode::start().await;
    let (expired, unexpired) = (Some(unix_time_ms() - 1), Some(unix_time_ms() + 3_600_000));
    node.set_tokens(vec![
        accepted_token("right", None),
        accepted_token("old", unexpired),
        accepted_token("older", expired),
    ]);
    let digest_as_token = format!("Bearer {}", digest(b"right"));
    for (request_line, authorization, status) in [
        ("GET /metrics", "Bearer right", 200),
        ("GET /metrics?a=b", "bearer old", 200),
        ("GET /metrics", "Bearer older", 401),
        ("GET /metrics", "Bearer ", 401),
        ("GET /metrics", "right", 401),
        ("GET /metrics", "Basic right", 401),
        ("GET /metrics", digest_as_token.as_str(), 401),
        ("GET /other", "Bearer wrong", 401),
        ("GET /other", "Bearer right", 404),
        ("POST /metrics", "Bearer right", 405),
    ] {
        assert_eq!(
            node.status(request_line, authorization).await,
            status,
            "{request_line}, {authorization}"
        );
    }
    let (head, _) = node.send("GET /metrics", "").await.unwrap();
    assert!(head.contains(" 401 ") && head.contains("www-authenticate: Bearer"), "{head}");
    let oversized_headers =
        format!("Authorization: Bearer right\r\nX-Long: {}\r\n", "x".repeat(100_000));
    // The error response may be lost, because the server never reads the rest of the request.
    assert!(
        node.send("GET /metrics", &oversized_headers)
            .await
            .ok()
            .is_none_or(|response| response.0.contains(" 431 "))
    );
}

#[tokio::test]
async fn gzip_is_used_only_when_accepted() {
    let node = TestNode::start().await;
    for (codings, is_compressed) in [("gzip", true), ("br, GZIP;q=0.5", true), ("gzip;q=0", false)]
    {
        let headers = format!("Authorization: Bearer right\r\nAccept-Encoding: {codings}\r\n");
        let (head, mut body) = node.send("GET /metrics", &headers).await.unwrap();
        assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
        assert_eq!(head.contains("content-encoding: gzip"), is_compressed, "{codings}");
        if is_compressed {
            let compressed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut body).unwrap();
        }
        assert_eq!(body, METRICS_TEXT.as_bytes());
    }
}

#[tokio::test]
async fn bind_is_retried_and_port_closes_without_tokens() {
    let (node, blocker) = TestNode::start_with_port_in_use().await;
    node.set_tokens(vec![accepted_token("right", None)]);
    // The test runtime is single-threaded, so yielding runs the first bind attempt.
    tokio::task::yield_now().await;
    drop(blocker);
    node.wait_for_port_state(true).await;
    assert_eq!(node.status("GET /metrics", "Bearer right").await, 200);
    node.set_tokens(Vec::new());
    node.wait_for_port_state(false).await;
}

#[tokio::test]
async fn client_trust_survives_repeated_ca_rotations() {
    let node = TestNode::start().await;
    for _ in 0..3 {
        let next_ca = new_ca();
        let new_and_old_ca = format!("{}{}", next_ca.cert_pem(), node.tls.identity().ca_pem);
        let cross_signed = node.metrics_ca.cross_sign_all(&new_and_old_ca, now_unix()).unwrap();
        node.access.send_modify(|access| access.cross_certificates = cross_signed);
        assert_eq!(node.status("GET /metrics", "Bearer right").await, 200, "before the renewal");
        node.tls.replace(worker_identity(&next_ca)).unwrap();
        assert_eq!(node.status("GET /metrics", "Bearer right").await, 200, "after the renewal");
    }
    node.tls.replace(worker_identity(&new_ca())).unwrap();
    assert!(
        node.send("GET /metrics", "").await.is_err(),
        "a CA without a cross-certificate must fail"
    );
}

#[tokio::test]
async fn oldest_unauthenticated_connection_is_evicted() {
    let node = TestNode::start().await;
    let mut idle_connections = Vec::new();
    for _ in 0..MAX_CONNECTIONS + 10 {
        idle_connections.push(TcpStream::connect(node.address).await.unwrap());
    }
    assert_eq!(node.status("GET /metrics", "Bearer right").await, 200);
    // The server closed the oldest connection before it served the request above. The socket is non-blocking, so `peek`
    // sees the end of the stream only after an eviction, and cannot wait for the server's read timeout.
    let oldest = idle_connections.remove(0).into_std().unwrap();
    assert_eq!(oldest.peek(&mut [0]).unwrap(), 0);
}
