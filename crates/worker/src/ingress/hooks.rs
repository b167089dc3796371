//! Relays deploy hooks, which are HTTP requests that trigger an update of a service, from ingress through the worker to
//! a manager. Each request uses one connection to a Unix socket, with one JSON document in each direction, terminated
//! by EOF. The manager verifies the hook's secret key again, so ingress cannot deploy anything by itself.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix;
use cluster_ingress::{DeployHookRequest, DeployHookResponse};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

const MAX_CONCURRENT_REQUESTS: usize = 32;
const REQUEST_BYTES_MAX: u64 = 8 << 10;
const REPLY_BYTES_MAX: u64 = 1 << 20;
/// Timeout for the peer to send or read a message.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the manager's reply, which includes a query to an image registry. If the hook's caller waits for the
/// rollout, that time is added.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ROLLOUT_WAIT: Duration = Duration::from_secs(3600);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const UNKNOWN_OUTCOME_HINT: &str = "the update may have begun; see `clusterctl service ps`";

/// Sends a deploy request to the worker, and returns the outcome. Runs in the ingress process.
pub(super) async fn send_request(socket: &Path, deploy: &DeployHookRequest) -> DeployHookResponse {
    let Ok(mut worker) = UnixStream::connect(socket).await else {
        return unavailable("the worker of this node is not running; try again");
    };
    let exchange = async {
        write_json(&mut worker, deploy).await?;
        read_json(&mut worker, REPLY_BYTES_MAX).await
    };
    match timeout(request_timeout(deploy) + IO_TIMEOUT, exchange).await {
        Ok(Ok(outcome)) => outcome,
        _ => unavailable(&format!("the worker of this node did not reply: {UNKNOWN_OUTCOME_HINT}")),
    }
}

/// Accepts deploy requests from ingress, and forwards them to a manager. Runs in the worker, and never returns.
pub(super) async fn serve(
    listener: UnixListener,
    ingress_uid: u32,
    manager: watch::Receiver<Option<Channel>>,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    loop {
        let Ok((mut ingress, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if !unix::is_peer_uid(&ingress, ingress_uid) {
            continue;
        }
        let request = timeout(IO_TIMEOUT, read_json(&mut ingress, REQUEST_BYTES_MAX));
        let Ok(Ok(deploy)) = request.await else { continue };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            reply(ingress, unavailable("too many deploys wait on this node; try again")).await;
            continue;
        };
        let manager = manager.borrow().clone();
        tokio::spawn(async move {
            reply(ingress, forward(deploy, manager).await).await;
            drop(permit);
        });
    }
}

async fn reply(mut ingress: UnixStream, outcome: DeployHookResponse) {
    // Ignore errors: the client may have disconnected.
    let _ = timeout(IO_TIMEOUT, write_json(&mut ingress, &outcome)).await;
}

async fn forward(deploy: DeployHookRequest, manager: Option<Channel>) -> DeployHookResponse {
    let Some(manager) = manager else {
        return unavailable("this node reaches no manager; try again");
    };
    let rpc_timeout = request_timeout(&deploy);
    let request = pb::CallHookRequest {
        wait_ms: u64::try_from(rollout_wait(&deploy).as_millis()).unwrap_or_default(),
        service_id: deploy.service_id,
        key: deploy.key,
        tag: deploy.tag.unwrap_or_default(),
    };
    match timeout(rpc_timeout, DispatcherClient::new(manager).call_hook(request)).await {
        Ok(Ok(response)) => {
            let pb::CallHookResponse { status, json } = response.into_inner();
            DeployHookResponse { status: u16::try_from(status).unwrap_or(500), json }
        }
        failed => {
            let reason = failed.ok().and_then(Result::err).map(|status| status.to_string());
            tracing::info!(reason, "a deploy hook got no reply");
            unavailable(&format!("the managers did not reply: {UNKNOWN_OUTCOME_HINT}"))
        }
    }
}

fn rollout_wait(deploy: &DeployHookRequest) -> Duration {
    deploy.wait.unwrap_or_default().min(MAX_ROLLOUT_WAIT)
}

fn request_timeout(deploy: &DeployHookRequest) -> Duration {
    rollout_wait(deploy) + MANAGER_TIMEOUT
}

fn unavailable(reason: &str) -> DeployHookResponse {
    DeployHookResponse { status: 503, json: serde_json::json!({ "error": reason }).to_string() }
}

async fn write_json(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn read_json<T: DeserializeOwned>(stream: &mut UnixStream, max_bytes: u64) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(max_bytes).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
