//! Ports of this machine that lead to one task here: not balanced, not known to other workers.
//!
//! Their connections count like all others of the task ([`Mesh::drained`](super::Mesh::drained)),
//! and are cut like all others when its container goes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use super::caller::Caller;
use super::core::Core;
use super::dial::{self, StreamLeg};
use super::ports::{Port, Protocol, Source};
use super::relay;
use super::socket::{guard_client, reset_on_close};

/// A port of this machine and where it leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    pub published: u16,
    /// The port the container itself listens on.
    pub target: u16,
    pub protocol: Protocol,
    pub source: Source,
}

impl HostPort {
    pub fn port(self) -> Port {
        Port { number: self.published, protocol: self.protocol }
    }
}

/// Carries one client to the container of `task_id`.
pub(super) async fn serve(
    core: &Arc<Core>,
    task_id: &str,
    target: u16,
    source: Source,
    client: TcpStream,
) {
    let _ = guard_client(&client);
    let Ok(visitor) = client.peer_addr() else { return };
    let caller = Caller::new(visitor, source);
    let Some((ip, open)) = core.begin_host(task_id) else {
        core.counters.failed.add(1);
        return reset_on_close(&client);
    };
    let dialed = tokio::select! {
        () = open.cut.cancelled() => return reset_on_close(&client),
        dialed = dial::container(core, (ip, target).into(), &caller) => dialed,
    };
    match dialed {
        Ok(container) => {
            core.counters.connected.add(1);
            relay::client(core, client, StreamLeg::Container(container), &open).await;
        }
        Err(error) => {
            tracing::debug!(task_id, target, %error, "the container does not accept connections");
            core.counters.failed.add(1);
            reset_on_close(&client);
        }
    }
}
