//! The requests that a worker sends to its traffic process, and their replies.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use cluster_network::dns::DnsDirectory;
use cluster_network::mesh::{HostPort, HostPortError, IngressSocket};
use cluster_network::{Endpoints, Subnet};
use serde::{Deserialize, Serialize};

use crate::companion::CompanionKind;

/// The startup configuration of a traffic process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSettings {
    /// ID of the node that owns the ports. A host may rejoin the cluster as a different node.
    #[serde(default)]
    pub node: String,
    /// The directory of the worker's TLS identity, which is reloaded after each renewal.
    pub identity: PathBuf,
    /// The address on which published ports listen.
    pub publish: IpAddr,
    /// The address at which other workers reach this worker's mesh.
    pub mesh: SocketAddr,
    /// The local bridge's subnet. Containers in it are reached directly, and all others through the router.
    pub bridge: Subnet,
    /// The file that pins the router's network namespace. `None` if the node has no router, and therefore no resolver.
    pub router: Option<PathBuf>,
    pub resolv_conf: PathBuf,
    /// The socket on which the worker accepts volume data from other workers.
    #[serde(default)]
    #[serde(rename = "worker")]
    pub volume_data_socket: Option<PathBuf>,
    /// Whether each stream to the volume data socket must begin with the sender's node ID. Workers of earlier releases
    /// do not expect the ID.
    #[serde(default)]
    #[serde(rename = "names_senders")]
    pub sends_peer_id: bool,
    #[serde(default)]
    pub ingress: Option<IngressSocket>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficRequest {
    /// Applies a new set of endpoints.
    #[serde(rename = "follow")]
    SetEndpoints(Arc<Endpoints>),
    /// Replaces the DNS records that the resolver serves.
    #[serde(rename = "know")]
    SetNames(Arc<DnsDirectory>),
    /// Registers the address of a task that runs on this node.
    SetLocal {
        task: String,
        ip: Ipv4Addr,
        /// The port to use for routes whose target port is 0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        default_port: Option<u16>,
    },
    RemoveLocal {
        task: String,
    },
    /// Removes all local tasks except these.
    KeepLocal {
        tasks: HashSet<String>,
    },
    /// Requests the number of connections that the task closed without a response.
    #[serde(rename = "unanswered")]
    CountUnanswered {
        task: String,
    },
    OpenHost {
        task: String,
        ports: Vec<HostPort>,
        /// Whether to keep retrying a port that cannot be opened, instead of failing.
        #[serde(rename = "insist")]
        keep_retrying: bool,
    },
    CloseHost {
        task: String,
    },
    /// Waits until the task has no open connections.
    #[serde(rename = "drained")]
    WaitDrained {
        task: String,
    },
    /// Waits until the task has no in-flight ingress requests.
    #[serde(rename = "requests_drained")]
    WaitRequestsDrained {
        task: String,
    },
    /// Waits until the services whose published ports have clients differ from `known`.
    WaitBusyServices {
        known: BTreeSet<String>,
    },
    /// Sets the nodes that were removed from the cluster.
    #[serde(rename = "remove")]
    SetRemovedNodes {
        nodes: HashSet<String>,
    },
    /// Requests the process's metrics, in Prometheus' text format.
    Metrics,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficReply {
    Done,
    Version(u64),
    Count(usize),
    PortTaken(HostPortError),
    Metrics(String),
    Services(BTreeSet<String>),
}

/// The desired state of the traffic process, which the worker replays to a new process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredTrafficState {
    endpoints: Option<Arc<Endpoints>>,
    pub names: Option<Arc<DnsDirectory>>,
    /// The addresses of this node's tasks, by task id.
    local: BTreeMap<String, Ipv4Addr>,
    default_ports: BTreeMap<String, u16>,
    /// The open host ports, by task id.
    host: BTreeMap<String, Vec<HostPort>>,
    /// The ids of the nodes that were removed from the cluster.
    removed: HashSet<String>,
}

/// Defines the traffic process as a kind of companion process.
pub struct TrafficKind;

impl CompanionKind for TrafficKind {
    const NAME: &str = "traffic";
    const DESCRIPTION: &str = "published ports and names";

    type Settings = TrafficSettings;
    type Request = TrafficRequest;
    type Reply = TrafficReply;
    type DesiredState = DesiredTrafficState;

    fn node_id(settings: &TrafficSettings) -> &str {
        &settings.node
    }

    fn record(desired: &mut DesiredTrafficState, request: &TrafficRequest) {
        match request {
            TrafficRequest::SetEndpoints(endpoints) => desired.endpoints = Some(endpoints.clone()),
            TrafficRequest::SetNames(names) => desired.names = Some(names.clone()),
            TrafficRequest::SetLocal { task, ip, default_port } => {
                desired.local.insert(task.clone(), *ip);
                desired.default_ports.extend(default_port.map(|port| (task.clone(), port)));
            }
            TrafficRequest::RemoveLocal { task } => {
                desired.local.remove(task);
                desired.default_ports.remove(task);
            }
            TrafficRequest::KeepLocal { tasks } => {
                desired.local.retain(|task, _| tasks.contains(task));
                desired.default_ports.retain(|task, _| tasks.contains(task));
            }
            TrafficRequest::OpenHost { task, ports, .. } => {
                desired.host.insert(task.clone(), ports.clone());
            }
            TrafficRequest::CloseHost { task } => drop(desired.host.remove(task)),
            TrafficRequest::SetRemovedNodes { nodes } => desired.removed.clone_from(nodes),
            TrafficRequest::CountUnanswered { .. }
            | TrafficRequest::WaitDrained { .. }
            | TrafficRequest::WaitRequestsDrained { .. }
            | TrafficRequest::WaitBusyServices { .. }
            | TrafficRequest::Metrics => {}
        }
    }

    fn replay(desired: DesiredTrafficState) -> Vec<TrafficRequest> {
        let mut requests = vec![TrafficRequest::SetRemovedNodes { nodes: desired.removed }];
        requests.extend(desired.local.into_iter().map(|(task, ip)| {
            let default_port = desired.default_ports.get(&task).copied();
            TrafficRequest::SetLocal { task, ip, default_port }
        }));
        requests.extend(desired.names.map(TrafficRequest::SetNames));
        requests.extend(desired.endpoints.map(TrafficRequest::SetEndpoints));
        let open = |(task, ports)| TrafficRequest::OpenHost { task, ports, keep_retrying: true };
        requests.extend(desired.host.into_iter().map(open));
        requests
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;

    /// A worker also sends these messages to replaced traffic processes that are still draining, which may belong to
    /// other releases.
    #[test]
    fn requests_and_replies_keep_their_wire_format() {
        let requests = concat!(
            r#"[{"set_local":{"task":"t","ip":"10.192.0.18"}},{"remove_local":{"task":"t"}},"#,
            r#"{"keep_local":{"tasks":["t"]}},{"unanswered":{"task":"t"}},"#,
            r#"{"open_host":{"task":"t","ports":[],"insist":true}},{"close_host":{"task":"t"}},"#,
            r#"{"set_local":{"task":"t","ip":"10.192.0.18","default_port":80}},"#,
            r#"{"requests_drained":{"task":"t"}},"#,
            r#"{"drained":{"task":"t"}},{"remove":{"nodes":["n"]}},"metrics"]"#,
        );
        assert_eq!(
            to_string(&from_str::<Vec<TrafficRequest>>(requests).unwrap()).unwrap(),
            requests
        );
        let names = to_string(&TrafficRequest::SetNames(Arc::default())).unwrap();
        assert!(names.starts_with(r#"{"know":{"#), "{names}");
        let endpoints = to_string(&TrafficRequest::SetEndpoints(Arc::default())).unwrap();
        assert!(endpoints.starts_with(r#"{"follow":{"#), "{endpoints}");
        let replies = r#"["done",{"version":7},{"count":2},{"metrics":""}]"#;
        assert_eq!(to_string(&from_str::<Vec<TrafficReply>>(replies).unwrap()).unwrap(), replies);
    }

    #[test]
    fn state_from_an_earlier_release_is_decoded() {
        let settings = r#"{"node":"n1","identity":"/d","publish":"0.0.0.0","mesh":"0.0.0.0:7101","bridge":"10.88.0.0/16",
            "router":null,"resolv_conf":"/r"}"#;
        assert_eq!(from_str::<TrafficSettings>(settings).unwrap().node, "n1");
        let desired: DesiredTrafficState = from_str(r#"{"local":{"t1":"10.192.0.18"}}"#).unwrap();
        assert_eq!(desired.local["t1"], Ipv4Addr::new(10, 192, 0, 18));
    }
}
