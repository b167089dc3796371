//! The port as its clients see it, over real TLS on loopback.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::date_ms;
use cluster_identity::scraping::digest;
use cluster_identity::{Ca, Identity, Role, Subject, TlsIdentity, now_unix, role_server_name};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::port::CONNECTIONS_MAX;
use crate::{Accepted, Access, Page, Pages, serve};

const TEXT: &str = "demo_up 1\n";
/// Only stops a test that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

struct Demo;

impl Pages for Demo {
    async fn page(&self, path: &str) -> Option<Page> {
        (path == "/metrics").then(|| Page::Metrics(TEXT.into()))
    }
}

fn ca() -> Ca {
    Ca::create("c1", now_unix()).unwrap()
}

fn worker(ca: &Ca) -> Identity {
    let subject = Subject { role: Role::Worker, node_id: "w1".into(), cluster_id: "c1".into() };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap()
}

fn accepted(token: &str, ends_at_ms: Option<u64>) -> Accepted {
    Accepted { sha256: digest(token.as_bytes()), ends_at_ms }
}

struct Node {
    address: SocketAddr,
    tls: TlsIdentity,
    access: watch::Sender<Access>,
    metrics_ca: Ca,
}

impl Node {
    /// Without a token. Also returns what holds its port.
    async fn behind_a_taken_port() -> (Self, TcpListener) {
        let holder = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (cluster_ca, metrics_ca) = (ca(), ca());
        let cross_certificates = metrics_ca.vouch_for(cluster_ca.cert_pem(), now_unix()).unwrap();
        let node = Self {
            address: holder.local_addr().unwrap(),
            tls: TlsIdentity::new(worker(&cluster_ca)).unwrap(),
            access: watch::Sender::new(Access { tokens: Vec::new(), cross_certificates }),
            metrics_ca,
        };
        tokio::spawn(serve(node.address, node.tls.clone(), node.access.subscribe(), Demo));
        (node, holder)
    }

    /// With the token `right`.
    async fn serving() -> Self {
        let (node, _) = Self::behind_a_taken_port().await;
        node.accept(vec![accepted("right", None)]);
        node.until_open(true).await;
        node
    }

    fn accept(&self, tokens: Vec<Accepted>) {
        self.access.send_modify(|access| access.tokens = tokens);
    }

    async fn until_open(&self, is_open: bool) {
        let waiting = async {
            while TcpStream::connect(self.address).await.is_ok() != is_open {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, waiting).await.expect("the port follows the tokens");
    }

    /// Head and body of the response, for a client that trusts the metrics CA alone.
    async fn send(&self, line: &str, headers: &str) -> io::Result<(String, Vec<u8>)> {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(self.metrics_ca.cert_pem().as_bytes());
        roots.add(root.unwrap()).unwrap();
        let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
        let name = role_server_name(Role::Worker, "c1").try_into().unwrap();
        let socket = TcpStream::connect(self.address).await?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        stream
            .write_all(format!("{line} HTTP/1.1\r\nHost: w1\r\n{headers}\r\n").as_bytes())
            .await?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all).await?;
        let end =
            all.windows(4).position(|four| four == b"\r\n\r\n").ok_or(io::ErrorKind::Other)?;
        Ok((String::from_utf8_lossy(&all[..end]).into_owned(), all[end + 4..].to_vec()))
    }

    async fn status(&self, line: &str, authorization: &str) -> u16 {
        let headers = format!("Authorization: {authorization}\r\n");
        self.send(line, &headers).await.unwrap().0[9..12].parse().unwrap()
    }
}

#[tokio::test]
async fn only_a_get_with_a_token_that_has_not_ended_is_served() {
    let node = Node::serving().await;
    let (ended, ending) = (Some(date_ms() - 1), Some(date_ms() + 3_600_000));
    node.accept(vec![accepted("right", None), accepted("old", ending), accepted("older", ended)]);
    let stored = format!("Bearer {}", digest(b"right"));
    for (line, authorization, status) in [
        ("GET /metrics", "Bearer right", 200),
        ("GET /metrics?a=b", "bearer old", 200),
        ("GET /metrics", "Bearer older", 401),
        ("GET /metrics", "Bearer ", 401),
        ("GET /metrics", "right", 401),
        ("GET /metrics", "Basic right", 401),
        ("GET /metrics", stored.as_str(), 401),
        ("GET /other", "Bearer wrong", 401),
        ("GET /other", "Bearer right", 404),
        ("POST /metrics", "Bearer right", 405),
    ] {
        assert_eq!(node.status(line, authorization).await, status, "{line}, {authorization}");
    }
    let (head, _) = node.send("GET /metrics", "").await.unwrap();
    assert!(head.contains(" 401 ") && head.contains("www-authenticate: Bearer"), "{head}");
    let long = format!("Authorization: Bearer right\r\nX-Long: {}\r\n", "x".repeat(100_000));
    // The refusal may be lost, because the rest of the request is never read.
    assert!(node.send("GET /metrics", &long).await.ok().is_none_or(|it| it.0.contains(" 431 ")));
}

#[tokio::test]
async fn gzip_is_for_those_who_take_it() {
    let node = Node::serving().await;
    for (codings, is_packed) in [("gzip", true), ("br, GZIP;q=0.5", true), ("gzip;q=0", false)] {
        let headers = format!("Authorization: Bearer right\r\nAccept-Encoding: {codings}\r\n");
        let (head, mut body) = node.send("GET /metrics", &headers).await.unwrap();
        assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
        assert_eq!(head.contains("content-encoding: gzip"), is_packed, "{codings}");
        if is_packed {
            let packed = std::mem::take(&mut body);
            flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut body).unwrap();
        }
        assert_eq!(body, TEXT.as_bytes());
    }
}

#[tokio::test]
async fn a_taken_port_is_waited_for_and_closed_with_the_last_token() {
    let (node, holder) = Node::behind_a_taken_port().await;
    node.accept(vec![accepted("right", None)]);
    // Tests have one thread: the first attempt is made now.
    tokio::task::yield_now().await;
    drop(holder);
    node.until_open(true).await;
    assert_eq!(node.status("GET /metrics", "Bearer right").await, 200);
    node.accept(Vec::new());
    node.until_open(false).await;
}

#[tokio::test]
async fn the_same_client_follows_one_new_ca_after_the_other() {
    let node = Node::serving().await;
    for _ in 0..3 {
        let next = ca();
        let both = format!("{}{}", next.cert_pem(), node.tls.identity().ca_pem);
        let crosses = node.metrics_ca.vouch_for(&both, now_unix()).unwrap();
        node.access.send_modify(|access| access.cross_certificates = crosses);
        assert_eq!(node.status("GET /metrics", "Bearer right").await, 200, "before its renewal");
        node.tls.replace(worker(&next)).unwrap();
        assert_eq!(node.status("GET /metrics", "Bearer right").await, 200, "after it");
    }
    node.tls.replace(worker(&ca())).unwrap();
    assert!(node.send("GET /metrics", "").await.is_err(), "a CA that nobody vouched for");
}

#[tokio::test]
async fn silent_connections_give_way() {
    let node = Node::serving().await;
    let mut silent = Vec::new();
    for _ in 0..CONNECTIONS_MAX + 10 {
        silent.push(TcpStream::connect(node.address).await.unwrap());
    }
    assert_eq!(node.status("GET /metrics", "Bearer right").await, 200);
    // It was closed before that request was served. The socket is non-blocking, so this does not wait for its timeout.
    let oldest = silent.remove(0).into_std().unwrap();
    assert_eq!(oldest.peek(&mut [0]).unwrap(), 0);
}
