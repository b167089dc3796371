//! Preserves the existing order of a spec's unordered lists, so that reordering their items is not a change and
//! replaces no tasks.

use std::collections::{BTreeMap, VecDeque};

use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;

/// Sorts the lists of `spec` into their order in `before`. Lists whose order matters are skipped: arguments, name
/// servers, spread preferences, and networks, where the first network provides the primary address.
pub fn preserve_order(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let port = |port: &pb::PortSpec| (port.published, port.target, port.protocol);
    // The managers return host-mode ports in the task spec.
    let host_ports = before.task.iter().flat_map(|task| &task.host_ports);
    let ports: Vec<pb::PortSpec> = before.ports.iter().chain(host_ports).copied().collect();
    reorder(&mut spec.ports, &ports, port);
    let (Some(task), Some(before)) = (&mut spec.task, &before.task) else { return };
    reorder(&mut task.host_ports, &before.host_ports, port);
    reorder(&mut task.constraints, &before.constraints, String::clone);
    let affinity_key = |affinity: &pb::Affinity| (affinity.service.clone(), affinity.node.clone());
    reorder(&mut task.affinities, &before.affinities, affinity_key);
    let (Some(container), Some(before)) = (&mut task.container, &before.container) else { return };
    reorder(&mut container.env, &before.env, |pair| key_of(pair).to_owned());
    reorder(&mut container.mounts, &before.mounts, |mount| mount.target.clone());
    let (Some(options), Some(before)) = (&mut container.options, &before.options) else { return };
    reorder(&mut options.cap_add, &before.cap_add, String::clone);
    reorder(&mut options.cap_drop, &before.cap_drop, String::clone);
    reorder(&mut options.devices, &before.devices, String::clone);
    reorder(&mut options.groups, &before.groups, String::clone);
    // If an option occurs twice, the last occurrence wins, so duplicates must keep their order.
    let option_name = |text: &String| text.split(['=', ':']).next().unwrap_or_default().to_owned();
    reorder(&mut options.dns_options, &before.dns_options, option_name);
    reorder(&mut options.security_opts, &before.security_opts, option_name);
    reorder(&mut options.ulimits, &before.ulimits, |limit| limit.name.clone());
    reorder(&mut options.hosts, &before.hosts, |host| host.name.clone());
    reorder(&mut options.tmpfs, &before.tmpfs, |mount| mount.target.clone());
    let file = |file: &pb::FileUse| (file.target.clone(), file.variable.clone());
    reorder(&mut options.files, &before.files, file);
}

/// Preserves the order of networks and their aliases. Use it for input formats in which that order has no meaning.
pub fn preserve_network_order(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let previous = networks_mut(&mut before.clone()).map(std::mem::take).unwrap_or_default();
    let Some(networks) = networks_mut(spec) else { return };
    reorder(networks, &previous, |entry| entry.network.clone());
    for entry in networks {
        if let Some(before) = previous.iter().find(|before| before.network == entry.network) {
            reorder(&mut entry.aliases, &before.aliases, String::clone);
        }
    }
}

fn networks_mut(spec: &mut pb::ServiceSpec) -> Option<&mut Vec<pb::NetworkAttachment>> {
    Some(&mut spec.task.as_mut()?.container.as_mut()?.options.as_mut()?.networks)
}

/// Moves the items that are in `before` to the front, in their previous order. Items with the same key keep their
/// relative order.
fn reorder<T, K: Ord>(list: &mut Vec<T>, before: &[T], key: impl Fn(&T) -> K) {
    let mut indices: BTreeMap<K, VecDeque<usize>> = BTreeMap::new();
    for (index, item) in before.iter().enumerate() {
        indices.entry(key(item)).or_default().push_back(index);
    }
    let mut indexed: Vec<(usize, T)> = std::mem::take(list)
        .into_iter()
        .map(|item| {
            let index = indices.get_mut(&key(&item)).and_then(VecDeque::pop_front);
            (index.unwrap_or(usize::MAX), item)
        })
        .collect();
    indexed.sort_by_key(|(index, _)| *index);
    list.extend(indexed.into_iter().map(|(_, item)| item));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn spec(container: pb::ContainerSpec) -> pb::ServiceSpec {
        let task = pb::TaskSpec { container: Some(container), ..Default::default() };
        pb::ServiceSpec { task: Some(task), ..Default::default() }
    }

    fn reordered_env(before: &[&str], after: &[&str]) -> Vec<String> {
        let container = |env| pb::ContainerSpec { env: strings(env), ..Default::default() };
        let mut after = spec(container(after));
        preserve_order(&mut after, &spec(container(before)));
        after.task.unwrap().container.unwrap().env
    }

    #[test]
    fn existing_variables_keep_their_order() {
        assert_eq!(reordered_env(&["Z=1", "A=2"], &["A=2", "Z=1"]), ["Z=1", "A=2"]);
        assert_eq!(reordered_env(&["B=1", "A=2"], &["N=3", "A=4", "B=1"]), ["B=1", "A=4", "N=3"]);
        assert_eq!(reordered_env(&[], &["B=1", "A=2"]), ["B=1", "A=2"]);
    }

    #[test]
    fn duplicate_variables_keep_their_relative_order() {
        assert_eq!(
            reordered_env(&["A=1", "B=0", "A=2"], &["A=1", "A=2", "B=0"]),
            ["A=1", "B=0", "A=2"]
        );
        assert_eq!(reordered_env(&["A=1", "A=2"], &["A=2", "A=1"]), ["A=2", "A=1"]);
    }

    /// Returns a container with two items in each list, optionally in reverse order.
    fn container(is_reversed: bool) -> pb::ContainerSpec {
        fn two_items<T>(is_reversed: bool, create: impl Fn(&str) -> T) -> Vec<T> {
            let names = if is_reversed { ["b", "a"] } else { ["a", "b"] };
            names.map(create).into()
        }
        let text = |name: &str| name.to_owned();
        let options = pb::ContainerOptions {
            cap_add: two_items(is_reversed, text),
            cap_drop: two_items(is_reversed, text),
            devices: two_items(is_reversed, text),
            groups: two_items(is_reversed, text),
            ulimits: two_items(is_reversed, |name| pb::Ulimit {
                name: name.into(),
                ..Default::default()
            }),
            hosts: two_items(is_reversed, |name| pb::HostEntry {
                name: name.into(),
                ..Default::default()
            }),
            tmpfs: two_items(is_reversed, |path| pb::TmpfsMount {
                target: path.into(),
                ..Default::default()
            }),
            files: two_items(is_reversed, |path| pb::FileUse {
                target: path.into(),
                ..Default::default()
            }),
            networks: two_items(is_reversed, |name| pb::NetworkAttachment {
                network: name.into(),
                aliases: two_items(is_reversed, text),
            }),
            ..Default::default()
        };
        pb::ContainerSpec {
            env: two_items(is_reversed, |name| format!("{name}=1")),
            mounts: two_items(is_reversed, |path| pb::Mount {
                target: path.into(),
                ..Default::default()
            }),
            options: Some(options.into()),
            ..Default::default()
        }
    }

    #[test]
    fn reordered_lists_are_not_a_change() {
        let before = spec(container(false));
        let mut after = spec(container(true));
        preserve_order(&mut after, &before);
        let networks = |spec: &pb::ServiceSpec| {
            let container = spec.task.clone().unwrap().container.unwrap();
            container.options.unwrap().networks
        };
        // The first network provides the primary address, so `preserve_order` does not reorder networks.
        assert_eq!(networks(&after)[0].network, "b");
        preserve_network_order(&mut after, &before);
        assert_eq!(after, before);
    }

    #[test]
    fn arguments_and_name_servers_are_not_reordered() {
        let container = |texts: &[&str]| {
            let options = pb::ContainerOptions { dns: strings(texts), ..Default::default() };
            let options = Some(options.into());
            spec(pb::ContainerSpec { args: strings(texts), options, ..Default::default() })
        };
        let mut after = container(&["2", "1"]);
        preserve_order(&mut after, &container(&["1", "2"]));
        assert_eq!(after, container(&["2", "1"]));
    }
}
