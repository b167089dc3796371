//! Proxies a task's connection, as a `ServeDocker` stream, to the manager that has this worker's session. The
//! connections of ingress to the shared console take the same path, as `ServeConsole` streams.
//!
//! The streams of one task share a dedicated connection to the manager, so a client that stops reading blocks neither
//! the session nor other tasks.
//!
//! *On failure*: if no manager is reachable, a request waits for a limited time and then gets a 503. When the session
//! moves to another manager, open connections are closed: the previous manager may be partitioned, and would keep
//! serving them even after the task's access to the Docker API was revoked.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{error_chain, lock};
use cluster_identity::{ChannelOptions, TlsClient, connect_lazy};
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::{ServeDockerRequest, ServeDockerResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

const CHUNK_BYTES: usize = 16 << 10;
/// HTTP/2 flow-control window: the maximum unread bytes of one response. `CONNECTION_WINDOW` is large enough for all
/// streams together, so that a stalled stream cannot block another.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (super::CONNECTIONS_MAX as u32 + 1);
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for opening a stream. It is long enough for the session to fail over to another manager.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// Interval between checks whether a client that has half-closed its connection has disconnected.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The manager with which the latest session was opened.
#[derive(Clone)]
pub struct SessionManager {
    pub address: String,
    pub tls: TlsClient,
}

/// The server on the managers that a proxy connects to.
#[derive(Clone, Copy)]
pub enum ProxyTarget {
    /// Docker's API, with the rights of this task.
    DockerApi(TaskId),
    Console,
}

/// Proxies the connections of one task, or of ingress, to a manager.
pub struct ManagerProxy {
    target: ProxyTarget,
    manager: watch::Receiver<Option<SessionManager>>,
    cache: Mutex<ChannelCache>,
}

/// The gRPC channel for new streams. Each session gets another one, because the last session may have ended with a network
/// failure, which the channel's own pings detect only after a minute.
struct ChannelCache {
    manager: watch::Receiver<Option<SessionManager>>,
    /// The channel, with the address of its manager.
    channel: Option<(String, Channel)>,
}

struct ManagerStream {
    address: String,
    input: mpsc::Sender<ServeDockerRequest>,
    output: Streaming<ServeDockerResponse>,
}

/// The error of a failed attempt to open a stream to a manager.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("no answer")]
    Timeout,
    #[error("the worker has no session yet")]
    NoSession,
    #[error("{}", error_chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error("{}", .0.message())]
    Manager(#[from] tonic::Status),
}

impl ManagerProxy {
    pub fn new(target: ProxyTarget, manager: watch::Receiver<Option<SessionManager>>) -> Self {
        let cache = Mutex::new(ChannelCache { manager: manager.clone(), channel: None });
        Self { target, manager, cache }
    }

    pub async fn serve(self: Arc<Self>, mut client: UnixStream) {
        let (mut reader, mut writer) = client.split();
        // Wait for the request: clients discard a response that arrives before they have sent one.
        let Ok(Some(first_chunk)) = timeout(FIRST_BYTE_TIMEOUT, read_chunk(&mut reader)).await
        else {
            return;
        };
        match Box::pin(self.open_with_retry()).await {
            Ok(ManagerStream { address, input, output }) => {
                let mut manager = self.manager.clone();
                let has_changed = |current: &Option<SessionManager>| {
                    current.as_ref().is_none_or(|manager| manager.address != address)
                };
                tokio::select! {
                    () = forward_requests(first_chunk, &mut reader, input) => {}
                    () = forward_responses(output, &mut writer) => {}
                    _ = manager.wait_for(has_changed) => {}
                }
            }
            Err(error) => drop(
                writer
                    .write_all(unavailable_response(self.target, &error.to_string()).as_bytes())
                    .await,
            ),
        }
        // Drain the input. Closing a socket with unread input would give the client an error instead of the end of the
        // response.
        let _ = writer.shutdown().await;
        let _ = timeout(LINGER_TIMEOUT, async { while read_chunk(&mut reader).await.is_some() {} })
            .await;
    }

    /// Opens a stream, with retries. They are safe because no part of the request has been sent yet.
    async fn open_with_retry(&self) -> Result<ManagerStream, OpenError> {
        let mut last_error = OpenError::Timeout;
        let mut manager = self.manager.clone();
        let attempts = async {
            loop {
                manager.mark_unchanged();
                tokio::select! {
                    opened = self.open() => match opened {
                        Ok(opened) => return opened,
                        Err(error) => last_error = error,
                    },
                    // The attempt may be waiting for a manager that has lost power.
                    Ok(()) = manager.changed() => continue,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(OPEN_TIMEOUT, attempts).await.map_err(|_| last_error)
    }

    async fn open(&self) -> Result<ManagerStream, OpenError> {
        let (address, channel) = self.channel()?;
        let (input, requests) = mpsc::channel(1);
        let (mut client, requests) =
            (DispatcherClient::new(channel), ReceiverStream::new(requests));
        let opened = match self.target {
            ProxyTarget::DockerApi(task) => {
                // The channel is still empty, so there is capacity for this message.
                let _ =
                    input.try_send(ServeDockerRequest { task_id: task.to_string(), data: vec![] });
                client.serve_docker(requests).await
            }
            ProxyTarget::Console => client.serve_console(requests).await,
        };
        let output = opened?.into_inner();
        Ok(ManagerStream { address, input, output })
    }

    fn channel(&self) -> Result<(String, Channel), OpenError> {
        let mut cache = lock(&self.cache);
        if cache.manager.has_changed().unwrap_or(true) {
            cache.channel = None;
        }
        if let Some(cached) = &cache.channel {
            return Ok(cached.clone());
        }
        let manager = cache.manager.borrow_and_update().clone();
        let SessionManager { address, tls } = manager.ok_or(OpenError::NoSession)?;
        let options = ChannelOptions {
            keep_alive_interval: KEEP_ALIVE_INTERVAL,
            stream_window: STREAM_WINDOW,
            connection_window: CONNECTION_WINDOW,
            ..ChannelOptions::for_transfer()
        };
        let channel = connect_lazy(&address, &tls, &options)?;
        Ok(cache.channel.insert((address, channel)).clone())
    }
}

/// Reads the next chunk from the client. Returns `None` at the end of the input.
async fn read_chunk(reader: &mut ReadHalf<'_>) -> Option<Vec<u8>> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    reader.read_buf(&mut chunk).await.ok().filter(|bytes| *bytes > 0).map(|_| chunk)
}

/// Forwards the client's input to the manager. Returns when the client has closed both directions.
async fn forward_requests(
    first_chunk: Vec<u8>,
    reader: &mut ReadHalf<'_>,
    input: mpsc::Sender<ServeDockerRequest>,
) {
    let mut next = Some(first_chunk);
    while let Some(data) = next {
        // Ignore send errors: a manager that has stopped reading may still respond.
        let _ = input.send(ServeDockerRequest { task_id: String::new(), data }).await;
        next = read_chunk(reader).await;
    }
    drop(input);
    // Poll for the disconnect: a writable socket is always ready, so there is no event to wait for.
    while reader.ready(Interest::WRITABLE).await.is_ok_and(|ready| !ready.is_write_closed()) {
        sleep(DISCONNECT_POLL_INTERVAL).await;
    }
}

async fn forward_responses(mut output: Streaming<ServeDockerResponse>, writer: &mut WriteHalf<'_>) {
    while let Ok(Some(ServeDockerResponse { data })) = output.message().await {
        if writer.write_all(&data).await.is_err() {
            return;
        }
    }
}

fn unavailable_response(target: ProxyTarget, reason: &str) -> String {
    let message = match target {
        ProxyTarget::DockerApi(_) => {
            format!("no manager answers this task's socket: {reason}; try again")
        }
        // The reason can name addresses of managers, and the visitor may be unauthenticated.
        ProxyTarget::Console => "no manager answers; try again".to_owned(),
    };
    let body = serde_json::json!({ "message": message }).to_string();
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_without_manager_gets_docker_style_503() {
        let (_session, manager) = watch::channel(None);
        let (mut client, accepted) = UnixStream::pair().unwrap();
        client.write_all(b"GET /_ping HTTP/1.1\r\n\r\n").await.unwrap();
        accepted.readable().await.unwrap();
        Arc::new(ManagerProxy::new(ProxyTarget::DockerApi(TaskId(1)), manager))
            .serve(accepted)
            .await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 503") && head.contains(&body.len().to_string()));
        assert!(body.starts_with(r#"{"message":"no manager answers"#), "{body}");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_follows_the_session_to_another_manager() {
        let (session, manager) = watch::channel(None);
        let proxy = ManagerProxy::new(ProxyTarget::Console, manager);
        let _request = tokio::spawn(async move { proxy.open_with_retry().await.map(drop) });
        // The paused clock stands still while a blocking task runs, so no timeout ends the first attempt.
        let (_test_is_running, test_ended) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || test_ended.recv_timeout(Duration::from_secs(60)));
        let started = tokio::time::Instant::now();
        let mut silent_connections = Vec::new();
        for _ in 0..2 {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let tls = TlsClient::pinned(cluster_identity::CaDigest::from_der(b"")).unwrap();
            session.send_replace(Some(SessionManager { address, tls }));
            silent_connections
                .push(timeout(OPEN_TIMEOUT, listener.accept()).await.unwrap().unwrap());
        }
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn half_close_is_forwarded_and_keeps_connection_open() {
        let (mut client, mut accepted) = UnixStream::pair().unwrap();
        let (input, mut requests) = mpsc::channel(1);
        let forwarder = tokio::spawn(async move {
            forward_requests(b"a".into(), &mut accepted.split().0, input).await
        });
        client.write_all(b"b").await.unwrap();
        client.shutdown().await.unwrap();
        let mut sent = Vec::new();
        while let Some(request) = requests.recv().await {
            sent.extend(request.data);
        }
        assert!(sent == b"ab" && !forwarder.is_finished());
        drop(client);
        let hang_timeout = Duration::from_secs(60);
        timeout(hang_timeout, forwarder).await.unwrap().unwrap();
    }
}
