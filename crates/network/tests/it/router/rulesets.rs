//! The names in our nftables rulesets, and the takeover of rulesets with other names.

use std::net::Ipv4Addr;
use std::path::Path;

use cluster_network::{Bridge, BridgeConfig, Router};
use serde_json::Value;

use super::world::{World, at, hold, is_alive, serve};
use crate::netns::{machine, sh};

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 1, 200, 1);
const TASK: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 3);

/// Asserts that all chains, sets and maps in the namespace have the prefix, and returns the tables that have any.
fn assert_prefixed(netns: &Path) -> Vec<String> {
    let listing = sh(&format!("nsenter --net={} nft -j -t list ruleset", netns.display()));
    let listing: Value = serde_json::from_str(&listing).unwrap();
    let mut tables = Vec::new();
    for object in listing["nftables"].as_array().unwrap() {
        let Some(named) = ["chain", "set", "map"].iter().find_map(|kind| object.get(kind)) else {
            continue;
        };
        let [family, table, name] = ["family", "table", "name"].map(|f| named[f].as_str().unwrap());
        // Earlier releases read the guard table by its names.
        assert!(name.starts_with("cl_") || table == "cluster_guard", "{family} {table} {name}");
        tables.push(format!("{family} {table}"));
    }
    tables.sort();
    tables.dedup();
    tables
}

/// A name without the prefix may be a keyword in the next release of nft.
#[test]
fn all_chains_sets_and_maps_have_the_prefix() {
    machine(|dir| async move {
        let mut world = World::direct(&dir, 2).await;
        world.task(1, "a", 2, &[1]).await;
        world.give_ipv6().await;
        let host = &world.machines[0].netns;
        at(host, Bridge::ensure(BridgeConfig::new(dir.join("netns")))).await.unwrap();
        let of_host = [
            "inet cluster_router",
            "ip cluster_bridge",
            "ip cluster_guard",
            "ip cluster_router",
            "netdev cluster_router",
        ];
        assert_eq!(assert_prefixed(host), of_host);
        let of_router = ["ip cluster", "ip6 cluster", "netdev cluster", "netdev shortcuts"];
        assert_eq!(assert_prefixed(&dir.join("r1")), of_router);
    });
}

/// Release 0.3.0 has the same tables with other names in them.
#[test]
fn rules_with_other_names_are_replaced_without_breaking_connections() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let client = world.task(1, "a", 2, &[1]).await;
        let server = world.task(2, "b", 3, &[1]).await;
        world.services.insert(SERVICE, vec![TASK]);
        world.apply().await;
        serve(&server, 80, 0).await;
        let (host, router) = (world.machines[0].netns.clone(), dir.join("r1"));
        for netns in [&host, &router] {
            let nft = format!("nsenter --net={} nft", netns.display());
            let renamed = sh(&format!("{nft} list ruleset")).replace("cl_", "old_");
            let file = dir.join("renamed.nft");
            std::fs::write(&file, format!("flush ruleset\n{renamed}")).unwrap();
            sh(&format!("{nft} -f {}", file.display()));
        }
        let mut streams = [hold(&client, TASK, 80).await, hold(&client, SERVICE, 80).await];

        world.machines[0].router = at(&host, Router::ensure(world.config(1))).await.unwrap();
        world.apply().await;
        assert!(streams.iter_mut().all(is_alive));
        hold(&client, SERVICE, 80).await;
        assert_prefixed(&host);
        assert_prefixed(&router);
    });
}
