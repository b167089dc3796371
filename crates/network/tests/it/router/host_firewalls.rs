//! Tests with third-party host firewalls in their default configuration. The worker must report the ports that are
//! closed to other nodes, and the commands that it suggests must open them.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use cluster_network::NetworkNotice;

use super::harness::{RouterCluster, fetch, serve_greeting, with_netns};
use crate::firewall::suggested_command;
use crate::firewall_fixtures::{FirewallKind, TestFirewall};
use crate::netns::{on_test_host, run_in_netns};

const MESH_PORT: u16 = 7101;

/// Returns whether host 2 can reach a task on host 1, and whether it can reach the mesh port of host 1.
async fn check_inbound(cluster: &RouterCluster, host2_task: &Path) -> [bool; 2] {
    let peer_netns = cluster.hosts[1].netns.clone();
    let mesh = SocketAddr::from(([192, 0, 2, 1], MESH_PORT));
    let connect = move || TcpStream::connect_timeout(&mesh, Duration::from_secs(1)).is_ok();
    [fetch(host2_task, [10, 2, 1, 2], 80).await.is_ok(), run_in_netns(&peer_netns, connect).await]
}

/// Starts a firewall on host 1, runs the commands that the worker suggests, and asserts that they restore connectivity.
async fn assert_suggested_commands_work(
    dir: &Path,
    start_firewall: impl FnOnce() -> Option<TestFirewall>,
) {
    let mut cluster = RouterCluster::with_encryption(dir, 2).await;
    let a = cluster.add_task(1, "a", 2, &[1, 2]).await;
    let b = cluster.add_task(2, "b", 3, &[1, 2]).await;
    serve_greeting(&a, 80, 0).await;
    let host_netns = cluster.hosts[0].netns.clone();
    let _mesh_listener =
        run_in_netns(&host_netns, || TcpListener::bind(("0.0.0.0", MESH_PORT))).await.unwrap();
    assert_eq!(check_inbound(&cluster, &b).await, [true, true]);

    let Some(firewall) = with_netns(&host_netns, async { start_firewall() }).await else { return };
    cluster.resync().await;
    assert_eq!(check_inbound(&cluster, &b).await, [false, false]);
    let notice_rx = cluster.hosts[0].router.notices();
    let notices = notice_rx.borrow().clone();
    let closed = notices.iter().filter_map(|notice| match notice {
        NetworkNotice::NodePortsBlocked { ports, .. } => Some(ports.to_string()),
        _ => None,
    });
    assert_eq!(closed.collect::<Vec<_>>(), ["TCP port 7101", "UDP ports 7102-7103"]);
    for notice in notices {
        with_netns(&host_netns, async {
            firewall.run_command(&suggested_command(&notice.to_string()))
        })
        .await;
    }
    cluster.resync().await;
    assert_eq!(*notice_rx.borrow(), []);
    assert_eq!(check_inbound(&cluster, &b).await, [true, true]);
}

fn test_with_firewall(kind: FirewallKind) {
    for is_real in [false, true] {
        on_test_host(move |dir| async move {
            let start_firewall = || {
                if is_real {
                    TestFirewall::start_real(kind, &dir)
                } else {
                    Some(TestFirewall::load_recorded(kind))
                }
            };
            assert_suggested_commands_work(&dir, start_firewall).await;
        });
    }
}

#[test]
fn suggested_ufw_commands_open_node_ports() {
    test_with_firewall(FirewallKind::Ufw);
}

#[test]
fn suggested_firewalld_commands_open_node_ports() {
    test_with_firewall(FirewallKind::Firewalld);
}

#[test]
fn suggested_commands_open_node_ports_in_custom_rulesets() {
    let blocking_rules = [
        "iptables-nft -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && \
         iptables-nft -A INPUT -j REJECT --reject-with icmp-host-prohibited",
        "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }'",
    ];
    for rules in blocking_rules {
        on_test_host(move |dir| async move {
            assert_suggested_commands_work(&dir, || Some(TestFirewall::load_custom(rules))).await;
        });
    }
}
