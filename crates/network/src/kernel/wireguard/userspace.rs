//! Starts `wireguard-go`, the fallback for kernels without WireGuard. The daemon runs as long as its device exists,
//! independently of this process.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

const PROGRAM: &str = "wireguard-go";
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the device in the namespace of the calling thread. The daemon's UDP socket stays in that namespace.
pub async fn start(device: &str) -> io::Result<()> {
    // The program daemonises itself once its control socket is ready.
    let mut child = Command::new(PROGRAM)
        .arg(device)
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Signals to this process's group must not reach the daemon.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    let exited = tokio::time::timeout(START_TIMEOUT, child.wait()).await;
    let status = exited.map_err(|_| io::ErrorKind::TimedOut)??;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("{PROGRAM}: {status}"))) }
}
