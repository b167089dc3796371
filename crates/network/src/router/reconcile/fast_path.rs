//! Reconciles the fast path, whose netdev rules bypass the router's IP stack (the slow path). Entries are removed
//! before the slow path forbids a flow, and added after the slow path allows the flow.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{BaseSetup, ReconcilerState};
use crate::kernel::netlink::SendOnlyVxlan;
use crate::router::RouterInner;
use crate::router::desired_state::DesiredRouterState;
use crate::router::direct::{DIRECT_DEVICE, DirectDevice};
use crate::router::error::RouterError;
use crate::router::fast_path::{self, FastPathPlan, FastPathState};
use crate::router::host_table::HostTableState;
use crate::router::router_netns::RouterNetns;

impl ReconcilerState {
    /// Adds the router's own ruleset changes to the expected ruleset generation, so that they do not look external.
    /// `changes_before` is the value of `own_change_count` before these changes.
    fn record_own_changes(&mut self, router: &RouterNetns, changes_before: u32) {
        if let Some((generation, _)) = &mut self.loaded_ruleset {
            let own_changes =
                router.own_change_count.load(Ordering::Relaxed).wrapping_sub(changes_before);
            *generation = generation.wrapping_add(own_changes);
        }
    }

    /// Clears the fast path if it forwards to this veth, which another program has deleted.
    pub(super) async fn remove_from_fast_path(
        &mut self,
        router: &RouterNetns,
        veth: &str,
    ) -> Result<(), RouterError> {
        if !self.fast_path.forwards_to(veth) {
            return Ok(());
        }
        let changes_before = router.own_change_count.load(Ordering::Relaxed);
        let cleared = self.fast_path.clear(router).await;
        self.record_own_changes(router, changes_before);
        cleared
    }
}

impl RouterInner {
    /// Removes the fast path entries that are not in `next`.
    pub(super) async fn prune_fast_path(
        &self,
        state: &mut ReconcilerState,
        next: &FastPathPlan,
    ) -> Result<(), RouterError> {
        if state.is_ruleset_modified(&self.router) {
            state.fast_path = FastPathState::default();
        }
        let changes_before = self.router.own_change_count.load(Ordering::Relaxed);
        let pruned = state.fast_path.prune(&self.router, next).await;
        state.record_own_changes(&self.router, changes_before);
        pruned
    }

    pub(in crate::router) async fn open_fast_path(
        &self,
        state: &mut ReconcilerState,
    ) -> Result<(), RouterError> {
        let (Some(desired), Some(base)) = (&state.desired, &state.base_setup) else {
            return Ok(());
        };
        let Some(own) = desired.local_node() else { return Ok(()) };
        let vxlan = SendOnlyVxlan {
            port: self.config.fast_path_port,
            remote_port: self.config.tunnel_port,
            tunnel_source: base.tunnel_source,
            is_ipv6: own.underlay_ip.is_ipv6(),
            mtu: own.mtu,
        };
        let direct_index = base.direct.as_ref().map(|device| device.index);
        let devices = fast_path::FastPathDevices { vxlan, tunnel_index: base.tunnel, direct_index };
        let plan = self.fast_path_plan(desired, base);
        let changes_before = self.router.own_change_count.load(Ordering::Relaxed);
        let opened = state.fast_path.open(&self.router, &self.host_netlink, devices, &plan).await;
        state.record_own_changes(&self.router, changes_before);
        opened
    }

    pub(super) fn fast_path_plan(
        &self,
        desired: &DesiredRouterState,
        base: &BaseSetup,
    ) -> FastPathPlan {
        let reachable =
            base.direct.as_ref().map(|_| self.probes.watch_reachable().borrow().clone());
        FastPathPlan::new(desired, &reachable.unwrap_or_default())
    }

    /// Sets up or removes the direct device, and starts probing the peers that may be reachable without a tunnel.
    pub(super) async fn sync_direct_path(
        &self,
        host_rules: &mut HostTableState,
        desired: &DesiredRouterState,
    ) -> Option<DirectDevice> {
        if !self.config.direct {
            if let Err(error) = DirectDevice::remove(self, host_rules).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, device = DIRECT_DEVICE, "failed to remove the device");
            }
            return None;
        }
        let result = DirectDevice::ensure(self, host_rules, desired).await;
        let device = result.inspect_err(|reason| {
            let reason = reason as &dyn std::error::Error;
            tracing::debug!(reason, "direct path unavailable; using the tunnel");
        });
        let device = device.ok();
        self.probes.set_device(device.as_ref(), &BTreeSet::new());
        device
    }
}
