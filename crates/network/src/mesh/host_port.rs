//! Host ports, which forward to a single local task. They are not load-balanced and are unknown to other workers.
//!
//! Their connections are counted like the task's other connections ([`Mesh::wait_drained`](super::Mesh::wait_drained)),
//! and are likewise aborted when the task's container is removed.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use super::client_info::ClientInfo;
use super::core::MeshCore;
use super::dial::{self, TcpUpstream};
use super::ports::{ClientAddressMode, PortProtocol, ProtocolPort};
use super::relay;
use super::socket::{configure_client_socket, reset_on_close};

/// A mapping from a port on this host to a container port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The port number on the host.
    pub published: u16,
    /// The port the container itself listens on.
    pub target: u16,
    pub protocol: PortProtocol,
    /// Determines which source address the container sees.
    pub source: ClientAddressMode,
}

impl HostPort {
    pub fn port(self) -> ProtocolPort {
        ProtocolPort { number: self.published, protocol: self.protocol }
    }
}

/// Proxies one client connection to the container of `task_id`.
pub(super) async fn serve(
    core: &Arc<MeshCore>,
    task_id: &str,
    target: u16,
    address_mode: ClientAddressMode,
    client: TcpStream,
) {
    let _ = configure_client_socket(&client);
    let Ok(client_addr) = client.peer_addr() else { return };
    let client_info = ClientInfo::new(client_addr, address_mode);
    let Some((ip, connection)) = core.begin_host_connection(task_id) else {
        core.counters.connect_failures.add(1);
        return reset_on_close(&client);
    };
    let dialed = tokio::select! {
        () = connection.abort.cancelled() => return reset_on_close(&client),
        dialed = dial::connect_container(core, (ip, target).into(), &client_info) => dialed,
    };
    match dialed {
        Ok(container) => {
            core.counters.connected.add(1);
            relay::client_to_backend(core, client, TcpUpstream::Container(container), &connection)
                .await;
        }
        Err(error) => {
            tracing::debug!(task_id, target, %error, "the container does not accept connections");
            core.counters.connect_failures.add(1);
            reset_on_close(&client);
        }
    }
}
