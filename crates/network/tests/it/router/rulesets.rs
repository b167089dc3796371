//! Tests of the names in the nftables rulesets, and of replacing rulesets that use older names.

use std::net::Ipv4Addr;
use std::path::Path;

use cluster_network::{Bridge, BridgeConfig, Router};
use serde_json::Value;

use super::harness::{RouterCluster, is_alive, open_echo_stream, serve_greeting, with_netns};
use crate::netns::{on_test_host, sh};

const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 200, 1);
const TASK_IP: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 3);

/// Asserts that all chains, sets and maps in the namespace have the prefix `cl_`, and returns the tables that contain
/// them.
fn assert_prefixed(netns: &Path) -> Vec<String> {
    let listing = sh(&format!("nsenter --net={} nft -j -t list ruleset", netns.display()));
    let listing: Value = serde_json::from_str(&listing).unwrap();
    let mut tables = Vec::new();
    for object in listing["nftables"].as_array().unwrap() {
        let Some(named) = ["chain", "set", "map"].iter().find_map(|kind| object.get(kind)) else {
            continue;
        };
        let [family, table, name] = ["family", "table", "name"].map(|f| named[f].as_str().unwrap());
        // The table `cluster_guard` is exempt, because earlier releases read its contents by name.
        assert!(name.starts_with("cl_") || table == "cluster_guard", "{family} {table} {name}");
        tables.push(format!("{family} {table}"));
    }
    tables.sort();
    tables.dedup();
    tables
}

/// A name without the prefix `cl_` may become a keyword in a future release of nft.
#[test]
fn all_chains_sets_and_maps_have_the_prefix() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::with_direct_path(&dir, 2).await;
        cluster.add_task(1, "a", 2, &[1]).await;
        cluster.enable_ipv6().await;
        let host = &cluster.hosts[0].netns;
        with_netns(host, Bridge::ensure(BridgeConfig::new(dir.join("netns")))).await.unwrap();
        let host_tables = [
            "inet cluster_router",
            "ip cluster_bridge",
            "ip cluster_guard",
            "ip cluster_router",
            "netdev cluster_router",
        ];
        assert_eq!(assert_prefixed(host), host_tables);
        let router_tables = ["ip cluster", "ip6 cluster", "netdev cluster", "netdev shortcuts"];
        assert_eq!(assert_prefixed(&dir.join("r1")), router_tables);
    });
}

/// Release 0.3.0 uses the same tables, with different names for their chains, sets and maps.
#[test]
fn legacy_rulesets_are_replaced_without_breaking_connections() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let client = cluster.add_task(1, "a", 2, &[1]).await;
        let server = cluster.add_task(2, "b", 3, &[1]).await;
        cluster.services.insert(SERVICE_IP, vec![TASK_IP]);
        cluster.apply().await;
        serve_greeting(&server, 80, 0).await;
        let (host, router) = (cluster.hosts[0].netns.clone(), dir.join("r1"));
        for netns in [&host, &router] {
            let nft = format!("nsenter --net={} nft", netns.display());
            let renamed = sh(&format!("{nft} list ruleset")).replace("cl_", "old_");
            let file = dir.join("renamed.nft");
            std::fs::write(&file, format!("flush ruleset\n{renamed}")).unwrap();
            sh(&format!("{nft} -f {}", file.display()));
        }
        let mut streams = [
            open_echo_stream(&client, TASK_IP, 80).await,
            open_echo_stream(&client, SERVICE_IP, 80).await,
        ];

        cluster.hosts[0].router =
            with_netns(&host, Router::ensure(cluster.config(1))).await.unwrap();
        cluster.apply().await;
        assert!(streams.iter_mut().all(is_alive));
        open_echo_stream(&client, SERVICE_IP, 80).await;
        assert_prefixed(&host);
        assert_prefixed(&router);
    });
}
