//! A sample cluster for unit tests: two nodes, two networks, and three tasks on the first node.

use std::net::Ipv4Addr;

use super::desired_state::{DesiredRouterState, RouterNetwork, RouterNode, RouterTask};
use crate::Subnet;

pub fn subnet(cidr: &str) -> Subnet {
    cidr.parse().unwrap()
}

pub fn desired_state() -> DesiredRouterState {
    let node = |last_octet: u8, blocks: &[&str]| RouterNode {
        underlay_ip: Ipv4Addr::new(192, 0, 2, last_octet).into(),
        mtu: 1500,
        blocks: blocks.iter().map(|cidr| subnet(cidr)).collect(),
        public_key: Some(format!("{last_octet:064}").parse().unwrap()),
    };
    let network = |name: &str, cidr: &str, internal| RouterNetwork {
        name: name.to_owned(),
        subnets: vec![subnet(cidr)],
        internal,
        encrypted: false,
        ipv6: None,
    };
    let task = |id: &str, addresses: &[(&str, [u8; 4])]| {
        let addresses = addresses.iter().map(|(net, ip)| ((*net).to_owned(), (*ip).into()));
        (
            id.to_owned(),
            RouterTask {
                netns: format!("/n/{id}").into(),
                addresses: addresses.collect(),
                has_own_stack: false,
            },
        )
    };
    DesiredRouterState {
        node: "n1".to_owned(),
        nodes: [
            ("n1".to_owned(), node(1, &["10.1.0.0/28", "10.2.0.0/28"])),
            ("n2".to_owned(), node(2, &["10.1.0.16/28"])),
        ]
        .into(),
        networks: [
            ("1".to_owned(), network("shop", "10.1.0.0/24", false)),
            ("2".to_owned(), network("back", "10.2.0.0/24", true)),
        ]
        .into(),
        node_addresses: Vec::new(),
        bypass: super::BypassScope::default(),
        tasks: [
            task("a", &[("1", [10, 1, 0, 2])]),
            task("b", &[("2", [10, 2, 0, 3]), ("1", [10, 1, 0, 3])]),
            task("c", &[("2", [10, 2, 0, 4])]),
        ]
        .into(),
        services: [([10, 1, 0, 200].into(), [[10, 1, 0, 2].into(), [10, 1, 0, 18].into()].into())]
            .into(),
    }
}
