//! Rolling upgrades from earlier releases to the current build, while one service receives requests and others are
//! created continuously.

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
use cluster_tests::{Cluster, CommandOutput, TrafficGenerator, install, until};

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

/// Sends one manager a request that needs 0.4.0.
fn change_lease(cluster: &Cluster, manager: &str) -> CommandOutput {
    let context = context_of_one_manager(cluster, manager);
    cluster.ctl_with(ExecTarget::Client, &context, &["cluster", "update", "--lease", "30s"])
}

/// Managers of 0.3.0 would ignore the role, and create an admin.
fn create_viewer(cluster: &Cluster, context: &Path) -> CommandOutput {
    let file = cluster.lab().dir().join("guest.json").display().to_string();
    cluster.ctl_with(
        ExecTarget::Client,
        context,
        &["user", "create", "guest", &file, "--role", "viewer"],
    )
}

fn old_client_has_the_rights_of_its_user(cluster: &Cluster, old: &Path) {
    assert_eq!(create_viewer(cluster, &cluster.lab().client_context_file()).code, 0);
    let context = cluster.lab().dir().join("guest.json");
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
fn upgrades_from_0_1_0_under_load() {
    check_upgrade("0.1.0");
}

#[test]
fn upgrades_from_0_2_0_under_load() {
    check_upgrade("0.2.0");
}

#[test]
fn upgrades_from_0_3_0_under_load() {
    check_upgrade("0.3.0");
}

/// Upgrades the managers one by one. A feature of this release is refused until the last one is upgraded.
fn upgrade_managers_one_by_one(cluster: &Cluster, managers: &[String]) {
    for manager in managers {
        let output = change_lease(cluster, manager);
        // An old manager refuses the request itself (E0312), unless the client turns to an upgraded one (E0310).
        let is_refused =
            ["error[E0312]", "error[E0310]"].iter().any(|code| output.stderr.contains(code));
        assert!(output.code == 1 && is_refused, "{output:?}");
        for receiver in managers {
            let output = create_viewer(cluster, &context_of_one_manager(cluster, receiver));
            assert!(output.code == 1 && output.stderr.contains("error[E031"), "{output:?}");
        }
        assert!(!cluster.ctl_ok(&["user", "ls"]).contains("guest"));
        restart_daemon(cluster, manager, "cluster-manager");
        wait_for_healthy_nodes(cluster, NODES);
        if managers.last() != Some(manager) {
            let output = change_lease(cluster, manager);
            assert!(output.code == 1 && output.stderr.contains("error[E0310]"), "{output:?}");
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
    until("the managers accept writes", SHORT_TIMEOUT, || {
        match change_lease(cluster, &managers[0]) {
            output if output.code == 0 => Ok(()),
            output => Err(format!("{output:?}")),
        }
    });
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

fn check_upgrade(release: &str) {
    let Some(old) = released::release_bin_dir(release) else { return };
    let new = install::bin_dir();
    let bin_links = install::lab_base().join(format!("programs-of-{release}"));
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
    let managers = running_nodes(&cluster, NodeRole::Manager);
    let create_with_option =
        ["service", "create", "--detach", "--name", "options", "--init", "web:1"];
    if release == "0.1.0" {
        // These managers would ignore the option, and mistake an unknown RPC for a missing object.
        cluster.ctl_fails(1, &["E0312"], &create_with_option);
        cluster.ctl_fails(1, &["E0312"], &["volume", "rm", "data"]);
    }
    let traffic = TrafficGenerator::start(&cluster, &addresses, 80);
    link_binaries(&bin_links, &["cluster-manager"], &new);
    let is_previous_release = release == "0.3.0";
    if !is_previous_release {
        upgrade_managers_together(&cluster, &managers);
    }

    let (stop, done) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        // Stop the writers even if an assertion below fails.
        let _stop = StopOnDrop(&stop);
        for (prefix, clusterctl) in [("old", &old), ("new", &new)] {
            let (cluster, stop, done) = (&cluster, &stop, &done);
            scope.spawn(move || write_until_stopped(cluster, clusterctl, prefix, stop, done));
        }
        if is_previous_release {
            upgrade_managers_one_by_one(&cluster, &managers);
            // The leader learns the last version with that manager's next response.
            until("all managers are upgraded", SHORT_TIMEOUT, || {
                match change_lease(&cluster, &managers[0]) {
                    output if output.code == 0 => Ok(()),
                    output => Err(format!("{output:?}")),
                }
            });
        }
        assert_eq!(
            failed_requests(&traffic.stop()),
            Vec::<String>::new(),
            "while managers were upgraded"
        );
        cluster.ctl_ok(&create_with_option);
        // Workers of 0.1.0 cannot run tasks with new volumes.
        if release != "0.1.0" {
            with_data.push(("managers", create_with_volume(&cluster, &new, "managers")));
        }
        link_binaries(&bin_links, &["cluster-worker", "cluster-shim"], &new);
        for (worker, address) in &workers {
            // In 0.1.0 the worker itself serves the published ports, so they close while it restarts.
            let is_target = |other: &IpAddr| release != "0.1.0" || other != address;
            let targets: Vec<_> = addresses.iter().copied().filter(is_target).collect();
            let traffic = TrafficGenerator::start(&cluster, &targets, 80);
            restart_daemon(&cluster, worker, "cluster-worker");
            wait_for_healthy_nodes(&cluster, NODES);
            until("the upgraded worker responds", SHORT_TIMEOUT, || cluster.get(*address, 80, "/"));
            let failed = failed_requests(&traffic.stop());
            assert_eq!(failed, Vec::<String>::new(), "while {worker} was upgraded");
            if workers.last().is_none_or(|(last, _)| last != worker) {
                with_data.push(("halfway", create_with_volume(&cluster, &new, "halfway")));
            }
        }
    });

    assert_all_written(&cluster, &done.into_inner().expect("not poisoned"));
    let after = server_processes(&cluster);
    let unchanged = before.iter().all(|(server, started)| after.get(server) == Some(started));
    assert!(unchanged, "a container was restarted: {before:?} became {after:?}");
    assert_eq!(task_ids(&cluster.running("web")), tasks, "a task was replaced");
    for (name, tasks) in with_data {
        assert_eq!(task_ids(&cluster.running(name)), tasks, "a task of {name} was replaced");
    }
    // Workers of 0.1.0 could not run this service.
    cluster.wait_running("options", 1, SHORT_TIMEOUT);
    // The old `clusterctl` still works with the upgraded cluster.
    let context = cluster.lab().client_context_file();
    let output =
        cluster.ctl_of_build(&old, ExecTarget::Client, &context, &["service", "scale", "web=5"]);
    assert_eq!(output.code, 0, "{output:?}");
    cluster.wait_running("web", 5, SHORT_TIMEOUT);
    if release != "0.1.0" {
        old_client_saves_snapshots(&cluster, release, &old);
    }
    if is_previous_release {
        old_client_has_the_rights_of_its_user(&cluster, &old);
    }
}

fn old_client_saves_snapshots(cluster: &Cluster, release: &str, old: &Path) {
    let context = cluster.lab().client_context_file();
    let file = cluster.lab().dir().join("old-client.snapshot").display().to_string();
    let args = ["cluster", "snapshot", "save", "--force", file.as_str()];
    let output = cluster.ctl_of_build(old, ExecTarget::Client, &context, &args);
    assert_eq!(output.code, 0, "{output:?}");
    // After this, the state has a format that neither old release can decode.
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
