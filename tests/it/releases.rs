//! The programs of earlier releases are replaced by today's, node by node, while a service is asked and
//! others are written all the time.

mod meaning;
mod recorded_lab;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use cluster_identity::Context;
use cluster_lab::{Place, Role};
use cluster_tests::cluster::{HANG_TIMEOUT, PATIENTLY, SOON};
use cluster_tests::released::{self, link};
use cluster_tests::{Cluster, Ran, Traffic, install, until};

use crate::upgrades::{Stop, all_written, failures, ids, nodes, restart, servers, settled, write};

const NODES: usize = 5;

/// Starts a lab whose nodes run the programs that `programs` leads to.
fn old_cluster(programs: &Path, old: &Path) -> Cluster {
    link(programs, &released::DAEMONS, old);
    let cluster = Cluster::bare("release", 3, 2, |options| options.bin_dir = programs.to_owned());
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    cluster
}

fn context_of_one_manager(cluster: &Cluster, manager: &str) -> PathBuf {
    let mut context = Context::load(&cluster.lab().client_context_file()).expect("the context");
    context.managers = vec![format!("{}:7100", cluster.address(manager))];
    let path = cluster.lab().folder().join("one-manager.json");
    context.save(&path).expect("the context of one manager");
    path
}

/// Sends one manager a request that needs 0.4.0.
fn change_lease(cluster: &Cluster, manager: &str) -> Ran {
    let context = context_of_one_manager(cluster, manager);
    cluster.ctl_with(Place::Client, &context, &["cluster", "update", "--lease", "30s"])
}

#[test]
fn a_cluster_of_0_1_0_is_upgraded_under_load() {
    is_upgraded("0.1.0");
}

#[test]
fn a_cluster_of_0_2_0_is_upgraded_under_load() {
    is_upgraded("0.2.0");
}

#[test]
fn a_cluster_of_0_3_0_is_upgraded_under_load() {
    is_upgraded("0.3.0");
}

/// Upgrades the managers one by one. A feature of this release is refused until the last one is upgraded.
fn upgrade_managers_one_by_one(cluster: &Cluster, managers: &[String]) {
    for manager in managers {
        let ran = change_lease(cluster, manager);
        assert!(ran.code == 1 && ran.stderr.contains("error[E0312]"), "{ran:?}");
        restart(cluster, manager, "cluster-manager");
        settled(cluster, NODES);
        if managers.last() != Some(manager) {
            let ran = change_lease(cluster, manager);
            assert!(ran.code == 1 && ran.stderr.contains("error[E0310]"), "{ran:?}");
        }
    }
}

/// Managers before 0.3.0 cannot run in one group with this release.
fn upgrade_managers_together(cluster: &Cluster, managers: &[String]) {
    for manager in managers {
        cluster.stop_agent(manager, "cluster-manager");
    }
    for manager in managers {
        cluster.lab().start_agent(manager).expect("the manager starts");
    }
    until("the managers accept writes", SOON, || match change_lease(cluster, &managers[0]) {
        ran if ran.code == 0 => Ok(()),
        ran => Err(format!("{ran:?}")),
    });
}

/// A service whose replicas have data must come up whichever programs are new by now.
fn begins_with_volume(cluster: &Cluster, programs: &Path, name: &str) -> BTreeSet<String> {
    create(
        cluster,
        programs,
        name,
        2,
        &["--mount", &format!("type=volume,source={name},target=/data")],
    )
}

/// Creates a service with the `clusterctl` in `programs`, and returns the ids of its running tasks.
fn create(
    cluster: &Cluster,
    programs: &Path,
    name: &str,
    replicas: usize,
    options: &[&str],
) -> BTreeSet<String> {
    let line =
        ["service", "create", "--detach", "--name", name, "--replicas", &replicas.to_string()];
    let line = [&line[..], &PATIENTLY, options, &["web:1"]].concat();
    let ran = cluster.ctl_of(programs, Place::Client, &cluster.lab().client_context_file(), &line);
    assert_eq!(ran.code, 0, "{ran:?}");
    ids(&cluster.wait_running(name, replicas, HANG_TIMEOUT))
}

fn is_upgraded(release: &str) {
    let Some(old) = released::programs(release) else { return };
    let new = install::bin_dir();
    let programs = install::lab_base().join(format!("programs-of-{release}"));
    let cluster = old_cluster(&programs, &old);
    let tasks = create(&cluster, &old, "web", 4, &["--publish", "80:80"]);
    let mut with_data = vec![("before", begins_with_volume(&cluster, &old, "before"))];
    let workers = cluster.workers();
    let everywhere: Vec<IpAddr> = workers.iter().map(|(_, address)| *address).collect();
    for address in &everywhere {
        until("an answer", SOON, || cluster.get(*address, 80, "/"));
    }
    let before = servers(&cluster);
    assert_eq!(before.len(), 6, "{before:?}");
    let managers = nodes(&cluster, Role::Manager);
    let create_with_option =
        ["service", "create", "--detach", "--name", "options", "--init", "web:1"];
    if release == "0.1.0" {
        // These managers would ignore the option, and mistake an unknown RPC for a missing object.
        cluster.bad(1, &["E0312"], &create_with_option);
        cluster.bad(1, &["E0312"], &["volume", "rm", "data"]);
    }
    let traffic = Traffic::start(&cluster, &everywhere, 80);
    link(&programs, &["cluster-manager"], &new);
    let is_previous_release = release == "0.3.0";
    if !is_previous_release {
        upgrade_managers_together(&cluster, &managers);
    }

    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        // Writers must end also when an assertion below fails.
        let _stop = Stop(&stop);
        for (prefix, clusterctl) in [("old", &old), ("new", &new)] {
            let (cluster, stop, done) = (&cluster, &stop, &done);
            scope.spawn(move || write(cluster, clusterctl, prefix, stop, done));
        }
        if is_previous_release {
            upgrade_managers_one_by_one(&cluster, &managers);
            // The leader learns the last version with that manager's next response.
            until("all managers are upgraded", SOON, || {
                match change_lease(&cluster, &managers[0]) {
                    ran if ran.code == 0 => Ok(()),
                    ran => Err(format!("{ran:?}")),
                }
            });
        }
        assert_eq!(failures(&traffic.stop()), Vec::<String>::new(), "while managers were upgraded");
        cluster.good(&create_with_option);
        // Workers of 0.1.0 cannot run tasks with new volumes.
        if release != "0.1.0" {
            with_data.push(("managers", begins_with_volume(&cluster, &new, "managers")));
        }
        link(&programs, &["cluster-worker", "cluster-shim"], &new);
        for (worker, address) in &workers {
            // In 0.1.0 the worker itself serves the published ports, so they close while it restarts.
            let is_asked = |other: &IpAddr| release != "0.1.0" || other != address;
            let asked: Vec<_> = everywhere.iter().copied().filter(is_asked).collect();
            let traffic = Traffic::start(&cluster, &asked, 80);
            restart(&cluster, worker, "cluster-worker");
            settled(&cluster, NODES);
            until("the upgraded worker answers", SOON, || cluster.get(*address, 80, "/"));
            let failed = failures(&traffic.stop());
            assert_eq!(failed, Vec::<String>::new(), "while {worker} was upgraded");
            if workers.last().is_none_or(|(last, _)| last != worker) {
                with_data.push(("halfway", begins_with_volume(&cluster, &new, "halfway")));
            }
        }
    });

    all_written(&cluster, &done.into_inner().expect("the list"));
    let after = servers(&cluster);
    let same = before.iter().all(|(server, started)| after.get(server) == Some(started));
    assert!(same, "a container was restarted: {before:?} became {after:?}");
    assert_eq!(ids(&cluster.running("web")), tasks, "a task was replaced");
    for (name, tasks) in with_data {
        assert_eq!(ids(&cluster.running(name)), tasks, "a task of {name} was replaced");
    }
    // No worker of 0.1.0 could run it.
    cluster.wait_running("options", 1, SOON);
    // Users who have not upgraded `clusterctl` yet can still use it.
    let context = cluster.lab().client_context_file();
    let ran = cluster.ctl_of(&old, Place::Client, &context, &["service", "scale", "web=5"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    cluster.wait_running("web", 5, SOON);
    if release != "0.1.0" {
        old_client_saves_snapshots(&cluster, release, &old);
    }
}

fn old_client_saves_snapshots(cluster: &Cluster, release: &str, old: &Path) {
    let context = cluster.lab().client_context_file();
    let file = cluster.lab().folder().join("old-client.snapshot").display().to_string();
    let line = ["cluster", "snapshot", "save", "--force", file.as_str()];
    let ran = cluster.ctl_of(old, Place::Client, &context, &line);
    assert_eq!(ran.code, 0, "{ran:?}");
    // Now the state has a format that neither release can decode.
    cluster.good(&["route", "ca"]);
    cluster.good(&["route", "rotate-ca"]);
    let ran = cluster.ctl_of(old, Place::Client, &context, &line);
    if release == "0.2.0" {
        assert!(ran.code == 1 && ran.stderr.contains("newer version"), "{ran:?}");
    } else {
        assert_eq!(ran.code, 0, "{ran:?}");
    }
    cluster.good(&["cluster", "snapshot", "inspect", file.as_str()]);
}
