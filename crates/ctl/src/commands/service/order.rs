//! Lists of a service whose order says nothing: what they have already keeps its place, so that the same in another
//! order is no change, and replaces no task.

use std::collections::{BTreeMap, VecDeque};

use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;

/// Puts the lists of `spec` into the order that they have in `before`. Left alone are those where the first counts:
/// arguments, name servers, wishes to spread, and networks, of which the first gives the main address.
pub fn keep(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let port = |port: &pb::PortSpec| (port.published, port.target, port.protocol);
    // Those of the host mode are read back as the task's.
    let of_host = before.task.iter().flat_map(|task| &task.host_ports);
    let ports: Vec<pb::PortSpec> = before.ports.iter().chain(of_host).copied().collect();
    place(&mut spec.ports, &ports, port);
    let (Some(task), Some(before)) = (&mut spec.task, &before.task) else { return };
    place(&mut task.host_ports, &before.host_ports, port);
    place(&mut task.constraints, &before.constraints, String::clone);
    let target = |affinity: &pb::Affinity| (affinity.service.clone(), affinity.node.clone());
    place(&mut task.affinities, &before.affinities, target);
    let (Some(container), Some(before)) = (&mut task.container, &before.container) else { return };
    place(&mut container.env, &before.env, |pair| key_of(pair).to_owned());
    place(&mut container.mounts, &before.mounts, |mount| mount.target.clone());
    let (Some(options), Some(before)) = (&mut container.options, &before.options) else { return };
    place(&mut options.cap_add, &before.cap_add, String::clone);
    place(&mut options.cap_drop, &before.cap_drop, String::clone);
    place(&mut options.devices, &before.devices, String::clone);
    place(&mut options.groups, &before.groups, String::clone);
    // Of one option that is there twice, the last counts.
    let option = |text: &String| text.split(['=', ':']).next().unwrap_or_default().to_owned();
    place(&mut options.dns_options, &before.dns_options, option);
    place(&mut options.security_opts, &before.security_opts, option);
    place(&mut options.ulimits, &before.ulimits, |limit| limit.name.clone());
    place(&mut options.hosts, &before.hosts, |host| host.name.clone());
    place(&mut options.tmpfs, &before.tmpfs, |mount| mount.target.clone());
    let using = |using: &pb::FileUse| (using.target.clone(), using.variable.clone());
    place(&mut options.files, &before.files, using);
}

/// The same for networks and their aliases, for sources in which their order has no meaning.
pub fn keep_networks(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let known = networks(&mut before.clone()).map(std::mem::take).unwrap_or_default();
    let Some(networks) = networks(spec) else { return };
    place(networks, &known, |one| one.network.clone());
    for one in networks {
        if let Some(before) = known.iter().find(|before| before.network == one.network) {
            place(&mut one.aliases, &before.aliases, String::clone);
        }
    }
}

fn networks(spec: &mut pb::ServiceSpec) -> Option<&mut Vec<pb::NetworkAttachment>> {
    Some(&mut spec.task.as_mut()?.container.as_mut()?.options.as_mut()?.networks)
}

/// What was there comes first, in the order that it had; several of one key stay in theirs.
fn place<T, K: Ord>(list: &mut Vec<T>, before: &[T], key: impl Fn(&T) -> K) {
    let mut places: BTreeMap<K, VecDeque<usize>> = BTreeMap::new();
    for (place, item) in before.iter().enumerate() {
        places.entry(key(item)).or_default().push_back(place);
    }
    let mut placed: Vec<(usize, T)> = std::mem::take(list)
        .into_iter()
        .map(|item| {
            let place = places.get_mut(&key(&item)).and_then(VecDeque::pop_front);
            (place.unwrap_or(usize::MAX), item)
        })
        .collect();
    placed.sort_by_key(|(place, _)| *place);
    list.extend(placed.into_iter().map(|(_, item)| item));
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

    fn environment(before: &[&str], after: &[&str]) -> Vec<String> {
        let container = |env| pb::ContainerSpec { env: strings(env), ..Default::default() };
        let mut after = spec(container(after));
        keep(&mut after, &spec(container(before)));
        after.task.unwrap().container.unwrap().env
    }

    #[test]
    fn variables_are_a_set() {
        assert_eq!(environment(&["Z=1", "A=2"], &["A=2", "Z=1"]), ["Z=1", "A=2"]);
        assert_eq!(environment(&["B=1", "A=2"], &["N=3", "A=4", "B=1"]), ["B=1", "A=4", "N=3"]);
        assert_eq!(environment(&[], &["B=1", "A=2"]), ["B=1", "A=2"]);
    }

    #[test]
    fn of_a_variable_that_is_there_twice_the_order_counts() {
        assert_eq!(
            environment(&["A=1", "B=0", "A=2"], &["A=1", "A=2", "B=0"]),
            ["A=1", "B=0", "A=2"]
        );
        assert_eq!(environment(&["A=1", "A=2"], &["A=2", "A=1"]), ["A=2", "A=1"]);
    }

    /// Each list of a container with two in it, forwards and backwards.
    fn container(is_turned: bool) -> pb::ContainerSpec {
        fn two<T>(is_turned: bool, make: impl Fn(&str) -> T) -> Vec<T> {
            let names = if is_turned { ["b", "a"] } else { ["a", "b"] };
            names.map(make).into()
        }
        let text = |name: &str| name.to_owned();
        let options = pb::ContainerOptions {
            cap_add: two(is_turned, text),
            cap_drop: two(is_turned, text),
            devices: two(is_turned, text),
            groups: two(is_turned, text),
            ulimits: two(is_turned, |name| pb::Ulimit { name: name.into(), ..Default::default() }),
            hosts: two(is_turned, |name| pb::HostEntry { name: name.into(), ..Default::default() }),
            tmpfs: two(is_turned, |at| pb::TmpfsMount { target: at.into(), ..Default::default() }),
            files: two(is_turned, |at| pb::FileUse { target: at.into(), ..Default::default() }),
            networks: two(is_turned, |name| pb::NetworkAttachment {
                network: name.into(),
                aliases: two(is_turned, text),
            }),
            ..Default::default()
        };
        pb::ContainerSpec {
            env: two(is_turned, |name| format!("{name}=1")),
            mounts: two(is_turned, |at| pb::Mount { target: at.into(), ..Default::default() }),
            options: Some(options.into()),
            ..Default::default()
        }
    }

    #[test]
    fn another_order_is_no_change() {
        let before = spec(container(false));
        let mut after = spec(container(true));
        keep(&mut after, &before);
        let networks = |spec: &pb::ServiceSpec| {
            let container = spec.task.clone().unwrap().container.unwrap();
            container.options.unwrap().networks
        };
        // A user who names another network first wants that one's address.
        assert_eq!(networks(&after)[0].network, "b");
        keep_networks(&mut after, &before);
        assert_eq!(after, before);
    }

    #[test]
    fn the_order_of_arguments_and_name_servers_counts() {
        let container = |texts: &[&str]| {
            let options = pb::ContainerOptions { dns: strings(texts), ..Default::default() };
            let options = Some(options.into());
            spec(pb::ContainerSpec { args: strings(texts), options, ..Default::default() })
        };
        let mut after = container(&["2", "1"]);
        keep(&mut after, &container(&["1", "2"]));
        assert_eq!(after, container(&["2", "1"]));
    }
}
