//! Tests of the bridge alongside third-party firewalls, with the rules that these firewalls load.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::{Bridge, BridgeAttachment, BridgeConfig, NetworkNotice};

use super::firewall_fixtures::{FirewallKind, TestFirewall};
use super::netns::{
    HANG_TIMEOUT, add_external_host, fetch_client_ip, on_test_host, run_in_netns, serve_client_ip,
    sh,
};

const PORT: u16 = 8080;

/// A bridge with one container, and an external host that serves as the default gateway.
struct BridgeFixture {
    bridge: Bridge,
    container: BridgeAttachment,
    external_netns: PathBuf,
}

impl BridgeFixture {
    /// Runs `setup_command` on the test host, and then creates the fixture.
    async fn new(dir: &Path, setup_command: &str) -> Self {
        sh(setup_command);
        let mut config = BridgeConfig::new(dir.join("netns"));
        config.subnet = "10.88.0.0/16".parse().unwrap();
        let bridge = Bridge::ensure(config).await.unwrap();
        let external_netns = add_external_host(&bridge, dir, 2).await;
        sh("ip route add default via 192.0.2.2");
        bridge.reconcile().await;
        let container = bridge.attach("a").await.unwrap();
        let external = BridgeAttachment {
            netns: external_netns.clone(),
            ip: [192, 0, 2, 2].into(),
            ..container.clone()
        };
        serve_client_ip(&external, PORT).await;
        Self { bridge, container, external_netns }
    }

    async fn has_egress(&self) -> bool {
        run_in_netns(&self.container.netns, || fetch_client_ip([192, 0, 2, 2].into(), PORT))
            .await
            .is_ok()
    }

    fn notices(&self) -> Vec<NetworkNotice> {
        self.bridge.notices().borrow().clone()
    }
}

/// Extracts the shell command that a notice suggests.
pub fn suggested_command(text: &str) -> String {
    let mut parts = text.split('`');
    // The first pair of backticks names the firewall, and the second holds the command.
    parts.nth(3).unwrap().to_owned()
}

#[test]
fn egress_works_with_docker_default_drop_policy() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(
            &dir,
            "iptables -P FORWARD DROP && iptables -N DOCKER-USER && iptables -A FORWARD -j DOCKER-USER",
        )
        .await;
        assert_eq!(fixture.notices(), []);
        assert!(fixture.has_egress().await);
        let rules = sh("iptables -S FORWARD");
        assert_eq!(rules.matches("cluster0").count(), 2, "{rules}");
        // An administrator's explicit drop rule stays effective, and reconciling again adds no rules.
        sh("iptables -A DOCKER-USER -d 192.0.2.2 -j DROP");
        fixture.bridge.reconcile().await;
        assert!(!fixture.has_egress().await);
        assert_eq!(sh("iptables -S FORWARD"), rules);
        fixture.bridge.clone().destroy().await.unwrap();
        assert!(!sh("iptables -S FORWARD").contains("cluster0"));
    });
}

#[test]
fn leftover_ufw_chains_are_ignored() {
    on_test_host(|dir| async move {
        let leftovers = "iptables -N ufw-after-forward && iptables -N ufw-user-forward";
        let fixture =
            BridgeFixture::new(&dir, &format!("{leftovers} && iptables -P FORWARD DROP")).await;
        assert_eq!(fixture.notices(), []);
        assert!(fixture.has_egress().await);
        let rules = sh("iptables -S");
        fixture.bridge.reconcile().await;
        assert_eq!(sh("iptables -S"), rules);
    });
}

#[test]
fn egress_works_with_a_final_reject_rule() {
    on_test_host(|dir| async move {
        let reject = "iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited";
        let fixture = BridgeFixture::new(&dir, reject).await;
        assert_eq!(fixture.notices(), []);
        assert!(fixture.has_egress().await);
        let rules = sh("iptables -S FORWARD");
        assert!(rules.trim_end().ends_with("icmp-host-prohibited"), "{rules}");
    });
}

#[test]
fn blocking_firewall_is_reported_with_a_working_command() {
    let blocking_setups = [
        // A hand-written ruleset is the administrator's decision, and is not modified.
        "nft 'add table inet own; add chain inet own f { type filter hook forward priority 0; policy drop; }'",
        // The host's own outbound traffic is restricted too.
        "iptables -P FORWARD DROP && iptables -P OUTPUT DROP && \
         iptables -A OUTPUT -p tcp --dport 443 -j ACCEPT",
    ];
    for setup_command in blocking_setups {
        on_test_host(move |dir| async move {
            let fixture = BridgeFixture::new(&dir, setup_command).await;
            let notices = fixture.notices();
            assert!(matches!(notices[..], [NetworkNotice::ForwardDropped { .. }]), "{notices:?}");
            assert!(!fixture.has_egress().await);
            sh(&suggested_command(&notices[0].to_string()));
            fixture.bridge.reconcile().await;
            assert_eq!(fixture.notices(), []);
            assert!(fixture.has_egress().await);
        });
    }
}

#[test]
fn host_ports_closed_to_containers_are_reported() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(
            &dir,
            "iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && iptables -P INPUT DROP",
        )
        .await;
        let notices = fixture.notices();
        assert!(matches!(notices[..], [NetworkNotice::HostPortsBlocked { .. }]), "{notices:?}");
        sh(&suggested_command(&notices[0].to_string()));
        fixture.bridge.reconcile().await;
        assert_eq!(fixture.notices(), []);
    });
}

#[test]
fn flushed_rules_are_restored_automatically() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(&dir, "true").await;
        serve_client_ip(&fixture.container, 80).await;
        let bridge = fixture.bridge.clone();
        let maintenance = tokio::spawn(async move { bridge.run_maintenance().await });
        sh("nft flush ruleset");
        let ip = fixture.container.ip;
        let flushed_at = Instant::now();
        while sh("nft list tables").lines().count() < 2 {
            assert!(flushed_at.elapsed() < HANG_TIMEOUT, "the rules were not restored");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(
            run_in_netns(&fixture.external_netns, move || fetch_client_ip(ip, 80)).await.is_err()
        );
        assert!(fixture.has_egress().await);
        maintenance.abort();
    });
}

#[test]
fn host_forwards_only_container_traffic_unless_ip_forward_is_set() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(&dir, "true").await;
        let wire3_host = add_external_host(&fixture.bridge, &dir, 3).await;
        fixture.bridge.reconcile().await;
        let target = Ipv4Addr::new(192, 0, 2, 2);
        let connect_through_host =
            || run_in_netns(&wire3_host, move || fetch_client_ip(target, PORT));
        assert!(connect_through_host().await.is_err(), "external traffic was forwarded");
        assert!(fixture.has_egress().await);
        assert_eq!(sh("cat /proc/sys/net/ipv4/ip_forward"), "0\n");
        // Docker sets this at start-up, as does an administrator who uses the host as a router.
        sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
        fixture.bridge.reconcile().await;
        assert!(connect_through_host().await.is_ok());
        assert!(fixture.has_egress().await);
        sh("echo 0 > /proc/sys/net/ipv4/ip_forward");
        fixture.bridge.reconcile().await;
        assert!(connect_through_host().await.is_err());
        assert!(fixture.has_egress().await);
        fixture.bridge.clone().destroy().await.unwrap();
        assert_eq!(sh("cat /proc/sys/net/ipv4/conf/wire2/forwarding"), "0\n");
    });
}

#[test]
fn existing_per_device_forwarding_is_preserved() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(&dir, "true").await;
        let (wire3_host, wire4_host) = (
            add_external_host(&fixture.bridge, &dir, 3).await,
            add_external_host(&fixture.bridge, &dir, 4).await,
        );
        let netns_dir = fixture.bridge.config().netns_dir.clone();
        fixture.bridge.destroy().await.unwrap();
        let sysctl_path = |name| format!("/proc/sys/net/ipv4/conf/{name}/forwarding");
        // Enable forwarding per device, as systemd-networkd does. Requests arrive on `wire3`, and replies on `wire2`.
        for device in ["wire2", "wire3"] {
            sh(&format!("echo 1 > {}", sysctl_path(device)));
        }
        let target = Ipv4Addr::new(192, 0, 2, 2);
        let is_forwarded = async || {
            let [enabled, other] = [&wire3_host, &wire4_host]
                .map(|from| run_in_netns(from, move || fetch_client_ip(target, PORT)));
            (enabled.await.is_ok(), other.await.is_ok())
        };
        assert_eq!(is_forwarded().await, (true, false));
        let bridge = Bridge::ensure(BridgeConfig::new(&netns_dir)).await.unwrap();
        assert_eq!(is_forwarded().await, (true, false), "with a bridge");
        drop(bridge);
        let bridge = Bridge::ensure(BridgeConfig::new(&netns_dir)).await.unwrap();
        assert_eq!(is_forwarded().await, (true, false), "after a worker restart");
        // A flush also deletes the record of which devices were forwarding.
        sh("nft flush ruleset");
        bridge.reconcile().await;
        assert_eq!(is_forwarded().await, (true, false), "after a flush");
        bridge.destroy().await.unwrap();
        assert_eq!(is_forwarded().await, (true, false), "without a bridge");
        let values = ["wire2", "wire3", "wire4", "default"]
            .map(|name| sh(&format!("cat {}", sysctl_path(name))));
        assert_eq!(values, ["1\n", "1\n", "0\n", "0\n"]);
    });
}

#[test]
fn published_port_without_listener_is_reported() {
    on_test_host(|dir| async move {
        let fixture = BridgeFixture::new(&dir, "true").await;
        serve_client_ip(&fixture.container, PORT).await;
        let local = BridgeAttachment { ip: Ipv4Addr::LOCALHOST, ..fixture.container.clone() };
        serve_client_ip(&local, 5432).await;
        let listeners = fixture.bridge.listening_ports("a").await.unwrap().unwrap();
        assert_eq!(listeners.find_unreachable(&[PORT]), []);
        let no_listener = listeners.find_unreachable(&[80])[0].to_string();
        assert!(no_listener.ends_with("(its programs listen on 8080)"), "{no_listener}");
        let loopback_only = listeners.find_unreachable(&[5432])[0].to_string();
        assert!(loopback_only.contains("127.0.0.1 only"), "{loopback_only}");
        assert_eq!(fixture.bridge.listening_ports("b").await.unwrap(), None);
    });
}

async fn wait_for_egress(fixture: &BridgeFixture) {
    let start = Instant::now();
    while !fixture.has_egress().await {
        assert!(start.elapsed() < HANG_TIMEOUT, "egress was not restored");
    }
}

/// Runs the command of every notice, and asserts that no notices remain and egress works.
async fn run_suggested_commands(fixture: &BridgeFixture, firewall: &TestFirewall) {
    for notice in fixture.notices() {
        firewall.run_command(&suggested_command(&notice.to_string()));
    }
    fixture.bridge.reconcile().await;
    assert_eq!(fixture.notices(), []);
    assert!(fixture.has_egress().await);
}

#[test]
fn egress_works_with_recorded_ufw_rules() {
    on_test_host(|dir| async move {
        let firewall = TestFirewall::load_recorded(FirewallKind::Ufw);
        let fixture = BridgeFixture::new(&dir, "true").await;
        assert!(fixture.has_egress().await);
        let notices = fixture.notices();
        assert!(matches!(notices[..], [NetworkNotice::HostPortsBlocked { .. }]), "{notices:?}");
        run_suggested_commands(&fixture, &firewall).await;
    });
}

#[test]
fn egress_works_with_recorded_firewalld_rules_after_command() {
    on_test_host(|dir| async move {
        let firewall = TestFirewall::load_recorded(FirewallKind::Firewalld);
        let fixture = BridgeFixture::new(&dir, "true").await;
        // No daemon is running, so the worker's own call to firewalld fails.
        assert!(!fixture.has_egress().await);
        run_suggested_commands(&fixture, &firewall).await;
    });
}

#[test]
fn ufw_user_forward_drop_rule_stays_effective() {
    on_test_host(|dir| async move {
        let _firewall = TestFirewall::load_recorded(FirewallKind::Ufw);
        let fixture = BridgeFixture::new(&dir, "true").await;
        assert!(fixture.has_egress().await);
        sh("iptables-nft -A ufw-user-forward -o wire2 -j DROP");
        let rules = || sh("iptables-nft -S ufw-after-forward");
        let rules_before = rules();
        for _ in 0..2 {
            fixture.bridge.reconcile().await;
        }
        assert_eq!(rules(), rules_before, "an ineffective rule was added");
        let notices = fixture.notices();
        assert!(matches!(notices[0], NetworkNotice::ForwardDropped { .. }), "{notices:?}");
        assert!(!fixture.has_egress().await);
    });
}

#[test]
fn egress_survives_real_ufw_reload() {
    on_test_host(|dir| async move {
        let Some(ufw) = TestFirewall::start_real(FirewallKind::Ufw, &dir) else { return };
        let fixture = BridgeFixture::new(&dir, "true").await;
        assert!(fixture.has_egress().await);
        run_suggested_commands(&fixture, &ufw).await;
        let bridge = fixture.bridge.clone();
        let maintenance = tokio::spawn(async move { bridge.run_maintenance().await });
        sh("ufw reload");
        wait_for_egress(&fixture).await;
        maintenance.abort();
    });
}

#[test]
fn egress_survives_real_firewalld_reload() {
    on_test_host(|dir| async move {
        let Some(_firewalld) = TestFirewall::start_real(FirewallKind::Firewalld, &dir) else {
            return;
        };
        let fixture = BridgeFixture::new(&dir, "true").await;
        assert_eq!(fixture.notices(), []);
        assert!(fixture.has_egress().await);
        let bridge = fixture.bridge.clone();
        let maintenance = tokio::spawn(async move { bridge.run_maintenance().await });
        sh("firewall-cmd --reload");
        wait_for_egress(&fixture).await;
        maintenance.abort();
    });
}
