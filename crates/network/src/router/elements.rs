//! Computes the elements of the router's nftables sets and maps, and the difference between two such states. [`SETS`]
//! describes the purpose of each set.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::batch::{ElementBatch, KeyField, SetChange, SetElement};
use super::desired_state::{DesiredRouterState, TunnelKind};
use super::load_balancer::{MAP_SIZES, ServiceBuckets, assign_buckets};
use super::rules::{FIRST_BUCKET, SETS, map_name};
use super::veth_name;
use crate::kernel::family::IpFamily;
use crate::{Ipv6Prefix, Subnet};

/// The contents of the router's sets, by set name, and the backend tasks of each virtual IP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RulesetElements {
    sets: BTreeMap<&'static str, BTreeSet<SetElement>>,
    services: ServiceBackends,
    local_node_id: String,
    /// The IPv6 prefix and the elements of the IPv6 table. Each IPv6 address is an IPv4 address embedded in that
    /// prefix.
    ipv6: Option<(Ipv6Prefix, Box<RulesetElements>)>,
}

impl RulesetElements {
    pub fn from_desired(desired: &DesiredRouterState) -> Self {
        let mut sets: BTreeMap<&'static str, BTreeSet<SetElement>> =
            SETS.iter().map(|(name, _)| (*name, BTreeSet::new())).collect();
        let mut add = |set: &str, key: &[KeyField]| {
            let element = SetElement { key: key.to_vec(), value: None };
            sets.get_mut(set).expect("the ruleset defines this set").insert(element);
        };
        for (id, task) in &desired.tasks {
            for (_, address) in &task.addresses {
                let address = KeyField::Address(*address);
                add("cl_from", &[KeyField::Device(veth_name(id)), address.clone()]);
                add("cl_tasks", std::slice::from_ref(&address));
                add("cl_self", &[address.clone(), address]);
            }
        }
        for block in desired.local_node().iter().flat_map(|node| &node.blocks) {
            add("cl_here", &[KeyField::Range(*block)]);
        }
        for (_, block, tunnel_kind) in desired.remote_blocks() {
            let set = match tunnel_kind {
                TunnelKind::Unencrypted => "cl_blocks",
                TunnelKind::Encrypted(_) => "cl_encrypted",
            };
            add(set, &[KeyField::Range(block)]);
        }
        for subnet in desired.cluster_subnets() {
            add("cl_inside", &[KeyField::Range(subnet)]);
        }
        for network in desired.networks.values() {
            for source in &network.subnets {
                if !network.internal {
                    add("cl_outward", &[KeyField::Range(*source)]);
                }
                for destination in &network.subnets {
                    add("cl_same", &[KeyField::Range(*source), KeyField::Range(*destination)]);
                }
            }
        }
        let (services, local_node_id) = (desired.services.clone(), desired.node.clone());
        RulesetElements { sets, services, local_node_id, ipv6: None }
    }

    /// Adds the IPv6 elements, given the dual-stack subset of the desired state.
    pub fn with_ipv6(self, subset: Option<&(Ipv6Prefix, DesiredRouterState)>) -> Self {
        let ipv6 = subset
            .map(|(prefix, subset)| (*prefix, Box::new(RulesetElements::from_desired(subset))));
        RulesetElements { ipv6, ..self }
    }

    pub fn ipv6_prefix(&self) -> Option<Ipv6Prefix> {
        self.ipv6.as_ref().map(|(prefix, _)| *prefix)
    }

    /// Returns a copy without services.
    pub fn without_services(&self) -> Self {
        let ipv6 = self
            .ipv6
            .as_ref()
            .map(|(prefix, ipv6_elements)| (*prefix, Box::new(ipv6_elements.without_services())));
        RulesetElements { services: ServiceBackends::new(), ipv6, ..self.clone() }
    }

    /// Returns the (virtual IP, task address) pairs that are not in `next`.
    pub fn removed_backends(&self, next: &RulesetElements) -> BTreeSet<(Ipv4Addr, Ipv4Addr)> {
        let empty = BTreeSet::new();
        let mut removed = BTreeSet::new();
        for (service, before, after) in diff_services(&self.services, &next.services) {
            let departed = before.unwrap_or(&empty).difference(after.unwrap_or(&empty));
            removed.extend(departed.map(|task| (service, *task)));
        }
        removed
    }

    /// Returns the remote address blocks that no peer has in `next`.
    pub fn removed_blocks(&self, next: &RulesetElements) -> Vec<Subnet> {
        let empty = BTreeSet::new();
        let blocks = |elements: &RulesetElements| -> BTreeSet<SetElement> {
            let sets =
                ["cl_blocks", "cl_encrypted"].map(|set| elements.sets.get(set).unwrap_or(&empty));
            sets.into_iter().flatten().cloned().collect()
        };
        let mut removed = Vec::new();
        for element in blocks(self).difference(&blocks(next)) {
            if let [KeyField::Range(block)] = element.key[..] {
                removed.push(block);
            }
        }
        removed
    }

    /// Returns the changes that turn `self`, which is loaded in the kernel, into `next`. The batch is empty if they are
    /// equal.
    pub fn diff(&self, next: &RulesetElements) -> ElementBatch {
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        let empty = BTreeSet::new();
        for (name, _) in SETS {
            let before = self.sets.get(name).unwrap_or(&empty);
            let after = next.sets.get(name).unwrap_or(&empty);
            removed.push(SetChange::new(false, name, before.difference(after).cloned()));
            added.push(SetChange::new(true, name, after.difference(before).cloned()));
        }
        for (service, before, after) in diff_services(&self.services, &next.services) {
            let before = before.and_then(|tasks| assign_buckets(&self.local_node_id, tasks));
            let after = after.and_then(|tasks| assign_buckets(&next.local_node_id, tasks));
            removed.extend(bucket_changes(false, service, before.as_ref(), after.as_ref()));
            added.extend(bucket_changes(true, service, after.as_ref(), before.as_ref()));
        }
        let changes = removed.into_iter().chain(added);
        let mut batch =
            ElementBatch(changes.filter(|change| !change.elements.is_empty()).collect());
        if let Some(prefix) = next.ipv6_prefix().or(self.ipv6_prefix()) {
            let empty_ipv6 = (prefix, Box::default());
            let [(_, before), (_, after)] =
                [self, next].map(|elements| elements.ipv6.as_ref().unwrap_or(&empty_ipv6));
            let changes = before.diff(after).0.into_iter();
            let family = IpFamily::Ipv6(prefix);
            batch.0.extend(changes.map(|change| SetChange { family, ..change }));
        }
        batch
    }
}

type Backends = BTreeSet<Ipv4Addr>;
type ServiceBackends = BTreeMap<Ipv4Addr, Backends>;

/// Returns the services that differ, with their old and new backends. Both maps are sorted, so a merge needs no
/// lookups.
fn diff_services<'a>(
    before: &'a ServiceBackends,
    after: &'a ServiceBackends,
) -> Vec<(Ipv4Addr, Option<&'a Backends>, Option<&'a Backends>)> {
    let (mut before, mut after) = (before.iter().peekable(), after.iter().peekable());
    let mut changes = Vec::new();
    while let Some(service) =
        before.peek().into_iter().chain(after.peek()).map(|next| *next.0).min()
    {
        let old = before.next_if(|next| *next.0 == service).map(|next| next.1);
        let new = after.next_if(|next| *next.0 == service).map(|next| next.1);
        if old != new {
            changes.push((service, old, new));
        }
    }
    changes
}

/// Returns a change with the entries of `buckets` that differ from `other`.
fn bucket_changes(
    is_add: bool,
    service: Ipv4Addr,
    buckets: Option<&ServiceBuckets>,
    other: Option<&ServiceBuckets>,
) -> Option<SetChange> {
    let buckets = buckets?;
    let other = other.filter(|other| other.map_index == buckets.map_index);
    let differs = |(bucket, task): &(u32, &Ipv4Addr)| {
        other.is_none_or(|other| other.task_by_bucket.get(*bucket as usize) != Some(*task))
    };
    let elements =
        (0..).zip(&buckets.task_by_bucket).filter(differs).map(|(bucket, task)| SetElement {
            key: vec![KeyField::Address(service), KeyField::Number(FIRST_BUCKET + bucket)],
            value: Some(*task),
        });
    Some(SetChange::new(is_add, &map_name(MAP_SIZES[buckets.map_index]), elements))
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn task_may_reach_only_its_own_networks() {
        let sets = RulesetElements::from_desired(&sample::desired_state()).sets;
        let listed = |set: &str| sets[set].iter().map(SetElement::to_string).collect::<Vec<_>>();
        assert_eq!(listed("cl_same"), ["10.1.0.0/24 . 10.1.0.0/24", "10.2.0.0/24 . 10.2.0.0/24"]);
        assert_eq!(listed("cl_outward"), ["10.1.0.0/24"]);
        assert_eq!(listed("cl_blocks"), ["10.1.0.16/28"]);
        assert_eq!(listed("cl_here"), ["10.1.0.0/28", "10.2.0.0/28"]);
        assert_eq!(listed("cl_from").len(), 4);
        let mut desired = sample::desired_state();
        desired.networks.get_mut("1").unwrap().encrypted = true;
        let sets = RulesetElements::from_desired(&desired).sets;
        assert!(
            sets["cl_blocks"].is_empty() && sets["cl_encrypted"].len() == 1,
            "a block is either unencrypted or encrypted"
        );
    }

    #[test]
    fn changing_one_task_produces_a_small_batch() {
        let mut desired = sample::desired_state();
        let before = RulesetElements::from_desired(&desired);
        assert!(before.diff(&before).is_empty());
        desired.services.values_mut().next().unwrap().insert([10, 1, 0, 3].into());
        let batch = before.diff(&RulesetElements::from_desired(&desired)).to_string();
        // Services with two and with three tasks both use the map of size 12, so only reassigned buckets are sent.
        let lines: Vec<&str> = batch.lines().collect();
        assert_eq!(lines.len(), 2, "{batch}");
        assert!(lines[0].starts_with("delete element ip cluster cl_m12 { 10.1.0.200 . 1001 :"));
        assert_eq!(lines[0].matches("10.1.0.200").count(), lines[1].matches("10.1.0.200").count());
        desired.tasks.remove("a");
        let batch = before.diff(&RulesetElements::from_desired(&desired)).to_string();
        assert!(batch.contains("delete element ip cluster cl_tasks { 10.1.0.2 }"), "{batch}");
    }

    #[test]
    fn ipv6_elements_mirror_ipv4_under_the_prefix() {
        let mut desired = sample::desired_state();
        let before = RulesetElements::from_desired(&desired);
        desired.networks.get_mut("1").unwrap().ipv6 = Some("fd01::/96".parse().unwrap());
        let next =
            RulesetElements::from_desired(&desired).with_ipv6(desired.ipv6_subset(false).as_ref());
        let batch = before.diff(&next).to_string();
        assert!(batch.lines().all(|line| line.starts_with("add element ip6 cluster ")), "{batch}");
        assert!(batch.contains("same { fd01::a01:0/120 . fd01::a01:0/120 }"), "{batch}");
        assert!(batch.contains("m12 { fd01::a01:c8 . 1000 : fd01::a01:"), "{batch}");
        assert!(!batch.contains("cl_outward"), "{batch}");
        let reverse = next.diff(&before).to_string();
        assert_eq!(reverse.matches("delete").count(), batch.matches("add").count());
    }

    #[test]
    fn growing_service_moves_to_a_larger_map() {
        let address = Ipv4Addr::new(10, 1, 0, 200);
        let with_backends = |count: u32| RulesetElements {
            services: [(address, (0..count).map(Ipv4Addr::from).collect())].into(),
            ..RulesetElements::default()
        };
        let batch = with_backends(1).diff(&with_backends(2)).to_string();
        assert!(
            batch.starts_with("delete element ip cluster cl_m1 { 10.1.0.200 . 1000 "),
            "{batch}"
        );
        assert_eq!(batch.matches(" : ").count(), 13);
        assert_eq!(with_backends(2).diff(&with_backends(0)).to_string().lines().count(), 1);
    }
}
