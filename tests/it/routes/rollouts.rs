//! No request fails while tasks are replaced or moved, or while workers restart and are upgraded.

use std::fs;
use std::path::Path;

use cluster_tests::cluster::{SHORT_TIMEOUT, WAIT_ON_DISCONNECT};
use cluster_tests::released::{DAEMONS, link_binaries};
use cluster_tests::{Cluster, install, until};

use super::curl::CurlClient;
use super::load::assert_no_downtime;
use super::{create_service, ingress_processes};
use crate::upgrades::{restart_daemon, task_ids};

const HOST: &str = "app.test";

#[test]
fn updates_drains_and_upgrades_fail_no_request() {
    let bin_links = install::lab_base().join("routes-programs");
    link_binaries(&bin_links, &DAEMONS, &install::bin_dir());
    let cluster =
        Cluster::without_images("routes-load", 1, 2, |options| options.bin_dir = bin_links.clone());
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    create_service(
        &cluster,
        "web",
        &[&["--replicas", "3", "--route", HOST][..], &WAIT_ON_DISCONNECT].concat(),
    );
    let update = |description: &str, order: &str, version: &str| {
        assert_no_downtime(&cluster, HOST, description, || {
            let (image, monitor) = (format!("--image=web:{version}"), "--update-monitor=1s");
            cluster.ctl_ok(&["service", "update", &image, monitor, "--update-order", order, "web"]);
            wait_for_old_tasks_to_stop(&cluster);
        });
        let response = CurlClient::new(&cluster).assert_status(200, "https://app.test/", &[]);
        assert_eq!(response.field("version"), Some(version));
    };
    update("three replicas, start-first", "start-first", "2");
    update("three replicas, stop-first", "stop-first", "1");
    assert_no_downtime(&cluster, HOST, "from three replicas to one", || {
        cluster.ctl_ok(&["service", "scale", "web=1"]);
        wait_for_old_tasks_to_stop(&cluster);
    });
    update("one replica, start-first", "start-first", "2");
    update("one replica, stop-first", "stop-first", "1");

    let drained = cluster.running("web")[0].node.clone();
    assert_no_downtime(&cluster, HOST, "a drain of the only replica's node", || {
        cluster.ctl_ok(&["node", "drain", &drained]);
        assert_ne!(cluster.wait_running("web", 1, SHORT_TIMEOUT)[0].node, drained);
        wait_for_old_tasks_to_stop(&cluster);
    });
    cluster.ctl_ok(&["node", "update", "--availability", "active", &drained]);

    // One worker runs the only task, and the other forwards requests to it.
    let before = task_ids(&cluster.running("web"));
    assert_no_downtime(&cluster, HOST, "workers that stop or are killed", || {
        for (worker, _) in cluster.workers() {
            restart_daemon(&cluster, &worker, "cluster-worker");
            wait_for_reconnect(&cluster, &worker, "stopped");
            cluster.lab().kill_agent(&worker).expect("the worker is killed");
            cluster.lab().start_agent(&worker).expect("the worker starts");
            wait_for_reconnect(&cluster, &worker, "killed");
        }
    });
    reinstall_binaries(&bin_links);
    assert_no_downtime(&cluster, HOST, "an upgrade of the workers", || {
        cluster.workers().iter().for_each(|(worker, _)| upgrade_worker(&cluster, worker));
    });
    assert_eq!(task_ids(&cluster.running("web")), before);
}

/// Waits until a worker receives updates from the managers again, which is proven by it serving a new route.
fn wait_for_reconnect(cluster: &Cluster, worker: &str, event: &str) {
    let host = format!("{worker}-{event}.test");
    cluster.ctl_ok(&["service", "update", "--detach", "--route-add", &host, "web"]);
    CurlClient::new(cluster).via_worker(worker).wait_for_status(200, &format!("https://{host}/"));
}

/// Waits until the tasks that should stop have stopped.
fn wait_for_old_tasks_to_stop(cluster: &Cluster) {
    until("the old tasks have stopped", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("web");
        let is_stopping = tasks.iter().any(|task| task.observed == "running" && !task.is_running());
        if is_stopping { Err(format!("{tasks:?}")) } else { Ok(()) }
    });
}

/// Links to fresh copies of the same binaries, as a package upgrade would install them.
fn reinstall_binaries(bin_links: &Path) {
    let newer = bin_links.join("newer");
    fs::create_dir_all(&newer).expect("a directory");
    for program in ["cluster-worker", "cluster-shim"] {
        fs::copy(install::bin_dir().join(program), newer.join(program)).expect("a copy");
        link_binaries(bin_links, &[program], &newer);
    }
}

/// The first worker has no task, and so no address block.
#[test]
fn bypass_fails_no_request_in_updates_and_restarts() {
    let cluster = Cluster::up("routes-bypass", 1, 2);
    let network = ["--encrypted=false", "--label=cluster.unencrypted-routes=true", "front"];
    let created = cluster.ctl(&[&["network", "create"][..], &network].concat());
    assert!(created.stderr.contains("on other nodes without encryption"), "{}", created.stderr);
    let mistyped = ["network", "create", "--label=cluster.unencrypted-routes=yes", "back"];
    let warning = cluster.ctl(&mistyped).stderr;
    assert!(warning.contains("has an effect only if it is `true`"), "{warning}");
    let options = ["--route", HOST, "--network=front", "--constraint=node.hostname==worker-2"];
    create_service(
        &cluster,
        "web",
        &[&options[..], &["--replicas=2"], &WAIT_ON_DISCONNECT].concat(),
    );
    until("names resolve beside the ingress addresses", SHORT_TIMEOUT, || {
        let check = cluster.ctl(&["network", "check", "web", "web:80"]);
        if check.stdout.contains("accepts") { Ok(()) } else { Err(check.stderr) }
    });
    let wait_for_bypass = || {
        let list = "nsenter --net=/run/cluster/router ss -Htn state established src 254.0.0.0/8";
        let list: Vec<&str> = list.split(' ').collect();
        let mut parallel = 0;
        until("the first worker has a bypass connection", 2 * SHORT_TIMEOUT, || {
            // If an attempt timed out, the pool has only relayed connections. More requests at once force new ones.
            parallel += 10;
            let urls = format!("https://{HOST}/events?count=2&ms=500&request=[1-{parallel}]");
            let mut curl =
                CurlClient::new(&cluster).curl(&["--parallel", "--parallel-max", "300", &urls]);
            curl.output().expect("curl runs");
            let sockets = cluster.lab().exec_output("worker-1", &list).expect("ss runs");
            if sockets.stdout.is_empty() { Err(format!("{sockets:?}")) } else { Ok(()) }
        });
    };
    assert_no_downtime(&cluster, HOST, "an update", || {
        wait_for_bypass();
        cluster.ctl_ok(&["service", "update", "--image=web:2", "web"]);
        wait_for_bypass();
    });
    assert_no_downtime(&cluster, HOST, "restarts of the workers", || {
        for worker in ["worker-1", "worker-2"] {
            restart_daemon(&cluster, worker, "cluster-worker");
            wait_for_reconnect(&cluster, worker, "restarted");
        }
        wait_for_bypass();
    });
}

fn upgrade_worker(cluster: &Cluster, worker: &str) {
    let old = ingress_processes(cluster, worker);
    assert_eq!(old.len(), 1, "{old:?}");
    restart_daemon(cluster, worker, "cluster-worker");
    wait_for_reconnect(cluster, worker, "upgraded");
    let (_, took) = until("only the newer ingress is left", 2 * SHORT_TIMEOUT, || {
        let current = ingress_processes(cluster, worker);
        if current.len() == 1 && current[0].pid != old[0].pid {
            Ok(())
        } else {
            Err(format!("{current:?}"))
        }
    });
    println!("{worker}: the older ingress exited after {took:?}");
}
