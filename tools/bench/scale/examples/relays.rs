//! Measures the CPU time that the mesh needs to relay connections to published ports, and compares it with HAProxy
//! (skipped if not installed). The meshes of two workers use real TLS and run in separate processes. Clients and
//! servers are threads of this process. All use the loopback device of a temporary network namespace.
//!
//! The *small* workload sends requests of 128 bytes with responses of 1 KiB over 8 connections, and is reported in
//! microseconds per request. The *bulk* workload uses two connections and is reported in ms per GiB. The ratio compares
//! total CPU time, including clients and servers, with that of the workload's last row.
//!
//! Run as root: `cargo run --release -p cluster-scale --example relays [-- RUNS [TEXT]]`. `TEXT` selects only the rows
//! whose title contains it, which is useful with `strace -c -f` or `perf`.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cluster_identity::{ClusterCa, Identity, Role, Subject, TlsIdentity, now_unix};
use cluster_network::mesh::{ClientAddressMode, IdentityTls, PortProtocol, runtime_threads};
use cluster_network::{Backend, Endpoints, Mesh, MeshConfig, PublishedPort};
use nix::sched::{CloneFlags, unshare};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use tokio::runtime::Builder;

const DEFAULT_RUNS: usize = 5;
/// The first argument of a child process that runs a worker's mesh.
const MESH_SUBCOMMAND: &str = "mesh";
/// Names and addresses of the two workers. Clients connect to the first.
const WORKERS: [(&str, Ipv4Addr); 2] =
    [("asked", Ipv4Addr::new(127, 0, 1, 1)), ("other", Ipv4Addr::new(127, 0, 1, 2))];
const MESH_PORT: u16 = 7000;
const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 9000);
/// Published ports, one for the task on each worker.
const PORTS: [u16; 2] = [9001, 9002];
const PROXY_PORT: u16 = 9003;

const REQUEST_BYTES: usize = 128;
const CHUNK_BYTES: usize = 256 << 10;
const WARM_UP: Duration = Duration::from_millis(200);
const MEASUREMENT_WINDOW: Duration = Duration::from_millis(1000);
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The response size, the number of concurrent clients, and the number of bytes that count as one unit of work.
#[derive(Clone, Copy)]
struct TrafficProfile {
    response_bytes: u64,
    clients: usize,
    unit_bytes: u64,
}

const SMALL: TrafficProfile =
    TrafficProfile { response_bytes: 1 << 10, clients: 8, unit_bytes: 1 << 10 };
const BULK: TrafficProfile =
    TrafficProfile { response_bytes: 1 << 40, clients: 2, unit_bytes: 1 << 30 };

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [] => compare(DEFAULT_RUNS, ""),
        [first, dir, index] if first == MESH_SUBCOMMAND => run_mesh(Path::new(dir), index.parse()?),
        [runs, filter @ ..] if filter.len() < 2 => {
            let runs = runs.parse().context("RUNS: not a number")?;
            compare(runs, filter.first().map_or("", String::as_str))
        }
        _ => bail!("usage: relays [RUNS [TEXT]]"),
    }
}

/// Runs a worker's mesh until stdin is closed.
#[expect(clippy::print_stdout, reason = "reports readiness to the parent process")]
fn run_mesh(dir: &Path, index: usize) -> Result<()> {
    let runtime =
        Builder::new_multi_thread().worker_threads(runtime_threads()).enable_all().build()?;
    let (name, ip) = *WORKERS.get(index).context("no such worker")?;
    let identity = TlsIdentity::new(Identity::load(&dir.join(name))?)?;
    let _mesh = runtime.block_on(async {
        let mut config = MeshConfig::new(name, (ip, MESH_PORT).into());
        config.publish_addr = ip.into();
        let mesh = Mesh::start(config, Arc::new(IdentityTls::new(&identity))).await?;
        mesh.register_container(name, SERVER.0);
        mesh.apply(Arc::new(endpoints())).await;
        anyhow::Ok(mesh)
    })?;
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

fn endpoints() -> Endpoints {
    let port = |(published, (name, ip)): (u16, (&str, Ipv4Addr))| PublishedPort {
        published,
        protocol: PortProtocol::Tcp,
        source: ClientAddressMode::Node,
        service_id: name.to_owned(),
        service_name: name.to_owned(),
        backends: vec![Backend {
            task_id: name.to_owned(),
            node_id: name.to_owned(),
            node_mesh_addr: (ip, MESH_PORT).into(),
            target_port: SERVER.1,
        }],
    };
    let ports = PORTS.into_iter().zip(WORKERS).map(port).collect();
    Endpoints { version: 1, ports, ..Endpoints::default() }
}

/// A child process that relays connections. It is killed on drop.
struct RelayProcess(Child);

impl Drop for RelayProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A path to the server, with the processes that relay its traffic.
struct RelayPath<'a> {
    name: &'static str,
    to: SocketAddr,
    relays: Vec<&'a RelayProcess>,
}

#[expect(clippy::print_stdout, reason = "the results are this program's output")]
fn compare(runs: usize, filter: &str) -> Result<()> {
    ensure!(runs > 0, "RUNS: must be at least 1");
    unshare(CloneFlags::CLONE_NEWNET).context("creating a network namespace; are you root?")?;
    // Use the MTU of a physical link.
    let up = Command::new("ip").args(["link", "set", "lo", "up", "mtu", "1500"]).status();
    let up = up.context("running ip")?;
    ensure!(up.success(), "the loopback device cannot be used");
    let dir = tempfile::tempdir()?;
    create_identities(dir.path())?;
    let entry_worker = spawn_worker(dir.path(), 0)?;
    let other_worker = spawn_worker(dir.path(), 1)?;
    let proxy = spawn_haproxy(dir.path())?;
    serve()?;
    let [local_task, remote_task] = PORTS.map(|port| SocketAddr::from((WORKERS[0].1, port)));
    let mut paths = vec![
        RelayPath { name: "task on the asked node", to: local_task, relays: vec![&entry_worker] },
        RelayPath {
            name: "task on another node",
            to: remote_task,
            relays: vec![&entry_worker, &other_worker],
        },
    ];
    if let Some(proxy) = &proxy {
        let to = (Ipv4Addr::LOCALHOST, PROXY_PORT).into();
        paths.push(RelayPath { name: "HAProxy", to, relays: vec![proxy] });
    }
    println!("{:34}{:>14}{:>14}{:>10}", "", "relays", "with ends", "ratio");
    for (profile, title, unit) in [(SMALL, "small", 1e6), (BULK, "bulk", 1e3)] {
        let titled = paths.iter().map(|path| (format!("{title}, {}", path.name), path));
        let chosen: Vec<_> = titled.filter(|(title, _)| title.contains(filter)).collect();
        let mut cpu_times = vec![Vec::new(); chosen.len()];
        for _ in 0..runs {
            for ((title, path), cpu_times) in chosen.iter().zip(&mut cpu_times) {
                cpu_times.push(measure(path, profile).with_context(|| title.clone())?);
            }
        }
        let baseline = cpu_times.last().cloned().unwrap_or_default();
        for ((title, _), cpu_times) in chosen.iter().zip(&cpu_times) {
            let relays = median(cpu_times.iter().map(|(relays, _)| relays * unit));
            let total = median(cpu_times.iter().map(|(_, total)| total * unit));
            let ratio = median(
                cpu_times.iter().zip(&baseline).map(|(sample, baseline)| sample.1 / baseline.1),
            );
            println!("{title:34}{relays:>14.1}{total:>14.1}{ratio:>10.2}");
        }
    }
    Ok(())
}

fn median(samples: impl Iterator<Item = f64>) -> f64 {
    let mut samples: Vec<f64> = samples.collect();
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

/// Stores the TLS identities of both workers in the directory that their processes load them from.
fn create_identities(dir: &Path) -> Result<()> {
    let ca = ClusterCa::create("relayscluster", now_unix())?;
    for (name, _) in WORKERS {
        let (node_id, cluster_id) = (name.to_owned(), ca.cluster_id().to_owned());
        let subject = Subject { role: Role::Worker, node_id, cluster_id };
        let identity = ca.issue(&subject, now_unix(), Duration::from_secs(3600))?;
        fs::create_dir(dir.join(name))?;
        identity.store(&dir.join(name))?;
    }
    Ok(())
}

fn spawn_worker(dir: &Path, index: usize) -> Result<RelayProcess> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(MESH_SUBCOMMAND).arg(dir).arg(index.to_string());
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut relay = RelayProcess(child);
    let mut line = String::new();
    let output = relay.0.stdout.take().context("no output")?;
    BufReader::new(output).read_line(&mut line)?;
    ensure!(!line.is_empty(), "a worker's mesh did not start");
    Ok(relay)
}

/// Starts HAProxy. Returns `None` if it is not installed.
fn spawn_haproxy(dir: &Path) -> Result<Option<RelayProcess>> {
    let config = dir.join("haproxy.cfg");
    let (ip, port) = SERVER;
    let text = format!(
        "defaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n timeout server 1m\n\
         listen port\n bind :{PROXY_PORT}\n server only {ip}:{port}\n"
    );
    fs::write(&config, text)?;
    let mut command = Command::new("haproxy");
    match command.arg("-db").arg("-f").arg(&config).stdin(Stdio::null()).spawn() {
        Ok(child) => {
            let (relay, start) = (RelayProcess(child), Instant::now());
            while TcpStream::connect((ip, PROXY_PORT)).is_err() {
                ensure!(start.elapsed() < IO_TIMEOUT, "HAProxy does not accept connections");
                thread::sleep(POLL_INTERVAL);
            }
            Ok(Some(relay))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("starting HAProxy"),
    }
}

/// Starts a server thread that runs until the process exits.
fn serve() -> Result<()> {
    let listener = TcpListener::bind(SERVER)?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // The thread exits when the client disconnects.
            thread::spawn(move || handle_client(client));
        }
    });
    Ok(())
}

fn handle_client(mut client: TcpStream) -> io::Result<()> {
    client.set_nodelay(true)?;
    let chunk = vec![0; CHUNK_BYTES];
    loop {
        let mut request = [0; REQUEST_BYTES];
        client.read_exact(&mut request)?;
        let mut remaining = request.iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        while remaining > 0 {
            let length = remaining.min(CHUNK_BYTES as u64);
            client.write_all(&chunk[..length as usize])?;
            remaining -= length;
        }
    }
}

/// The number of bytes received so far, and the flag that stops the clients.
#[derive(Default)]
struct TrafficCounter {
    bytes: AtomicU64,
    stop: AtomicBool,
}

/// Returns the CPU seconds per unit of work: first of the relays alone, then including clients and servers.
fn measure(path: &RelayPath, profile: TrafficProfile) -> Result<(f64, f64)> {
    let counter = Arc::new(TrafficCounter::default());
    let spawn_client = |_| {
        let (counter, to) = (counter.clone(), path.to);
        thread::spawn(move || run_client(connect(to)?, profile, &counter))
    };
    let clients: Vec<_> = (0..profile.clients).map(spawn_client).collect();
    thread::sleep(WARM_UP);
    let sample = || {
        let relays = path.relays.iter().map(|relay| cpu_seconds(relay.0.id()));
        let relays: f64 = relays.sum::<Result<_>>()?;
        let bytes = counter.bytes.load(Ordering::Relaxed);
        anyhow::Ok((bytes, relays, relays + cpu_seconds(std::process::id())?))
    };
    let before = sample()?;
    thread::sleep(MEASUREMENT_WINDOW);
    let after = sample()?;
    counter.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().map_err(|_| anyhow!("a client panicked"))??;
    }
    let units = (after.0 - before.0) as f64 / profile.unit_bytes as f64;
    ensure!(units > 0.0, "no data was received");
    Ok(((after.1 - before.1) / units, (after.2 - before.2) / units))
}

/// Returns the CPU time of a process in seconds.
fn cpu_seconds(pid: u32) -> Result<f64> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    Ok(Duration::from(clock.now()?).as_secs_f64())
}

fn connect(to: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, IO_TIMEOUT).context("connecting")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    Ok(stream)
}

/// Sends requests in a loop until the measurement stops.
fn run_client(
    mut stream: TcpStream,
    profile: TrafficProfile,
    counter: &TrafficCounter,
) -> Result<()> {
    let mut request = [0; REQUEST_BYTES];
    request[..8].copy_from_slice(&profile.response_bytes.to_be_bytes());
    let mut buffer = vec![0; CHUNK_BYTES];
    while !counter.stop.load(Ordering::Relaxed) {
        stream.write_all(&request).context("sending a request")?;
        let mut remaining = profile.response_bytes;
        while remaining > 0 {
            let read = stream.read(&mut buffer).context("reading a response")? as u64;
            ensure!(read > 0, "the connection was closed");
            remaining -= read;
            counter.bytes.fetch_add(read, Ordering::Relaxed);
            if counter.stop.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }
    Ok(())
}
