//! Volumes: each slot keeps its own data on whichever node it runs, and missing data is never replaced by an empty
//! directory.
//!
//! A part is one node-local instance of a volume, and its home is the node that has it.

use std::fs;
use std::path::PathBuf;

use cluster_lab::LinkShaping;
use cluster_tests::cluster::{HANG_TIMEOUT, SHORT_TIMEOUT};
use cluster_tests::image::{load_busybox, load_curl};
use cluster_tests::{Cluster, until};
use serde_json::Value;

const MOUNT: &str = "type=volume,source=data,target=/data";
/// A script that appends the next sequence number to a file ten times per second.
const WRITER_SCRIPT: &str = "n=$(/busybox cat /data/log 2>/dev/null | /busybox wc -l); while :; do \
                      n=$((n+1)); echo $n >> /data/log; /busybox usleep 100000; done";

fn create_writers(cluster: &Cluster, replicas: &str) {
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let options = ["--replicas", replicas, "--mount", MOUNT, "--entrypoint", "/busybox"];
    let program = ["box:1", "sh", "-c", WRITER_SCRIPT];
    cluster.ctl_ok(&[&create[..], &options, &program].concat());
}

/// Returns the name and the node of each part of the volume `data`.
fn part_homes(cluster: &Cluster) -> Vec<(String, String)> {
    let volumes = cluster.json(&["volume", "inspect", "data"]);
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let parts = volumes["parts"].as_array().expect("parts").iter();
    parts.map(|part| (text(&part["name"]), text(&part["node"]))).collect()
}

/// Asserts that the sequence numbers of a slot have no gap, and returns their count.
fn count_writes(cluster: &Cluster, slot: u32) -> Result<usize, String> {
    let output =
        cluster.ctl(&["exec", &format!("app.{slot}"), "--", "/busybox", "cat", "/data/log"]);
    if output.code != 0 {
        return Err(format!("{output:?}"));
    }
    let lines: Vec<&str> = output.stdout.lines().collect();
    for (index, line) in lines.iter().enumerate() {
        assert_eq!(*line, (index + 1).to_string(), "a write is missing in slot {slot}");
    }
    Ok(lines.len())
}

fn wait_for_writes(cluster: &Cluster, slot: u32, after: usize) -> usize {
    let description = format!("slot {slot} has more writes than {after}");
    let mut count = 0;
    until(&description, HANG_TIMEOUT, || {
        count = count_writes(cluster, slot)?;
        if count > after { Ok(()) } else { Err(format!("{count} lines")) }
    });
    count
}

fn part_dir(cluster: &Cluster, node: &str) -> PathBuf {
    let volumes = cluster.lab().data_path(node).join("parts");
    let volume = fs::read_dir(volumes).expect("parts").next().expect("a volume").expect("read");
    let copy = fs::read_dir(volume.path()).expect("copies").next().expect("a copy").expect("read");
    copy.path()
}

#[test]
fn slots_keep_their_data_across_nodes() {
    let cluster = Cluster::up("volumes", 1, 2);
    load_busybox(cluster.lab());
    create_writers(&cluster, "3");
    let before: Vec<usize> = (1..=3).map(|slot| wait_for_writes(&cluster, slot, 1)).collect();
    cluster.ctl_ok(&["service", "scale", "app=1"]);
    cluster.ctl_ok(&["service", "scale", "app=3"]);
    cluster.ctl_ok(&["service", "update", "--env-add", "A=1", "app"]);
    let after: Vec<usize> =
        (1..=3).map(|slot| wait_for_writes(&cluster, slot, before[slot as usize - 1])).collect();

    // A move and a drain transfer the data, including the latest writes.
    let home = part_homes(&cluster)[0].1.clone();
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.ctl_ok(&["volume", "move", "data/1", other]);
    assert_eq!(part_homes(&cluster)[0].1, other);
    let first = wait_for_writes(&cluster, 1, after[0]);
    cluster.ctl_ok(&["node", "drain", other]);
    until("all three run on the other node", HANG_TIMEOUT, || {
        if part_homes(&cluster).iter().all(|(_, node)| *node == home) {
            Ok(())
        } else {
            Err(format!("{:?}", part_homes(&cluster)))
        }
    });
    wait_for_writes(&cluster, 1, first);
    for slot in 2..=3 {
        wait_for_writes(&cluster, slot, after[slot as usize - 1]);
    }
    let old_parts = cluster.lab().data_path(other).join("parts");
    until("the old copies are removed", HANG_TIMEOUT, || {
        let count = fs::read_dir(&old_parts).expect("parts").count();
        if count == 0 { Ok(()) } else { Err(format!("{count} volumes")) }
    });

    // No other node can take these tasks. Only a forced drain stops them, and they restart when their node is
    // undrained.
    let drained = cluster.ctl(&["node", "drain", "--force", &home]);
    assert!(drained.stderr.contains("data/1 stays on"), "{drained:?}");
    cluster.ctl_fails(1, &["E0116", "app"], &["volume", "rm", "data"]);
    cluster.ctl_ok(&["node", "undrain", &home]);
    wait_for_writes(&cluster, 1, first);
}

/// A task that fills its volume gets ENOSPC, and other tasks are unaffected.
#[test]
fn volume_size_limit_is_enforced() {
    let cluster = Cluster::up("volumes-size", 1, 2);
    load_busybox(cluster.lab());
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let mount = ["--mount", "source=data,target=/data,size=40M", "--entrypoint", "/busybox"];
    cluster.ctl_ok(&[&create[..], &mount, &["box:1", "sleep", "1000000"]].concat());
    let fill = |megabytes: &str| {
        let count = format!("count={megabytes}");
        let program = ["dd", "if=/dev/zero", "of=/data/file", "bs=1M", &count];
        cluster.ctl(&[&["exec", "app", "--", "/busybox"][..], &program].concat())
    };
    let has_file = || {
        let size = ["exec", "app", "--", "/busybox", "stat", "-c", "%s", "/data/file"];
        let output = cluster.ctl(&size);
        if output.stdout.trim() == (50 << 20).to_string() {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    };
    assert!(fill("50").stderr.contains("No space left"), "the volume is full");
    cluster.ctl_fails(
        1,
        &["E0101", "cannot shrink"],
        &["volume", "update", "--size", "20M", "data"],
    );
    cluster.ctl_ok(&["volume", "update", "--size", "80M", "data"]);
    // Some kernels cannot grow a mounted volume. There it grows when the container is replaced.
    cluster.ctl_ok(&["service", "restart", "app"]);
    assert_eq!(fill("50").code, 0, "the volume has grown");
    assert!(cluster.ctl_ok(&["volume", "ls"]).contains("of 80MiB"));
    let home = part_homes(&cluster)[0].1.clone();
    cluster.lab().kill(&home).expect("power-off");
    cluster.lab().start(&home).expect("the node starts again");
    until("the file survives the power cut", SHORT_TIMEOUT, has_file);
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.ctl_ok(&["volume", "move", "data", other]);
    until("the file was moved with the volume", SHORT_TIMEOUT, has_file);
    cluster.ctl_ok(&["service", "rm", "app"]);
    cluster.ctl_ok(&["volume", "rm", "data"]);
}

#[test]
fn mount_options_and_templates_apply_per_container() {
    let cluster = Cluster::up("volumes-parts", 1, 1);
    load_curl(cluster.lab());
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let mounts = [
        "source=data,target=/whole",
        "source=data,target=/own,volume-subpath=a/b",
        "source=full,target=/usr/bin",
        "source=bare,target=/usr/lib,volume-nocopy",
        "source=fast,target=/fast",
    ];
    let mounts: Vec<&str> = mounts.iter().flat_map(|mount| ["--mount", mount]).collect();
    let templated = [
        "--hostname",
        "{{.Service.Name}}{{.Task.Slot}}.{{.Node.Hostname}}",
        "--env",
        "PLACE={{.Task.Name}} {{.Node.Labels.rack}} {{.Level}}",
        "--entrypoint",
        "/busybox",
    ];
    cluster.ctl_ok(&["node", "update", "--label-add", "rack=r7", "worker-1"]);
    // This is the example from Docker's manual. Network filesystems are mounted the same way.
    let memory = ["type=tmpfs", "device=tmpfs", "o=size=100m,uid=1000"];
    let memory = memory.iter().flat_map(|option| ["--opt", option]);
    cluster.ctl_ok(
        &["volume", "create"].into_iter().chain(memory).chain(["fast"]).collect::<Vec<_>>(),
    );
    cluster.ctl_ok(&[&create[..], &mounts, &templated, &["curl:1", "sleep", "1000000"]].concat());
    let sh = |line: &str| {
        cluster.ctl_ok(&["exec", "app", "--", "/busybox", "sh", "-c", line]).trim().to_owned()
    };
    assert_eq!(sh("echo kept > /own/file; /busybox cat /whole/a/b/file"), "kept");
    assert_eq!(sh("/busybox ls /usr/bin | /busybox grep -c curl"), "1");
    assert_eq!(sh("/busybox ls /usr/lib"), "");
    let fast = sh("/busybox grep ' /fast ' /proc/mounts; /busybox stat -c %u /fast");
    assert!(fast.contains(" tmpfs ") && fast.contains("size=102400k"), "{fast}");
    assert!(fast.ends_with("\n1000"), "{fast}");
    assert_eq!(sh("/busybox hostname"), "app1.worker-1");
    assert_eq!(sh("echo $PLACE"), "app.1 r7 {{.Level}}");
    // A directory with a mount on it cannot be removed, so counting directories detects leaked mounts.
    let mounts = cluster.lab().data_path("worker-1").join("mounts");
    let mounted = || fs::read_dir(&mounts).expect("mounts").count();
    assert_eq!(mounted(), 2, "the task's own mounts, and the node's shared mounts");
    sh("echo there > /fast/socket");
    let second_task = ["--mount", "source=fast,target=/x", "--entrypoint", "/busybox", "curl:1"];
    let second_task = [&["run", "--rm"][..], &second_task, &["cat", "/x/socket"]].concat();
    assert_eq!(cluster.ctl_ok(&second_task).trim(), "there");
    cluster.ctl_ok(&["service", "update", "--env-add", "A=1", "app"]);
    assert_eq!(sh("/busybox cat /own/file"), "kept");
    cluster.ctl_ok(&["service", "rm", "app"]);
    until("nothing stays mounted", SHORT_TIMEOUT, || match mounted() {
        0 => Ok(()),
        count => Err(format!("{count} mounts")),
    });
    let bad_template = ["--hostname", "{{.Task.Slots}}", "box:1"];
    cluster.ctl_fails(
        2,
        &["{{.Task.Slots}}", "write the value"],
        &[&["service", "create"][..], &bad_template].concat(),
    );
}

#[test]
fn missing_data_is_never_replaced_by_an_empty_directory() {
    let cluster = Cluster::up("volumes-lost", 1, 2);
    load_busybox(cluster.lab());
    create_writers(&cluster, "1");
    let before = wait_for_writes(&cluster, 1, 1);
    let home = part_homes(&cluster)[0].1.clone();
    let wait_for_reason = |reason: &str| {
        until(&format!("the task reports: {reason}"), SHORT_TIMEOUT, || {
            let listed = cluster.ctl_ok(&["service", "ps", "--no-trunc", "app"]);
            if listed.contains(reason) { Ok(()) } else { Err(listed) }
        });
    };
    cluster.lab().kill(&home).expect("power-off");
    wait_for_reason(&format!("the data of volume data is on {home}"));
    cluster.lab().start(&home).expect("the node starts again");
    let before = wait_for_writes(&cluster, 1, before);

    cluster.ctl_ok(&["service", "scale", "app=0"]);
    let (data, backup) = (part_dir(&cluster, &home), cluster.lab().dir().join("aside"));
    fs::rename(&data, &backup).expect("moved away");
    cluster.ctl_ok(&["service", "scale", "--detach", "app=1"]);
    wait_for_reason("the data of data/1 is missing");
    fs::rename(&backup, &data).expect("moved back");
    wait_for_writes(&cluster, 1, before);

    // A part that is explicitly reset starts empty.
    cluster.ctl_fails(1, &["E0116"], &["volume", "reset", "data/1"]);
    cluster.ctl_ok(&["service", "scale", "app=0"]);
    cluster.ctl_ok(&["volume", "reset", "data/1"]);
    cluster.ctl_ok(&["service", "scale", "app=1"]);
    assert!(count_writes(&cluster, 1).expect("the task runs") < before);

    // Imported data keeps its owner.
    let old = cluster.lab().dir().join("old");
    fs::create_dir(&old).expect("a directory");
    fs::write(old.join("file"), "kept").expect("a file");
    std::os::unix::fs::chown(old.join("file"), Some(33), Some(34)).expect("the owner is changed");
    let from = format!("{home}:{}", old.display());
    cluster.ctl_ok(&["volume", "create", "--from", &from, "old"]);
    let line = ["--mount", "source=old,target=/old", "--entrypoint", "/busybox", "box:1"];
    let stat = ["stat", "-c", "%u %g %s", "/old/file"];
    let printed = cluster.ctl_ok(&[&["run", "--rm"][..], &line, &stat].concat());
    assert_eq!(printed.trim(), "33 34 4");
}

/// After an aborted move, the task keeps running on its node, and no data is left on the target node.
#[test]
fn aborted_move_leaves_the_task_in_place() {
    let cluster = Cluster::up("volumes-cancel", 1, 2);
    load_busybox(cluster.lab());
    create_writers(&cluster, "1");
    let fill = ["dd", "if=/dev/urandom", "of=/data/file", "bs=1M", "count=30"];
    cluster.ctl_ok(&[&["exec", "app", "--", "/busybox"][..], &fill].concat());
    let (home, task) = (part_homes(&cluster)[0].1.clone(), cluster.running("app")[0].id.clone());
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    // The move is refused if the task could not run on the target node. Layers that 0.3.0 stored have no packed copy,
    // so other workers cannot fetch them.
    for layer in fs::read_dir(cluster.lab().data_path(&home).join("images/layers")).unwrap() {
        fs::remove_file(layer.unwrap().path().join("packed")).unwrap();
    }
    cluster.ctl_ok(&["image", "rm", "--node", other, "box:1"]);
    let stays = format!("data/1 stays on {home}");
    let expected = [&stays, "box:1 was not loaded on this node"];
    cluster.ctl_fails(1, &expected, &["volume", "move", "data/1", other]);
    load_busybox(cluster.lab());

    // A volume that was never used is moved as an empty volume.
    let line =
        ["service", "create", "--detach", "--name", "idle", "--mount", "source=unused,target=/x"];
    cluster.ctl_ok(&[&line[..], &["missing:1"]].concat());
    let current_home =
        || cluster.json(&["volume", "inspect", "unused"])["parts"][0]["node"].clone();
    until("the volume has a home", SHORT_TIMEOUT, || match current_home().as_str() {
        Some(_) => Ok(()),
        None => Err("no home yet".to_owned()),
    });
    let target = if current_home() == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.ctl_ok(&["volume", "move", "--detach", "unused/1", target]);
    until("the volume is on the other node", SHORT_TIMEOUT, || {
        if current_home() == target {
            Ok(())
        } else {
            Err(cluster.json(&["volume", "inspect", "unused"]).to_string())
        }
    });
    cluster.ctl_ok(&["service", "rm", "idle"]);
    cluster.ctl_ok(&["volume", "rm", "unused"]);

    let copies = cluster.lab().data_path(other).join("parts");
    let count = || fs::read_dir(&copies).map_or(0, |copies| copies.count());
    until("the removed volume's copy is gone", SHORT_TIMEOUT, || match count() {
        0 => Ok(()),
        count => Err(format!("{count} volumes")),
    });
    let start_move = || {
        let slow = LinkShaping { rate_kbit: 8_000, ..LinkShaping::default() };
        cluster.lab().shape_traffic(other, slow).expect("a slow link");
        cluster.ctl_ok(&["volume", "move", "--detach", "data/1", other]);
        until("data arrives at the other node", SHORT_TIMEOUT, || match count() {
            0 => Err("nothing there".to_owned()),
            _ => Ok(()),
        });
    };
    start_move();
    let before = wait_for_writes(&cluster, 1, 1);
    cluster.ctl_ok(&["volume", "move", "--cancel", "data/1"]);
    cluster.lab().heal(other).expect("a fast link");
    until("the partial copy is removed", SHORT_TIMEOUT, || match count() {
        0 => Ok(()),
        count => Err(format!("{count} volumes")),
    });
    let before = wait_for_writes(&cluster, 1, before);
    start_move();
    cluster.lab().kill(other).expect("power-off");
    until("the move fails when its target goes down", SHORT_TIMEOUT, || {
        let volume = cluster.json(&["volume", "inspect", "data"]);
        match volume["parts"][0]["trouble"].as_str() {
            Some(reason) if reason.contains("went down") => Ok(()),
            _ => Err(volume.to_string()),
        }
    });
    wait_for_writes(&cluster, 1, before);
    assert_eq!(
        (part_homes(&cluster)[0].1.as_str(), &cluster.running("app")[0].id),
        (home.as_str(), &task)
    );
}
