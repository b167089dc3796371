//! Beside packet filters of other programs, with rules as those write them.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::{Attachment, Bridge, BridgeConfig, Notice};

use super::keepers::{Filter, Keeper};
use super::netns::{HANG_TIMEOUT, answer, ask, inside, machine, outside, sh};

const PORT: u16 = 8080;

/// A container here, and a machine at the way out.
struct World {
    bridge: Bridge,
    container: Attachment,
    outside: PathBuf,
}

impl World {
    /// After the machine ran `before`.
    async fn with(dir: &Path, before: &str) -> Self {
        sh(before);
        let mut config = BridgeConfig::new(dir.join("netns"));
        config.subnet = "10.88.0.0/16".parse().unwrap();
        let bridge = Bridge::ensure(config).await.unwrap();
        let outside = outside(&bridge, dir, 2).await;
        sh("ip route add default via 192.0.2.2");
        bridge.look().await;
        let container = bridge.attach("a").await.unwrap();
        let there =
            Attachment { netns: outside.clone(), ip: [192, 0, 2, 2].into(), ..container.clone() };
        answer(&there, PORT).await;
        Self { bridge, container, outside }
    }

    async fn reaches_out(&self) -> bool {
        inside(&self.container.netns, || ask([192, 0, 2, 2].into(), PORT)).await.is_ok()
    }

    fn notices(&self) -> Vec<Notice> {
        self.bridge.notices().borrow().clone()
    }
}

/// The commands that a notice tells to type.
pub fn commands(text: &str) -> String {
    let mut parts = text.split('`');
    // The first pair names the filter.
    parts.nth(3).unwrap().to_owned()
}

#[test]
fn containers_pass_where_docker_drops_by_default() {
    machine(|dir| async move {
        let world = World::with(
            &dir,
            "iptables -P FORWARD DROP && iptables -N DOCKER-USER && iptables -A FORWARD -j DOCKER-USER",
        )
        .await;
        assert_eq!(world.notices(), []);
        assert!(world.reaches_out().await);
        let rules = sh("iptables -S FORWARD");
        assert_eq!(rules.matches("cluster0").count(), 2, "{rules}");
        // What somebody forbids on purpose stays forbidden, and looking again adds nothing.
        sh("iptables -A DOCKER-USER -d 192.0.2.2 -j DROP");
        world.bridge.look().await;
        assert!(!world.reaches_out().await);
        assert_eq!(sh("iptables -S FORWARD"), rules);
        world.bridge.clone().destroy().await.unwrap();
        assert!(!sh("iptables -S FORWARD").contains("cluster0"));
    });
}

#[test]
fn chains_that_ufw_left_behind_mislead_nobody() {
    machine(|dir| async move {
        let left = "iptables -N ufw-after-forward && iptables -N ufw-user-forward";
        let world = World::with(&dir, &format!("{left} && iptables -P FORWARD DROP")).await;
        assert_eq!(world.notices(), []);
        assert!(world.reaches_out().await);
        let rules = sh("iptables -S");
        world.bridge.look().await;
        assert_eq!(sh("iptables -S"), rules);
    });
}

#[test]
fn containers_pass_where_the_last_rule_rejects() {
    machine(|dir| async move {
        let reject = "iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited";
        let world = World::with(&dir, reject).await;
        assert_eq!(world.notices(), []);
        assert!(world.reaches_out().await);
        let rules = sh("iptables -S FORWARD");
        assert!(rules.trim_end().ends_with("icmp-host-prohibited"), "{rules}");
    });
}

#[test]
fn a_filter_that_stays_closed_is_told_with_the_command_that_opens_it() {
    let closed = [
        // Written by hand: whoever did it decides.
        "nft 'add table inet own; add chain inet own f { type filter hook forward priority 0; policy drop; }'",
        // The machine itself may not go out as it likes.
        "iptables -P FORWARD DROP && iptables -P OUTPUT DROP && \
         iptables -A OUTPUT -p tcp --dport 443 -j ACCEPT",
    ];
    for before in closed {
        machine(move |dir| async move {
            let world = World::with(&dir, before).await;
            let notices = world.notices();
            assert!(matches!(notices[..], [Notice::ForwardDropped { .. }]), "{notices:?}");
            assert!(!world.reaches_out().await);
            sh(&commands(&notices[0].to_string()));
            world.bridge.look().await;
            assert_eq!(world.notices(), []);
            assert!(world.reaches_out().await);
        });
    }
}

#[test]
fn ports_of_the_machine_that_are_closed_to_containers_are_told() {
    machine(|dir| async move {
        let world = World::with(
            &dir,
            "iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT && iptables -P INPUT DROP",
        )
        .await;
        let notices = world.notices();
        assert!(matches!(notices[..], [Notice::PortsClosed { .. }]), "{notices:?}");
        sh(&commands(&notices[0].to_string()));
        world.bridge.look().await;
        assert_eq!(world.notices(), []);
    });
}

#[test]
fn rules_that_somebody_flushes_come_back_by_themselves() {
    machine(|dir| async move {
        let world = World::with(&dir, "true").await;
        answer(&world.container, 80).await;
        let bridge = world.bridge.clone();
        let keeping = tokio::spawn(async move { bridge.keep().await });
        sh("nft flush ruleset");
        let ip = world.container.ip;
        let flushed = Instant::now();
        while sh("nft list tables").lines().count() < 2 {
            assert!(flushed.elapsed() < HANG_TIMEOUT, "the rules stay away");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(inside(&world.outside, move || ask(ip, 80)).await.is_err());
        assert!(world.reaches_out().await);
        keeping.abort();
    });
}

#[test]
fn the_machine_routes_for_containers_alone_unless_it_is_a_router() {
    machine(|dir| async move {
        let world = World::with(&dir, "true").await;
        let second = outside(&world.bridge, &dir, 3).await;
        world.bridge.look().await;
        let target = Ipv4Addr::new(192, 0, 2, 2);
        let across = || inside(&second, move || ask(target, PORT));
        assert!(across().await.is_err(), "a stranger passes");
        assert!(world.reaches_out().await);
        assert_eq!(sh("cat /proc/sys/net/ipv4/ip_forward"), "0\n");
        // As Docker does when it starts, and whoever wants a router.
        sh("echo 1 > /proc/sys/net/ipv4/ip_forward");
        world.bridge.look().await;
        assert!(across().await.is_ok());
        assert!(world.reaches_out().await);
        sh("echo 0 > /proc/sys/net/ipv4/ip_forward");
        world.bridge.look().await;
        assert!(across().await.is_err());
        assert!(world.reaches_out().await);
        world.bridge.clone().destroy().await.unwrap();
        assert_eq!(sh("cat /proc/sys/net/ipv4/conf/wire2/forwarding"), "0\n");
    });
}

#[test]
fn devices_that_somebody_has_forward_still_do_with_containers_and_without() {
    machine(|dir| async move {
        let world = World::with(&dir, "true").await;
        let (second, third) =
            (outside(&world.bridge, &dir, 3).await, outside(&world.bridge, &dir, 4).await);
        let netns = world.bridge.config().netns_dir.clone();
        world.bridge.destroy().await.unwrap();
        let settings = |name| format!("/proc/sys/net/ipv4/conf/{name}/forwarding");
        // As systemd-networkd does. Answers come by the other one.
        for wire in ["wire2", "wire3"] {
            sh(&format!("echo 1 > {}", settings(wire)));
        }
        let target = Ipv4Addr::new(192, 0, 2, 2);
        let passes = async || {
            let [chosen, other] =
                [&second, &third].map(|from| inside(from, move || ask(target, PORT)));
            (chosen.await.is_ok(), other.await.is_ok())
        };
        assert_eq!(passes().await, (true, false));
        let bridge = Bridge::ensure(BridgeConfig::new(&netns)).await.unwrap();
        assert_eq!(passes().await, (true, false), "with a bridge");
        drop(bridge);
        let bridge = Bridge::ensure(BridgeConfig::new(&netns)).await.unwrap();
        assert_eq!(passes().await, (true, false), "with another worker");
        // Whoever flushes all rules takes the record of them too.
        sh("nft flush ruleset");
        bridge.look().await;
        assert_eq!(passes().await, (true, false), "after a flush");
        bridge.destroy().await.unwrap();
        assert_eq!(passes().await, (true, false), "without a bridge");
        let now = ["wire2", "wire3", "wire4", "default"]
            .map(|name| sh(&format!("cat {}", settings(name))));
        assert_eq!(now, ["1\n", "1\n", "0\n", "0\n"]);
    });
}

#[test]
fn a_published_port_on_which_nothing_listens_is_found() {
    machine(|dir| async move {
        let world = World::with(&dir, "true").await;
        answer(&world.container, PORT).await;
        let local = Attachment { ip: Ipv4Addr::LOCALHOST, ..world.container.clone() };
        answer(&local, 5432).await;
        let found = world.bridge.listeners("a").await.unwrap().unwrap();
        assert_eq!(found.closed(&[PORT]), []);
        let nobody = found.closed(&[80])[0].to_string();
        assert!(nobody.ends_with("(its programs listen on 8080)"), "{nobody}");
        let hidden = found.closed(&[5432])[0].to_string();
        assert!(hidden.contains("127.0.0.1 only"), "{hidden}");
        assert_eq!(world.bridge.listeners("b").await.unwrap(), None);
    });
}

async fn comes_back(world: &World) {
    let since = Instant::now();
    while !world.reaches_out().await {
        assert!(since.elapsed() < HANG_TIMEOUT, "containers stay cut off");
    }
}

/// Types whatever is told, until nothing is.
async fn follow_notices(world: &World, filter: &Filter) {
    for notice in world.notices() {
        filter.type_in(&commands(&notice.to_string()));
    }
    world.bridge.look().await;
    assert_eq!(world.notices(), []);
    assert!(world.reaches_out().await);
}

#[test]
fn containers_pass_the_rules_that_ufw_loads() {
    machine(|dir| async move {
        let filter = Filter::recorded(Keeper::Ufw);
        let world = World::with(&dir, "true").await;
        assert!(world.reaches_out().await);
        let notices = world.notices();
        assert!(matches!(notices[..], [Notice::PortsClosed { .. }]), "{notices:?}");
        follow_notices(&world, &filter).await;
    });
}

#[test]
fn containers_pass_the_rules_that_firewalld_loads_after_its_command() {
    machine(|dir| async move {
        let filter = Filter::recorded(Keeper::Firewalld);
        let world = World::with(&dir, "true").await;
        // Nobody answers the worker's own call.
        assert!(!world.reaches_out().await);
        follow_notices(&world, &filter).await;
    });
}

#[test]
fn what_the_user_of_ufw_forbids_to_pass_stays_forbidden() {
    machine(|dir| async move {
        let _filter = Filter::recorded(Keeper::Ufw);
        let world = World::with(&dir, "true").await;
        assert!(world.reaches_out().await);
        sh("iptables-nft -A ufw-user-forward -o wire2 -j DROP");
        let rules = || sh("iptables-nft -S ufw-after-forward");
        let before = rules();
        for _ in 0..2 {
            world.bridge.look().await;
        }
        assert_eq!(rules(), before, "a rule was added that does not help");
        let notices = world.notices();
        assert!(matches!(notices[0], Notice::ForwardDropped { .. }), "{notices:?}");
        assert!(!world.reaches_out().await);
    });
}

#[test]
fn beside_ufw_itself() {
    machine(|dir| async move {
        let Some(ufw) = Filter::real(Keeper::Ufw, &dir) else { return };
        let world = World::with(&dir, "true").await;
        assert!(world.reaches_out().await);
        follow_notices(&world, &ufw).await;
        let bridge = world.bridge.clone();
        let keeping = tokio::spawn(async move { bridge.keep().await });
        sh("ufw reload");
        comes_back(&world).await;
        keeping.abort();
    });
}

#[test]
fn beside_firewalld_itself() {
    machine(|dir| async move {
        let Some(_firewalld) = Filter::real(Keeper::Firewalld, &dir) else { return };
        let world = World::with(&dir, "true").await;
        assert_eq!(world.notices(), []);
        assert!(world.reaches_out().await);
        let bridge = world.bridge.clone();
        let keeping = tokio::spawn(async move { bridge.keep().await });
        sh("firewall-cmd --reload");
        comes_back(&world).await;
        keeping.abort();
    });
}
