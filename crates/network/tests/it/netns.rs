//! A machine of its own for a test: network and mount namespace of one thread,
//! with a runtime inside. Both end with the thread, whatever the test did.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cluster_network::{Attachment, Bridge};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};

/// Only stops a test that hangs.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `test` on a fresh machine with loopback up; `dir` is a folder of its own.
pub fn machine<F>(test: impl FnOnce(PathBuf) -> F + Send + 'static)
where
    F: Future<Output = ()>,
{
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let done = std::thread::spawn(move || {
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
    if let Err(panic) = done.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Runs `work` in the network namespace pinned to `netns`.
pub async fn inside<T: Send + 'static>(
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
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Listens in the container and answers each client with the client's address.
pub async fn answer(attachment: &Attachment, port: u16) {
    let ip = attachment.ip;
    let listener = inside(&attachment.netns, move || TcpListener::bind((ip, port))).await;
    let listener = listener.unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let peer = client.peer_addr().unwrap().ip().to_string();
            let _ = client.write_all(peer.as_bytes());
        }
    });
}

pub fn ask(ip: Ipv4Addr, port: u16) -> std::io::Result<IpAddr> {
    let patience = Duration::from_millis(1500);
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((ip, port)), patience)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.parse().unwrap())
}

/// Another machine at 192.0.`net`.2 on a cable, with a route to the containers. This one is .1 there.
pub async fn outside(bridge: &Bridge, dir: &Path, net: u8) -> PathBuf {
    let netns = dir.join(format!("outside{net}"));
    let path = netns.display().to_string();
    let (wire, far) = (format!("wire{net}"), format!("far{net}"));
    sh(&format!("touch {path} && unshare --net={path} true"));
    sh(&format!(
        "ip link add {wire} type veth peer name {far} && ip addr add 192.0.{net}.1/24 dev {wire} && \
         ip link set {wire} up && nsenter --net={path} ip link set lo up"
    ));
    let there = File::open(&netns).unwrap();
    let number = there.as_raw_fd();
    sh(&format!("ip link set {far} netns /proc/{}/fd/{number}", std::process::id()));
    let subnet = bridge.config().subnet;
    sh(&format!(
        "nsenter --net={path} sh -c 'ip addr add 192.0.{net}.2/24 dev {far} && ip link set {far} up && \
         ip route add {subnet} via 192.0.{net}.1 && ip route add default via 192.0.{net}.1'"
    ));
    netns
}
