//! Relays one TCP connection between a user and a port of a task, for `clusterctl port-forward`.

use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_network::connect_to_loopback;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{ExecEnded, ExecRequest, ExecStarted};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::command::{INPUT_WINDOW_BYTES, forward_output, handle_requests, write_stdin};
use super::{ExecError, UserSender};
use crate::node::{Node, container_id};
use crate::task::sandbox;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Relays data until the task closes the connection. Fails if the user disconnects.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    port: u32,
    requests: &mut Streaming<ExecRequest>,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let (reader, writer) = match connect(node, task, port).await {
        Ok(stream) => stream.into_split(),
        Err(cause) => {
            let reason = format!("cannot connect to port {port} of the task: {cause}");
            return Ok(ExecEnded { exit_code: None, reason });
        }
    };
    user.send(ToUser::Started(ExecStarted {})).await?;
    user.send(ToUser::Credit(INPUT_WINDOW_BYTES as u64)).await?;
    // The channel is bounded by the user's flow-control credit.
    let (input, queued) = mpsc::unbounded_channel();
    let unread = AtomicUsize::new(0);
    tokio::select! {
        result = forward_output(reader, user, ToUser::Stdout) => {
            result.map(|()| ExecEnded { exit_code: Some(0), reason: String::new() })
        }
        error = handle_requests(requests, input, &unread, None) => Err(error),
        // At the end of the input, dropping the writer closes that direction of the connection.
        never = write_stdin(Some(writer), queued, &unread, user) => match never {},
    }
}

async fn connect(node: &Node, task: TaskId, port: u32) -> std::io::Result<TcpStream> {
    let port =
        u16::try_from(port).map_err(|_| std::io::Error::other("a port must be at most 65535"))?;
    let container =
        node.drivers.runtime.inspect(&container_id(task)).await.map_err(std::io::Error::other)?;
    if let Some(address) =
        container.as_ref().and_then(|container| sandbox::address(&container.labels))
    {
        // The loopback interface of a sandbox cannot be reached from outside.
        let connecting = node.drivers.network.connect_probe((address, port).into());
        return tokio::time::timeout(CONNECT_TIMEOUT, connecting).await?;
    }
    let pid = container.and_then(|container| container.pid);
    let pid = pid.ok_or_else(|| std::io::Error::other("its container is not running"))?;
    // The process's namespace is also right for a task that uses the network of the host or of another task.
    let netns = PathBuf::from(format!("/proc/{pid}/ns/net"));
    tokio::time::timeout(CONNECT_TIMEOUT, connect_to_loopback(&netns, port)).await?
}
