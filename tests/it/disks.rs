//! Tests of workers whose disk is cloned, restored from a provider's backup, or filled by a task.

use std::path::Path;
use std::process::Command;

use cluster_tests::cluster::{Cluster, HANG_TIMEOUT};
use cluster_tests::image::load_busybox;
use cluster_tests::{install, until};

/// Starts a service on `worker-1` that counts its requests in a volume.
fn create_counter(cluster: &Cluster) {
    let create = "service create --name web --publish 80:80 --constraint node.hostname==worker-1 \
                  --env COUNT_FILE=/data/count --mount source=data,target=/data web:1";
    cluster.ctl_ok(&create.split_whitespace().collect::<Vec<_>>());
}

fn copy_disk(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.expect("cp starts").success());
}

fn wait_for_output(cluster: &Cluster, args: &[&str], expected: &str) {
    until(expected, HANG_TIMEOUT, || {
        let output = cluster.ctl(args);
        let text = output.stdout + &output.stderr;
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn clone_of_a_running_worker_is_refused_for_good() {
    let cluster = Cluster::up("clone", 1, 2);
    let lab = cluster.lab();
    create_counter(&cluster);
    let before = cluster.running("web");
    lab.kill("worker-2").expect("the second server is switched off");
    cluster.ctl_ok(&["node", "rm", "--force", "worker-2"]);
    copy_disk(&lab.data_path("worker-1"), &lab.data_path("worker-2"));
    lab.start("worker-2").expect("the clone boots");

    let (original, clone) = (cluster.address("worker-1"), cluster.address("worker-2"));
    let warning = format!("the node runs at {original}, and the worker at {clone} was refused");
    wait_for_output(&cluster, &["cluster", "info"], &warning);
    until("the clone's worker exits", HANG_TIMEOUT, || {
        lab.agent_exit_status("worker-2").expect("a status").ok_or_else(|| "it runs".to_owned())
    });
    assert_eq!(cluster.running("web"), before);

    // A reboot of the original is no chance for the clone.
    lab.kill("worker-1").expect("the original loses power");
    wait_for_output(&cluster, &["node", "ls"], "down");
    let exit = lab.start_agent_until_exit("worker-2", HANG_TIMEOUT).expect("the worker starts");
    assert!(exit.is_some_and(|status| status.contains('4')));
    let log = std::fs::read_to_string(lab.log_path("worker-2")).expect("the log");
    assert!(log.contains(&format!("the server {original} runs as the same node")), "{log}");
    lab.start("worker-1").expect("the original boots");
    wait_for_output(&cluster, &["node", "inspect", "worker-1"], "ready");
    assert_eq!(cluster.json(&["node", "inspect", "worker-1"])["address"], original.to_string());

    // Once the original is off for good, its owner can make the clone the node.
    lab.kill("worker-1").expect("the original is switched off");
    std::fs::remove_file(lab.data_path("worker-2").join("duplicate")).expect("the marker");
    lab.start_agent("worker-2").expect("the worker starts");
    wait_for_output(&cluster, &["node", "inspect", "worker-1"], &clone.to_string());
}

#[test]
fn worker_that_was_restored_from_a_backup_returns() {
    let cluster = Cluster::up("rolled-back", 1, 1);
    let lab = cluster.lab();
    create_counter(&cluster);
    let (disk, backup) = (lab.data_path("worker-1"), lab.dir().join("provider-backup"));
    copy_disk(&disk, &backup);
    for is_restored in [false, false, true, false] {
        lab.kill("worker-1").expect("the server is switched off");
        wait_for_output(&cluster, &["node", "ls"], "down");
        if is_restored {
            copy_disk(&backup, &disk);
        }
        lab.start("worker-1").expect("the server boots");
        wait_for_output(&cluster, &["node", "inspect", "worker-1"], "ready");
        until("the service answers", HANG_TIMEOUT, || {
            cluster.get(cluster.address("worker-1"), 80, "/")
        });
    }
    let events = cluster.ctl_ok(&["events"]);
    assert_eq!(events.matches("its disk is older than at its last start").count(), 1, "{events}");
}

/// Starts a cluster with small disks, and a service `hog` that runs `script` once.
fn cluster_with_hog(name: &str, script: &str) -> Cluster {
    let cluster =
        Cluster::without_images(name, 1, 1, |options| options.disk_bytes = Some(300 << 20));
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    load_busybox(cluster.lab());
    create_counter(&cluster);
    let create = "service create --detach --name hog --restart-condition none --stop-grace-period 1s \
                  --mount source=hog,target=/data --entrypoint /busybox box:1 sh -c";
    cluster.ctl_ok(&[create.split_whitespace().collect(), vec![script]].concat());
    cluster
}

#[test]
fn task_that_fills_the_disk_is_evicted() {
    let script = "while :; do /busybox dd if=/dev/zero bs=1M count=20 >> /debug.log; /busybox usleep 200000; done";
    let cluster = cluster_with_hog("evict", script);
    let before = cluster.running("web");
    wait_for_output(&cluster, &["service", "ps", "--no-trunc", "hog"], "it was filling the disk");
    cluster.ctl_ok(&["service", "rm", "hog"]);
    cluster.ctl_ok(&["service", "create", "--name", "new", "web:1"]);
    assert_eq!(cluster.running("web"), before);
}

#[test]
fn full_disk_is_freed_by_commands_even_after_a_reboot() {
    let script = "while :; do /busybox cat /dev/zero >> /data/log; /busybox sleep 1; done";
    let cluster = cluster_with_hog("full-volume", script);
    let lab = cluster.lab();
    wait_for_output(&cluster, &["node", "inspect", "worker-1"], "is full");
    // The task also takes the space of the reserve, once this change has released it.
    cluster.ctl_ok(&["service", "rm", "web"]);
    until("the reserve is released", HANG_TIMEOUT, || {
        let exists = lab.exec_output(
            cluster_lab::ExecTarget::Node("worker-1"),
            &["test", "-e", &lab.data_path("worker-1").join("reserve").display().to_string()],
        );
        if exists.expect("test runs").status.success() { Err("it exists".into()) } else { Ok(()) }
    });
    std::thread::sleep(std::time::Duration::from_secs(2));
    lab.kill("worker-1").expect("the server loses power");
    wait_for_output(&cluster, &["node", "ls"], "down");
    lab.start("worker-1").expect("the server boots");
    wait_for_output(&cluster, &["node", "inspect", "worker-1"], "ready");

    cluster.ctl_ok(&["service", "rm", "hog"]);
    until("the volume is removed", HANG_TIMEOUT, || {
        let output = cluster.ctl(&["volume", "rm", "--yes", "hog"]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    cluster.ctl_ok(&["service", "create", "--name", "new", "web:1"]);
}
