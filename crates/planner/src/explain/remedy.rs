//! What would give a pending task a node.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::constraint::{Constraint, Key, Rule};
use cluster_model::fit::Obstacle;
use cluster_model::spec::{Strategy, TaskSpec};
use cluster_model::{Node, NodeState, State, Task};

use crate::schedule::{Inspection, RankedNode, Tally, bytes, cores};

/// Remedies offered.
const REMEDIES_MAX: usize = 8;
/// Services named that hold the addresses of a network.
const HOLDERS_NAMED: usize = 5;

pub(super) fn all(view: &State, task: &Task, tally: &Tally<'_>) -> Vec<String> {
    let service = view.service(task.service);
    let name = service.map_or("SERVICE", |service| service.spec.name.as_str());
    let Some(spec) = service.and_then(|service| service.rules_of(task.revision)) else {
        return Vec::new();
    };
    let mut remedies: Vec<String> = tally
        .nodes
        .iter()
        .filter_map(|(obstacle, nodes)| one(view, *obstacle, nodes, spec, name, tally))
        .collect();
    let room = tally.nodes.keys().any(|obstacle| {
        obstacle.is_room() || matches!(obstacle, Obstacle::MaxPerNode | Obstacle::Promised)
    });
    let gone = tally.homes().filter(|node| node.state == NodeState::Down);
    for node in gone {
        let name = &node.name;
        remedies.push(format!("start the worker of {name}"));
        let ways: Vec<String> = tally.ways_back(node).collect();
        if ways.is_empty() {
            remedies.push(format!(
                "or, if {name} never comes back, give up all data there: clusterctl node rm --force {name}"
            ));
        }
        remedies.extend(ways);
    }
    let bound =
        task.extras.target.is_some() || tally.homes().next().is_some() || tally.has_lost_data();
    if !bound && (room || tally.nodes.is_empty()) && tally.suitable.is_empty() {
        remedies.push("add a node: `clusterctl cluster token --role worker` prints how".to_owned());
    }
    let mut known = BTreeSet::new();
    remedies.retain(|remedy| known.insert(remedy.clone()));
    remedies.truncate(REMEDIES_MAX);
    remedies
}

/// What would spread the tasks of the service better than they are, if anything does.
pub(super) fn of_placed(
    view: &State,
    task: &Task,
    seen: &Inspection<'_>,
    here: &RankedNode<'_>,
) -> Vec<String> {
    let service = view.service(task.service);
    let rules = service.and_then(|service| service.rules_of(task.revision));
    let (Some(service), Some(rules), Some(next)) = (service, rules, &seen.next) else {
        return Vec::new();
    };
    // The task itself is not counted, so with one more here the other node has the fewer after a move.
    let uneven = seen.strategy == Strategy::Spread
        && here.of_service > next.of_service
        && next.compare(here).is_lt();
    let max = rules.placement.max_per_node;
    let crowded = max > 0 && here.of_service >= max;
    let name = &service.spec.name;
    let again = || format!("place its tasks anew: clusterctl service restart {name}");
    (uneven || crowded).then(again).into_iter().collect()
}

fn one(
    view: &State,
    obstacle: Obstacle,
    nodes: &[&Node],
    spec: &TaskSpec,
    service: &str,
    tally: &Tally<'_>,
) -> Option<String> {
    let node = nodes.first().map_or("NODE", |node| node.name.as_str());
    Some(match obstacle {
        Obstacle::Constraint(place) => constraint(spec.placement.constraints.get(place)?, service),
        Obstacle::Cpu => match tally.most.cpu_nanos / 1_000_000 {
            0 => "free CPU: no node has any left".to_owned(),
            _ => format!("lower --reserve-cpu to at most {}", cores(tally.most.cpu_nanos)),
        },
        Obstacle::Memory => match tally.most.memory_bytes {
            0 => "free memory: no node has any left".to_owned(),
            most => format!("lower --reserve-memory to at most {}", bytes(most)),
        },
        Obstacle::Generic(place) => {
            let (kind, _) = spec.generic.iter().nth(place)?;
            format!("reserve fewer {kind}: at most {} are free on one node", tally.most_generic)
        }
        Obstacle::HostPort(port) => format!("use another host port than {port}"),
        Obstacle::Published(port) => {
            let owner = view.service(view.port_owner(port)?)?;
            format!(
                "use another host port than {port}: every worker listens on it for service {}",
                owner.spec.name
            )
        }
        Obstacle::MaxPerNode => format!(
            "raise the bound: clusterctl service update --replicas-max-per-node {} {service}",
            spec.placement.max_per_node.saturating_add(1)
        ),
        Obstacle::Promised => return None,
        Obstacle::Unhealthy => {
            let trouble = nodes.first().and_then(|node| node.description.trouble());
            format!("mend {node}: {}", trouble.unwrap_or("it is not healthy"))
        }
        Obstacle::Down | Obstacle::Unknown => format!("start the worker of {node}"),
        Obstacle::Drained | Obstacle::Paused => {
            format!("activate {node}: clusterctl node update --availability active {node}")
        }
        Obstacle::Older => format!("upgrade the worker of {node}"),
        Obstacle::NoRouter => {
            format!("see `clusterctl node inspect {node}` for what keeps it out of networks")
        }
        Obstacle::NoNetworkOwner => {
            let owner = spec.container.options.network_owner()?;
            let id = view.service_named(owner);
            let runs = id.is_some_and(|id| view.tasks_of_service(id).any(Task::serves));
            match runs && tally.homes().next().is_some() {
                true => format!(
                    "bring {owner} to the data: clusterctl service update --constraint-add \
                     node.hostname=={node} {owner}"
                ),
                false => format!("see why {owner} does not run: clusterctl explain {owner}"),
            }
        }
        Obstacle::NetworkFull => full_networks(view, spec)?,
        Obstacle::NoEncryption => format!(
            "install WireGuard on {node} (a kernel with it, or the package wireguard-go) and restart its worker"
        ),
        Obstacle::NoBtrfs => format!(
            "run `clusterctl doctor` on {node} to see what btrfs needs there, and then restart its worker; or turn \
             off the volume's snapshots and second copy"
        ),
        Obstacle::RollbackFailed => {
            crate::data::failed_rollback_remedy(view.service(view.service_named(service)?)?)
        }
        Obstacle::VolumeRoom => {
            format!("free room on the disk of {node}, or make the volume smaller")
        }
        Obstacle::Target | Obstacle::Volume | Obstacle::VolumeMoves => return None,
    })
}

/// Others than those whose users chose the addresses get more by themselves.
fn full_networks(view: &State, spec: &TaskSpec) -> Option<String> {
    let named = spec.container.options.attachments();
    let networks = named.filter_map(|(name, _)| view.network_named(name));
    let mut chosen = networks.filter(|network| !network.spec.subnets.is_empty()).peekable();
    chosen.peek()?;
    let remedies = chosen.map(|network| {
        let mut held: BTreeMap<&str, usize> = BTreeMap::new();
        for task in view.tasks().filter(|task| network.task_address(task.id).is_some()) {
            let service = view.service(task.service);
            *held.entry(service.map_or("", |service| &service.spec.name)).or_default() += 1;
        }
        let mut held: Vec<_> = held.into_iter().collect();
        held.sort_by_key(|(_, tasks)| std::cmp::Reverse(*tasks));
        let holders = held.iter().take(HOLDERS_NAMED);
        let holders: Vec<_> = holders.map(|(name, tasks)| format!("{name} ({tasks})")).collect();
        let name = &network.spec.name;
        format!(
            "give {name} more addresses: clusterctl network update --subnet-add SUBNET {name}; it has tasks of {}",
            holders.join(", ")
        )
    });
    Some(remedies.collect::<Vec<_>>().join("; "))
}

fn constraint(constraint: &Constraint, service: &str) -> String {
    let drop = format!(
        "drop the constraint: clusterctl service update --constraint-rm '{constraint}' {service}"
    );
    let label = match &constraint.key {
        Key::NodeLabel(name) => name,
        Key::NodeRole => {
            return format!("managers run no tasks, all nodes that do are workers; {drop}");
        }
        Key::MachineRole => {
            return format!(
                "a node has the role `manager` where a manager and a worker share a machine, else `worker`; add such \
                 a worker, or {drop}"
            );
        }
        Key::PlatformArch if constraint.in_words_of_nodes() != *constraint => {
            let known = constraint.in_words_of_nodes();
            return format!(
                "say it as nodes do: clusterctl service update --constraint-rm '{constraint}' \
                 --constraint-add '{known}' {service}"
            );
        }
        Key::NodeId
        | Key::NodeHostname
        | Key::NodeIp
        | Key::PlatformOs
        | Key::PlatformArch
        | Key::EngineLabel(_) => {
            return format!("add a node with {constraint}, or {drop}");
        }
    };
    let add = |value: &str| {
        let pair = quoted(&format!("{label}={value}"));
        format!("label a node: clusterctl node update --label-add {pair} NODE")
    };
    match &constraint.rule {
        Rule::Equal(value) | Rule::AtMost(value) | Rule::AtLeast(value) => add(value),
        Rule::In(values) => add(values.first().map_or("", String::as_str)),
        Rule::Exists => add("true"),
        Rule::Less(_) | Rule::Greater(_) => {
            format!("give a node a label such that {constraint}")
        }
        Rule::NotEqual(_) | Rule::NotIn(_) | Rule::NotExists => {
            format!("take the label from a node: clusterctl node update --label-rm {label} NODE")
        }
    }
}

/// As one word for a shell.
fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "=-_./:,@%+".contains(c);
    if text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remedies_can_be_pasted_into_a_shell() {
        let said = |text: &str| constraint(&text.parse().unwrap(), "web");
        assert!(said("node.labels.rack==a").ends_with("--label-add rack=a NODE"));
        assert!(said("node.labels.rack==a && b").ends_with("--label-add 'rack=a && b' NODE"));
        assert!(said("node.labels.rack==it's").ends_with("--label-add 'rack=it'\\''s' NODE"));
        let manager = said("node.role==manager");
        assert_eq!(
            said("node.platform.arch==x86_64"),
            "say it as nodes do: clusterctl service update --constraint-rm \
             'node.platform.arch==x86_64' --constraint-add 'node.platform.arch==amd64' web"
        );
        assert!(said("node.platform.arch==riscv64").starts_with("add a node"));
        assert!(manager.starts_with("managers run no tasks") && !manager.contains("add a node"));
    }
}
