//! The manager's part of the admission control for new connections.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use cluster_identity::AdmissionHooks;

use crate::context::ManagerContext;

pub struct ManagerAdmission(pub ManagerContext);

impl AdmissionHooks for ManagerAdmission {
    /// Consensus must not wait behind thousands of workers. Users who connect through SSH also come from these addresses.
    /// A manager that advertises a host name, or is behind NAT, is not recognized.
    fn has_priority(&self, client: IpAddr) -> bool {
        let is_client = |address: &str| {
            address.parse::<SocketAddr>().is_ok_and(|address| address.ip() == client)
        };
        client.is_loopback()
            || self.0.raft.members().iter().any(|member| is_client(&member.address))
    }

    fn record_backlog(&self, has_backlog: bool) {
        self.0.health.record_backlog(has_backlog);
    }
}

impl fmt::Debug for ManagerAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagerAdmission").finish_non_exhaustive()
    }
}
