//! Entry points for the router's fuzz targets. The module is compiled only with the feature `fuzzing`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::batch::{ElementBatch, SetElement};
use super::desired_state::{DesiredRouterState, RouterTask};
use super::direct::frame::ProbeFrame;
use super::elements::RulesetElements;
use crate::kernel::netfilter::conntrack;
use crate::kernel::wireguard;

/// Parses arbitrary bytes as a conntrack dump from the kernel.
pub fn parse_conntrack_dump(bytes: &[u8]) {
    conntrack::fuzz_dump(bytes);
}

/// Parses arbitrary bytes as WireGuard's description of a tunnel.
pub fn parse_wireguard_status(bytes: &[u8]) {
    wireguard::fuzz_parsers(bytes);
}

/// Parses arbitrary bytes as a direct path probe. Checks that the reply decodes and is no larger than the input.
pub fn parse_probe(bytes: &[u8]) {
    if let Some(frame) = ProbeFrame::decode(bytes) {
        let reply = frame.reply(frame.to.mac, frame.from.mac);
        let encoded = reply.encode();
        assert!(encoded.len() <= bytes.len());
        assert_eq!(ProbeFrame::decode(&encoded), Some(reply));
    }
}

/// Applies changes to services and tasks, encoded in three bytes each: the service, its first task address and its task
/// count. Checks that no batch adds an existing element or deletes a missing element, and that the batches together
/// have the same result as a single batch.
pub fn check_element_batches(changes: &[u8]) {
    let mut desired = DesiredRouterState { node: "n".to_owned(), ..DesiredRouterState::default() };
    let mut before = RulesetElements::default();
    let mut sets = KernelSets::new();
    for &[service, first, count] in changes.as_chunks().0.iter().take(16) {
        let service = service % 8;
        let tasks: BTreeSet<Ipv4Addr> =
            (0..u32::from(count)).map(|task| Ipv4Addr::from(u32::from(first) + task)).collect();
        let id = format!("t{service}");
        match tasks.first() {
            Some(address) => {
                let addresses = vec![("1".to_owned(), *address)];
                desired.tasks.insert(id, RouterTask { addresses, ..RouterTask::default() });
            }
            None => drop(desired.tasks.remove(&id)),
        }
        desired.services.insert([10, 0, 0, service].into(), tasks);
        let next = RulesetElements::from_desired(&desired);
        apply(&mut sets, &before.diff(&next));
        before = next;
    }
    let mut single_batch = KernelSets::new();
    apply(&mut single_batch, &RulesetElements::default().diff(&before));
    sets.retain(|_, set| !set.is_empty());
    assert_eq!(sets, single_batch);
}

/// A model of the kernel's sets: maps each set name to its keys and their values.
type KernelSets = BTreeMap<String, BTreeMap<String, Option<Ipv4Addr>>>;

fn apply(sets: &mut KernelSets, batch: &ElementBatch) {
    assert!(batch.to_transaction().is_some(), "the batch has no netlink encoding");
    for change in &batch.0 {
        let set = sets.entry(change.set.clone()).or_default();
        for element in &change.elements {
            let key = SetElement { value: None, ..element.clone() }.to_string();
            if change.is_add {
                assert_eq!(set.insert(key, element.value), None, "added twice: {element}");
            } else {
                assert_eq!(
                    set.remove(&key),
                    Some(element.value),
                    "deleted a missing element: {element}"
                );
            }
        }
    }
}
