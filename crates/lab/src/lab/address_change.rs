//! Changes the IP address of a running node, as a new DHCP lease would.

use std::net::IpAddr;

use super::Lab;
use crate::bringup::write_hosts;
use crate::error::{LabError, Result};
use crate::network_layout::replace_host_number;
use crate::port_forward;
use crate::state::LabState;

/// Usable host numbers in a /24. They are allocated from the top, because the low numbers are the nodes' initial
/// addresses.
const HOST_NUMBERS: std::ops::RangeInclusive<u8> = 3..=254;

impl Lab {
    /// Replaces the addresses of the node's first interface, and returns its new cluster address. Existing connections
    /// stop receiving responses.
    ///
    /// Fails for nodes whose agent was started with `--advertise`: all managers, and workers with two addresses on that
    /// interface.
    pub fn change_address(&self, node: &str) -> Result<IpAddr> {
        self.require_running(node)?;
        self.update(|driver, state| {
            let mut updated = state.node(node)?.clone();
            let reject = |reason| {
                Err(LabError::Unchangeable { property: "address", node: node.to_owned(), reason })
            };
            if updated.argv.iter().any(|arg| arg == "--advertise") {
                return reject("cannot change: it is set with --advertise, as on all managers");
            }
            let Some(number) = free_host_number(state, updated.address) else {
                return reject("cannot change: the lab's network has no free address");
            };
            updated.initial_address = Some(updated.original_address());
            updated.address = replace_host_number(updated.address, number);
            updated.nics = Some(updated.interfaces().with_host_number(number));
            driver.switch.replace_addresses(node, &updated.interfaces())?;
            let address = updated.address;
            *state.node_mut(node)? = updated;
            write_hosts(driver.paths, state)?;
            port_forward::restart_all_port_forwarders(driver, state)?;
            Ok(address)
        })
    }
}

/// Returns the highest host number that no node uses in the network of `address`.
fn free_host_number(state: &LabState, address: IpAddr) -> Option<u8> {
    HOST_NUMBERS.rev().find(|number| {
        let address = replace_host_number(address, *number);
        state.nodes.iter().all(|node| node.address != address)
    })
}
