use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use proptest::prelude::*;

use super::*;

const ID: NetworkId = NetworkId(1);

/// Returns a table with this address pool and only the default network, whose id is `ID`.
fn networks(pool: &str) -> NetworkTable {
    let mut networks = NetworkTable::new(pool.parse().unwrap());
    let spec = NetworkSpec { name: DEFAULT_NETWORK.into(), ..NetworkSpec::default() };
    assert!(networks.add(ID, spec, 1));
    networks
}

/// Allocates an address for a task. Returns `false` if no address is free.
fn allocate(networks: &mut NetworkTable, task: u64, node: u64) -> bool {
    networks.allocate_task_ips(TaskId(task), NodeId(node), &[DEFAULT_NETWORK]);
    address(networks, task).is_some()
}

fn address(networks: &NetworkTable, task: u64) -> Option<Ipv4Addr> {
    networks.table[&ID].task_address(TaskId(task))
}

#[test]
fn range_round_trips_through_text() {
    for text in ["10.192.0.0/10", "192.0.2.1/32"] {
        assert_eq!(text.parse::<AddressRange>().unwrap().to_string(), text);
    }
    for text in ["", "10.0.0.0", "10.0.0.1/24", "10.0.0.0/0", "10.0.0.0/33", "::/64"] {
        assert!(text.parse::<AddressRange>().is_err(), "{text}");
    }
}

#[test]
fn node_overallocates_blocks_and_rotates_addresses() {
    let mut networks = networks("10.192.0.0/10");
    let node = NodeId(7);
    let mut seen = BTreeSet::new();
    // Tasks run one at a time. An address is reused only after all other addresses of its block have been used.
    for task in 0..14 {
        assert!(allocate(&mut networks, task, node.0));
        assert!(seen.insert(address(&networks, task).unwrap()), "{task}");
        networks.release_task_ips(TaskId(task), Some(node));
        assert_eq!(address(&networks, task), None);
    }
    for task in 0..200 {
        assert!(allocate(&mut networks, task, node.0));
    }
    let blocks: Vec<String> = networks.table[&ID]
        .blocks_of(BlockOwner::Node(node))
        .map(|block| block.to_string())
        .collect();
    assert_eq!(
        blocks,
        ["10.192.0.0/28", "10.192.0.32/27", "10.192.0.64/26", "10.192.0.128/25", "10.192.1.0/24"]
    );
    networks.release_node_blocks(node);
    assert!(allocate(&mut networks, 900, 8));
    assert_eq!(address(&networks, 900), Some([10, 192, 0, 1].into()));
}

#[test]
fn ranges_grow_until_pool_is_exhausted() {
    let mut networks = networks("10.192.0.0/19");
    let allocated = (0..9000).take_while(|task| allocate(&mut networks, *task, task / 100));
    let count = allocated.count();
    assert!((1500..9000).contains(&count), "{count}");
    let range_count = networks.table[&ID].ranges().len();
    assert!(!allocate(&mut networks, 1 << 40, 1 << 40), "{range_count}");
}

proptest! {
    #[test]
    fn no_address_is_used_twice(steps in prop::collection::vec((0u64..60, 0u64..4, any::<bool>()), 1..300)) {
        let mut networks = networks("10.192.0.0/16");
        let mut task_nodes: BTreeMap<u64, u64> = BTreeMap::new();
        for (task, node, is_service) in steps {
            if is_service {
                let has_address = networks.table[&ID].service_address(ServiceId(task)).is_some();
                let names: &[&str] = if has_address { &[] } else { &[DEFAULT_NETWORK] };
                prop_assert!(networks.set_service_networks(ServiceId(task), names));
            } else if let Some(node) = task_nodes.remove(&task) {
                networks.release_task_ips(TaskId(task), Some(NodeId(node)));
            } else {
                prop_assert!(allocate(&mut networks, task, node));
                task_nodes.insert(task, node);
            }
            let network = &networks.table[&ID];
            let all: Vec<u32> = network.tasks.values().chain(network.services.values()).copied().collect();
            let distinct: BTreeSet<u32> = all.iter().copied().collect();
            prop_assert_eq!(all.len(), distinct.len());
            for (task, node) in &task_nodes {
                let address = network.task_address(TaskId(*task)).unwrap();
                let mut node_blocks = network.blocks_of(BlockOwner::Node(NodeId(*node)));
                prop_assert!(node_blocks.any(|block| block.contains(address)));
            }
            let taken: u32 = network.blocks.values().map(|block| block.allocated_count()).sum();
            prop_assert_eq!(taken as usize, all.len());
        }
    }
}

#[test]
fn task_gets_an_address_in_each_network() {
    let mut networks = networks("10.192.0.0/10");
    let spec = NetworkSpec { name: "back".into(), ..NetworkSpec::default() };
    assert!(networks.add(NetworkId(2), spec, 1));
    networks.allocate_task_ips(TaskId(1), NodeId(1), &[DEFAULT_NETWORK, "back", "unknown"]);
    let address_in =
        |id| networks.table[&NetworkId(id)].task_address(TaskId(1)).map(|a| a.to_string());
    assert_eq!(
        [address_in(1), address_in(2)],
        [Some("10.192.0.1".into()), Some("10.192.16.1".into())]
    );
    networks.release_task_ips(TaskId(1), Some(NodeId(1)));
    assert!(networks.all().all(Network::is_unused));
    // The range of a removed network is reused by the next network.
    networks.remove(NetworkId(2));
    let spec = NetworkSpec { name: "other".into(), ..NetworkSpec::default() };
    assert!(networks.add(NetworkId(3), spec, 1));
    assert_eq!(networks.table[&NetworkId(3)].ranges()[0].to_string(), "10.192.16.0/20");
}

#[test]
fn user_subnets_fill_in_order_and_pool_skips_them() {
    let mut networks = networks("10.192.0.0/10");
    let subnets = ["10.192.16.0/27", "192.168.7.0/28"].map(|text| text.parse().unwrap());
    let spec = NetworkSpec { name: "back".into(), subnets: subnets.into(), ..Default::default() };
    assert!(networks.add(NetworkId(2), spec, 1));
    assert!(networks.set_service_networks(ServiceId(1), &["back"]));
    let back_network = |networks: &NetworkTable| networks.table[&NetworkId(2)].clone();
    let mut tasks = 0;
    while back_network(&networks).can_allocate(BlockOwner::Node(NodeId(1))) {
        tasks += 1;
        networks.allocate_task_ips(TaskId(tasks), NodeId(1), &["back"]);
        assert!(back_network(&networks).task_address(TaskId(tasks)).is_some(), "{tasks}");
    }
    // The node has two blocks of 16 addresses, minus the address that ends in 0.
    assert_eq!(tasks, 31);
    assert!(!back_network(&networks).can_allocate(BlockOwner::Node(NodeId(2))));
    networks.release_task_ips(TaskId(7), Some(NodeId(1)));
    assert!(back_network(&networks).can_allocate(BlockOwner::Node(NodeId(1))));
    let spec = NetworkSpec { name: "more".into(), ..NetworkSpec::default() };
    assert!(networks.add(NetworkId(3), spec, 1));
    assert_eq!(networks.table[&NetworkId(3)].ranges()[0].to_string(), "10.192.32.0/20");
}

#[test]
fn idle_block_moves_to_node_without_addresses() {
    let mut networks = networks("10.192.0.0/10");
    let subnets = vec!["172.30.0.0/26".parse().unwrap()];
    let spec = NetworkSpec { name: "back".into(), subnets, ..Default::default() };
    assert!(networks.add(NetworkId(2), spec, 1));
    // These 44 tasks use three of the four blocks.
    for task in 0..44 {
        networks.allocate_task_ips(TaskId(task), NodeId(1), &["back"]);
    }
    assert!(networks.set_service_networks(ServiceId(1), &["back"]));
    let other_node = BlockOwner::Node(NodeId(2));
    let can_allocate =
        |networks: &NetworkTable| networks.table[&NetworkId(2)].can_allocate(other_node);
    assert!(
        !can_allocate(&networks) && !networks.reassign_idle_block("back", other_node, |_| true)
    );
    for task in 0..44 {
        networks.release_task_ips(TaskId(task), Some(NodeId(1)));
    }
    assert!(
        !networks.reassign_idle_block("back", other_node, |_| false),
        "the block's owner may be partitioned"
    );
    assert!(
        networks.reassign_idle_block("back", other_node, |node| node == NodeId(1))
            && can_allocate(&networks)
    );
    assert!(
        !networks.reassign_idle_block("back", other_node, |_| true),
        "the node already has a block"
    );
    networks.allocate_task_ips(TaskId(99), NodeId(2), &["back"]);
    assert!(networks.table[&NetworkId(2)].task_address(TaskId(99)).is_some());
}
