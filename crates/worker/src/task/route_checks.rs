//! The requests with which a verified update judges a new task, and compares it with an old one.
//!
//! | the old task | the new task must |
//! | --- | --- |
//! | answered without a server error | do the same, however long that takes |
//! | did not answer in time, or could not be asked | not answer with a server error in that time |
//! | answered with a server error, or closed the connection | nothing |

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_model::rollout_gate::RouteCheck;
use cluster_network::mesh::TaskStream;
use futures::future::join_all;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::node::Node;
use crate::probe::check::fetch_status;

/// A route that takes longer counts as slow.
const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(5);
const OLD_TASK_ATTEMPTS: usize = 3;
const NO_COMPARISON: &str =
    "and no old task ran for a comparison (if this path always fails, deploy again while one runs)";
/// A request to a new task is sent again after this time, in case the task has lost it while it started.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between two requests grows to the maximum, at which even a costly error page leaves the task idle.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OldResponse {
    Good,
    Slow,
    Failed,
}

/// The responses of an old task, by [`response_key`].
pub type OldResponses = BTreeMap<String, OldResponse>;

/// The state of a new task's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteCheckStatus {
    /// The request for this URL has no response yet.
    Waiting(String),
    Failing {
        cause: String,
        /// The time since which the application itself has reported an error. The statuses 502 to 504 do not count,
        /// because servers use them while they start.
        broken_since: Option<Instant>,
    },
    Passed,
}

fn response_key(check: &RouteCheck) -> String {
    format!("{} {}", check.port, check.url())
}

/// Sends the request as ingress would. Without the forwarded scheme, many applications would only redirect to HTTPS.
async fn send(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    check: &RouteCheck,
) -> Result<StatusCode, String> {
    let request = hyper::Request::get(&check.path)
        .header(hyper::header::HOST, &check.host)
        .header(hyper::header::ACCEPT, "*/*")
        .header("x-forwarded-host", &check.host)
        .header("x-forwarded-proto", if check.is_https { "https" } else { "http" })
        .header("x-forwarded-for", "127.0.0.1")
        .header("x-real-ip", "127.0.0.1");
    fetch_status(stream, request).await
}

/// Asks an old task, which may run on another node. The result lacks the routes for which the task was unreachable.
pub async fn ask_old_task(node: Arc<Node>, task: TaskId, checks: Vec<RouteCheck>) -> OldResponses {
    let ask_once = async |check: &RouteCheck| {
        Some(match connect_through_mesh(&node, task, check.port).await {
            Ok(stream) => match timeout(SLOW_RESPONSE_TIME, send(stream, check)).await {
                Ok(Ok(status)) if !status.is_server_error() => OldResponse::Good,
                Ok(_) => OldResponse::Failed,
                Err(_) => OldResponse::Slow,
            },
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => OldResponse::Failed,
            Err(error) => {
                tracing::warn!(old_task_id = %task, %error, "failed to reach the old task");
                return None;
            }
        })
    };
    // A single error of a working task must not exempt the new one.
    let ask = async |check: &RouteCheck| {
        for _ in 0..OLD_TASK_ATTEMPTS {
            match ask_once(check).await? {
                OldResponse::Failed => sleep(MIN_RETRY_DELAY).await,
                response => return Some((response_key(check), response)),
            }
        }
        tracing::info!(old_task_id = %task, url = check.url(), "the old task fails a route, so the new task is exempt from its check");
        Some((response_key(check), OldResponse::Failed))
    };
    join_all(checks.iter().map(ask)).await.into_iter().flatten().collect()
}

async fn connect_through_mesh(node: &Node, task: TaskId, port: u16) -> io::Result<TaskStream> {
    // The full path may exceed the limit for the address of a Unix socket.
    let dir = std::fs::File::open(node.data.ingress_dir())?;
    let socket = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), crate::ingress::TASKS_SOCKET);
    TaskStream::connect(socket.as_ref(), &task.to_string(), port).await
}

/// Repeats each check at its address until it passes, and publishes the progress.
pub async fn check_new_task(
    node: Arc<Node>,
    checks: Vec<(RouteCheck, SocketAddr)>,
    old_responses: OldResponses,
    status: watch::Sender<RouteCheckStatus>,
) {
    for (check, address) in checks {
        let old = old_responses.get(&response_key(&check)).copied();
        let request = async || {
            let stream = node.drivers.network.connect_probe(address).await;
            send(stream.map_err(|error| error.to_string())?, &check).await
        };
        repeat_until_passed(&check.url(), old, request, &status).await;
    }
    status.send_replace(RouteCheckStatus::Passed);
}

async fn repeat_until_passed<Response: Future<Output = Result<StatusCode, String>>>(
    url: &str,
    old: Option<OldResponse>,
    request: impl Fn() -> Response,
    status: &watch::Sender<RouteCheckStatus>,
) {
    let (limit, comparison) = match old {
        Some(OldResponse::Failed) => return,
        Some(OldResponse::Good) => (RESPONSE_TIMEOUT, "unlike the previous version"),
        Some(OldResponse::Slow) => (SLOW_RESPONSE_TIME, "unlike the previous version"),
        None => (SLOW_RESPONSE_TIME, NO_COMPARISON),
    };
    let (started_at, mut broken_since) = (Instant::now(), None);
    status.send_replace(RouteCheckStatus::Waiting(url.to_owned()));
    loop {
        let (problem, is_broken) = match timeout(limit, request()).await {
            Ok(Ok(code)) if !code.is_server_error() => return,
            Ok(Ok(code)) => {
                (Some(format!("answers {code}")), !(502..=504).contains(&code.as_u16()))
            }
            // The server may speak only gRPC.
            Ok(Err(_)) if old.is_none() => return,
            Ok(Err(error)) => (Some(format!("gets no response ({error})")), false),
            Err(_) if old == Some(OldResponse::Good) => (None, false),
            Err(_) => return,
        };
        broken_since = is_broken.then(|| broken_since.unwrap_or_else(Instant::now));
        status.send_replace(match problem {
            Some(problem) => RouteCheckStatus::Failing {
                cause: format!("GET {url} {problem}, {comparison}"),
                broken_since,
            },
            None => RouteCheckStatus::Waiting(url.to_owned()),
        });
        sleep((started_at.elapsed() / 4).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status after two minutes, for a task that answers with `code` after `delay_s` seconds.
    async fn status_for(old: Option<OldResponse>, code: u16, delay_s: u64) -> RouteCheckStatus {
        let status = watch::Sender::new(RouteCheckStatus::Passed);
        let request = || async move {
            sleep(Duration::from_secs(delay_s)).await;
            Ok(StatusCode::from_u16(code).unwrap())
        };
        match timeout(
            Duration::from_secs(120),
            repeat_until_passed("http://a/", old, request, &status),
        )
        .await
        {
            Ok(()) => RouteCheckStatus::Passed,
            Err(_) => status.borrow().clone(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_task_must_do_as_well_as_the_old_one() {
        use OldResponse::{Failed, Good, Slow};
        for (old, code, delay_s, expected) in [
            (Some(Good), 200, 30, "passed"),
            (Some(Good), 302, 0, "passed"),
            (Some(Good), 401, 0, "passed"),
            (Some(Good), 404, 0, "passed"),
            (Some(Good), 500, 0, "broken"),
            (Some(Good), 503, 0, "starting"),
            (Some(Good), 200, 999, "waiting"),
            (Some(Slow), 200, 999, "passed"),
            (Some(Slow), 500, 0, "broken"),
            (Some(Failed), 500, 0, "passed"),
            (None, 200, 999, "passed"),
            (None, 500, 0, "broken"),
        ] {
            let status = match status_for(old, code, delay_s).await {
                RouteCheckStatus::Passed => "passed",
                RouteCheckStatus::Waiting(_) => "waiting",
                RouteCheckStatus::Failing { broken_since: Some(_), .. } => "broken",
                RouteCheckStatus::Failing { broken_since: None, .. } => "starting",
            };
            assert_eq!(status, expected, "{old:?}, then {code} after {delay_s} s");
        }
    }
}
