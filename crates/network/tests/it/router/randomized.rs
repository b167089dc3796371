//! Randomized test: after any sequence of changes to two routers, tasks reach exactly the addresses in their own
//! networks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use cluster_network::Router;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use super::harness::{RouterCluster, serve_greeting, with_netns};
use crate::netns::{on_test_host, run_in_netns, sh};

/// The environment variable `SEED` overrides this value, to reproduce a different run.
const DEFAULT_SEED: u64 = 1;
const STEPS: usize = 40;
const CHECKS_PER_STEP: usize = 8;

type TestRng = StdRng;

fn is_same_network(one: Ipv4Addr, other: Ipv4Addr) -> bool {
    one.octets()[1] == other.octets()[1]
}

/// Maps every task address to the index of the task's host and the task's ID.
fn task_addresses(cluster: &RouterCluster) -> BTreeMap<Ipv4Addr, (usize, String)> {
    let hosts = cluster.hosts.iter().enumerate();
    let tasks = hosts.flat_map(|(index, host)| host.tasks.iter().map(move |t| (index, t)));
    tasks
        .flat_map(|(index, (id, task))| {
            task.addresses.iter().map(move |(_, address)| (*address, (index, id.clone())))
        })
        .collect()
}

async fn random_step(cluster: &mut RouterCluster, step: usize, rng: &mut TestRng) -> &'static str {
    let host = rng.random_range(0..cluster.hosts.len());
    let netns_path = |cluster: &RouterCluster, name: &str| {
        cluster.dir.join(format!("{name}{}", host + 1)).display().to_string()
    };
    match rng.random_range(0..10) {
        0..=2 => {
            let mut networks: Vec<u8> = (1..=3).filter(|_| rng.random()).collect();
            // Network 4 is a placeholder that allows the task to end up without any network.
            networks.push(4);
            networks.truncate(rng.random_range(1..=networks.len()));
            networks.retain(|network| *network < 4);
            let last_octet = u8::try_from(step + 2).unwrap();
            let host_number = u8::try_from(host + 1).unwrap();
            let netns =
                cluster.add_task(host_number, &format!("t{step}"), last_octet, &networks).await;
            serve_greeting(&netns, 80, 0).await;
            "a task is added"
        }
        3 => {
            let task = cluster.hosts[host].tasks.keys().choose(rng).cloned();
            task.map(|task| cluster.hosts[host].tasks.remove(&task));
            "a task is removed"
        }
        4 | 5 => {
            let network = rng.random_range(1..=3);
            let in_network = |ip: &Ipv4Addr| ip.octets()[1] == network;
            let candidates: Vec<Ipv4Addr> =
                task_addresses(cluster).into_keys().filter(in_network).collect();
            let count = rng.random_range(0..=candidates.len());
            let backends = candidates.sample(rng, count).copied().collect();
            cluster.services.insert([10, network, 200, rng.random_range(1..4)].into(), backends);
            "a service changes"
        }
        6 => {
            sh(&format!("nsenter --net={} nft flush ruleset", netns_path(cluster, "r")));
            "a router is flushed"
        }
        7 => {
            sh(&format!("nsenter --net={} nft flush ruleset", netns_path(cluster, "m")));
            "a host is flushed"
        }
        8 => {
            let netns = cluster.hosts[host].netns.clone();
            let config = cluster.config(u8::try_from(host + 1).unwrap());
            cluster.hosts[host].router = with_netns(&netns, Router::ensure(config)).await.unwrap();
            "a worker restarts"
        }
        _ => {
            let netns = netns_path(cluster, "r");
            let devices = sh(&format!("nsenter --net={netns} ip -o link"));
            let words = devices.split([' ', '@', ':']);
            let deletable = words.filter(|word| word.starts_with("task") || *word == "tunnel");
            if let Some(device) = deletable.choose(rng) {
                sh(&format!("nsenter --net={netns} ip link del {device}"));
            }
            "a device is deleted"
        }
    }
}

async fn check_connectivity(cluster: &RouterCluster, rng: &mut TestRng, last_step: &str) {
    let tasks = task_addresses(cluster);
    for _ in 0..CHECKS_PER_STEP {
        let Some((from, (host, id))) = tasks.iter().choose(rng) else { return };
        let services = cluster.services.keys();
        let to = *tasks.keys().chain(services).choose(rng).unwrap();
        // The source is the task's address in the network of the destination, if it has one.
        let source_task = &cluster.hosts[*host].tasks[id];
        let shares_network =
            source_task.addresses.iter().any(|(_, address)| is_same_network(*address, to));
        let backends = cluster.services.get(&to);
        let any_backend_exists =
            backends.is_none_or(|backends| backends.iter().any(|task| tasks.contains_key(task)));
        let all_backends_exist =
            backends.is_none_or(|backends| backends.iter().all(|task| tasks.contains_key(task)));
        if any_backend_exists && !all_backends_exist {
            continue;
        }
        let netns = source_task.netns.clone();
        let connect = move || {
            TcpStream::connect_timeout(&SocketAddr::from((to, 80)), Duration::from_millis(900))
        };
        let result = run_in_netns(&netns, connect).await;
        assert_eq!(
            result.is_ok(),
            shares_network && any_backend_exists,
            "after {last_step}: {from} to {to}: {result:?}"
        );
    }
}

#[test]
fn connectivity_matches_networks_after_random_changes() {
    on_test_host(|dir| async move {
        let seed = std::env::var("SEED").map_or(DEFAULT_SEED, |seed| seed.parse().unwrap());
        // Odd seeds enable the direct path between the hosts.
        let mut cluster = match seed % 2 {
            0 => RouterCluster::new(&dir, 2).await,
            _ => RouterCluster::with_direct_path(&dir, 2).await,
        };
        let mut rng = TestRng::seed_from_u64(seed);
        for step in 0..STEPS {
            let last_step = random_step(&mut cluster, step, &mut rng).await;
            println!("{step}: {last_step}");
            if last_step.contains("flushed") || last_step.contains("deleted") {
                cluster.resync().await;
            }
            cluster.apply().await;
            check_connectivity(&cluster, &mut rng, last_step).await;
        }
    });
}
