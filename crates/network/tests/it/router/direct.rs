//! Tests of the direct path: hosts probe whether they can reach each other without the tunnel.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_network::router::DesiredRouterState;
use cluster_network::router::direct::{DirectDevice, DirectPathError, NicError, ProbeRunner};

use super::harness::{RouterCluster, add_switch_host, fetch, serve_greeting, with_netns};
use crate::netns::{HANG_TIMEOUT, on_test_host, sh};

type HostSet = BTreeSet<Ipv4Addr>;

fn host_set(numbers: impl IntoIterator<Item = u8>) -> HostSet {
    numbers.into_iter().map(|number| [192, 0, 2, number].into()).collect()
}

/// Reconciles only the direct device of this host's router.
async fn ensure_device(
    cluster: &RouterCluster,
    number: u8,
    desired: &DesiredRouterState,
) -> Result<DirectDevice, DirectPathError> {
    let host = &cluster.hosts[usize::from(number) - 1];
    with_netns(&host.netns, host.router.ensure_direct_device(desired)).await
}

async fn start_probes(
    cluster: &RouterCluster,
    number: u8,
    desired: &DesiredRouterState,
    reachable: &HostSet,
) -> ProbeRunner {
    let device = ensure_device(cluster, number, desired).await.unwrap();
    let probes = ProbeRunner::spawn(File::open(cluster.config(number).netns).unwrap().into());
    probes.set_device(Some(&device), reachable);
    probes
}

async fn start_all_probes(cluster: &RouterCluster) -> Vec<ProbeRunner> {
    let mut probes = Vec::new();
    for index in 0..cluster.hosts.len() {
        let number = u8::try_from(index + 1).unwrap();
        probes.push(
            start_probes(cluster, number, &cluster.desired_state(index), &HostSet::new()).await,
        );
    }
    probes
}

/// Waits until exactly the expected hosts are reachable.
async fn wait_for_reachable(probes: &ProbeRunner, expected: &HostSet) {
    let mut reachable = probes.watch_reachable();
    let result = reachable.wait_for(|reachable| reachable == expected);
    let result = tokio::time::timeout(HANG_TIMEOUT, result).await;
    assert!(result.is_ok(), "{:?} instead of {expected:?}", probes.watch_reachable().borrow());
}

fn in_router(cluster: &RouterCluster, number: u8, command: &str) -> String {
    let netns = cluster.config(number).netns;
    sh(&format!("nsenter --net={} {command}", netns.display()))
}

#[test]
fn peers_are_reachable_until_the_switch_drops_frames() {
    on_test_host(|dir| async move {
        let cluster = RouterCluster::new(&dir, 2).await;
        cluster.apply().await;
        let probes = start_all_probes(&cluster).await;
        // Probing must work despite an ingress filter that drops everything, because the real rules also drop probes
        // and packets of unknown senders.
        let drop_rules = "add table netdev t; add chain netdev t c { type filter hook ingress device direct priority 0; }; \
                    add rule netdev t c counter drop";
        in_router(&cluster, 1, &format!("nft '{drop_rules}'"));
        for (probes, other) in probes.iter().zip([2, 1]) {
            wait_for_reachable(probes, &host_set([other])).await;
        }
        sh(
            "nft 'add table bridge t; add chain bridge t c { type filter hook forward priority 0; }; \
            add rule bridge t c ip saddr 10.0.0.0/8 drop'",
        );
        for probes in &probes {
            wait_for_reachable(probes, &HostSet::new()).await;
        }
        sh("nft delete table bridge t");
        for (probes, other) in probes.iter().zip([2, 1]) {
            wait_for_reachable(probes, &host_set([other])).await;
        }
    });
}

/// Adds rules that forward packets between the task at `local` and the task at `remote` over the direct device. `peer`
/// is the address of the remote task's host.
fn forward_directly(cluster: &RouterCluster, number: u8, local: &str, remote: &str, peer: &str) {
    let links = in_router(cluster, number, "ip -o link");
    let veth = links.split([' ', '@']).find(|word| word.starts_with("task")).unwrap();
    let chain = |device: &str| {
        format!(
            "add chain netdev f {device} {{ type filter hook ingress device {device} priority -1; }}"
        )
    };
    let (outbound, inbound) = (chain(veth), chain("direct"));
    let rules = format!(
        "add table netdev f; {outbound}; {inbound}; \
         add rule netdev f {veth} ip daddr {remote} fwd ip to {peer} device direct; \
         add rule netdev f direct ip daddr {local} fwd ip to {local} device {veth}"
    );
    in_router(cluster, number, &format!("nft '{rules}'"));
}

#[test]
fn direct_device_carries_task_traffic() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let a = cluster.add_task(1, "a", 2, &[1]).await;
        let b = cluster.add_task(2, "b", 3, &[1]).await;
        let _probes = start_all_probes(&cluster).await;
        serve_greeting(&b, 80, 1 << 20).await;
        forward_directly(&cluster, 1, "10.1.1.2", "10.1.2.3", "192.0.2.2");
        forward_directly(&cluster, 2, "10.1.2.3", "10.1.1.2", "192.0.2.1");
        let response = fetch(&a, Ipv4Addr::new(10, 1, 2, 3), 80).await.unwrap();
        assert!(response.starts_with("10.1.1.2 asked 10.1.2.3\n"));
        let stats = in_router(&cluster, 1, "cat /proc/net/dev");
        let received_bytes = |device: &str| -> u64 {
            let mut lines = stats.lines().map(|line| line.split_whitespace());
            let mut line = lines.find(|line| line.clone().next() == Some(device)).unwrap();
            line.nth(1).unwrap().parse().unwrap()
        };
        let [direct, tunnel] = ["direct:", "tunnel:"].map(received_bytes);
        assert!(direct > 1 << 20 && tunnel == 0, "{direct} and {tunnel} bytes");
    });
}

#[test]
fn non_members_and_older_workers_stay_unreachable() {
    on_test_host(|dir| async move {
        let cluster = RouterCluster::new(&dir, 4).await;
        cluster.apply().await;
        // Node 3 was removed from the cluster but is unaware of that. Node 4 is a member without support for the direct
        // path.
        let desired = |index| {
            let mut desired = cluster.desired_state(index);
            desired.nodes.remove("n3");
            desired
        };
        let first = start_probes(&cluster, 1, &desired(0), &HostSet::new()).await;
        let second = start_probes(&cluster, 2, &desired(1), &HostSet::new()).await;
        let third = start_probes(&cluster, 3, &cluster.desired_state(2), &HostSet::new()).await;
        wait_for_reachable(&first, &host_set([2])).await;
        wait_for_reachable(&second, &host_set([1])).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(*third.watch_reachable().borrow(), HostSet::new());
        assert_eq!(*first.watch_reachable().borrow(), host_set([2]));
    });
}

#[test]
fn direct_path_recovers_after_nic_replacement() {
    on_test_host(|dir| async move {
        let cluster = RouterCluster::new(&dir, 2).await;
        cluster.apply().await;
        let probes = start_all_probes(&cluster).await;
        wait_for_reachable(&probes[0], &host_set([2])).await;
        let old_device = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap();
        assert!(!old_device.is_new);

        sh("ip link delete port1");
        wait_for_reachable(&probes[0], &HostSet::new()).await;
        let error = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap_err();
        assert!(matches!(error, DirectPathError::Nic(NicError::BehindNat(_))), "{error}");
        probes[0].set_device(None, &HostSet::new());
        wait_for_reachable(&probes[1], &HostSet::new()).await;

        let new_nic_netns = add_switch_host(&dir, "spare", 1);
        let (new_nic_netns, host_netns) =
            (new_nic_netns.display(), cluster.hosts[0].netns.display());
        sh(&format!(
            "nsenter --net={new_nic_netns} ip link set eth0 netns {host_netns} && \
             nsenter --net={host_netns} sh -c 'ip addr add 192.0.2.1/24 dev eth0 && ip link set eth0 up'"
        ));
        let new_device = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap();
        assert!(new_device.is_new);
        // Reachability over the old device does not carry over to the new device.
        probes[0].set_device(Some(&new_device), &host_set([2]));
        assert_eq!(*probes[0].watch_reachable().borrow(), HostSet::new());
        wait_for_reachable(&probes[0], &host_set([2])).await;
        wait_for_reachable(&probes[1], &host_set([1])).await;
    });
}

#[test]
fn restarted_prober_keeps_reachable_peers() {
    on_test_host(|dir| async move {
        let cluster = RouterCluster::new(&dir, 3).await;
        cluster.apply().await;
        let mut probes = start_all_probes(&cluster).await;
        wait_for_reachable(&probes[0], &host_set([2, 3])).await;
        drop(probes.remove(0));
        drop(probes.remove(1));
        let restarted =
            start_probes(&cluster, 1, &cluster.desired_state(0), &host_set([2, 3])).await;
        let mut reachable = restarted.watch_reachable();
        assert_eq!(*reachable.borrow_and_update(), host_set([2, 3]));
        // Node 3 has stopped, while node 2 still responds.
        wait_for_reachable(&restarted, &host_set([2])).await;
        reachable.borrow_and_update();
        let changed = tokio::time::timeout(Duration::from_secs(5), reachable.changed()).await;
        assert!(changed.is_err(), "{:?}", restarted.watch_reachable().borrow());
    });
}

#[test]
fn direct_device_is_repaired_or_removed() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 3).await;
        cluster.apply().await;
        let device = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap();
        assert!(device.is_new);
        assert_eq!((device.segment.host_ip, device.segment.mtu), ([192, 0, 2, 1].into(), 1500));
        let link = in_router(&cluster, 1, "ip -d link show direct");
        let host_netns = cluster.hosts[0].netns.display();
        let nic = sh(&format!("nsenter --net={host_netns} ip -br link show eth0"));
        let mac = nic.split_whitespace().nth(2).unwrap();
        for expected in ["mtu 1500", mac, "veth", ",UP"] {
            assert!(link.contains(expected), "{expected} is missing: {link}");
        }
        let neighbours = || in_router(&cluster, 1, "ip neigh show dev direct nud permanent");
        assert!(neighbours().contains("192.0.2.2 lladdr 02:44:c0:00:02:02 PERMANENT"));
        assert_eq!(neighbours().lines().count(), 2);

        // Another program changes the device, and a peer leaves.
        in_router(&cluster, 1, "ip link set direct down mtu 1400");
        let mut desired = cluster.desired_state(0);
        desired.nodes.remove("n3");
        let repaired = ensure_device(&cluster, 1, &desired).await.unwrap();
        assert_eq!((repaired.index, repaired.is_new), (device.index, false));
        assert!(in_router(&cluster, 1, "ip link show direct").contains("mtu 1500"));
        assert_eq!(neighbours().lines().count(), 1);

        // The device is removed on an MTU mismatch, because large packets would be lost.
        let host_netns = cluster.hosts[0].netns.display();
        let set_nic_mtu =
            |mtu| sh(&format!("nsenter --net={host_netns} ip link set eth0 mtu {mtu}"));
        set_nic_mtu(1400);
        let error = ensure_device(&cluster, 1, &desired).await.unwrap_err();
        assert!(
            matches!(error, DirectPathError::MtuTooSmall { mtu: 1400, announced: 1500, .. }),
            "{error}"
        );
        set_nic_mtu(1500);
        assert!(ensure_device(&cluster, 1, &desired).await.unwrap().is_new);
        desired.nodes.get_mut("n2").unwrap().mtu = 1400;
        let error = ensure_device(&cluster, 1, &desired).await.unwrap_err();
        assert!(matches!(error, DirectPathError::NoPeers), "{error}");
        assert!(!in_router(&cluster, 1, "ip link").contains("direct"));

        cluster.advertise(|number| [198, 51, 100, number].into());
        let error = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap_err();
        let behind_nat = NicError::BehindNat([198, 51, 100, 1].into());
        assert!(matches!(&error, DirectPathError::Nic(reason) if *reason == behind_nat), "{error}");
        cluster.use_ipv6_underlay();
        let error = ensure_device(&cluster, 1, &cluster.desired_state(0)).await.unwrap_err();
        assert!(matches!(error, DirectPathError::Nic(NicError::Ipv6)), "{error}");
    });
}
