//! The forwarder process: a TCP proxy from the host's loopback ports into the lab.
//!
//! *Flow.* `__forward NAMESPACE LISTEN=TARGET[,TARGET…]…` binds every LISTEN address on the host, prints the bound
//! addresses in order followed by `ready`, and serves until it is killed. For each connection it dials the targets from
//! the network namespace NAMESPACE, in round-robin order, until one accepts.
//!
//! *Guarantees.* The forwarder listens only on loopback, and the number of concurrent connections is bounded.

use std::fs::File;
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::SigSet;

use crate::child_setup::ChildSetup;
use crate::error::{LabError, Result};
use crate::netns;
use crate::process::ProcessHandle;

const MAX_CONNECTIONS: usize = 512;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(800);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
const STACK_BYTES: usize = 128 * 1024;

/// A listen address and the targets to which its connections are forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PortMapping {
    pub listen: SocketAddr,
    pub targets: Vec<SocketAddr>,
}

impl PortMapping {
    fn to_arg(&self) -> String {
        let targets: Vec<_> = self.targets.iter().map(SocketAddr::to_string).collect();
        format!("{}={}", self.listen, targets.join(","))
    }

    fn parse(text: &str) -> Option<Self> {
        let (listen, targets) = text.split_once('=')?;
        let targets =
            targets.split(',').map(|target| target.parse().ok()).collect::<Option<_>>()?;
        let mapping = Self { listen: listen.parse().ok()?, targets };
        mapping.listen.ip().is_loopback().then_some(mapping)
    }
}

/// Starts a forwarder by running `helper_binary`, normally `clusterctl`. Returns the process handle and the bound
/// addresses, in the order of `mappings`.
pub(crate) fn start(
    helper_binary: &Path,
    namespace: &str,
    cgroup: &Path,
    mappings: &[PortMapping],
) -> Result<(ProcessHandle, Vec<SocketAddr>)> {
    let mut command = Command::new(helper_binary);
    command
        .args(["lab", "__forward"])
        .arg(netns::path(namespace))
        .args(mappings.iter().map(PortMapping::to_arg))
        .env_clear()
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    ChildSetup::default().new_session().join_cgroup(cgroup)?.apply(&mut command);
    let program = helper_binary.display().to_string();
    let spawn_error = |source| LabError::Spawn { program: program.clone(), source };
    let child = command.spawn().map_err(spawn_error)?;
    let pid = child.id();
    // The forwarder closes its stdout once it is listening, so this read returns while the process keeps running.
    let mut output = String::new();
    if let Some(mut stdout) = child.stdout {
        io::Read::read_to_string(&mut stdout, &mut output).map_err(spawn_error)?;
    }
    let start_error = |reason: &str| LabError::StartFailed {
        node: "the port forwarder".to_owned(),
        reason: reason.to_owned(),
    };
    if let Some(reason) = output.lines().find_map(|line| line.strip_prefix("error ")) {
        return Err(start_error(reason));
    }
    let bound: Vec<SocketAddr> = output.lines().filter_map(|line| line.parse().ok()).collect();
    let process = i32::try_from(pid).ok().and_then(ProcessHandle::from_pid);
    match process {
        Some(process) if bound.len() == mappings.len() => Ok((process, bound)),
        _ => Err(start_error(output.trim())),
    }
}

/// Entry point of `__forward`. Returns an exit code only on failure.
pub fn forward_main(args: &[String]) -> i32 {
    match serve(args) {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stdout().lock(), "error {error}");
            1
        }
    }
}

fn serve(args: &[String]) -> io::Result<()> {
    let usage =
        || io::Error::new(io::ErrorKind::InvalidInput, "usage: __forward NAMESPACE LISTEN=TARGET…");
    let (namespace, mappings) = args.split_first().ok_or_else(usage)?;
    let mappings: Vec<PortMapping> = mappings
        .iter()
        .map(|text| PortMapping::parse(text).ok_or_else(usage))
        .collect::<io::Result<_>>()?;
    let namespace = Arc::new(File::open(namespace)?);
    let active = Arc::new(AtomicUsize::new(0));
    let mut accept_threads = Vec::new();
    let mut bound_lines = String::new();
    for mapping in mappings {
        let listener = TcpListener::bind(mapping.listen).map_err(|error| {
            io::Error::new(error.kind(), format!("listening on {}: {error}", mapping.listen))
        })?;
        bound_lines.push_str(&format!("{}\n", listener.local_addr()?));
        let (namespace, active) = (Arc::clone(&namespace), Arc::clone(&active));
        accept_threads.push(thread::spawn(move || {
            accept_loop(&listener, &mapping.targets, &namespace, &active)
        }));
    }
    io::stdout().lock().write_all(format!("{bound_lines}ready\n").as_bytes())?;
    let null = File::options().write(true).open("/dev/null")?;
    nix::unistd::dup2_stdout(&null)?;
    // Clear any inherited signal mask. The process has no terminal, and runs until SIGKILL or SIGTERM.
    SigSet::empty().thread_set_mask()?;
    for accept_thread in accept_threads {
        let _ = accept_thread.join();
    }
    Ok(())
}

/// Decrements the number of active connections when dropped.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

fn accept_loop(
    listener: &TcpListener,
    targets: &[SocketAddr],
    namespace: &Arc<File>,
    active: &Arc<AtomicUsize>,
) {
    let mut first_target = 0usize;
    for downstream in listener.incoming() {
        let Ok(downstream) = downstream else {
            thread::sleep(ACCEPT_RETRY_DELAY);
            continue;
        };
        let guard = ConnectionGuard(Arc::clone(active));
        if active.fetch_add(1, Ordering::AcqRel) >= MAX_CONNECTIONS {
            continue;
        }
        first_target = first_target.wrapping_add(1);
        let mut ordered_targets = targets.to_vec();
        ordered_targets.rotate_left(first_target % targets.len().max(1));
        let namespace = Arc::clone(namespace);
        // Errors are ignored: closing the connection is enough to notify the client.
        let _ = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let _ = proxy_connection(&downstream, &ordered_targets, &namespace);
            drop(guard);
        });
    }
}

fn proxy_connection(
    downstream: &TcpStream,
    targets: &[SocketAddr],
    namespace: &File,
) -> io::Result<()> {
    netns::move_thread_into(namespace)?;
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    for target in targets {
        match TcpStream::connect_timeout(target, CONNECT_TIMEOUT) {
            Ok(upstream) => return copy_bidirectional(downstream, &upstream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn copy_bidirectional(downstream: &TcpStream, upstream: &TcpStream) -> io::Result<()> {
    downstream.set_nodelay(true)?;
    upstream.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| copy_until_eof(downstream, upstream));
        copy_until_eof(upstream, downstream);
    });
    Ok(())
}

/// Copies data until `from` reaches EOF, then shuts down the write side of `to`.
fn copy_until_eof(mut from: &TcpStream, mut to: &TcpStream) {
    let copied = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
    if copied.is_err() {
        let _ = from.shutdown(Shutdown::Both);
        let _ = to.shutdown(Shutdown::Both);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_round_trips_through_its_argument() {
        let mapping = PortMapping {
            listen: "127.0.0.1:8080".parse().unwrap(),
            targets: vec!["10.77.0.21:80".parse().unwrap(), "10.77.0.22:80".parse().unwrap()],
        };
        assert_eq!(PortMapping::parse(&mapping.to_arg()), Some(mapping));
    }

    #[test]
    fn non_loopback_or_malformed_mapping_is_rejected() {
        assert_eq!(PortMapping::parse("0.0.0.0:8080=10.77.0.21:80"), None);
        assert_eq!(PortMapping::parse("127.0.0.1:8080="), None);
        assert_eq!(PortMapping::parse("nonsense"), None);
    }
}
