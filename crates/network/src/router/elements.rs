//! The elements of the router's sets and maps, and the batch that leads from some to others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::batch::{Batch, Change, Element, Field};
use super::device;
use super::rules::{FIRST_SLOT, SETS, map};
use super::slots::{SIZES, Slots, slots};
use super::wanted::{Carrier, Wanted};
use crate::kernel::family::Family;
use crate::{Ipv6Prefix, Subnet};

/// What the sets hold by their names, and the tasks behind each service address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elements {
    sets: BTreeMap<&'static str, BTreeSet<Element>>,
    services: Services,
    node: String,
    /// Those of the filter for IPv6, whose addresses are behind this prefix.
    ipv6: Option<(Ipv6Prefix, Box<Elements>)>,
}

impl Elements {
    pub fn of(wanted: &Wanted) -> Self {
        let mut sets: BTreeMap<&'static str, BTreeSet<Element>> =
            SETS.iter().map(|(name, _)| (*name, BTreeSet::new())).collect();
        let mut add = |set: &str, key: &[Field]| {
            let element = Element { key: key.to_vec(), leads_to: None };
            sets.get_mut(set).expect("a set of the rules").insert(element);
        };
        for (id, task) in &wanted.tasks {
            for (_, address) in &task.addresses {
                let address = Field::Address(*address);
                add("cl_from", &[Field::Device(device(id)), address.clone()]);
                add("cl_tasks", std::slice::from_ref(&address));
                add("cl_self", &[address.clone(), address]);
            }
        }
        for block in wanted.own().iter().flat_map(|node| &node.blocks) {
            add("cl_here", &[Field::Range(*block)]);
        }
        for (_, block, carrier) in wanted.far_blocks() {
            let set = match carrier {
                Carrier::Clear => "cl_blocks",
                Carrier::Encrypted(_) => "cl_encrypted",
            };
            add(set, &[Field::Range(block)]);
        }
        for subnet in wanted.inside() {
            add("cl_inside", &[Field::Range(subnet)]);
        }
        for network in wanted.networks.values() {
            for one in &network.subnets {
                if !network.internal {
                    add("cl_outward", &[Field::Range(*one)]);
                }
                for other in &network.subnets {
                    add("cl_same", &[Field::Range(*one), Field::Range(*other)]);
                }
            }
        }
        let (services, node) = (wanted.services.clone(), wanted.node.clone());
        Elements { sets, services, node, ipv6: None }
    }

    /// With IPv6 for this part of the networks.
    pub fn with_ipv6(self, part: Option<&(Ipv6Prefix, Wanted)>) -> Self {
        let ipv6 = part.map(|(prefix, part)| (*prefix, Box::new(Elements::of(part))));
        Elements { ipv6, ..self }
    }

    pub fn ipv6_prefix(&self) -> Option<Ipv6Prefix> {
        self.ipv6.as_ref().map(|(prefix, _)| *prefix)
    }

    /// The same without services.
    pub fn bare(&self) -> Self {
        let ipv6 = self.ipv6.as_ref().map(|(prefix, own)| (*prefix, Box::new(own.bare())));
        Elements { services: Services::new(), ipv6, ..self.clone() }
    }

    /// Services and the tasks that they no longer lead to.
    pub fn gone(&self, next: &Elements) -> BTreeSet<(Ipv4Addr, Ipv4Addr)> {
        let nothing = BTreeSet::new();
        let mut gone = BTreeSet::new();
        for (service, before, after) in changes(&self.services, &next.services) {
            let left = before.unwrap_or(&nothing).difference(after.unwrap_or(&nothing));
            gone.extend(left.map(|task| (service, *task)));
        }
        gone
    }

    /// Blocks that no node has any more.
    pub fn lost(&self, next: &Elements) -> Vec<Subnet> {
        let nothing = BTreeSet::new();
        let blocks = |elements: &Elements| -> BTreeSet<Element> {
            let sets =
                ["cl_blocks", "cl_encrypted"].map(|set| elements.sets.get(set).unwrap_or(&nothing));
            sets.into_iter().flatten().cloned().collect()
        };
        let mut lost = Vec::new();
        for element in blocks(self).difference(&blocks(next)) {
            if let [Field::Range(block)] = element.key[..] {
                lost.push(block);
            }
        }
        lost
    }

    /// Leads from `self`, which the kernel has, to `next`. Empty when they are the same.
    pub fn batch(&self, next: &Elements) -> Batch {
        let (mut gone, mut new) = (Vec::new(), Vec::new());
        let nothing = BTreeSet::new();
        for (name, _) in SETS {
            let before = self.sets.get(name).unwrap_or(&nothing);
            let after = next.sets.get(name).unwrap_or(&nothing);
            gone.push(Change::new(false, name, before.difference(after).cloned()));
            new.push(Change::new(true, name, after.difference(before).cloned()));
        }
        for (service, before, after) in changes(&self.services, &next.services) {
            let before = before.and_then(|tasks| slots(&self.node, tasks));
            let after = after.and_then(|tasks| slots(&next.node, tasks));
            gone.extend(numbers(false, service, before.as_ref(), after.as_ref()));
            new.extend(numbers(true, service, after.as_ref(), before.as_ref()));
        }
        let changes = gone.into_iter().chain(new);
        let mut batch = Batch(changes.filter(|change| !change.elements.is_empty()).collect());
        if let Some(prefix) = next.ipv6_prefix().or(self.ipv6_prefix()) {
            let none = (prefix, Box::default());
            let [(_, before), (_, after)] =
                [self, next].map(|elements| elements.ipv6.as_ref().unwrap_or(&none));
            let changes = before.batch(after).0.into_iter();
            let family = Family::Ipv6(prefix);
            batch.0.extend(changes.map(|change| Change { family, ..change }));
        }
        batch
    }
}

type Tasks = BTreeSet<Ipv4Addr>;
type Services = BTreeMap<Ipv4Addr, Tasks>;

/// The services that differ, with what they were and what they shall be. Both are in order, so this takes
/// no look-ups.
fn changes<'a>(
    before: &'a Services,
    after: &'a Services,
) -> Vec<(Ipv4Addr, Option<&'a Tasks>, Option<&'a Tasks>)> {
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

/// The numbers that `these` gives to other tasks than `those`.
fn numbers(
    is_new: bool,
    service: Ipv4Addr,
    these: Option<&Slots>,
    those: Option<&Slots>,
) -> Option<Change> {
    let these = these?;
    let those = those.filter(|those| those.map == these.map);
    let differs = |(number, task): &(u32, &Ipv4Addr)| {
        those.is_none_or(|those| those.tasks.get(*number as usize) != Some(*task))
    };
    let elements = (0..).zip(&these.tasks).filter(differs).map(|(number, task)| Element {
        key: vec![Field::Address(service), Field::Number(FIRST_SLOT + number)],
        leads_to: Some(*task),
    });
    Some(Change::new(is_new, &map(SIZES[these.map]), elements))
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn networks_that_a_task_is_in_are_all_that_it_may_reach() {
        let found = Elements::of(&sample::wanted()).sets;
        let listed = |set: &str| found[set].iter().map(Element::to_string).collect::<Vec<_>>();
        assert_eq!(listed("cl_same"), ["10.1.0.0/24 . 10.1.0.0/24", "10.2.0.0/24 . 10.2.0.0/24"]);
        assert_eq!(listed("cl_outward"), ["10.1.0.0/24"]);
        assert_eq!(listed("cl_blocks"), ["10.1.0.16/28"]);
        assert_eq!(listed("cl_here"), ["10.1.0.0/28", "10.2.0.0/28"]);
        assert_eq!(listed("cl_from").len(), 4);
        let mut wanted = sample::wanted();
        wanted.networks.get_mut("1").unwrap().encrypted = true;
        let found = Elements::of(&wanted).sets;
        assert!(
            found["cl_blocks"].is_empty() && found["cl_encrypted"].len() == 1,
            "one or the other"
        );
    }

    #[test]
    fn a_change_of_one_task_is_a_small_batch() {
        let mut wanted = sample::wanted();
        let before = Elements::of(&wanted);
        assert!(before.batch(&before).is_empty());
        wanted.services.values_mut().next().unwrap().insert([10, 1, 0, 3].into());
        let batch = before.batch(&Elements::of(&wanted)).to_string();
        // Two tasks and three divide twelve: only numbers that change their task are sent.
        let lines: Vec<&str> = batch.lines().collect();
        assert_eq!(lines.len(), 2, "{batch}");
        assert!(lines[0].starts_with("delete element ip cluster cl_m12 { 10.1.0.200 . 1001 :"));
        assert_eq!(lines[0].matches("10.1.0.200").count(), lines[1].matches("10.1.0.200").count());
        wanted.tasks.remove("a");
        let batch = before.batch(&Elements::of(&wanted)).to_string();
        assert!(batch.contains("delete element ip cluster cl_tasks { 10.1.0.2 }"), "{batch}");
    }

    #[test]
    fn ipv6_has_the_same_elements_behind_its_prefix() {
        let mut wanted = sample::wanted();
        let before = Elements::of(&wanted);
        wanted.networks.get_mut("1").unwrap().ipv6 = Some("fd01::/96".parse().unwrap());
        let next = Elements::of(&wanted).with_ipv6(wanted.ipv6().as_ref());
        let batch = before.batch(&next).to_string();
        assert!(batch.lines().all(|line| line.starts_with("add element ip6 cluster ")), "{batch}");
        assert!(batch.contains("same { fd01::a01:0/120 . fd01::a01:0/120 }"), "{batch}");
        assert!(batch.contains("m12 { fd01::a01:c8 . 1000 : fd01::a01:"), "{batch}");
        assert!(!batch.contains("cl_outward"), "{batch}");
        let back = next.batch(&before).to_string();
        assert_eq!(back.matches("delete").count(), batch.matches("add").count());
    }

    #[test]
    fn a_service_that_grows_moves_to_another_map() {
        let address = Ipv4Addr::new(10, 1, 0, 200);
        let with = |count: u32| Elements {
            services: [(address, (0..count).map(Ipv4Addr::from).collect())].into(),
            ..Elements::default()
        };
        let batch = with(1).batch(&with(2)).to_string();
        assert!(
            batch.starts_with("delete element ip cluster cl_m1 { 10.1.0.200 . 1000 "),
            "{batch}"
        );
        assert_eq!(batch.matches(" : ").count(), 13);
        assert_eq!(with(2).batch(&with(0)).to_string().lines().count(), 1);
    }
}
