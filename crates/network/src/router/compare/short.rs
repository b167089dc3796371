//! The short ways' part of a comparison: they close before the long way forbids something, and open after it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{Ground, State};
use crate::kernel::netlink::Shortcut;
use crate::router::Inner;
use crate::router::direct::{DIRECT, Device};
use crate::router::error::Error;
use crate::router::loaded::Loaded;
use crate::router::place::RouterNetns;
use crate::router::shortcuts::{self, Plan, Shortcuts};
use crate::router::wanted::Wanted;

impl State {
    /// Our own changes since `before`, other than to the loaded elements, must not count as changes by others.
    fn count(&mut self, place: &RouterNetns, before: u32) {
        if let Some((generation, _)) = &mut self.loaded {
            let since = place.loads.load(Ordering::Relaxed).wrapping_sub(before);
            *generation = generation.wrapping_add(since);
        }
    }

    /// Stops leading packets to a cable that another program deleted.
    pub(super) async fn forget_cable(
        &mut self,
        place: &RouterNetns,
        cable: &str,
    ) -> Result<(), Error> {
        if !self.shortcuts.lead_to(cable) {
            return Ok(());
        }
        let before = place.loads.load(Ordering::Relaxed);
        let cleared = self.shortcuts.clear(place).await;
        self.count(place, before);
        cleared
    }
}

impl Inner {
    /// Closes the short ways that are not wanted any more.
    pub(super) async fn shorten_less(&self, state: &mut State, next: &Plan) -> Result<(), Error> {
        if state.is_changed(&self.place) {
            state.shortcuts = Shortcuts::default();
        }
        let before = self.place.loads.load(Ordering::Relaxed);
        let closed = state.shortcuts.close(&self.place, next).await;
        state.count(&self.place, before);
        closed
    }

    pub(in crate::router) async fn shorten(&self, state: &mut State) -> Result<(), Error> {
        let (Some(wanted), Some(ground)) = (&state.wanted, &state.ground) else { return Ok(()) };
        let Some(own) = wanted.own() else { return Ok(()) };
        let shortcut = Shortcut {
            port: self.config.shortcut_port,
            peers_port: self.config.port,
            own_end: ground.own_end,
            is_ipv6: own.underlay.is_ipv6(),
            mtu: own.mtu,
        };
        let direct = ground.direct.as_ref().map(|device| device.index);
        let devices = shortcuts::Devices { shortcut, tunnel: ground.tunnel, direct };
        let plan = self.plan(wanted, ground);
        let before = self.place.loads.load(Ordering::Relaxed);
        let opened = state.shortcuts.open(&self.place, &self.machine, devices, &plan).await;
        state.count(&self.place, before);
        opened
    }

    pub(super) fn plan(&self, wanted: &Wanted, ground: &Ground) -> Plan {
        let reached = ground.direct.as_ref().map(|_| self.probes.reached().borrow().clone());
        Plan::of(wanted, &reached.unwrap_or_default())
    }

    /// Starts probing the peers that may be reachable without a tunnel.
    pub(super) async fn direct(&self, edge: &mut Loaded, wanted: &Wanted) -> Option<Device> {
        if !self.config.direct {
            if let Err(error) = Device::remove(self, edge).await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, device = DIRECT, "cannot remove the device");
            }
            return None;
        }
        let kept = Device::keep(self, edge, wanted).await;
        let device = kept.inspect_err(|reason| {
            let reason = reason as &dyn std::error::Error;
            tracing::debug!(reason, "all packets to other nodes take the tunnel");
        });
        let device = device.ok();
        self.probes.ask(device.as_ref(), &BTreeSet::new());
        device
    }
}
