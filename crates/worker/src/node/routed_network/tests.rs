use super::*;
use crate::networks::{
    ClusterNetwork, NetworkMembership, NetworkNode, NetworkService, NetworkTask, RemovedServices,
};

fn network_table() -> NetworkTable {
    let address = |last_octet: u8| Ipv4Addr::new(10, 192, 0, last_octet);
    let task = |slot, last_octet| NetworkTask {
        slot,
        addresses: BTreeMap::from([("net".to_owned(), address(last_octet))]),
        created_at_ms: 1,
        is_ready: true,
        is_hidden: false,
    };
    let membership = NetworkMembership {
        network: "net".into(),
        address: Some(address(200)),
        aliases: Vec::new(),
    };
    let db = NetworkService {
        name: "shop_db".into(),
        application: Some("shop".into()),
        created_at_ms: 5,
        networks: vec![membership],
        tasks: BTreeMap::from([("t1".into(), task(1, 2)), ("t9".into(), task(2, 18))]),
    };
    let network = ClusterNetwork {
        name: "default".into(),
        subnets: vec!["10.192.0.0/20".into()],
        internal: false,
        encrypted: true,
        ipv6_prefix: String::new(),
        allows_bypass: false,
    };
    let network_node = |last_octet: u8, block: &str| NetworkNode {
        address: Ipv4Addr::new(192, 0, 2, last_octet).into(),
        mtu: 0,
        blocks: vec![block.into()],
        public_key: if last_octet == 2 { "ab".repeat(32) } else { String::new() },
        has_kernel_wireguard: last_octet == 2,
        mesh_port: 7101,
    };
    let nodes =
        [("n1", network_node(1, "10.192.0.0/28")), ("n2", network_node(2, "10.192.0.16/28"))];
    NetworkTable {
        pool: "10.192.0.0/10".into(),
        networks: BTreeMap::from([("net".into(), network)]),
        nodes: nodes.map(|(id, node)| (id.to_owned(), node)).into(),
        services: BTreeMap::from([("s".into(), db)]),
        ..NetworkTable::default()
    }
}

fn local_node() -> LocalNodeConfig {
    let encryption = Some(NodeEncryption { public_key: "cd".repeat(32), by_kernel: true });
    LocalNodeConfig {
        node_id: "n1".into(),
        underlay_address: Ipv4Addr::new(192, 0, 2, 1).into(),
        mtu: 1400,
        encryption,
        ipv6_only_prefix: None,
    }
}

fn local_task(last_octet: u8, service: &str) -> LocalTask {
    let addresses = vec![("net".to_owned(), Ipv4Addr::new(10, 192, 0, last_octet))];
    let search = vec!["lan".to_owned()];
    let service = service.to_owned();
    let assignment =
        NetworkAssignment { addresses, service, slot: 1, search, ..NetworkAssignment::default() };
    LocalTask { netns: "/x".into(), assignment, is_connected: true }
}

#[test]
fn router_state_includes_local_and_remote_backends() {
    let tasks = BTreeMap::from([("t1".to_owned(), local_task(2, "s"))]);
    let desired = router_state(&local_node(), &network_table(), &tasks).unwrap();
    assert_eq!(desired.validate(), Ok(()));
    assert_eq!(desired.nodes["n2"].mtu, 1400, "an unknown MTU defaults to the local MTU");
    let keys = ["n1", "n2"].map(|node| desired.nodes[node].public_key.unwrap().to_string());
    assert_eq!(
        keys,
        ["cd".repeat(32), "ab".repeat(32)],
        "the local key overrides the managers' value"
    );
    assert!(desired.networks["net"].encrypted);
    let backends: Vec<String> =
        desired.services[&Ipv4Addr::new(10, 192, 0, 200)].iter().map(ToString::to_string).collect();
    assert_eq!(backends, ["10.192.0.2", "10.192.0.18"]);
    assert_eq!(desired.tasks["t1"].addresses[0].0, "net");
}

/// A task's DNS servers must survive a restart of the worker.
#[test]
fn recovered_task_keeps_its_dns_settings() {
    let assigned = NetworkAssignment {
        resolvers: vec![Ipv4Addr::new(192, 0, 2, 53).into()],
        ..local_task(2, "s").assignment
    };
    let assignment = recovered_assignment(vec![Ipv4Addr::new(10, 192, 0, 2)], Some(&assigned));
    let tasks = BTreeMap::from([(
        "t1".to_owned(),
        LocalTask { netns: "/x".into(), assignment, is_connected: true },
    )]);
    let table = network_table();
    let desired = router_state(&local_node(), &table, &tasks).unwrap();
    let directory = dns_records(&table, &tasks, &desired);
    let client = &directory.clients[&Ipv4Addr::new(10, 192, 0, 2)];
    assert_eq!((&client.resolvers, &client.search), (&assigned.resolvers, &assigned.search));
    assert_eq!(client.networks, ["net"]);
    assert!(recovered_assignment(Vec::new(), None).resolvers.is_empty());
}

#[test]
fn task_with_only_internal_networks_is_isolated() {
    let mut table = network_table();
    let back = ClusterNetwork {
        name: "back".into(),
        subnets: vec!["10.192.16.0/20".into()],
        internal: true,
        ..table.networks["net"].clone()
    };
    table.networks.insert("back".into(), back);
    let is_isolated = |addresses: &[(&str, Ipv4Addr)]| {
        let mut task = local_task(2, "s");
        task.assignment.addresses =
            addresses.iter().map(|(id, ip)| ((*id).to_owned(), *ip)).collect();
        let tasks = BTreeMap::from([("t1".to_owned(), task)]);
        let desired = router_state(&local_node(), &table, &tasks).unwrap();
        dns_records(&table, &tasks, &desired).clients[&addresses[0].1].is_isolated
    };
    let external = ("net", Ipv4Addr::new(10, 192, 0, 2));
    let internal = ("back", Ipv4Addr::new(10, 192, 16, 2));
    assert!(is_isolated(&[internal]));
    assert!(!is_isolated(&[internal, external]));
    assert!(!is_isolated(&[external]));
}

#[test]
fn removed_names_apply_only_to_existing_networks() {
    let entry = |network: &str| RemovedServices {
        stack: "blog".to_owned(),
        network: network.to_owned(),
        names: vec!["db".to_owned()],
    };
    let table = NetworkTable { removed: vec![entry("gone"), entry("default")], ..network_table() };
    let tasks = BTreeMap::new();
    let desired = router_state(&local_node(), &table, &tasks).unwrap();
    let expected = dns::RemovedNames {
        application: "blog".to_owned(),
        network: "net".to_owned(),
        names: vec!["db".to_owned()],
    };
    assert_eq!(dns_records(&table, &tasks, &desired).removed, [expected]);
}

#[test]
fn dns_client_is_matched_to_its_stack() {
    // The second task was recovered and can be matched only by its id. The third task belongs to no known service.
    let tasks = [("new", local_task(3, "s")), ("t1", local_task(2, "")), ("x", local_task(4, ""))];
    let tasks: BTreeMap<String, LocalTask> = tasks.map(|(id, task)| (id.to_owned(), task)).into();
    let table = network_table();
    let desired = router_state(&local_node(), &table, &tasks).unwrap();
    let directory = dns_records(&table, &tasks, &desired);
    let stack_of =
        |last_octet| directory.clients[&Ipv4Addr::new(10, 192, 0, last_octet)].application.clone();
    assert_eq!([stack_of(3), stack_of(2)], [Some("shop".into()), Some("shop".into())]);
    assert_eq!(stack_of(4), None);
    assert!(directory.clients.values().all(|client| client.search == ["lan"]));
    let own_task = |last_octet| {
        let task = directory.clients[&Ipv4Addr::new(10, 192, 0, last_octet)].task.clone()?;
        Some((task.service, task.slot, task.addresses["net"].octets()[3]))
    };
    // No manager has reported the first task as running yet.
    assert_eq!(own_task(3), Some(("shop_db".into(), "1".into(), 3)));
    assert_eq!(own_task(2), Some(("shop_db".into(), "1".into(), 2)));
    assert_eq!(own_task(4), None);
    assert_eq!(directory.services[0].tasks.len(), 2);
}

#[test]
fn only_nodes_with_kernel_wireguard_get_an_encrypted_ingress_address() {
    let mut table = network_table();
    let block_counts = |table: &NetworkTable| {
        let state = router_state(&local_node(), table, &BTreeMap::new()).unwrap();
        state.validate().unwrap();
        ["n1", "n2"].map(|id| state.nodes[id].blocks.len())
    };
    assert_eq!(block_counts(&table), [1, 1]);
    table.networks.values_mut().for_each(|network| network.allows_bypass = true);
    assert_eq!(block_counts(&table), [1, 2]);
}
