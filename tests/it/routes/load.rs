//! A load generator: 500 HTTPS requests per second, half of them POSTs. No request is retried, so every failure counts.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, CommandOutput, eventually};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::curl::CurlClient;
use crate::upgrades::StopOnDrop;

/// Number of HTTP/1.1 clients. curl sends additional requests over HTTP/2.
const HTTP1_CLIENTS: u32 = 20;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);
/// Number of requests after which a client opens a new connection.
const REQUESTS_PER_CONNECTION: u32 = 25;
/// Longer than the ingress holds a request while it waits for a task.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
const BODY_BYTES: usize = 2000;

type TlsConnection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

#[derive(Default)]
struct ClientStats {
    failures: Vec<String>,
    slowest: Duration,
}

struct LoadGenerator {
    host: &'static str,
    tls: Arc<ClientConfig>,
    started: Instant,
    stop: AtomicBool,
    sent: AtomicU32,
}

/// Runs `change` while all workers receive requests for `host`, and panics if a request fails.
pub fn assert_no_downtime(
    cluster: &Cluster,
    host: &'static str,
    description: &str,
    change: impl FnOnce(),
) {
    let curl_clients = CurlClient::new(cluster).per_worker();
    for curl_client in &curl_clients {
        curl_client.wait_for_status(200, &format!("https://{host}/"));
    }
    let (tls, started) = (tls_config(&curl_clients[0].ca), Instant::now());
    let load = Arc::new(LoadGenerator { host, tls, started, stop: false.into(), sent: 0.into() });
    let clients =
        (0..HTTP1_CLIENTS).zip(curl_clients.iter().cycle()).map(|(number, curl_client)| {
            let (load, worker) = (load.clone(), curl_client.worker);
            // A new thread inherits the network namespace of the thread that spawns it.
            let start = move || thread::spawn(move || load.run_http1_client(worker, number));
            cluster.lab().in_netns(ExecTarget::Client, start).expect("a client inside the lab")
        });
    let clients: Vec<_> = clients.collect();
    let (sent, took, mut failures) = thread::scope(|scope| {
        let stop = StopOnDrop(&load.stop);
        let curl = scope.spawn(|| load.run_http2_client(&curl_clients));
        load.wait_for_requests();
        change();
        load.wait_for_requests();
        drop(stop);
        let (sent, took) = (load.sent.load(Ordering::Acquire), started.elapsed());
        (sent, took, curl.join().expect("curl's thread ends"))
    });
    let mut slowest = Duration::ZERO;
    for client in clients {
        let stats = client.join().expect("the client ends");
        failures.extend(stats.failures);
        slowest = slowest.max(stats.slowest);
    }
    let (rate, failed) = (f64::from(sent) / took.as_secs_f64(), failures.len());
    println!(
        "{description}: {failed} of {sent} failed in {took:.1?}, {rate:.0}/s, slowest {slowest:.0?}"
    );
    assert!(failed == 0, "{description}: {:#?}", &failures[..failed.min(20)]);
}

fn tls_config(ca: &str) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).expect("the CA")).expect("a root");
    let config = ClientConfig::builder_with_provider(cluster_identity::crypto_provider());
    let config = config.with_safe_default_protocol_versions().expect("versions of TLS");
    Arc::new(config.with_root_certificates(roots).with_no_client_auth())
}

impl LoadGenerator {
    fn wait_for_requests(&self) {
        let target = self.sent.load(Ordering::Acquire) + 200;
        eventually("more requests complete", SHORT_TIMEOUT, || {
            self.sent.load(Ordering::Acquire) >= target
        });
    }

    fn run_http1_client(&self, worker: IpAddr, client: u32) -> ClientStats {
        let (mut stats, mut idle) = (ClientStats::default(), None);
        for number in 0.. {
            // A delayed client catches up, because real clients would have kept arriving in the meantime.
            let due = REQUEST_INTERVAL * number + REQUEST_INTERVAL * client / HTTP1_CLIENTS;
            thread::sleep(due.saturating_sub(self.started.elapsed()));
            if self.stop.load(Ordering::Acquire) {
                break;
            }
            let may_reuse = !(number + client).is_multiple_of(REQUESTS_PER_CONNECTION);
            let (sent_at, is_post) = (Instant::now(), number % 2 == 0);
            let conn = idle.take().filter(|conn| may_reuse && !is_closed(conn));
            let conn = conn.map_or_else(|| self.connect(worker), Ok);
            match conn.and_then(|conn| self.send_request(conn, is_post)) {
                Ok(conn) => idle = conn,
                Err(error) => {
                    let (method, at) =
                        (if is_post { "POST" } else { "GET" }, sent_at - self.started);
                    stats.failures.push(format!("{method} to {worker} after {at:?}: {error}"));
                }
            }
            stats.slowest = stats.slowest.max(sent_at.elapsed());
            self.sent.fetch_add(1, Ordering::AcqRel);
        }
        stats
    }

    fn connect(&self, worker: IpAddr) -> io::Result<TlsConnection> {
        let stream = TcpStream::connect_timeout(&(worker, 443).into(), IO_TIMEOUT)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(self.host).map_err(io::Error::other)?;
        let tls = ClientConnection::new(self.tls.clone(), name).map_err(io::Error::other)?;
        Ok(BufReader::new(StreamOwned::new(tls, stream)))
    }

    /// Sends one request and checks the response. Returns the connection unless the server closes it.
    fn send_request(
        &self,
        mut conn: TlsConnection,
        is_post: bool,
    ) -> io::Result<Option<TlsConnection>> {
        // GET requests are slow, so that tasks always have requests in flight.
        let (line, body, expected) = if is_post {
            ("POST /echo", "x".repeat(BODY_BYTES), format!("received {BODY_BYTES}"))
        } else {
            ("GET /slow?ms=20", String::new(), "answered".to_owned())
        };
        let length =
            if is_post { format!("Content-Length: {BODY_BYTES}\r\n") } else { String::new() };
        let request = format!("{line} HTTP/1.1\r\nHost: {}\r\n{length}\r\n{body}", self.host);
        conn.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if conn.read_line(&mut head)? == 0 {
                return Err(io::Error::other(format!("closed after {head:?}")));
            }
        }
        let head = head.to_lowercase();
        let length =
            head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        conn.read_exact(&mut body)?;
        let body = String::from_utf8_lossy(&body);
        if !head.starts_with("http/1.1 200") || !body.contains(&expected) {
            return Err(io::Error::other(format!("{head}{body}")));
        }
        Ok((!head.contains("connection: close")).then_some(conn))
    }

    /// Sends POSTs with curl over a series of HTTP/2 connections. Returns the failures.
    fn run_http2_client(&self, curl_clients: &[CurlClient]) -> Vec<String> {
        let url = format!("https://{}/echo?[1-20]", self.host);
        let report = "%{stderr}%{http_version} %{http_code}\n";
        let mut failures = Vec::new();
        for curl_client in
            curl_clients.iter().cycle().take_while(|_| !self.stop.load(Ordering::Acquire))
        {
            let mut curl = curl_client.curl(&["--rate", "25/s", "--data", "x", "-w", report, &url]);
            let output = CommandOutput::from(curl.output().expect("curl runs"));
            let at = self.started.elapsed();
            let failed = output.stderr.lines().filter(|line| *line != "2 200");
            failures.extend(
                failed.map(|line| format!("HTTP/2 to {} by {at:?}: {line}", curl_client.worker)),
            );
            self.sent.fetch_add(20, Ordering::AcqRel);
        }
        failures
    }
}

/// Returns whether the server has closed an idle connection. Real clients also check this before they reuse a
/// connection.
fn is_closed(conn: &TlsConnection) -> bool {
    use nix::sys::socket::{MsgFlags, recv};
    let socket = std::os::fd::AsRawFd::as_raw_fd(&conn.get_ref().sock);
    let peeked = recv(socket, &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT);
    peeked != Err(nix::errno::Errno::EAGAIN)
}
