//! Link shaping: adds delay, jitter, packet loss or a rate limit to a node's traffic.
//!
//! A *relay* process between the node's switch port and the bridge applies the rules. A *lane* is the traffic in one
//! direction, to or from one peer or all peers.

use super::Lab;
use crate::error::{LabError, Result};
use crate::netns::CLIENT;
use crate::process::wait_for;
use crate::relay::{LaneRule, LinkShaping};
use crate::state::LabState;
use crate::switch::{LinkDirection, ShapingRule, mac_address};

const RELAY_EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
const MAX_LOSS_PPM: u32 = 1_000_000;
const MAX_DELAY_MS: u32 = 60_000;

impl Lab {
    /// Applies `link` to the node's traffic in both directions, replacing its previous node-wide shaping. [`Lab::heal`]
    /// removes the shaping.
    pub fn shape_traffic(&self, node: &str, link: LinkShaping) -> Result<()> {
        let rule = |direction| ShapingRule { node: node.to_owned(), direction, peer: None, link };
        self.add_shaping_rules(node, vec![rule(LinkDirection::In), rule(LinkDirection::Out)])
    }

    /// Same as [`Lab::shape_traffic`], but for one direction and, optionally, one peer (a node or `client`).
    pub fn shape_traffic_one_way(
        &self,
        node: &str,
        direction: LinkDirection,
        peer: Option<&str>,
        link: LinkShaping,
    ) -> Result<()> {
        let peer = peer.map(str::to_owned);
        self.add_shaping_rules(
            node,
            vec![ShapingRule { node: node.to_owned(), direction, peer, link }],
        )
    }

    fn add_shaping_rules(&self, node: &str, rules: Vec<ShapingRule>) -> Result<()> {
        validate_shaping(rules.iter().map(|rule| rule.link))?;
        self.require_running(node)?;
        self.update(|_, state| {
            state.node(node)?;
            for rule in rules {
                if let Some(peer) = rule.peer.as_deref().filter(|peer| *peer != CLIENT) {
                    state.node(peer)?;
                }
                state.shaping_rules.retain(|old| !old.has_same_target(&rule));
                state.shaping_rules.push(rule);
            }
            self.reconcile_relay(state, node)
        })
    }

    /// Reconnects the node's switch port according to the lab's shaping rules. The port goes through a relay if the
    /// node has rules, and directly to the bridge otherwise.
    pub(crate) fn reconcile_relay(&self, state: &mut LabState, node: &str) -> Result<()> {
        if let Some(old_relay) = state.relays.remove(node) {
            old_relay.kill()?;
            wait_for(RELAY_EXIT_TIMEOUT, || (!old_relay.is_alive()).then_some(()));
        }
        let lanes: Vec<LaneRule> = state
            .shaping_rules
            .iter()
            .filter(|rule| rule.node == node)
            .map(|rule| {
                let peer_address = |peer: &String| {
                    if peer == CLIENT {
                        Ok(state.client)
                    } else {
                        Ok(state.node(peer)?.original_address())
                    }
                };
                let peer = rule.peer.as_ref().map(peer_address).transpose()?;
                let peer = peer.map(mac_address);
                Ok(LaneRule { direction: rule.direction, peer, link: rule.link })
            })
            .collect::<Result<_>>()?;
        if state.node(node)?.running_init().is_none() {
            // The node is off and has no port. Its relay is started at power-on.
            return Ok(());
        }
        self.with_driver(|driver| {
            if lanes.is_empty() {
                return driver.switch.connect_directly(node);
            }
            let relay = driver.start_relay(state, node, lanes)?;
            state.relays.insert(node.to_owned(), relay);
            Ok(())
        })
    }

    /// Removes the node's own shaping rules, and the rules of other nodes that name it as their peer.
    pub(crate) fn remove_shaping(&self, state: &mut LabState, node: &str) -> Result<()> {
        let involves_node = |rule: &ShapingRule| {
            rule.node == node || rule.peer.as_deref().is_some_and(|peer| peer == node)
        };
        let mut affected_nodes: Vec<String> = state
            .shaping_rules
            .iter()
            .filter(|rule| involves_node(rule))
            .map(|rule| rule.node.clone())
            .collect();
        state.shaping_rules.retain(|rule| !involves_node(rule));
        affected_nodes.sort();
        affected_nodes.dedup();
        affected_nodes.iter().try_for_each(|name| self.reconcile_relay(state, name))
    }
}

fn validate_shaping(mut links: impl Iterator<Item = LinkShaping>) -> Result<()> {
    let reject = |option, value: u32, fix| {
        Err(LabError::BadOption { option, value: value.to_string(), fix })
    };
    links.try_for_each(|link| match link {
        LinkShaping { loss_ppm, .. } if loss_ppm > MAX_LOSS_PPM => {
            reject("loss", loss_ppm, "give at most 1000000 of a million")
        }
        LinkShaping { delay_ms, .. } if delay_ms > MAX_DELAY_MS => {
            reject("delay", delay_ms, "give at most 60000 ms")
        }
        LinkShaping { jitter_ms, .. } if jitter_ms > MAX_DELAY_MS => {
            reject("jitter", jitter_ms, "give at most 60000 ms")
        }
        _ => Ok(()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_shaping_is_rejected() {
        assert!(validate_shaping([LinkShaping::default()].into_iter()).is_ok());
        for link in [
            LinkShaping { loss_ppm: MAX_LOSS_PPM + 1, ..LinkShaping::default() },
            LinkShaping { delay_ms: MAX_DELAY_MS + 1, ..LinkShaping::default() },
            LinkShaping { jitter_ms: MAX_DELAY_MS + 1, ..LinkShaping::default() },
        ] {
            assert!(validate_shaping([link].into_iter()).is_err(), "{link:?}");
        }
    }
}
