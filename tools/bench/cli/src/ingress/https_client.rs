//! An HTTPS client for the cases that h2load does not cover: sending requests at a fixed rate, keeping connections
//! idle, and inspecting the server's certificate.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::site::BenchSite;
use super::{ProxyEndpoint, SMALL_RESPONSE_PATH};

const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of connections that share the fixed-rate requests.
const CONNECTIONS: u32 = 16;

pub(super) struct HttpsClient {
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
    request: String,
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
pub(super) fn tls_config(ca: &Path) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca)?)?;
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions()?;
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    // A resumed session would report the certificate of its first handshake.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(config))
}

impl HttpsClient {
    /// Opens a connection. The caller must be in the network namespace of the lab's client.
    pub fn connect(tls: &Arc<ClientConfig>, host: &str, address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.set_nodelay(true)?;
        let tls = ClientConnection::new(tls.clone(), ServerName::try_from(host.to_owned())?)?;
        let request = format!("GET {SMALL_RESPONSE_PATH} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        Ok(Self { stream: BufReader::new(StreamOwned::new(tls, socket)), request })
    }

    /// Sends one small request, and fails unless the status is 200.
    pub fn send_request(&mut self) -> Result<()> {
        self.stream.get_mut().write_all(self.request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head)? > 0, "closed after {head:?}");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
        Ok(self.stream.read_exact(&mut [0; 1024])?)
    }

    pub fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.stream.get_ref().conn.peer_certificates()?.first()
    }
}

/// Returns clients that have completed one request and stay connected.
pub(super) fn connect_idle_clients(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
) -> Result<Vec<HttpsClient>> {
    connect_clients(site, endpoint, site.size.idle_clients)
}

fn connect_clients(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
    count: usize,
) -> Result<Vec<HttpsClient>> {
    let (tls, host, address) = (site.tls.clone(), endpoint.host, endpoint.https);
    let open = move |_| {
        let mut client = HttpsClient::connect(&tls, host, address)?;
        client.send_request().map(|()| client)
    };
    site.cluster.lab.in_netns("client", move || (0..count).map(open).collect())?
}

/// Returns the p99 latency in seconds at `rate` requests per second. Latency is measured from each request's scheduled
/// time, so a stall counts against every request that it delays.
pub(super) fn p99_latency(site: &BenchSite, endpoint: &ProxyEndpoint, rate: f64) -> Result<f64> {
    let clients = connect_clients(site, endpoint, CONNECTIONS as usize)?;
    let (interval, window) = (Duration::from_secs_f64(1.0 / rate), site.size.window);
    // The delay gives all threads time to start.
    let start = Instant::now() + Duration::from_millis(20);
    let run_client = |mut client: HttpsClient, first: u32| -> Result<Vec<Duration>> {
        let offsets = (first..).step_by(CONNECTIONS as usize).map(|number| interval * number);
        let samples = offsets.take_while(|offset| *offset < window).map(|offset| {
            let due = start + offset;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            client.send_request().map(|()| due.elapsed())
        });
        samples.collect()
    };
    let mut latencies = Vec::new();
    thread::scope(|scope| -> Result<()> {
        let threads = clients.into_iter().zip(0..);
        let threads: Vec<_> =
            threads.map(|(client, first)| scope.spawn(move || run_client(client, first))).collect();
        for handle in threads {
            latencies.extend(handle.join().map_err(|_| anyhow!("a client thread panicked"))??);
        }
        Ok(())
    })?;
    latencies.sort();
    Ok(latencies.get(latencies.len() * 99 / 100).context("no request was sent")?.as_secs_f64())
}
