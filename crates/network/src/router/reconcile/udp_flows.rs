//! Deletes the conntrack entries of UDP flows to tasks that have left their service, so that the kernel picks new tasks.
//!
//! Reading conntrack is slow. A reconciliation therefore only records the removed backends, and the flush runs later
//! without the reconciler's lock, so that it does not delay the start of a replacement task. The kernel also processes no
//! packets on a core while it walks the table, so the flush is skipped if this node has never had a UDP flow to a service.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::ReconcilerState;
use crate::kernel::family::IpFamily;
use crate::router::rules::{NFT_TABLE, UDP_FLOWS_CHAIN};
use crate::router::{DOCKER_RESOLVER, DesiredRouterState, RouterInner};

/// The UDP flows that the next flush deletes.
#[derive(Debug, Default)]
pub(super) enum StaleUdpFlows {
    /// Any flow may be stale, because the ruleset was reloaded or a flush has failed.
    #[default]
    Unknown,
    /// The flows of these pairs of a service's address and a task's address.
    Removed(BTreeSet<(Ipv4Addr, Ipv4Addr)>),
}

impl StaleUdpFlows {
    pub fn add_removed(&mut self, backends: BTreeSet<(Ipv4Addr, Ipv4Addr)>) {
        if let Self::Removed(removed) = self {
            removed.extend(backends);
        }
    }
}

impl RouterInner {
    pub(in crate::router) async fn flush_udp_flows(&self) {
        // A concurrent flush may have taken the caller's backends, so the caller waits for it.
        let _flushing = self.udp_flush.lock().await;
        let mut state = self.state.lock().await;
        let Some(desired) = state.desired.clone() else { return };
        let families = conntrack_families(&desired);
        let is_full_flush = matches!(state.stale_udp_flows, StaleUdpFlows::Unknown);
        let nothing = StaleUdpFlows::Removed(BTreeSet::new());
        let result = match std::mem::replace(&mut state.stale_udp_flows, nothing) {
            StaleUdpFlows::Removed(removed) if removed.is_empty() => return,
            StaleUdpFlows::Removed(_) if !self.may_have_udp_flows(&state, &families) => return,
            StaleUdpFlows::Removed(removed) => {
                drop(state);
                self.delete_udp_flows(families, move |service, task| {
                    removed.contains(&(service, task))
                })
                .await
            }
            // The lock is held here, because flows to a backend that was added meanwhile would look stale.
            StaleUdpFlows::Unknown => {
                let has_flows = Arc::new(AtomicBool::new(false));
                let has_seen_flow = has_flows.clone();
                let is_stale = move |service, task| {
                    // Only flows that were translated to a backend can be stale.
                    let is_translated = service != task && service != DOCKER_RESOLVER;
                    has_seen_flow.fetch_or(is_translated, Ordering::Relaxed);
                    is_translated
                        && !desired
                            .services
                            .get(&service)
                            .is_some_and(|tasks| tasks.contains(&task))
                };
                let result = self.delete_udp_flows(families, is_stale).await;
                state.has_uncounted_udp_flows = has_flows.load(Ordering::Relaxed);
                drop(state);
                result
            }
        };
        if let Err(error) = result {
            // A full flush is the retry after a failure, and is repeated until it succeeds.
            if is_full_flush {
                tracing::debug!(%error, "failed to flush UDP flows to removed tasks");
            } else {
                tracing::warn!(%error, "failed to flush UDP flows to removed tasks; retrying");
            }
            self.state.lock().await.stale_udp_flows = StaleUdpFlows::Unknown;
        }
    }

    fn may_have_udp_flows(&self, state: &ReconcilerState, families: &[IpFamily]) -> bool {
        let count = |family| self.router.counters.packets(family, NFT_TABLE, UDP_FLOWS_CHAIN).ok();
        state.has_uncounted_udp_flows || families.iter().any(|family| count(*family) != Some(0))
    }

    async fn delete_udp_flows(
        &self,
        families: Vec<IpFamily>,
        is_stale: impl Fn(Ipv4Addr, Ipv4Addr) -> bool + Send + 'static,
    ) -> io::Result<()> {
        let delete = self.router.with_conntrack(move |conntrack| {
            families.iter().try_for_each(|family| conntrack.delete_udp_flows(*family, &is_stale))
        });
        delete.await
    }
}

/// Returns the address families in which tasks have connections.
pub(super) fn conntrack_families(desired: &DesiredRouterState) -> Vec<IpFamily> {
    let prefix = desired.ipv6_subnets().next().map(|(_, prefix)| IpFamily::Ipv6(prefix));
    std::iter::once(IpFamily::Ipv4).chain(prefix).collect()
}
