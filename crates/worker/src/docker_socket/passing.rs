//! Passes a connection of a task on to the manager that has this worker's session, as a stream of `ServeDocker`.
//!
//! The streams of one task share a connection to the manager, and nothing else is on it: a program that does not read
//! holds up neither the session nor other tasks.
//!
//! *On failure*: without a manager a request waits for a while, and then gets a 503. When the session moves to another
//! manager, open connections end: the last one may be cut off, and would never learn that a grant was taken away.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{chain, lock};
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

const PART_BYTES: usize = 16 << 10;
/// Unread bytes of one answer. The connection has room for those of all, so that none holds up another.
const STREAM_WINDOW: u32 = 64 << 10;
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (super::CONNECTIONS_MAX as u32 + 1);
const FIRST_BYTE_WITHIN: Duration = Duration::from_secs(120);
/// Long enough for the session to find another manager.
const MANAGER_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const PING_PERIOD: Duration = Duration::from_secs(4);
/// How often a program that has ended its input is asked whether it still reads.
const HANG_UP_PERIOD: Duration = Duration::from_secs(1);
const LINGER: Duration = Duration::from_secs(1);

/// The one with which the last session was opened.
#[derive(Clone)]
pub struct Manager {
    pub address: String,
    pub tls: TlsClient,
}

/// From one task to the managers.
pub struct Way {
    task: TaskId,
    manager: watch::Receiver<Option<Manager>>,
    /// With the manager's address.
    channel: Mutex<Option<(String, Channel)>>,
}

struct Opened {
    address: String,
    input: mpsc::Sender<ServeDockerRequest>,
    output: Streaming<ServeDockerResponse>,
}

/// Why no stream to a manager was opened.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error("no answer")]
    Timeout,
    #[error("the worker has no session yet")]
    NoSession,
    #[error("{}", chain(.0))]
    Connect(#[from] cluster_identity::ConnectError),
    #[error("{}", .0.message())]
    Manager(#[from] tonic::Status),
}

impl Way {
    pub fn new(task: TaskId, manager: watch::Receiver<Option<Manager>>) -> Self {
        Self { task, manager, channel: Mutex::default() }
    }

    pub async fn pass_on(self: Arc<Self>, mut program: UnixStream) {
        let (mut from, mut to) = program.split();
        // Clients drop an answer that comes before their request.
        let Ok(Some(first)) = timeout(FIRST_BYTE_WITHIN, read(&mut from)).await else { return };
        match Box::pin(self.open_patiently()).await {
            Ok(Opened { address, input, output }) => {
                let mut manager = self.manager.clone();
                let is_other = |now: &Option<Manager>| {
                    now.as_ref().is_none_or(|manager| manager.address != address)
                };
                tokio::select! {
                    () = outward(first, &mut from, input) => {}
                    () = inward(output, &mut to) => {}
                    _ = manager.wait_for(is_other) => {}
                }
            }
            Err(reason) => drop(to.write_all(unavailable(&reason.to_string()).as_bytes()).await),
        }
        // Closing with unread input would show the program an error in place of the answer's end.
        let _ = to.shutdown().await;
        let _ = timeout(LINGER, async { while read(&mut from).await.is_some() {} }).await;
    }

    /// Nothing of the request has been sent yet, so it is safe to try again.
    async fn open_patiently(&self) -> Result<Opened, OpenError> {
        let mut reason = OpenError::Timeout;
        let trying = async {
            loop {
                match self.open().await {
                    Ok(opened) => return opened,
                    Err(last) => reason = last,
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        timeout(MANAGER_WITHIN, trying).await.map_err(|_| reason)
    }

    async fn open(&self) -> Result<Opened, OpenError> {
        let (address, channel) = self.channel()?;
        let (input, requests) = mpsc::channel(1);
        // Empty until now.
        let _ = input.try_send(ServeDockerRequest { task_id: self.task.to_string(), data: vec![] });
        let opened =
            DispatcherClient::new(channel).serve_docker(ReceiverStream::new(requests)).await;
        let output = opened?.into_inner();
        Ok(Opened { address, input, output })
    }

    fn channel(&self) -> Result<(String, Channel), OpenError> {
        let manager = self.manager.borrow().clone();
        let Manager { address, tls } = manager.ok_or(OpenError::NoSession)?;
        let mut kept = lock(&self.channel);
        if let Some(kept) = kept.as_ref().filter(|(with, _)| *with == address) {
            return Ok(kept.clone());
        }
        let options = ChannelOptions {
            keep_alive_interval: PING_PERIOD,
            keep_alive_timeout: PING_PERIOD,
            stream_window: STREAM_WINDOW,
            connection_window: CONNECTION_WINDOW,
            ..ChannelOptions::default()
        };
        let channel = connect_lazy(&address, &tls, &options)?;
        Ok(kept.insert((address, channel)).clone())
    }
}

/// None at the end of the input.
async fn read(from: &mut ReadHalf<'_>) -> Option<Vec<u8>> {
    let mut part = Vec::with_capacity(PART_BYTES);
    from.read_buf(&mut part).await.ok().filter(|bytes| *bytes > 0).map(|_| part)
}

/// Ends when the program has closed both directions.
async fn outward(first: Vec<u8>, from: &mut ReadHalf<'_>, input: mpsc::Sender<ServeDockerRequest>) {
    let mut next = Some(first);
    while let Some(data) = next {
        // A manager that reads no more may still answer.
        let _ = input.send(ServeDockerRequest { task_id: String::new(), data }).await;
        next = read(from).await;
    }
    drop(input);
    // A socket that can be written to is always ready, so there is no event to wait for.
    while from.ready(Interest::WRITABLE).await.is_ok_and(|ready| !ready.is_write_closed()) {
        sleep(HANG_UP_PERIOD).await;
    }
}

async fn inward(mut output: Streaming<ServeDockerResponse>, to: &mut WriteHalf<'_>) {
    while let Ok(Some(ServeDockerResponse { data })) = output.message().await {
        if to.write_all(&data).await.is_err() {
            return;
        }
    }
}

fn unavailable(reason: &str) -> String {
    let message = format!("no manager answers this task's socket: {reason}; try again");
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
    async fn without_a_manager_a_request_is_refused_in_docker_s_form() {
        let (_session, manager) = watch::channel(None);
        let (mut program, accepted) = UnixStream::pair().unwrap();
        program.write_all(b"GET /_ping HTTP/1.1\r\n\r\n").await.unwrap();
        accepted.readable().await.unwrap();
        Arc::new(Way::new(TaskId(1), manager)).pass_on(accepted).await;
        let mut answer = String::new();
        program.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 503") && head.contains(&body.len().to_string()));
        assert!(body.starts_with(r#"{"message":"no manager answers"#), "{body}");
    }

    #[tokio::test]
    async fn the_end_of_input_is_passed_on_and_only_a_hang_up_ends_the_connection() {
        let (mut program, mut accepted) = UnixStream::pair().unwrap();
        let (input, mut requests) = mpsc::channel(1);
        let passing =
            tokio::spawn(async move { outward(b"a".into(), &mut accepted.split().0, input).await });
        program.write_all(b"b").await.unwrap();
        program.shutdown().await.unwrap();
        let mut sent = Vec::new();
        while let Some(request) = requests.recv().await {
            sent.extend(request.data);
        }
        assert!(sent == b"ab" && !passing.is_finished());
        drop(program);
        let hang_timeout = Duration::from_secs(60);
        timeout(hang_timeout, passing).await.unwrap().unwrap();
    }
}
