//! A rolling upgrade of the lab that was recorded with 0.3.0, in which every feature of that release is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use cluster_lab::{Place, Role};
use cluster_tests::cluster::SOON;
use cluster_tests::released::{self, link};
use cluster_tests::{Cluster, Traffic, install, until};

use crate::upgrades::{Stop, all_written, failures, ids, nodes, restart, servers, settled, write};

const LAB: &str = "rel";
const NODES: [&str; 5] = ["manager-1", "manager-2", "manager-3", "worker-1", "worker-2"];
/// The services of the recording that run, with their numbers of tasks.
const SERVICES: [(&str, usize); 9] = [
    ("everywhere", 2),
    ("ledger", 1),
    ("legacy", 2),
    ("rich", 2),
    ("shop_db", 1),
    ("shop_front", 2),
    ("sink", 1),
    ("watch", 1),
    ("web", 3),
];
/// `web` has a route on the first port, and publishes the second.
const PORTS: [u16; 2] = [80, 8080];

/// Unpacks the lab below the tests' base directory, and starts it with the daemons in `programs`.
fn start_recorded_lab(archive: &Path, programs: &Path) -> Cluster {
    let dir = install::lab_base().join(LAB);
    let cluster = Cluster::started(LAB, || {
        released::unpack(archive, install::lab_base());
        let recorded = "/var/lib/cluster-lab/rel/";
        let found =
            Command::new("grep").args(["-rIlF", recorded]).arg(&dir).output().expect("grep runs");
        for file in String::from_utf8_lossy(&found.stdout).lines() {
            let text = fs::read_to_string(file).expect("a text file");
            let text = text.replace(recorded, &format!("{}/", dir.display()));
            let text = if file.ends_with("/lab.json") {
                text.replace("\"/usr/bin", &format!("\"{}", programs.display()))
            } else {
                text
            };
            fs::write(file, text).expect("the file is writable");
        }
    });
    for node in NODES {
        cluster.lab().start(node).expect("the node starts");
    }
    cluster
}

fn running_tasks(cluster: &Cluster) -> BTreeMap<&'static str, BTreeSet<String>> {
    SERVICES.into_iter().map(|(name, _)| (name, ids(&cluster.running(name)))).collect()
}

/// Waits until all managers report the same hash for the same log index, whichever release they run.
fn assert_equal_states(cluster: &Cluster) {
    until("all managers have the same state", SOON, || {
        let mut hashes = BTreeSet::new();
        for manager in nodes(cluster, Role::Manager) {
            let context = super::context_of_one_manager(cluster, &manager);
            let line = ["cluster", "info", "--stale", "--output", "json"];
            let ran = cluster.ctl_with(Place::Client, &context, &line);
            let info: serde_json::Value =
                serde_json::from_str(&ran.stdout).map_err(|_| format!("{ran:?}"))?;
            hashes.insert((
                info["index"].as_u64(),
                info["state_hash"].as_str().expect("a hash").to_owned(),
            ));
        }
        if hashes.len() == 1 { Ok(()) } else { Err(format!("{hashes:?}")) }
    });
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the recorded containers hold x86-64 programs")]
fn every_feature_of_0_3_0_survives_a_rolling_upgrade() {
    let Some(old) = released::programs("0.3.0") else { return };
    let (new, programs) =
        (install::bin_dir(), install::lab_base().join("programs-of-recorded-lab"));
    link(&programs, &released::DAEMONS, &old);
    link(&programs, &["clusterctl"], &new);
    let cluster =
        start_recorded_lab(&released::recording("0.3.0").join("lab-rel.tar.xz"), &programs);
    let backups = cluster.lab().folder().join("backups").display().to_string();
    until("the managers accept the new backup target", 2 * SOON, || {
        let ran = cluster.ctl(&["cluster", "update", "--backup-to", &backups]);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    let expected: usize = SERVICES.iter().map(|(_, count)| count).sum();
    until("all containers run again", 4 * SOON, || {
        let running: usize = running_tasks(&cluster).values().map(BTreeSet::len).sum();
        let counts = (servers(&cluster).len(), running);
        if counts == (expected, expected) { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    let workers: Vec<IpAddr> = cluster.workers().into_iter().map(|(_, address)| address).collect();
    for (address, port) in workers.iter().flat_map(|address| PORTS.map(|port| (*address, port))) {
        until("web responds", SOON, || match cluster.get(address, port, "/")? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let before = (servers(&cluster), running_tasks(&cluster));

    let traffic = PORTS.map(|port| Traffic::start(&cluster, &workers, port));
    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    link(&programs, &released::DAEMONS, &new);
    for manager in &NODES[..3] {
        std::thread::scope(|scope| {
            let _stop = Stop(&stop);
            for (release, clusterctl) in [("old", &old), ("new", &new)] {
                let (cluster, stop, done) = (&cluster, &stop, &done);
                scope.spawn(move || {
                    write(cluster, clusterctl, &format!("{release}-{manager}-"), stop, done)
                });
            }
            restart(&cluster, manager, "cluster-manager");
            settled(&cluster, NODES.len());
            let written = done.lock().expect("the list").len();
            until("more services are written", SOON, || {
                let count = done.lock().expect("the list").len() - written;
                if count >= 20 { Ok(()) } else { Err(format!("{count}")) }
            });
        });
        stop.store(false, std::sync::atomic::Ordering::Release);
        assert_equal_states(&cluster);
    }
    // The manual recommends a longer lease for workers that restart slowly.
    cluster.good(&["cluster", "update", "--lease", "60s"]);
    for worker in &NODES[3..] {
        restart(&cluster, worker, "cluster-worker");
        until("the upgraded worker has a session", SOON, || {
            let node = cluster.json(&["node", "inspect", worker]);
            if node["agent_version"] == env!("CARGO_PKG_VERSION") {
                Ok(())
            } else {
                Err(node.to_string())
            }
        });
    }
    until("the second copy is current", 4 * SOON, || {
        let volume = cluster.json(&["volume", "inspect", "ledger"]);
        if volume["parts"][0]["second_copy"]["state"] == "current" {
            Ok(())
        } else {
            Err(volume.to_string())
        }
    });

    for traffic in traffic {
        assert_eq!(failures(&traffic.stop()), Vec::<String>::new());
    }
    all_written(&cluster, &done.into_inner().expect("the list"));
    assert_eq!((servers(&cluster), running_tasks(&cluster)), before, "a container was restarted");
    assert_equal_states(&cluster);
}
