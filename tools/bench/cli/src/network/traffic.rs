//! A TCP server and its clients, which run in any network namespace, and the measurement of their throughput and CPU
//! cost.
//!
//! Each request contains the size of its response. Small requests get short responses, one after the other; a bulk
//! response is practically endless. There are enough clients to saturate both ends and the path between them.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};

use super::meter::CpuMeter;

/// The port on which servers listen.
pub(super) const PORT: u16 = 9000;
const REQUEST_BYTES: usize = 128;
const CHUNK_BYTES: usize = 256 << 10;
const WARM_UP: Duration = Duration::from_millis(200);
pub(super) const WINDOW: Duration = Duration::from_millis(1500);
/// Timeout for connecting, and for each read of a response.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// A network namespace.
pub(super) type NetNamespace = Arc<File>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrafficKind {
    Small,
    Bulk,
}

impl TrafficKind {
    fn response_bytes(self) -> u64 {
        match self {
            Self::Small => 1 << 10,
            Self::Bulk => 1 << 40,
        }
    }

    /// Returns the size of the unit in which results are counted: one response, or one GiB.
    fn unit_bytes(self) -> u64 {
        match self {
            Self::Small => self.response_bytes(),
            Self::Bulk => 1 << 30,
        }
    }

    fn clients(self) -> usize {
        match self {
            Self::Small => 8,
            Self::Bulk => 2,
        }
    }
}

/// Throughput in units (requests or GiB) per second, and CPU seconds per unit.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrafficRate {
    pub per_second: f64,
    pub cpu_per_unit: f64,
}

/// Runs `work` on a new thread in the network namespace `netns`.
pub(super) fn spawn_in<T: Send + 'static>(
    netns: &NetNamespace,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> JoinHandle<Result<T>> {
    let netns = netns.clone();
    thread::spawn(move || {
        setns(&*netns, CloneFlags::CLONE_NEWNET).context("entering a network namespace")?;
        work()
    })
}

pub(super) fn join_thread<T>(handle: JoinHandle<Result<T>>) -> Result<T> {
    handle.join().unwrap_or_else(|_| Err(anyhow!("a thread panicked")))
}

/// Starts a server in `netns` that runs until this process exits.
pub(super) fn serve(netns: &NetNamespace) -> Result<()> {
    let bind =
        || TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).context("binding the server socket");
    let listener = join_thread(spawn_in(netns, bind))?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // The thread exits when the client disconnects.
            thread::spawn(move || handle_connection(client));
        }
    });
    Ok(())
}

fn handle_connection(mut client: TcpStream) -> io::Result<()> {
    client.set_nodelay(true)?;
    let chunk = vec![0; CHUNK_BYTES];
    loop {
        let (mut size_field, mut padding) = ([0; 8], [0; REQUEST_BYTES - 8]);
        client.read_exact(&mut size_field)?;
        client.read_exact(&mut padding)?;
        let mut remaining = u64::from_be_bytes(size_field);
        while remaining > 0 {
            let length = remaining.min(CHUNK_BYTES as u64);
            client.write_all(&chunk[..length as usize])?;
            remaining -= length;
        }
    }
}

/// Sends one small request to check that the server is reachable.
pub(super) fn probe(from: &NetNamespace, to: SocketAddr) -> Result<()> {
    let progress = TrafficProgress::default();
    progress.should_stop.store(true, Ordering::Relaxed);
    join_thread(spawn_in(from, move || run_client(connect(to)?, TrafficKind::Small, &progress)))
}

/// The number of bytes received so far, and the flag that stops the clients.
#[derive(Default)]
struct TrafficProgress {
    bytes: AtomicU64,
    should_stop: AtomicBool,
}

pub(super) fn measure(
    meter: &CpuMeter,
    from: &NetNamespace,
    to: SocketAddr,
    kind: TrafficKind,
) -> Result<TrafficRate> {
    let progress = Arc::new(TrafficProgress::default());
    let spawn_client = |_| {
        let progress = progress.clone();
        spawn_in(from, move || run_client(connect(to)?, kind, &progress))
    };
    let clients: Vec<_> = (0..kind.clients()).map(spawn_client).collect();
    thread::sleep(WARM_UP);
    let snapshot = || (Instant::now(), progress.bytes.load(Ordering::Relaxed), meter.cpu_seconds());
    let (start_time, start_bytes, start_cpu) = snapshot();
    thread::sleep(WINDOW);
    let (end_time, end_bytes, end_cpu) = snapshot();
    progress.should_stop.store(true, Ordering::Relaxed);
    clients
        .into_iter()
        .try_for_each(join_thread)
        .with_context(|| format!("sending requests to {to}"))?;
    let units = (end_bytes - start_bytes) as f64 / kind.unit_bytes() as f64;
    ensure!(units > 0.0, "no data was received from {to}");
    Ok(TrafficRate {
        per_second: units / (end_time - start_time).as_secs_f64(),
        cpu_per_unit: (end_cpu - start_cpu) / units,
    })
}

fn connect(to: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, IO_TIMEOUT).context("connecting")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

/// Sends requests until the stop flag is set. At least one request is sent.
fn run_client(mut stream: TcpStream, kind: TrafficKind, progress: &TrafficProgress) -> Result<()> {
    let mut request = [0; REQUEST_BYTES];
    request[..8].copy_from_slice(&kind.response_bytes().to_be_bytes());
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        stream.write_all(&request).context("sending a request")?;
        let mut remaining = kind.response_bytes();
        while remaining > 0 {
            let count = stream.read(&mut buffer).context("reading a response")? as u64;
            ensure!(count > 0, "the server closed the connection");
            remaining -= count;
            progress.bytes.fetch_add(count, Ordering::Relaxed);
            if kind == TrafficKind::Bulk && progress.should_stop.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
        if progress.should_stop.load(Ordering::Relaxed) {
            return Ok(());
        }
    }
}
