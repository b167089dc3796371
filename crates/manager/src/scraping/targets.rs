//! Scrape targets in the format of Prometheus HTTP service discovery.
//!
//! All managers return the same labels, so Prometheus deduplicates their lists. Nodes that are down stay in the list,
//! so that the `up` metric shows them. Labels that start with `__meta_` are only for relabelling and are not attached
//! to series.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cluster_model::{NodeId, State};
use serde::Serialize;

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ScrapeTarget {
    pub targets: [SocketAddr; 1],
    labels: BTreeMap<String, String>,
}

impl ScrapeTarget {
    fn new(state: &State, id: NodeId, name: &str, address: SocketAddr) -> Self {
        let cluster = state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default();
        let labels = [
            ("cluster".to_owned(), cluster),
            // The name is more stable than the address, and many dashboards expect HOST:PORT.
            ("instance".to_owned(), format!("{name}:{}", address.port())),
            ("__meta_cluster_node_id".to_owned(), id.to_string()),
        ];
        Self { targets: [address], labels: labels.into() }
    }
}

pub fn workers(state: &State) -> Vec<ScrapeTarget> {
    let targets = state.nodes().filter_map(|node| {
        let description = &node.description;
        let address = SocketAddr::new(
            description.address.parse().ok()?,
            description.worker.effective_metrics_port()?,
        );
        let mut target = ScrapeTarget::new(state, node.id, &node.name, address);
        target.labels.insert("node".to_owned(), node.name.clone());
        for (name, value) in description.labels.iter().chain(&node.spec.labels) {
            let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            target.labels.insert(format!("__meta_cluster_node_label_{name}"), value.clone());
        }
        Some(target)
    });
    targets.collect()
}

/// Returns the managers as targets. They get no `node` or `manager` label, because their series already use these
/// labels for the node or manager that a sample describes.
pub fn managers(state: &State) -> Vec<ScrapeTarget> {
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let targets = managers.filter_map(|(id, manager)| {
        let mut address: SocketAddr = manager.address.parse().ok()?;
        address.set_port(state.monitoring().scraping.manager_port(*id));
        (address.port() != 0).then(|| ScrapeTarget::new(state, *id, &manager.name, address))
    });
    targets.collect()
}

#[cfg(test)]
mod tests {
    use cluster_model::ClusterVersion;
    use cluster_model::{Command, NodeDescription, apply};
    use serde_json::json;

    use super::*;

    #[test]
    fn workers_are_listed_with_their_metrics_ports() {
        let mut state = State::default();
        let nodes = [
            ("fd00::1", ClusterVersion::V0_3, Some(7204)),
            ("10.0.0.2", ClusterVersion::V0_3, None),
            ("10.0.0.3", ClusterVersion::V0_3, Some(0)),
            ("10.0.0.4", ClusterVersion::V0_2, None),
        ];
        for (number, (address, version, port)) in (1..).zip(nodes) {
            let labels = [("disk.kind".to_owned(), "ssd".to_owned())].into();
            let mut description =
                Box::new(NodeDescription { address: address.into(), labels, ..Default::default() });
            description.worker.version = version;
            description.worker.metrics_port = port;
            let (id, name) = (NodeId(number), format!("w{number}"));
            apply(&mut state, 2 * number, &Command::RegisterNode { id, name, at_ms: 1 });
            apply(&mut state, 2 * number + 1, &Command::NodeReady { id, description, at_ms: 1 });
        }
        let listed = serde_json::to_value(workers(&state)).unwrap();
        let labels = json!({
            "cluster": "", "instance": "w1:7204", "node": "w1",
            "__meta_cluster_node_id": NodeId(1).to_string(),
            "__meta_cluster_node_label_disk_kind": "ssd",
        });
        assert_eq!(listed[0], json!({"targets": ["[fd00::1]:7204"], "labels": labels}));
        assert_eq!((&listed[1]["targets"], listed.get(2)), (&json!(["10.0.0.2:7104"]), None));
    }
}
