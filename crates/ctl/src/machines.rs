//! Machines that run a manager and a worker: two nodes of the cluster, and one to their users.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use cluster_client::view::NodeView;
use cluster_client::{Client, Error};
use cluster_pb::types::v1 as pb;
use cluster_values::constraint::ON_MANAGERS;
use cluster_wire::states::{HasState, NodeRole};

const ON_WORKERS: &str = "node.role==worker";

/// Addresses of the nodes that run tasks.
#[derive(Debug, Default)]
pub struct Machines {
    beside_managers: BTreeSet<String>,
    elsewhere: BTreeSet<String>,
}

impl Machines {
    pub fn of(nodes: Vec<pb::Node>) -> Self {
        let address = |node: pb::Node| node.description.map(|known| host(&known.address));
        let (managers, workers): (Vec<pb::Node>, Vec<pb::Node>) =
            nodes.into_iter().partition(|node| node.is(NodeRole::Manager));
        let managers: BTreeSet<String> = managers.into_iter().filter_map(address).collect();
        let (beside_managers, elsewhere) =
            workers.into_iter().filter_map(address).partition(|address| managers.contains(address));
        Self { beside_managers, elsewhere }
    }

    /// Those that run tasks.
    pub fn count(&self) -> usize {
        self.beside_managers.len() + self.elsewhere.len()
    }

    /// Returns the constraint that asks for a role, or `None` if no node that runs tasks has it.
    pub fn with_role(&self, is_manager: bool) -> Option<&'static str> {
        let (nodes, constraint) = if is_manager {
            (&self.beside_managers, ON_MANAGERS)
        } else {
            (&self.elsewhere, ON_WORKERS)
        };
        (!nodes.is_empty()).then_some(constraint)
    }

    /// Returns the constraints that 0.2.0 stored in place of a role.
    pub fn by_address(&self, is_manager: bool) -> Option<Vec<String>> {
        let (these, others, rule) = match is_manager {
            true => (&self.beside_managers, &self.elsewhere, "in"),
            false => (&self.elsewhere, &self.beside_managers, "!in"),
        };
        if these.is_empty() {
            return None;
        }
        // Managers are few, and other nodes may be thousands.
        let managers: Vec<&str> = self.beside_managers.iter().map(String::as_str).collect();
        let constraint = || format!("node.ip {rule} ({})", managers.join(", "));
        Some(if others.is_empty() { Vec::new() } else { vec![constraint()] })
    }
}

/// Refuses a new `node.role==manager` that no node meets: users of Swarm expect every manager to run tasks.
pub async fn check_roles(
    before: Option<&pb::ServiceSpec>,
    spec: &pb::ServiceSpec,
    client: &mut Client,
) -> Result<(), Error> {
    let asks = |spec: &pb::ServiceSpec| {
        spec.task.iter().flat_map(|task| &task.constraints).any(|one| one == ON_MANAGERS)
    };
    let is_new = asks(spec) && !before.is_some_and(asks);
    if !is_new || Machines::of(client.all_nodes(false).await?).with_role(true).is_some() {
        return Ok(());
    }
    let message = format!("{ON_MANAGERS}: no manager's machine has a worker, which runs tasks");
    Err(Error::usage(message).hint(
        "leave the constraint out, or choose workers with node.hostname==NAME or node.labels.zone==a",
    ))
}

/// One row for each machine that has one manager and one worker.
pub fn joined(rows: Vec<NodeView>) -> Vec<NodeView> {
    let mut on: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for row in &rows {
        let (managers, workers) = on.entry(host(&row.address)).or_default();
        *if row.is(NodeRole::Manager) { managers } else { workers } += 1;
    }
    let is_joined = |row: &NodeView| on.get(&host(&row.address)) == Some(&(1, 1));
    let (managers, mut left): (Vec<NodeView>, Vec<NodeView>) =
        rows.into_iter().partition(|row| row.is(NodeRole::Manager) && is_joined(row));
    for manager in managers {
        let machine = host(&manager.address);
        let Some(worker) = left.iter_mut().find(|row| host(&row.address) == machine) else {
            continue;
        };
        if worker.name != manager.name {
            worker.name = format!("{}, {}", worker.name, manager.name);
        }
        worker.role = "worker, manager".to_owned();
        worker.manager_status = manager.manager_status;
        worker.notices.extend(manager.notices);
    }
    left
}

/// Without the port that managers are listed with.
fn host(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, role: &str, address: &str) -> pb::Node {
        let description = pb::NodeDescription { address: address.into(), ..Default::default() };
        pb::Node {
            id: name.into(),
            name: name.into(),
            role: role.into(),
            manager_status: if role == "manager" { "leader".into() } else { String::new() },
            description: Some(description),
            ..Default::default()
        }
    }

    fn nodes() -> Vec<pb::Node> {
        vec![
            node("m1", "manager", "10.0.0.1:7100"),
            node("a", "worker", "10.0.0.1"),
            node("b", "worker", "10.0.0.2"),
            node("m3", "manager", "10.0.0.3:7100"),
        ]
    }

    #[test]
    fn a_role_is_the_machines_that_have_it() {
        let some = Machines::of(nodes());
        assert_eq!(some.by_address(true), Some(vec!["node.ip in (10.0.0.1)".to_owned()]));
        assert_eq!(some.by_address(false), Some(vec!["node.ip !in (10.0.0.1)".to_owned()]));
        let both = Machines::of(nodes().into_iter().take(2).collect());
        assert_eq!((both.by_address(true), both.by_address(false)), (Some(Vec::new()), None));
    }

    #[test]
    fn one_machine_is_one_row() {
        let rows = joined(nodes().into_iter().map(NodeView::from).collect());
        let told: Vec<_> = rows
            .iter()
            .map(|row| (row.name.as_str(), row.role.as_str(), row.manager_status.as_str()))
            .collect();
        assert_eq!(
            told,
            [
                ("a, m1", "worker, manager", "leader"),
                ("b", "worker", ""),
                ("m3", "manager", "leader")
            ]
        );
        // Whose manager it would be is not known.
        let mut crowd = nodes();
        crowd.push(node("c", "worker", "10.0.0.1"));
        assert_eq!(joined(crowd.into_iter().map(NodeView::from).collect()).len(), 5);
    }
}
