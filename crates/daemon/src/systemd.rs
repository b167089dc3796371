//! Notifications to systemd (`sd_notify`): readiness, status, shutdown and watchdog pings.
//!
//! All functions are no-ops without `NOTIFY_SOCKET`, which systemd sets for units with `Type=notify`. Run the watchdog
//! on the daemon's main runtime: a dedicated thread would keep sending pings while the daemon is stuck.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::MissedTickBehavior;

/// Environment variables of the notification protocol. Child processes must not inherit them, because only the daemon
/// itself may notify systemd.
pub const NOTIFY_ENV_VARS: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC"];
/// Number of pings per watchdog timeout, so that two pings may be late.
const PINGS_PER_TIMEOUT: u32 = 3;

/// Reports that start-up is complete. Repeated calls only update the status.
pub fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Sets the one-line status that `systemctl status` shows.
pub fn notify_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Reports that shutdown has begun.
pub fn notify_stopping(status: &str) {
    notify(&[NotifyState::Stopping, NotifyState::Status(status)]);
}

/// Allows the current start or stop to take `duration` from now, regardless of the unit's timeout.
pub fn extend_timeout(duration: Duration) {
    notify(&[NotifyState::ExtendTimeoutUsec(
        u32::try_from(duration.as_micros()).unwrap_or(u32::MAX),
    )]);
}

/// Sends watchdog pings while `health_check` returns true. A check that hangs also stops the pings, so it should
/// exercise the components that can get stuck. Returns immediately if the watchdog is disabled.
pub async fn run_watchdog<F>(mut health_check: impl FnMut() -> F)
where
    F: Future<Output = bool>,
{
    let Some(limit) = sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) else {
        return;
    };
    let mut interval = tokio::time::interval(limit / PINGS_PER_TIMEOUT);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned = false;
    loop {
        interval.tick().await;
        let is_alive = health_check().await;
        if is_alive {
            notify(&[NotifyState::Watchdog]);
        } else if !warned {
            tracing::warn!(?limit, "health check failed; withholding systemd watchdog pings");
        }
        warned = !is_alive;
    }
}

/// Returns the time without a ping after which systemd kills the daemon.
pub fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled()
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;
    use std::process::{Command, Stdio};
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Notify;

    use super::*;

    /// This timeout only stops a hung test.
    const HANG_TIMEOUT: Duration = Duration::from_secs(60);
    /// This variable makes a subprocess of the test binary act as the daemon.
    const CHILD_ENV: &str = "CLUSTER_TEST_PART";
    const TEST_NAME: &str = "systemd::tests::notifications_are_sent_in_order";

    /// Simulates a daemon that passes four health checks and then hangs.
    async fn fake_daemon() {
        notify_ready("serving");
        notify_status("in session");
        let (checks, became_stuck) = (AtomicU32::new(0), Notify::new());
        let watchdog = run_watchdog(|| async {
            if checks.fetch_add(1, Ordering::SeqCst) >= 4 {
                notify_stopping("stuck");
                became_stuck.notify_one();
                std::future::pending::<()>().await;
            }
            true
        });
        let stuck_for_long = async {
            became_stuck.notified().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        tokio::select! {
            () = watchdog => {}
            () = stuck_for_long => {}
        }
    }

    /// Builds the command that runs the fake daemon. It needs its own process, because the environment is set at
    /// process start.
    fn daemon_command(socket: Option<&std::path::Path>) -> Command {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", TEST_NAME]).env(CHILD_ENV, "daemon");
        command.stdout(Stdio::null()).stderr(Stdio::null());
        for variable in NOTIFY_ENV_VARS {
            command.env_remove(variable);
        }
        if let Some(socket) = socket {
            command.env("NOTIFY_SOCKET", socket).env("WATCHDOG_USEC", "30000");
        }
        command
    }

    #[tokio::test]
    async fn notifications_are_sent_in_order() {
        if std::env::var_os(CHILD_ENV).is_some() {
            return fake_daemon().await;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify.sock");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        let mut child = daemon_command(Some(&path)).spawn().unwrap();
        let receive = || {
            let mut bytes = [0; 256];
            let count = socket.recv(&mut bytes).unwrap();
            String::from_utf8(bytes[..count].to_vec()).unwrap()
        };
        assert_eq!(receive(), "READY=1\nSTATUS=serving\n");
        assert_eq!(receive(), "STATUS=in session\n");
        for _ in 0..4 {
            assert_eq!(receive(), "WATCHDOG=1\n");
        }
        assert_eq!(receive(), "STOPPING=1\nSTATUS=stuck\n");
        assert!(child.wait().unwrap().success());
        // A stuck daemon sends no more pings.
        socket.set_nonblocking(true).unwrap();
        assert!(socket.recv(&mut [0; 256]).is_err());
    }

    #[tokio::test]
    async fn notifications_are_noops_without_systemd() {
        let Ok(exit_status) = daemon_command(None).status() else {
            panic!("failed to start the subprocess")
        };
        assert!(exit_status.success());
    }
}
