//! Upgrades from earlier releases to the current build. That from the previous release is a rolling one, while one service
//! receives requests and others are created continuously.

mod recorded_lab;
mod stored_specs;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use cluster_identity::Context;
use cluster_lab::{ExecTarget, NodeRole};
use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT, WAIT_ON_DISCONNECT};
use cluster_tests::released::{self, link_binaries};
use cluster_tests::{Cluster, TrafficGenerator, install, until};

use crate::upgrades::{
    StopOnDrop, assert_all_written, failed_requests, restart_daemon, running_nodes,
    server_processes, task_ids, wait_for_healthy_nodes, write_until_stopped,
};

const NODES: usize = 5;

/// Starts a lab whose nodes run the binaries of `old`, through links in `bin_links`.
fn start_old_cluster(bin_links: &Path, old: &Path) -> Cluster {
    link_binaries(bin_links, &released::DAEMONS, old);
    let cluster =
        Cluster::without_images("release", 3, 2, |options| options.bin_dir = bin_links.to_owned());
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    cluster
}

fn context_of_one_manager(cluster: &Cluster, manager: &str) -> PathBuf {
    let mut context = Context::load(&cluster.lab().client_context_file()).expect("the context");
    context.managers = vec![format!("{}:7100", cluster.address(manager))];
    let path = cluster.lab().dir().join("one-manager.json");
    context.save(&path).expect("the context of one manager");
    path
}

fn old_client_has_the_rights_of_its_user(cluster: &Cluster, old: &Path) {
    let context = cluster.lab().dir().join("guest.json");
    cluster.ctl_ok(&[
        "user",
        "create",
        "guest",
        &context.display().to_string(),
        "--role",
        "viewer",
    ]);
    let run = |args: &[&str]| cluster.ctl_of_build(old, ExecTarget::Client, &context, args);
    assert!(run(&["service", "ls"]).stdout.contains("web"));
    for args in [
        &["service", "scale", "web=1"][..],
        &["context", "create", "other", "-"],
        &["cluster", "token", "--role", "worker"],
    ] {
        let output = run(args);
        assert!(output.code == 1 && output.stderr.contains("may not"), "{args:?}: {output:?}");
    }
    // The old release must not be able to decode the state, because its restore would turn the viewer into an admin.
    let file = cluster.lab().dir().join("limited.snapshot").display().to_string();
    let admin = cluster.lab().client_context_file();
    let output = cluster.ctl_of_build(
        old,
        ExecTarget::Client,
        &admin,
        &["cluster", "snapshot", "save", &file],
    );
    assert!(output.code == 0 && output.stderr.contains("a newer clusterctl"), "{output:?}");
}

#[test]
fn skips_releases_from_0_1_0() {
    check_upgrade_with_interruption("0.1.0");
}

#[test]
fn skips_releases_from_0_2_0() {
    check_upgrade_with_interruption("0.2.0");
}

#[test]
fn skips_releases_from_0_3_0() {
    check_upgrade_with_interruption("0.3.0");
}

/// Upgrades the managers one by one. Until the last one is upgraded, each can go back to the old release.
fn upgrade_managers_one_by_one(cluster: &Cluster, bin_links: &Path, old: &Path) {
    let (managers, new) = (running_nodes(cluster, NodeRole::Manager), install::bin_dir());
    let steps = [(0, &*new), (1, &new), (0, old), (0, &new), (2, &new)];
    for (position, programs) in steps {
        link_binaries(bin_links, &["cluster-manager"], programs);
        restart_daemon(cluster, &managers[position], "cluster-manager");
        wait_for_healthy_nodes(cluster, NODES);
    }
}

/// Creates a service with a volume, which must start at any stage of the upgrade. Returns its task IDs.
fn create_with_volume(cluster: &Cluster, bin_links: &Path, name: &str) -> BTreeSet<String> {
    create(
        cluster,
        bin_links,
        name,
        2,
        &["--mount", &format!("type=volume,source={name},target=/data")],
    )
}

/// Creates a service with the `clusterctl` in `programs`, and returns the ids of its running tasks.
fn create(
    cluster: &Cluster,
    bin_links: &Path,
    name: &str,
    replicas: usize,
    options: &[&str],
) -> BTreeSet<String> {
    let args =
        ["service", "create", "--detach", "--name", name, "--replicas", &replicas.to_string()];
    let args = [&args[..], &WAIT_ON_DISCONNECT, options, &["web:1"]].concat();
    let output = cluster.ctl_of_build(
        bin_links,
        ExecTarget::Client,
        &cluster.lab().client_context_file(),
        &args,
    );
    assert_eq!(output.code, 0, "{output:?}");
    task_ids(&cluster.wait_running(name, replicas, HANG_TIMEOUT))
}

#[test]
fn upgrades_from_0_4_0_under_load() {
    let Some(old) = released::release_bin_dir("0.4.0") else { return };
    let new = install::bin_dir();
    let bin_links = install::lab_base().join("programs-of-0.4.0");
    let cluster = start_old_cluster(&bin_links, &old);
    let tasks = create(&cluster, &old, "web", 4, &["--publish", "80:80"]);
    let mut with_data = vec![("before", create_with_volume(&cluster, &old, "before"))];
    let workers = cluster.workers();
    let addresses: Vec<IpAddr> = workers.iter().map(|(_, address)| *address).collect();
    for address in &addresses {
        until("a response", SHORT_TIMEOUT, || cluster.get(*address, 80, "/"));
    }
    let before = server_processes(&cluster);
    assert_eq!(before.len(), 6, "{before:?}");
    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);

    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        // Stop the writers even if an assertion below fails.
        let _stop = StopOnDrop(&stop);
        for (prefix, clusterctl) in [("old", &old), ("new", &new)] {
            let (cluster, stop, done) = (&cluster, &stop, &done);
            scope.spawn(move || write_until_stopped(cluster, clusterctl, prefix, stop, done));
        }
        upgrade_managers_one_by_one(&cluster, &bin_links, &old);
        with_data.push(("managers", create_with_volume(&cluster, &new, "managers")));
        link_binaries(&bin_links, &["cluster-worker", "cluster-shim"], &new);
        for (worker, address) in &workers {
            restart_daemon(&cluster, worker, "cluster-worker");
            wait_for_healthy_nodes(&cluster, NODES);
            until("the upgraded worker responds", SHORT_TIMEOUT, || cluster.get(*address, 80, "/"));
            if workers.last().is_none_or(|(last, _)| last != worker) {
                with_data.push(("halfway", create_with_volume(&cluster, &new, "halfway")));
            }
        }
    });

    assert_eq!(failed_requests(&traffic.stop()), Vec::<String>::new());
    assert_all_written(&cluster, &done.into_inner().expect("not poisoned"));
    let after = server_processes(&cluster);
    let unchanged = before.iter().all(|(server, started)| after.get(server) == Some(started));
    assert!(unchanged, "a container was restarted: {before:?} became {after:?}");
    assert_eq!(task_ids(&cluster.running("web")), tasks, "a task was replaced");
    for (name, tasks) in with_data {
        assert_eq!(task_ids(&cluster.running(name)), tasks, "a task of {name} was replaced");
    }
    old_client_works(&cluster, "0.4.0", &old);
}

/// Daemons of an older release cannot be in one cluster with this build, so all managers are upgraded at once, and the
/// workers are refused until they follow.
fn check_upgrade_with_interruption(release: &str) {
    let Some(old) = released::release_bin_dir(release) else { return };
    let bin_links = install::lab_base().join(format!("programs-of-{release}"));
    let cluster = start_old_cluster(&bin_links, &old);
    create(&cluster, &old, "web", 4, &["--publish", "80:80"]);
    if release == "0.1.0" {
        // These managers would ignore the option, and mistake an unknown RPC for a missing object.
        let create = ["service", "create", "--detach", "--name", "options", "--init", "web:1"];
        cluster.ctl_fails(1, &["E0312"], &create);
        cluster.ctl_fails(1, &["E0312"], &["volume", "rm", "data"]);
    }
    link_binaries(&bin_links, &released::DAEMONS, &install::bin_dir());
    let managers = running_nodes(&cluster, NodeRole::Manager);
    for manager in &managers {
        cluster.stop_agent(manager, "cluster-manager");
    }
    for manager in &managers {
        cluster.lab().start_agent(manager).expect("the manager starts");
    }
    until("a warning names the old worker", HANG_TIMEOUT, || {
        let output = cluster.ctl(&["cluster", "info"]);
        let text = format!("{output:?}");
        if text.contains("worker-1 cannot connect") { Ok(()) } else { Err(text) }
    });
    assert_eq!(server_processes(&cluster).len(), 4, "a refused worker keeps its containers");
    for (worker, _) in cluster.workers() {
        restart_daemon(&cluster, &worker, "cluster-worker");
    }
    wait_for_healthy_nodes(&cluster, NODES);
    old_client_works(&cluster, release, &old);
}

fn old_client_works(cluster: &Cluster, release: &str, old: &Path) {
    let context = cluster.lab().client_context_file();
    let output =
        cluster.ctl_of_build(old, ExecTarget::Client, &context, &["service", "scale", "web=5"]);
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_running("web", 5, SHORT_TIMEOUT);
    if release != "0.1.0" {
        old_client_saves_snapshots(cluster, release, old);
    }
    if release >= "0.3.0" {
        old_client_has_the_rights_of_its_user(cluster, old);
    }
}

fn old_client_saves_snapshots(cluster: &Cluster, release: &str, old: &Path) {
    let context = cluster.lab().client_context_file();
    let file = cluster.lab().dir().join("old-client.snapshot").display().to_string();
    let args = ["cluster", "snapshot", "save", "--force", file.as_str()];
    let output = cluster.ctl_of_build(old, ExecTarget::Client, &context, &args);
    assert_eq!(output.code, 0, "{output:?}");
    // After this, the state has a format that no earlier release can decode.
    cluster.ctl_ok(&["route", "ca"]);
    cluster.ctl_ok(&["route", "rotate-ca"]);
    let output = cluster.ctl_of_build(old, ExecTarget::Client, &context, &args);
    if release == "0.2.0" {
        assert!(output.code == 1 && output.stderr.contains("newer version"), "{output:?}");
    } else {
        assert_eq!(output.code, 0, "{output:?}");
    }
    cluster.ctl_ok(&["cluster", "snapshot", "inspect", file.as_str()]);
}
