//! An isolated host for a test: a thread with its own network and mount namespaces and its own runtime. The namespaces
//! are destroyed when the thread exits, regardless of the test's actions.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cluster_network::{Bridge, BridgeAttachment};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

/// A generous timeout whose only purpose is to stop a hung test.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `test` on a fresh isolated host with loopback up, and passes it a temporary directory.
pub fn on_test_host<F>(test: impl FnOnce(PathBuf) -> F + Send + 'static)
where
    F: Future<Output = ()>,
{
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let (none, flags) = (None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE);
        mount(none, "/", none, flags, none).unwrap();
        sh("ip link set lo up");
        // A new namespace inherits these from the host, where Docker or a worker may have turned them on.
        for setting in ["ip_forward", "conf/default/forwarding", "conf/lo/forwarding"] {
            std::fs::write(format!("/proc/sys/net/ipv4/{setting}"), "0").unwrap();
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(test(path));
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Runs `work` in the network namespace pinned to `netns`.
pub async fn run_in_netns<T: Send + 'static>(
    netns: &Path,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let netns = File::open(netns).unwrap();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
        let _ = sender.send(work());
    });
    receiver.await.expect("the thread in the namespace panicked")
}

/// Runs a command in the calling thread's namespaces and returns its output.
pub fn sh(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Listens in the container, and sends each client its own source address.
pub async fn serve_client_ip(attachment: &BridgeAttachment, port: u16) {
    let ip = attachment.ip;
    let listener = run_in_netns(&attachment.netns, move || TcpListener::bind((ip, port))).await;
    let listener = listener.unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let peer = client.peer_addr().unwrap().ip().to_string();
            let _ = client.write_all(peer.as_bytes());
        }
    });
}

/// Connects to a server of [`serve_client_ip`], and returns the source address that the server saw.
pub fn fetch_client_ip(ip: Ipv4Addr, port: u16) -> std::io::Result<IpAddr> {
    let timeout = Duration::from_millis(1500);
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((ip, port)), timeout)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.parse().unwrap())
}

/// Adds an external host at 192.0.`net`.2, with a route to the containers, and returns its namespace. The test host's
/// end of their veth pair is `wire<net>`, at 192.0.`net`.1.
pub async fn add_external_host(bridge: &Bridge, dir: &Path, net: u8) -> PathBuf {
    let netns = dir.join(format!("outside{net}"));
    let path = netns.display().to_string();
    let (host_end, external_end) = (format!("wire{net}"), format!("far{net}"));
    sh(&format!("touch {path} && unshare --net={path} true"));
    sh(&format!(
        "ip link add {host_end} type veth peer name {external_end} && ip addr add 192.0.{net}.1/24 dev {host_end} && \
         ip link set {host_end} up && nsenter --net={path} ip link set lo up"
    ));
    let netns_file = File::open(&netns).unwrap();
    let fd = netns_file.as_raw_fd();
    sh(&format!("ip link set {external_end} netns /proc/{}/fd/{fd}", std::process::id()));
    let subnet = bridge.config().subnet;
    sh(&format!(
        "nsenter --net={path} sh -c 'ip addr add 192.0.{net}.2/24 dev {external_end} && ip link set {external_end} up && \
         ip route add {subnet} via 192.0.{net}.1 && ip route add default via 192.0.{net}.1'"
    ));
    netns
}
