//! Clusters on realistic hosts: IPv6, changing addresses, several network interfaces and skewed clocks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster_lab::{IpFamily, NetworkLayout};
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_curl;
use cluster_tests::{Cluster, Task, install, until};

use crate::service_discovery::IDLE_CLIENT;

fn start_cluster(name: &str, wiring: NetworkLayout, clocks: &[(&str, i64)]) -> Cluster {
    let clocks = clocks.iter().map(|(node, offset)| (Some((*node).to_owned()), *offset)).collect();
    let cluster = Cluster::without_images(name, 1, 2, |options| {
        options.network = wiring;
        options.clock_offsets = clocks;
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_curl(cluster.lab());
    cluster
}

#[test]
fn tasks_of_ipv6_only_nodes_reach_outside_hosts() {
    let layout = NetworkLayout { family: IpFamily::Ipv6, ..NetworkLayout::default() };
    let cluster = start_cluster("ipv6-out", layout, &[]);
    cluster.ctl_ok(&["network", "create", "--ipv6", "dual"]);
    cluster.ctl_ok(&["network", "create", "--ipv6", "--internal", "closed"]);
    let create = |name: &str, node: &str, network: &str, rest: &[&str]| {
        let line = format!(
            "service create --name {name} --constraint node.hostname=={node} --network {network}"
        );
        cluster.ctl_ok(&[&line.split(' ').collect::<Vec<_>>(), rest].concat());
    };
    create("outside", "worker-2", "default", &["--publish", "8080:80", "web:1"]);
    let url = format!("http://[{}]:8080/", cluster.address("worker-2"));
    for (network, has_access) in [("default", true), ("dual", true), ("closed", false)] {
        let name = format!("in-{network}");
        create(&name, "worker-1", network, &IDLE_CLIENT);
        let output = cluster.ctl(&["exec", &name, "/usr/bin/curl", "-sS", "-m", "10", &url]);
        assert_eq!(output.code == 0, has_access, "{network}: {output:?}");
    }
}

#[test]
fn worker_restarts_after_podman_has_taken_its_subnet() {
    let cluster = start_cluster("podman", NetworkLayout::default(), &[]);
    let shell = |line: &str| {
        let output = cluster.lab().exec_output("worker-1", &["sh", "-ec", line]).expect("runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    shell("ip link add podman0 up type bridge; ip address add 10.88.0.1/16 dev podman0");
    cluster.lab().kill_agent("worker-1").expect("killed");
    cluster.lab().start_agent("worker-1").expect("started");
    until("Podman has its subnet alone", SHORT_TIMEOUT, || {
        let routes = shell("ip route show 10.88.0.0/16");
        if routes.contains("podman0") && routes.lines().count() == 1 { Ok(()) } else { Err(routes) }
    });
    crate::upgrades::wait_for_healthy_nodes(&cluster, 3);
}

/// Exercises the basic features: published ports, DNS names, logs, exec, a node drain and a node failure.
fn check_basic_features(cluster: &Cluster, entry_addresses: &[IpAddr]) {
    let web = id_set(cluster.serve_web(2).iter().map(|task| &task.id));
    entry_addresses
        .iter()
        .for_each(|entry| cluster.wait_for_backends(*entry, 80, &web, SHORT_TIMEOUT));

    let clients = create_networks(cluster);
    wait_reachable_by_name(cluster, &clients);
    until("log lines of both replicas", SHORT_TIMEOUT, || {
        let logs = cluster.ctl_ok(&["service", "logs", "web"]);
        let has_both = ["web.1", "web.2"].iter().all(|slot| logs.contains(slot));
        if has_both { Ok(()) } else { Err(logs) }
    });

    cluster.ctl_ok(&["node", "drain", "worker-1"]);
    let moved = cluster.wait_running("web", 2, SHORT_TIMEOUT);
    assert!(moved.iter().all(|task| task.node == "worker-2"), "{moved:?}");
    let moved = id_set(moved.iter().map(|task| &task.id));
    entry_addresses
        .iter()
        .for_each(|entry| cluster.wait_for_backends(*entry, 80, &moved, SHORT_TIMEOUT));
    cluster.ctl_ok(&["node", "undrain", "worker-1"]);
    cluster.lab().kill("worker-2").expect("power-off");
    until("the other node has taken over", SHORT_TIMEOUT, || {
        let running = cluster.running("web");
        let has_moved = running.len() == 2 && running.iter().all(|task| task.node == "worker-1");
        if has_moved { Ok(()) } else { Err(format!("{running:?}")) }
    });
}

/// Creates an unencrypted and an encrypted network, each with a server and a client task on every node. Returns each
/// server's name with its client tasks.
fn create_networks(cluster: &Cluster) -> Vec<(String, Vec<Task>)> {
    let connected = ["false", "true"].map(|encrypted| {
        let (network, server) = (format!("net-{encrypted}"), format!("db-{encrypted}"));
        let encrypted = format!("--encrypted={encrypted}");
        cluster.ctl_ok(&["network", "create", &encrypted, &network]);
        let create = ["service", "create", "--mode", "global", "--network", &network, "--name"];
        cluster.ctl_ok(&[&create[..], &[&server, "web:1"]].concat());
        let client = format!("app-of-{server}");
        cluster.ctl_ok(&[&create[..], &[&client], &IDLE_CLIENT].concat());
        (server, cluster.wait_running(&client, 2, SHORT_TIMEOUT))
    });
    connected.into()
}

fn wait_reachable_by_name(cluster: &Cluster, clients: &[(String, Vec<Task>)]) {
    for (server, tasks) in clients {
        let url = format!("http://{server}/");
        for task in tasks {
            let mut responses = BTreeSet::new();
            until("the tasks of both nodes respond by name", SHORT_TIMEOUT, || {
                let curl = ["exec", &task.id, "/usr/bin/curl", "-sS", "--max-time", "3", &url];
                let output = cluster.ctl(&curl);
                responses.insert((output.code == 0).then_some(output.stdout).ok_or(output.stderr)?);
                if responses.len() == 2 { Ok(()) } else { Err(format!("{responses:?}")) }
            });
        }
    }
}

/// The node's root mount is shared, as on a real host, so its mounts propagate to existing mount namespaces. They must
/// not propagate into or out of containers.
fn assert_bind_mounts_private(cluster: &Cluster) {
    let on_node = |line: &str| {
        let output =
            cluster.lab().exec_output("worker-1", &["sh", "-ec", line]).expect("the command runs");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let roots = on_node("grep -E '^[0-9]+ [0-9]+ [^ ]+ [^ ]+ / ' /proc/self/mountinfo");
    assert!(roots.contains(" shared:"), "{roots}");
    on_node("mkdir -p /run/bound/disk");
    let create =
        ["service", "create", "--name", "bound", "--constraint", "node.hostname==worker-1"];
    let bind = ["--mount", "type=bind,source=/run/bound,target=/bound"];
    cluster.ctl_ok(&[&create[..], &bind, &IDLE_CLIENT].concat());
    on_node("mount -t tmpfs none /run/bound/disk && touch /run/bound/disk/later");
    assert_eq!(cluster.ctl_ok(&["exec", "bound", "/busybox", "ls", "/bound/disk"]), "");
    let mounts = on_node("cat /proc/self/mountinfo");
    assert!(!mounts.contains(" /bound "), "a container's mount is on the node: {mounts}");
    cluster.ctl_ok(&["service", "rm", "bound"]);
}

fn id_set<'a>(id_set: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    id_set.cloned().collect()
}

#[test]
fn cluster_works_with_ipv6_only_and_two_interfaces() {
    let wiring = NetworkLayout {
        family: IpFamily::Ipv6,
        has_public_network: true,
        uses_secondary_address: false,
    };
    let cluster = start_cluster("ipv6", wiring, &[]);
    let nodes = cluster.lab().status().expect("the lab's status");
    let workers = nodes.iter().filter(|node| node.name.starts_with("worker"));
    let entry_addresses = workers.flat_map(|node| [Some(node.address), node.public_address]);
    let entry_addresses: Vec<IpAddr> =
        entry_addresses.map(|entry| entry.expect("an address in each network")).collect();
    assert!(
        entry_addresses.len() == 4 && entry_addresses.iter().all(IpAddr::is_ipv6),
        "{entry_addresses:?}"
    );
    // The workers detect by themselves which interface reaches the other nodes.
    let inspected = cluster.json(&["node", "inspect", "worker-1"]);
    assert_eq!(inspected["address"], entry_addresses[0].to_string(), "{inspected}");
    check_basic_features(&cluster, &entry_addresses);
}

#[test]
fn cluster_works_with_secondary_addresses_and_clock_skew() {
    let wiring = NetworkLayout { uses_secondary_address: true, ..NetworkLayout::default() };
    let clocks = [("worker-1", -20 * 60_000), ("worker-2", 20 * 60_000)];
    let cluster = start_cluster("secondary", wiring, &clocks);
    let date = |node: &str| -> i64 {
        let output = cluster.lab().exec_output(node, &["date", "+%s"]).expect("date runs");
        String::from_utf8_lossy(&output.stdout).trim().parse().expect("seconds")
    };
    let skew_s = date("worker-2") - date("worker-1");
    assert!((2395..2460).contains(&skew_s), "{skew_s} s");
    assert_bind_mounts_private(&cluster);
    let entry_addresses: Vec<IpAddr> =
        cluster.workers().into_iter().map(|(_, address)| address).collect();
    check_basic_features(&cluster, &entry_addresses);
}

/// The address changes as it would with a new DHCP lease.
#[test]
fn running_worker_survives_an_address_change() {
    let cluster = start_cluster("lease", NetworkLayout::default(), &[]);
    let web = cluster.serve_web(2);
    let clients = create_networks(&cluster);
    wait_reachable_by_name(&cluster, &clients);
    let address = cluster.lab().change_address("worker-1").expect("another address");
    until("the managers know the new address", SHORT_TIMEOUT, || {
        let inspected = cluster.json(&["node", "inspect", "worker-1"]);
        if inspected["address"] == address.to_string() {
            Ok(())
        } else {
            Err(inspected.to_string())
        }
    });
    // On each node, the published port and the DNS names reach the tasks of both nodes.
    let tasks = id_set(web.iter().map(|task| &task.id));
    for (_, entry) in cluster.workers() {
        cluster.wait_for_backends(entry, 80, &tasks, SHORT_TIMEOUT);
    }
    wait_reachable_by_name(&cluster, &clients);
    let still_running = id_set(cluster.running("web").iter().map(|task| &task.id));
    assert_eq!(still_running, tasks);
}

/// By the worker's own clock, a certificate with a lifetime of ten seconds appears valid for twenty minutes.
#[test]
fn worker_with_slow_clock_renews_short_certificates() {
    let cluster = Cluster::without_images("behind", 1, 1, |options| {
        options.clock_offsets = vec![(Some("worker-1".to_owned()), -20 * 60_000)];
    });
    let log = cluster.lab().log_path("worker-1");
    let expiries = || -> Vec<u64> {
        let log = std::fs::read_to_string(&log).expect("the node's log");
        let renewed =
            log.lines().filter_map(|line| line.split_once("certificate renewed not_after="));
        renewed.map(|(_, expiry)| expiry.trim().parse().expect("seconds")).collect()
    };
    let wait_for_renewals = |count: usize| {
        until(&format!("{count} certificates"), SHORT_TIMEOUT * 2, || {
            let expiries = expiries();
            if expiries.len() >= count { Ok(expiries) } else { Err(format!("{expiries:?}")) }
        })
        .0
    };
    cluster.ctl_ok(&["cluster", "update", "--cert-validity", "10s"]);
    let has_both = wait_for_renewals(3);
    cluster.lab().kill("worker-1").expect("power-off");
    let expiry = has_both.last().copied().expect("three renewals");
    until("the last certificate expires", SHORT_TIMEOUT, || {
        let now = std::time::UNIX_EPOCH.elapsed().expect("a date").as_secs();
        if now > expiry + 1 { Ok(()) } else { Err(now.to_string()) }
    });
    cluster.lab().start("worker-1").expect("the node starts again");
    wait_for_renewals(has_both.len() + 2);
    until("the node is ready", SHORT_TIMEOUT, || {
        let node = cluster.json(&["node", "inspect", "worker-1"]);
        if node["state"] == "ready" { Ok(()) } else { Err(node.to_string()) }
    });
}
