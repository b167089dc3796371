//! A rolling upgrade of the lab that was recorded with 0.4.0, in which every feature of that release is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use cluster_lab::{ExecTarget, NodeRole};
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::released::{self, link_binaries};
use cluster_tests::{Cluster, TrafficGenerator, install, until};

use crate::upgrades::{
    StopOnDrop, assert_all_written, failed_requests, restart_daemon, running_nodes,
    server_processes, task_ids, wait_for_healthy_nodes, write_until_stopped,
};

const LAB: &str = "rel";
const NODES: [&str; 5] = ["manager-1", "manager-2", "manager-3", "worker-1", "worker-2"];
/// The services of the recording that run, with their numbers of tasks.
const SERVICES: [(&str, usize); 17] = [
    ("blog_site", 1),
    ("boxed", 1),
    ("everywhere", 2),
    ("follower", 1),
    ("ledger", 1),
    ("legacy", 2),
    ("login", 1),
    ("other-runtime", 1),
    ("pair", 1),
    ("registry", 2),
    ("rich", 2),
    ("shop_db", 1),
    ("shop_front", 2),
    ("sink", 1),
    ("watch", 1),
    ("web", 3),
    ("wiki", 2),
];
/// The number of these tasks whose program is the demo's web server.
const WEB_SERVERS: usize = 18;
/// `web` has a route on the first port, and publishes the second.
const PORTS: [u16; 2] = [80, 8080];

/// Unpacks the lab below the tests' base directory, and starts it with the daemons in `programs`.
fn start_recorded_lab(archive: &Path, programs: &Path) -> Cluster {
    let dir = install::lab_base().join(LAB);
    let cluster = Cluster::adopt(LAB, || {
        released::unpack(archive, install::lab_base());
        let recorded = "/var/lib/cluster-lab/rel/";
        let found =
            Command::new("grep").args(["-rIlF", recorded]).arg(&dir).output().expect("grep runs");
        for file in String::from_utf8_lossy(&found.stdout).lines() {
            let text = fs::read_to_string(file).expect("a text file");
            let text = text.replace(recorded, &format!("{}/", dir.display()));
            let text = if file.ends_with("/lab.json") {
                // The workers find runc in the tests' base directory.
                let search_path = format!("\"{}:/usr/local/sbin", install::lab_base().display());
                text.replace("\"/usr/bin", &format!("\"{}", programs.display()))
                    .replace("\"/usr/local/sbin", &search_path)
            } else {
                text
            };
            fs::write(file, text).expect("the file is writable");
        }
    });
    install::oci_runtime_link("runc");
    for node in NODES {
        cluster.lab().start(node).expect("the node starts");
    }
    cluster
}

fn running_tasks(cluster: &Cluster) -> BTreeMap<&'static str, BTreeSet<String>> {
    SERVICES.into_iter().map(|(name, _)| (name, task_ids(&cluster.running(name)))).collect()
}

/// Waits until all managers report the same hash for the same log index, whichever release they run.
fn assert_equal_states(cluster: &Cluster) {
    until("all managers have the same state", SHORT_TIMEOUT, || {
        let mut hashes = BTreeSet::new();
        for manager in running_nodes(cluster, NodeRole::Manager) {
            let context = super::context_of_one_manager(cluster, &manager);
            let line = ["cluster", "info", "--stale", "--output", "json"];
            let ran = cluster.ctl_with(ExecTarget::Client, &context, &line);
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
fn every_feature_of_0_4_0_survives_a_rolling_upgrade() {
    let Some(old) = released::release_bin_dir("0.4.0") else { return };
    let (new, programs) =
        (install::bin_dir(), install::lab_base().join("programs-of-recorded-lab"));
    link_binaries(&programs, &released::DAEMONS, &old);
    link_binaries(&programs, &["clusterctl"], &new);
    let cluster =
        start_recorded_lab(&released::recording("0.4.0").join("lab-rel.tar.xz"), &programs);
    // Managers refuse a target in /var/tmp, which systemd cleans. A lab has no systemd, so the path leads through a link.
    let backups = format!("/proc/self/root{}/backups", cluster.lab().dir().display());
    until("the managers accept the new backup target", 2 * SHORT_TIMEOUT, || {
        let ran = cluster.ctl(&["cluster", "update", "--backup-to", &backups]);
        if ran.code == 0 { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    let expected: usize = SERVICES.iter().map(|(_, count)| count).sum();
    until("all containers run again", 4 * SHORT_TIMEOUT, || {
        let running: usize = running_tasks(&cluster).values().map(BTreeSet::len).sum();
        let counts = (server_processes(&cluster).len(), running);
        if counts == (WEB_SERVERS, expected) { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    let workers: Vec<IpAddr> = cluster.workers().into_iter().map(|(_, address)| address).collect();
    for (address, port) in workers.iter().flat_map(|address| PORTS.map(|port| (*address, port))) {
        until("web responds", SHORT_TIMEOUT, || match cluster.get(address, port, "/")? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let before = (server_processes(&cluster), running_tasks(&cluster));

    let traffic = PORTS.map(|port| TrafficGenerator::start(&cluster, &workers, port));
    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    link_binaries(&programs, &released::DAEMONS, &new);
    for manager in &NODES[..3] {
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            for (release, clusterctl) in [("old", &old), ("new", &new)] {
                let (cluster, stop, done) = (&cluster, &stop, &done);
                scope.spawn(move || {
                    write_until_stopped(
                        cluster,
                        clusterctl,
                        &format!("{release}-{manager}-"),
                        stop,
                        done,
                    )
                });
            }
            restart_daemon(&cluster, manager, "cluster-manager");
            wait_for_healthy_nodes(&cluster, NODES.len());
            let written = done.lock().expect("the list").len();
            until("more services are written", SHORT_TIMEOUT, || {
                let count = done.lock().expect("the list").len() - written;
                if count >= 20 { Ok(()) } else { Err(format!("{count}")) }
            });
        });
        stop.store(false, std::sync::atomic::Ordering::Release);
        assert_equal_states(&cluster);
    }
    for worker in &NODES[3..] {
        restart_daemon(&cluster, worker, "cluster-worker");
        until("the upgraded worker has a session", SHORT_TIMEOUT, || {
            let node = cluster.json(&["node", "inspect", worker]);
            if node["agent_version"] == env!("CARGO_PKG_VERSION") {
                Ok(())
            } else {
                Err(node.to_string())
            }
        });
    }
    until("the second copy is current", 4 * SHORT_TIMEOUT, || {
        let volume = cluster.json(&["volume", "inspect", "ledger"]);
        if volume["parts"][0]["second_copy"]["state"] == "current" {
            Ok(())
        } else {
            Err(volume.to_string())
        }
    });

    for traffic in traffic {
        assert_eq!(failed_requests(&traffic.stop()), Vec::<String>::new());
    }
    assert_all_written(&cluster, &done.into_inner().expect("the list"));
    assert_eq!(
        (server_processes(&cluster), running_tasks(&cluster)),
        before,
        "a container was restarted"
    );
    assert_equal_states(&cluster);
    assert_following_continues(&cluster);
}

/// 0.4.0 stored the release that `follower` has seen in a label, which must stay visible.
fn assert_following_continues(cluster: &Cluster) {
    let wait_for_release = |tag: &str| {
        until(&format!("follower has seen and runs {tag}"), 2 * SHORT_TIMEOUT, || {
            let service = cluster.json(&["service", "inspect", "follower"]);
            let seen = service["spec"]["labels"]["cluster.follow.seen"].as_str();
            let is_current = seen.is_some_and(|seen| seen.starts_with(&format!("{tag}@sha256:")))
                && service["image"].as_str().is_some_and(|image| image.ends_with(tag));
            if is_current { Ok(()) } else { Err(service.to_string()) }
        });
    };
    wait_for_release("1.0.1");
    cluster.ctl_ok(&["service", "update", "--env-add", "TAGS=1.0.0 1.0.1 1.0.2", "registry"]);
    wait_for_release("1.0.2");
}
