//! Probes that send requests continuously over a network path during disruptions, and record every failure.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cluster_tests::until;
use nix::sched::{CloneFlags, setns};

/// Delay between two requests of a probe.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// A connection that stalls for longer than this counts as failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A network path from a client to a server.
pub struct NetworkPath {
    pub name: String,
    /// The client's network namespace.
    pub netns: File,
    pub to: SocketAddr,
    /// The name of the service that must respond.
    pub server: String,
    /// The nodes that the path depends on.
    pub nodes: Vec<String>,
}

impl NetworkPath {
    /// Runs `action` on a new thread in the client's network namespace.
    fn spawn_in_netns<T: Send + 'static>(
        &self,
        action: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<Result<T, String>> {
        let netns = self.netns.try_clone();
        std::thread::spawn(move || {
            let netns = netns.map_err(|error| error.to_string())?;
            setns(netns, CloneFlags::CLONE_NEWNET).map_err(|error| error.to_string())?;
            Ok(action())
        })
    }

    pub fn try_once(&self) -> Result<(), String> {
        let (to, server) = (self.to, self.server.clone());
        let result = self.spawn_in_netns(move || HttpConnection::open(to)?.request(&server));
        let result = result.join().map_err(|_| "a thread failed".to_owned())?;
        result?.map_err(|error| format!("{}: {error}", self.name))
    }
}

struct HttpConnection(BufReader<TcpStream>);

impl HttpConnection {
    fn open(to: SocketAddr) -> Result<Self, String> {
        let open = || -> std::io::Result<TcpStream> {
            let stream = TcpStream::connect_timeout(&to, STALL_TIMEOUT)?;
            stream.set_read_timeout(Some(STALL_TIMEOUT))?;
            Ok(stream)
        };
        let opened = open().map_err(|error| format!("connecting: {error}"));
        Ok(Self(BufReader::new(opened?)))
    }

    /// Sends one request and checks the response. The connection stays open.
    fn request(&mut self, server: &str) -> Result<(), String> {
        let result = self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n");
        result.map_err(|error| format!("sending the request: {error}"))?;
        let body =
            self.read_response().map_err(|error| format!("waiting for the response: {error}"))?;
        let is_right = body.lines().any(|line| line.strip_prefix("service ") == Some(server));
        if is_right { Ok(()) } else { Err(format!("a wrong response: {body}")) }
    }

    fn read_response(&mut self) -> std::io::Result<String> {
        let mut length = 0;
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line)? == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            let line = line.trim_end().to_ascii_lowercase();
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().map_err(std::io::Error::other)?;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body)?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}

/// The combined results of all probes.
#[derive(Default)]
struct ProbeResults {
    failed: Vec<String>,
    responses: u64,
    /// The highest latency of a successful request.
    slowest: Duration,
}

struct ProbeHandle {
    nodes: Vec<String>,
    stop: Arc<AtomicBool>,
    /// The time at which the last successful request was sent.
    last_success: Arc<Mutex<Instant>>,
    thread: JoinHandle<Result<(), String>>,
}

/// All running probes, by name.
pub struct ProbeSet {
    started: Instant,
    probes: BTreeMap<String, ProbeHandle>,
    results: Arc<Mutex<ProbeResults>>,
}

impl Default for ProbeSet {
    fn default() -> Self {
        Self { started: Instant::now(), probes: BTreeMap::new(), results: Arc::default() }
    }
}

impl ProbeSet {
    /// Returns the time since the set was created.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Starts two probes on a path unless they already run: one with a persistent connection, and one with a new
    /// connection per request.
    pub fn start(&mut self, path: NetworkPath) {
        for (kind, is_persistent) in [("open", true), ("new", false)] {
            let name = format!("{}, {kind} connection", path.name);
            if self.probes.contains_key(&name) {
                continue;
            }
            let stop = Arc::new(AtomicBool::new(false));
            let last_success = Arc::new(Mutex::new(Instant::now()));
            let probe_loop = ProbeLoop {
                name: name.clone(),
                to: path.to,
                server: path.server.clone(),
                is_persistent,
                started: self.started,
                stop: stop.clone(),
                last_success: last_success.clone(),
                results: self.results.clone(),
            };
            let thread = path.spawn_in_netns(move || probe_loop.run());
            self.probes.insert(
                name,
                ProbeHandle { nodes: path.nodes.clone(), stop, last_success, thread },
            );
        }
    }

    /// Stops the probes that depend on a node.
    pub fn stop_using(&mut self, node: &str) {
        self.stop_matching(|probe| probe.nodes.iter().any(|needed| needed == node));
    }

    fn stop_matching(&mut self, should_stop: impl Fn(&ProbeHandle) -> bool) {
        let (stopping, others) = std::mem::take(&mut self.probes)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(_, probe)| should_stop(probe));
        self.probes = others;
        stopping.values().for_each(|probe| probe.stop.store(true, Ordering::Release));
        for probe in stopping.into_values() {
            probe.thread.join().expect("a thread").expect("the probe enters its namespace");
        }
    }

    /// Waits until every probe has received a response to a request that was sent after this call began.
    pub fn wait_for_progress(&self) {
        let now = Instant::now();
        until("all paths work", STALL_TIMEOUT * 2, || {
            let is_stalled =
                |probe: &ProbeHandle| *probe.last_success.lock().expect("not poisoned") < now;
            let stalled = self.probes.iter().filter(|(_, probe)| is_stalled(probe));
            let stalled: Vec<&String> = stalled.map(|(name, _)| name).collect();
            if stalled.is_empty() { Ok(()) } else { Err(format!("{stalled:?}")) }
        });
    }

    /// Stops all probes, and asserts that no request has failed.
    pub fn finish(&mut self) {
        self.stop_matching(|_| true);
        let results = self.results.lock().expect("no probe panicked");
        println!("{} responses, the slowest after {:?}", results.responses, results.slowest);
        assert!(results.failed.is_empty(), "{:#?}", results.failed);
    }
}

impl Drop for ProbeSet {
    fn drop(&mut self) {
        self.probes.values().for_each(|probe| probe.stop.store(true, Ordering::Release));
    }
}

/// The state of one probe's thread.
struct ProbeLoop {
    name: String,
    to: SocketAddr,
    server: String,
    is_persistent: bool,
    started: Instant,
    stop: Arc<AtomicBool>,
    last_success: Arc<Mutex<Instant>>,
    results: Arc<Mutex<ProbeResults>>,
}

impl ProbeLoop {
    fn run(self) {
        let mut idle = None;
        while !self.stop.load(Ordering::Acquire) {
            let sent_at = Instant::now();
            let result = self.request(&mut idle);
            let took = sent_at.elapsed();
            let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
            match result {
                Ok(()) => {
                    results.responses += 1;
                    results.slowest = results.slowest.max(took);
                    *self.last_success.lock().unwrap_or_else(PoisonError::into_inner) = sent_at;
                }
                Err(error) => {
                    let (name, at) = (&self.name, self.started.elapsed());
                    let failure = format!("{at:?}: {name}, after {took:?}: {error}");
                    println!("{failure}");
                    results.failed.push(failure);
                }
            }
            if took > Duration::from_secs(4) {
                println!("{:?}: {} stalled for {took:?}", self.started.elapsed(), self.name);
            }
            drop(results);
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }

    fn request(&self, idle: &mut Option<HttpConnection>) -> Result<(), String> {
        let mut connection = match idle.take() {
            Some(connection) => connection,
            None => HttpConnection::open(self.to)?,
        };
        connection.request(&self.server)?;
        if self.is_persistent {
            *idle = Some(connection);
        }
        Ok(())
    }
}
