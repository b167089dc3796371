//! Checks whether a task listens on given ports, for commands that wait for a service.

use std::collections::HashMap;

use cluster_model::TaskId;
use cluster_network::UnreachablePort;
use cluster_pb::control::v1::closed_ports::Port;
use cluster_pb::control::v1::exec_response::Item;
use cluster_pb::control::v1::{ClosedPorts, ExecEnded};

use super::command::runtime_error_to_pb;
use super::{ExecError, UserSender};
use crate::node::{Node, container_id};
use crate::task::ports::default_port;
use crate::task::sandbox;

/// Sends the user the requested ports on which the task does not listen. Fails if the user has disconnected.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    requested: &[u32],
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let failed = |reason: &str| Ok(ExecEnded { exit_code: None, reason: reason.to_owned() });
    let id = container_id(task);
    let labels = match node.drivers.runtime.inspect(&id).await {
        Ok(Some(container)) => container.labels,
        Ok(None) => return failed("the container no longer exists"),
        Err(error) => return Ok(runtime_error_to_pb(&error)),
    };
    let default_port = default_port(&labels);
    // Port 0 in a request stands for the container's default port.
    let resolve = |&port: &u32| if port == 0 { Ok(default_port) } else { u16::try_from(port) };
    let Ok(resolved) = requested.iter().map(resolve).collect::<Result<Vec<_>, _>>() else {
        return failed("field `check_ports`: a port must be at most 65535");
    };
    let closed: HashMap<u16, UnreachablePort> =
        match sandbox::closed_ports(node, id.as_str(), &labels, &resolved).await {
            Ok(closed) => closed.into_iter().map(|cause| (cause.port(), cause)).collect(),
            Err(error) => return failed(&format!("failed to list the sockets: {error}")),
        };
    let ports = requested.iter().zip(resolved).filter_map(|(&port, resolved)| {
        let cause = closed.get(&resolved)?;
        Some(Port {
            port,
            listens_elsewhere: cause.listens_elsewhere(),
            message: cause.to_string(),
        })
    });
    let response = Item::ClosedPorts(ClosedPorts { ports: ports.collect() });
    user.send(response).await?;
    Ok(ExecEnded { exit_code: Some(0), reason: String::new() })
}
