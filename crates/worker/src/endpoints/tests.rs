use std::collections::{HashMap, HashSet};

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1::PortSpec;

use super::*;
use crate::node::simulated::SimulatedBalancers;
use crate::node::{NetworkAssignment, NetworkAttachment, NetworkError};

fn service(id: &str, backend_count: usize) -> pb::ServiceEndpoints {
    let backend = |n: usize| pb::Backend {
        task_id: format!("t{n}"),
        node_id: "n".into(),
        address: "10.0.0.1".into(),
        mesh_port: 7101,
    };
    pb::ServiceEndpoints {
        service_id: id.into(),
        service_name: id.into(),
        ports: vec![PortSpec { published: 80, target: 8080, ..Default::default() }],
        backends: (0..backend_count).map(backend).collect(),
        ..Default::default()
    }
}

#[test]
fn chunks_and_deltas_produce_complete_tables() {
    let mut receiver = EndpointsReceiver::default();
    let early_delta = pb::Endpoints { version: 1, ..Default::default() };
    assert!(matches!(receiver.accept(early_delta), Err(EndpointsError::DeltaBeforeFullTable)));
    let first = pb::Endpoints {
        version: 2,
        full: true,
        more: true,
        services: vec![service("a", 1)],
        ..Default::default()
    };
    assert_eq!(receiver.accept(first).unwrap(), None);
    let last = pb::Endpoints {
        version: 2,
        full: true,
        services: vec![service("b", 2)],
        ..Default::default()
    };
    let table = receiver.accept(last).unwrap().unwrap();
    let table = table.endpoints;
    assert_eq!((table.version, table.ports.len()), (2, 2));
    let delta = pb::Endpoints { version: 3, gone: vec!["a".into()], ..Default::default() };
    let table = receiver.accept(delta).unwrap().unwrap().endpoints;
    assert_eq!(table.ports.len(), 1);
    assert_eq!(table.ports[0].backends[1].node_mesh_addr.to_string(), "10.0.0.1:7101");
    assert_eq!(table.ports[0].backends[0].target_port, 8080);
}

#[test]
fn service_delta_keeps_other_backends() {
    let mut receiver = EndpointsReceiver::default();
    let message = |version, service| pb::Endpoints {
        version,
        full: version == 1,
        services: vec![service],
        ..Default::default()
    };
    let backends_after = |receiver: &mut EndpointsReceiver, message| -> Vec<String> {
        let table = receiver.accept(message).unwrap().unwrap().endpoints;
        table.ports[0].backends.iter().map(|backend| backend.task_id.clone()).collect()
    };
    assert_eq!(backends_after(&mut receiver, message(1, service("a", 2))), ["t0", "t1"]);
    let mut delta = service("a", 0);
    delta.delta = true;
    delta.gone = vec!["t0".into()];
    delta.backends =
        vec![pb::Backend { task_id: "t7".into(), ..service("a", 1).backends[0].clone() }];
    assert_eq!(backends_after(&mut receiver, message(2, delta.clone())), ["t1", "t7"]);
    // Applying the same delta again changes nothing.
    assert_eq!(backends_after(&mut receiver, message(3, delta)), ["t1", "t7"]);
    assert_eq!(backends_after(&mut receiver, message(4, service("a", 1))), ["t0"]);
}

#[test]
fn older_table_is_ignored() {
    let table = |version| EndpointTable {
        endpoints: Arc::new(Endpoints { version, ..Endpoints::default() }),
        ..EndpointTable::default()
    };
    let reconciler = EndpointReconciler::default();
    let mut desired = reconciler.desired.subscribe();
    reconciler.set_desired(table(5));
    desired.borrow_and_update();
    reconciler.set_desired(table(4));
    assert!(!desired.has_changed().unwrap());
    reconciler.set_desired(table(5));
    assert_eq!(desired.borrow_and_update().endpoints.version, 5);
}

#[test]
fn names_of_removed_services_survive_a_restart() {
    let table = |version: u64, services: Vec<pb::NetworkService>| {
        let network =
            pb::Network { network_id: "n".into(), name: "shared".into(), ..Default::default() };
        let (pool, networks) = ("10.192.0.0/10".to_owned(), vec![network]);
        let networks = Some(pb::Networks { pool, networks, services, ..Default::default() });
        let message = pb::Endpoints { version, full: true, networks, ..Default::default() };
        EndpointsReceiver::default().accept(message).unwrap().unwrap()
    };
    let db = pb::NetworkService {
        service_id: "s".into(),
        name: "shop_db".into(),
        application: "shop".into(),
        networks: vec![pb::NetworkMembership { network_id: "n".into(), ..Default::default() }],
        ..Default::default()
    };
    let reconciler = EndpointReconciler::default();
    reconciler.set_desired(table(1, vec![db]));
    reconciler.set_desired(table(2, Vec::new()));
    let bytes = encode(&reconciler.desired.borrow()).unwrap();
    let loaded: EndpointTable = serde_json::from_slice(&bytes).unwrap();
    // A manager's table may arrive before the stored one is loaded, so test both orders.
    let fresh = table(3, Vec::new());
    for tables in [[loaded.clone(), fresh.clone()], [fresh, loaded]] {
        let restarted = EndpointReconciler::default();
        for table in tables {
            restarted.set_desired(table);
        }
        let desired = restarted.desired.borrow().clone();
        assert_eq!(desired.endpoints.version, 3);
        assert_eq!(desired.networks.removed[0].names, ["shop_db", "db"]);
    }
}

/// A network driver that takes one permit for each table, and fails to apply a table with the network `invalid`.
struct BlockedNetwork(tokio::sync::Semaphore);

/// Returns a table that has one network.
fn table_with_network(version: u64, network_id: &str) -> EndpointTable {
    let networks = vec![pb::Network { network_id: network_id.into(), ..Default::default() }];
    let pool = "10.192.0.0/10".to_owned();
    let networks = Some(pb::Networks { pool, networks, ..Default::default() });
    let message = pb::Endpoints { version, full: true, networks, ..Default::default() };
    EndpointsReceiver::default().accept(message).unwrap().unwrap()
}

#[async_trait::async_trait]
impl NetworkDriver for BlockedNetwork {
    async fn attach(
        &self,
        _: &str,
        _: Option<NetworkAssignment>,
    ) -> Result<NetworkAttachment, NetworkError> {
        Err(NetworkError("this test has no tasks".into()))
    }

    async fn detach(&self, _: &str) -> Result<(), NetworkError> {
        Ok(())
    }

    async fn recover(
        &self,
        _: &HashSet<String>,
        _: &HashMap<String, NetworkAssignment>,
    ) -> Result<HashMap<String, NetworkAttachment>, NetworkError> {
        Ok(HashMap::new())
    }

    async fn apply_networks(&self, table: &Arc<NetworkTable>) -> bool {
        self.0.acquire().await.unwrap().forget();
        !table.networks.contains_key("invalid")
    }
}

#[tokio::test]
async fn busy_router_delays_the_acknowledgement_but_not_the_load_balancers() {
    let dir = tempfile::tempdir().unwrap();
    let (reconciler, balancers) =
        (EndpointReconciler::default(), Arc::new(SimulatedBalancers::default()));
    let network = Arc::new(BlockedNetwork(tokio::sync::Semaphore::new(0)));
    let scenario = async {
        for version in [1, 2] {
            reconciler.set_desired(table_with_network(version, "n"));
            while balancers.endpoints().version < version {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        let mut applied = reconciler.applied_version();
        assert_eq!(*applied.borrow(), 0);
        network.0.add_permits(1);
        applied.wait_for(|version| *version == 2).await.unwrap();
    };
    tokio::select! {
        () = reconciler.run(balancers.clone(), network.clone(), dir.path().join("endpoints")) => unreachable!(),
        finished = tokio::time::timeout(Duration::from_secs(60), scenario) => finished.unwrap(),
    }
}

#[tokio::test]
async fn previous_table_is_applied_again_after_a_failure() {
    let (reconciler, network) =
        (EndpointReconciler::default(), BlockedNetwork(tokio::sync::Semaphore::new(3)));
    let mut updates = std::pin::pin!(reconciler.update_networks(&network, |_| {}));
    for (version, id) in [(1, "n"), (2, "invalid"), (3, "n")] {
        reconciler.set_desired(table_with_network(version, id));
        assert!(futures::FutureExt::now_or_never(&mut updates).is_none());
    }
    assert_eq!(network.0.available_permits(), 0);
}

fn numbered_service(id: u64, backend_count: usize) -> pb::ServiceEndpoints {
    service(&cluster_model::ServiceId(id).to_string(), backend_count)
}

fn receiver_with_three_buckets() -> EndpointsReceiver {
    let mut receiver = EndpointsReceiver::default();
    let full = pb::Endpoints {
        full: true,
        services: (1..=3).map(|id| numbered_service(id, 1)).collect(),
        digest_changes: [(1, 10), (2, 20), (3, 30)].into(),
        ..Default::default()
    };
    receiver.accept(full).expect("a valid table");
    receiver
}

#[test]
fn new_session_replaces_only_the_listed_buckets() {
    let mut receiver = receiver_with_three_buckets();
    assert_eq!(receiver.start_session().0, [(1, 10), (2, 20), (3, 30)].into());
    let resumed = pb::Endpoints {
        replaced_buckets: vec![2, 3],
        services: vec![numbered_service(2, 2)],
        digest_changes: [(2, 21)].into(),
        ..Default::default()
    };
    let table = receiver.accept(resumed).unwrap().unwrap().endpoints;
    assert_eq!(table.ports.iter().map(|port| port.backends.len()).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(receiver.start_session().0, [(1, 10), (2, 21)].into());
}

#[test]
fn interrupted_or_malformed_update_leads_to_a_full_set() {
    let interrupted = pb::Endpoints { more: true, ..Default::default() };
    let mut malformed =
        pb::Endpoints { services: vec![numbered_service(1, 1)], ..Default::default() };
    malformed.services[0].backends[0].address = "nowhere".into();
    for message in [interrupted, malformed] {
        let mut receiver = receiver_with_three_buckets();
        assert!(!matches!(receiver.accept(message), Ok(Some(_))));
        assert!(receiver.start_session().0.is_empty());
    }
}
