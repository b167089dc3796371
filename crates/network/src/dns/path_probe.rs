//! Probes the path from a local task to another node, as the task's own packets travel it.
//!
//! The probe connects to an unassigned address of the other node, whose router answers with a reset. That needs no
//! cooperation from a remote task, which may have a firewall of its own. The same probe of this node's router shows whether
//! the local task can send at all.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::connectivity_check::{ConnectOutcome, DEFAULT_PROBE_PORT, connect};
use super::mtu_probe;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathProbe {
    /// The network namespace of the local task.
    pub netns: PathBuf,
    /// Addresses of the task's network on this node and on the other one, preferably without a task.
    pub local_address: Ipv4Addr,
    pub remote_address: Ipv4Addr,
    /// A task on the other node, which receives the full-sized ping.
    pub remote_task: Ipv4Addr,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathState {
    Open,
    Silent,
    LargePacketsLost,
}

impl PathProbe {
    /// Returns `None` if the probe proves nothing, for example because the local task has ended.
    pub async fn run(&self) -> Option<PathState> {
        let times_out = async |address: Ipv4Addr| {
            let outcome = connect(&self.netns, (address, DEFAULT_PROBE_PORT).into()).await.ok()?;
            (outcome != ConnectOutcome::Unreachable).then_some(outcome == ConnectOutcome::TimedOut)
        };
        if times_out(self.remote_address).await? {
            return (!times_out(self.local_address).await?).then_some(PathState::Silent);
        }
        let drops = mtu_probe::drops_large_packets(&self.netns, self.remote_task).await.ok()?;
        Some(if drops { PathState::LargePacketsLost } else { PathState::Open })
    }
}
