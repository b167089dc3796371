//! Tests the check before an ACME order for host names that resolve to an address that belongs to no worker, as behind
//! a NAT. The test re-executes itself in a new network namespace, where it can add such addresses and bind port 80.

use std::process::Command;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::mock::MockAcmeServer;
use super::test_env::{RouteTestEnv, read_request, serve_challenges};
use crate::harness::{TestCluster, unshare_as_root};

const TEST_NAME: &str =
    "route_certificates::self_check::address_is_accepted_if_it_reaches_a_worker";
/// Environment variable that is set in the child process, and identifies the network namespace of its parent.
const PARENT_NETNS_VAR: &str = "CLUSTER_TEST_OUTER_NETWORK";
/// Port 80 of this address serves the worker's challenges, as a NAT in front of the worker would.
const NAT_IP: &str = "203.0.113.1";
/// An unrelated web server listens on this address.
const FOREIGN_IP: &str = "203.0.113.9";
/// Nothing listens on this address.
const CLOSED_IP: &str = "203.0.113.10";
/// The address of an outdated AAAA record.
const STALE_IP: &str = "2001:db8::1";

fn succeeds(command: &mut Command) -> bool {
    command.status().is_ok_and(|status| status.success())
}

fn add_address(address: &str) -> bool {
    succeeds(Command::new("ip").args(["address", "add", address, "dev", "lo"]))
}

/// Returns true in the child process. In the parent, runs the test in a child with a new network namespace, waits for
/// it, and returns false.
fn enter_network_namespace() -> bool {
    let netns = std::fs::read_link("/proc/self/ns/net").unwrap().into_os_string();
    if let Some(parent_netns) = std::env::var_os(PARENT_NETNS_VAR) {
        assert_ne!(netns, parent_netns);
        assert!(succeeds(Command::new("ip").args(["link", "set", "lo", "up"])));
        return true;
    }
    let unshare_command = || {
        let mut command = unshare_as_root();
        command.arg("--net").env(PARENT_NETNS_VAR, &netns);
        command
    };
    if succeeds(unshare_command().args(["ip", "-Version"])) {
        let test_binary = std::env::current_exe().unwrap();
        let output =
            unshare_command().arg(test_binary).args(["--exact", TEST_NAME]).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    } else {
        eprintln!("SKIPPED: this user may not create a network namespace");
    }
    false
}

#[tokio::test]
async fn address_is_accepted_if_it_reaches_a_worker() {
    if !enter_network_namespace() {
        return;
    }
    assert!([NAT_IP, FOREIGN_IP, CLOSED_IP].into_iter().all(add_address));
    let has_ipv6 = add_address(STALE_IP);
    let env = RouteTestEnv::new(TestCluster::with_private_dns(1).await.unwrap()).await;
    let mock = MockAcmeServer::start(&env, 86_400).await;
    tokio::spawn(serve_challenges(
        TcpListener::bind((NAT_IP, 80)).await.unwrap(),
        env.ingress.clone(),
    ));
    let foreign_server = TcpListener::bind((FOREIGN_IP, 80)).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = foreign_server.accept().await {
            read_request(&mut stream).await;
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nThis domain is parked").await;
        }
    });
    let names = [
        ("nat", &[NAT_IP, CLOSED_IP][..]),
        ("parked", &[FOREIGN_IP]),
        ("stale", &[NAT_IP, STALE_IP]),
    ];
    for (name, addresses) in &names[..if has_ipv6 { 3 } else { 2 }] {
        let host = format!("{name}.example.com");
        addresses.iter().for_each(|address| env.cluster.add_host_entry(&host, address));
        env.create_routes(name, &[&host]).await;
    }
    env.wait_for_certificate("nat.example.com").await;
    env.wait_for_problem("parked.example.com", "203.0.113.9 is none of our workers: correct the A")
        .await;
    if has_ipv6 {
        let problem = env.wait_for_problem("stale.example.com", "AAAA record").await;
        assert!(problem.contains(STALE_IP), "{problem}");
    }
    assert_eq!(mock.state().new_orders.len(), 1);
}
