//! Volumes: each slot finds its own data, wherever it has to go, and never an empty folder in its place.

use std::fs;
use std::path::PathBuf;

use cluster_lab::Link;
use cluster_tests::cluster::{HANG_TIMEOUT, SOON};
use cluster_tests::image::{load_busybox, load_curl};
use cluster_tests::{Cluster, until};
use serde_json::Value;

const MOUNT: &str = "type=volume,source=data,target=/data";
/// Writes a number ten times a second.
const WRITER: &str = "n=$(/busybox cat /data/log 2>/dev/null | /busybox wc -l); while :; do \
                      n=$((n+1)); echo $n >> /data/log; /busybox usleep 100000; done";

fn writers(cluster: &Cluster, replicas: &str) {
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let options = ["--replicas", replicas, "--mount", MOUNT, "--entrypoint", "/busybox"];
    let program = ["box:1", "sh", "-c", WRITER];
    cluster.good(&[&create[..], &options, &program].concat());
}

/// Each part with its node.
fn parts(cluster: &Cluster) -> Vec<(String, String)> {
    let volumes = cluster.json(&["volume", "inspect", "data"]);
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let parts = volumes["parts"].as_array().expect("parts").iter();
    parts.map(|part| (text(&part["name"]), text(&part["node"]))).collect()
}

/// What the task of a slot has written, without a gap.
fn log(cluster: &Cluster, slot: u32) -> Result<usize, String> {
    let ran = cluster.ctl(&["exec", &format!("app.{slot}"), "--", "/busybox", "cat", "/data/log"]);
    if ran.code != 0 {
        return Err(format!("{ran:?}"));
    }
    let lines: Vec<&str> = ran.stdout.lines().collect();
    for (place, line) in lines.iter().enumerate() {
        assert_eq!(*line, (place + 1).to_string(), "a write is missing in slot {slot}");
    }
    Ok(lines.len())
}

fn writes_on(cluster: &Cluster, slot: u32, after: usize) -> usize {
    let what = format!("slot {slot} writes on after {after}");
    let mut now = 0;
    until(&what, HANG_TIMEOUT, || {
        now = log(cluster, slot)?;
        if now > after { Ok(()) } else { Err(format!("{now} lines")) }
    });
    now
}

fn folder(cluster: &Cluster, node: &str) -> PathBuf {
    let volumes = cluster.lab().data_path(node).join("parts");
    let volume = fs::read_dir(volumes).expect("parts").next().expect("a volume").expect("read");
    let copy = fs::read_dir(volume.path()).expect("copies").next().expect("a copy").expect("read");
    copy.path()
}

#[test]
fn slots_find_their_own_data_wherever_they_go() {
    let cluster = Cluster::up("volumes", 1, 2);
    load_busybox(cluster.lab());
    writers(&cluster, "3");
    let before: Vec<usize> = (1..=3).map(|slot| writes_on(&cluster, slot, 1)).collect();
    cluster.good(&["service", "scale", "app=1"]);
    cluster.good(&["service", "scale", "app=3"]);
    cluster.good(&["service", "update", "--env-add", "A=1", "app"]);
    let after: Vec<usize> =
        (1..=3).map(|slot| writes_on(&cluster, slot, before[slot as usize - 1])).collect();

    // A move and a drain take the data along; what was written last is there.
    let home = parts(&cluster)[0].1.clone();
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.good(&["volume", "move", "data/1", other]);
    assert_eq!(parts(&cluster)[0].1, other);
    let first = writes_on(&cluster, 1, after[0]);
    cluster.good(&["node", "drain", other]);
    until("all three run on the other node", HANG_TIMEOUT, || {
        match parts(&cluster).iter().all(|(_, node)| *node == home) {
            true => Ok(()),
            false => Err(format!("{:?}", parts(&cluster))),
        }
    });
    writes_on(&cluster, 1, first);
    for slot in 2..=3 {
        writes_on(&cluster, slot, after[slot as usize - 1]);
    }
    let left = cluster.lab().data_path(other).join("parts");
    until("the copies that were left are gone", HANG_TIMEOUT, || {
        let left = fs::read_dir(&left).expect("parts").count();
        if left == 0 { Ok(()) } else { Err(format!("{left} volumes")) }
    });

    // Nobody else can take them: only by force they stop, and they come back with their node.
    let drained = cluster.ctl(&["node", "drain", "--force", &home]);
    assert!(drained.stderr.contains("data/1 stays on"), "{drained:?}");
    cluster.bad(1, &["E0116", "app"], &["volume", "rm", "data"]);
    cluster.good(&["node", "undrain", &home]);
    writes_on(&cluster, 1, first);
}

/// Whoever fills it has no more room, and nobody beside him notices.
#[test]
fn a_volume_with_a_size_keeps_to_it() {
    let cluster = Cluster::up("volumes-size", 1, 2);
    load_busybox(cluster.lab());
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let mount = ["--mount", "source=data,target=/data,size=40M", "--entrypoint", "/busybox"];
    cluster.good(&[&create[..], &mount, &["box:1", "sleep", "1000000"]].concat());
    let fill = |megabytes: &str| {
        let count = format!("count={megabytes}");
        let program = ["dd", "if=/dev/zero", "of=/data/file", "bs=1M", &count];
        cluster.ctl(&[&["exec", "app", "--", "/busybox"][..], &program].concat())
    };
    let has_file = || {
        let size = ["exec", "app", "--", "/busybox", "stat", "-c", "%s", "/data/file"];
        let ran = cluster.ctl(&size);
        match ran.stdout.trim() == (50 << 20).to_string() {
            true => Ok(()),
            false => Err(format!("{ran:?}")),
        }
    };
    assert!(fill("50").stderr.contains("No space left"), "it is full");
    cluster.bad(1, &["E0101", "never shrink"], &["volume", "update", "--size", "20M", "data"]);
    cluster.good(&["volume", "update", "--size", "80M", "data"]);
    // Some kernels forbid that it grows while it is in use: then it does between two containers.
    cluster.good(&["service", "restart", "app"]);
    assert_eq!(fill("50").code, 0, "it has more room");
    assert!(cluster.good(&["volume", "ls"]).contains("of 80MiB"));
    let home = parts(&cluster)[0].1.clone();
    cluster.lab().kill(&home).expect("power-off");
    cluster.lab().start(&home).expect("it starts again");
    until("the file outlives that", SOON, has_file);
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.good(&["volume", "move", "data", other]);
    until("the file came along", SOON, has_file);
    cluster.good(&["service", "rm", "app"]);
    cluster.good(&["volume", "rm", "data"]);
}

#[test]
fn a_container_gets_the_folder_and_the_values_that_are_its_own() {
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
    let own = [
        "--hostname",
        "{{.Service.Name}}{{.Task.Slot}}.{{.Node.Hostname}}",
        "--env",
        "PLACE={{.Task.Name}} {{.Node.Labels.rack}} {{.Level}}",
        "--entrypoint",
        "/busybox",
    ];
    cluster.good(&["node", "update", "--label-add", "rack=r7", "worker-1"]);
    // The example of Docker's manual; data from a server is mounted the same way.
    let memory = ["type=tmpfs", "device=tmpfs", "o=size=100m,uid=1000"];
    let memory = memory.iter().flat_map(|option| ["--opt", option]);
    cluster
        .good(&["volume", "create"].into_iter().chain(memory).chain(["fast"]).collect::<Vec<_>>());
    cluster.good(&[&create[..], &mounts, &own, &["curl:1", "sleep", "1000000"]].concat());
    let says = |line: &str| {
        cluster.good(&["exec", "app", "--", "/busybox", "sh", "-c", line]).trim().to_owned()
    };
    assert_eq!(says("echo kept > /own/file; /busybox cat /whole/a/b/file"), "kept");
    assert_eq!(says("/busybox ls /usr/bin | /busybox grep -c curl"), "1");
    assert_eq!(says("/busybox ls /usr/lib"), "");
    let fast = says("/busybox grep ' /fast ' /proc/mounts; /busybox stat -c %u /fast");
    assert!(fast.contains(" tmpfs ") && fast.contains("size=102400k"), "{fast}");
    assert!(fast.ends_with("\n1000"), "{fast}");
    assert_eq!(says("/busybox hostname"), "app1.worker-1");
    assert_eq!(says("echo $PLACE"), "app.1 r7 {{.Level}}");
    // A folder with something mounted on it cannot be removed.
    let mounts = cluster.lab().data_path("worker-1").join("mounts");
    let mounted = || fs::read_dir(&mounts).expect("mounts").count();
    assert_eq!(mounted(), 2, "its own, and what the node's tasks share");
    says("echo there > /fast/socket");
    let beside = ["--mount", "source=fast,target=/x", "--entrypoint", "/busybox", "curl:1"];
    let beside = [&["run", "--rm"][..], &beside, &["cat", "/x/socket"]].concat();
    assert_eq!(cluster.good(&beside).trim(), "there");
    cluster.good(&["service", "update", "--env-add", "A=1", "app"]);
    assert_eq!(says("/busybox cat /own/file"), "kept");
    cluster.good(&["service", "rm", "app"]);
    until("nothing stays mounted", SOON, || match mounted() {
        0 => Ok(()),
        count => Err(format!("{count} mounts")),
    });
    let link = ["--hostname", "{{.Task.Slots}}", "box:1"];
    cluster.bad(
        2,
        &["{{.Task.Slots}}", "write the value"],
        &[&["service", "create"][..], &link].concat(),
    );
}

#[test]
fn missing_data_is_never_replaced_by_an_empty_folder() {
    let cluster = Cluster::up("volumes-lost", 1, 2);
    load_busybox(cluster.lab());
    writers(&cluster, "1");
    let before = writes_on(&cluster, 1, 1);
    let home = parts(&cluster)[0].1.clone();
    let pending = |why: &str| {
        until(&format!("its task says: {why}"), SOON, || {
            let listed = cluster.good(&["service", "ps", "--no-trunc", "app"]);
            if listed.contains(why) { Ok(()) } else { Err(listed) }
        });
    };
    cluster.lab().kill(&home).expect("power-off");
    pending(&format!("the data of volume data is on {home}"));
    cluster.lab().start(&home).expect("it starts again");
    let before = writes_on(&cluster, 1, before);

    cluster.good(&["service", "scale", "app=0"]);
    let (data, aside) = (folder(&cluster, &home), cluster.lab().folder().join("aside"));
    fs::rename(&data, &aside).expect("moved away");
    cluster.good(&["service", "scale", "--detach", "app=1"]);
    pending("the data of data/1 is missing");
    fs::rename(&aside, &data).expect("put back");
    writes_on(&cluster, 1, before);

    // What is given up by name begins anew.
    cluster.bad(1, &["E0116"], &["volume", "reset", "data/1"]);
    cluster.good(&["service", "scale", "app=0"]);
    cluster.good(&["volume", "reset", "data/1"]);
    cluster.good(&["service", "scale", "app=1"]);
    assert!(log(&cluster, 1).expect("it runs") < before);

    // Data of other programs comes in with its owner.
    let old = cluster.lab().folder().join("old");
    fs::create_dir(&old).expect("a folder");
    fs::write(old.join("file"), "kept").expect("a file");
    std::os::unix::fs::chown(old.join("file"), Some(33), Some(34)).expect("given away");
    let from = format!("{home}:{}", old.display());
    cluster.good(&["volume", "create", "--from", &from, "old"]);
    let line = ["--mount", "source=old,target=/old", "--entrypoint", "/busybox", "box:1"];
    let shown = ["stat", "-c", "%u %g %s", "/old/file"];
    let shown = cluster.good(&[&["run", "--rm"][..], &line, &shown].concat());
    assert_eq!(shown.trim(), "33 34 4");
}

/// It goes on where it was, and nothing is left on the other node.
#[test]
fn a_move_can_end_halfway() {
    let cluster = Cluster::up("volumes-cancel", 1, 2);
    load_busybox(cluster.lab());
    writers(&cluster, "1");
    let fill = ["dd", "if=/dev/urandom", "of=/data/file", "bs=1M", "count=30"];
    cluster.good(&[&["exec", "app", "--", "/busybox"][..], &fill].concat());
    let (home, task) = (parts(&cluster)[0].1.clone(), cluster.running("app")[0].id.clone());
    let other = if home == "worker-1" { "worker-2" } else { "worker-1" };
    // Its task could not follow it.
    cluster.good(&["image", "rm", "--node", other, "box:1"]);
    let stays = format!("data/1 stays on {home}");
    let says = [&stays, "box:1 was not loaded on this node"];
    cluster.bad(1, &says, &["volume", "move", "data/1", other]);
    load_busybox(cluster.lab());

    // What no program has used yet goes over as it is: empty.
    let line =
        ["service", "create", "--detach", "--name", "idle", "--mount", "source=unused,target=/x"];
    cluster.good(&[&line[..], &["missing:1"]].concat());
    let place = || cluster.json(&["volume", "inspect", "unused"])["parts"][0]["node"].clone();
    until("the volume has a home", SOON, || match place().as_str() {
        Some(_) => Ok(()),
        None => Err("it has none".to_owned()),
    });
    let target = if place() == "worker-1" { "worker-2" } else { "worker-1" };
    cluster.good(&["volume", "move", "--detach", "unused/1", target]);
    until("it is on the other node", SOON, || match place() == target {
        true => Ok(()),
        false => Err(cluster.json(&["volume", "inspect", "unused"]).to_string()),
    });
    cluster.good(&["service", "rm", "idle"]);
    cluster.good(&["volume", "rm", "unused"]);

    let copies = cluster.lab().data_path(other).join("parts");
    let count = || fs::read_dir(&copies).map_or(0, |copies| copies.count());
    until("the copy of what was removed is gone", SOON, || match count() {
        0 => Ok(()),
        count => Err(format!("{count} volumes")),
    });
    let begin = || {
        let slow = Link { rate_kbit: 8_000, ..Link::default() };
        cluster.lab().shape(other, slow).expect("a slow link");
        cluster.good(&["volume", "move", "--detach", "data/1", other]);
        until("data arrives at the other node", SOON, || match count() {
            0 => Err("nothing there".to_owned()),
            _ => Ok(()),
        });
    };
    begin();
    let before = writes_on(&cluster, 1, 1);
    cluster.good(&["volume", "move", "--cancel", "data/1"]);
    cluster.lab().heal(other).expect("a fast link");
    until("nothing is left there", SOON, || match count() {
        0 => Ok(()),
        count => Err(format!("{count} volumes")),
    });
    let before = writes_on(&cluster, 1, before);
    begin();
    cluster.lab().kill(other).expect("power-off");
    until("the move ends with the other node", SOON, || {
        let volume = cluster.json(&["volume", "inspect", "data"]);
        match volume["parts"][0]["trouble"].as_str() {
            Some(why) if why.contains("went down") => Ok(()),
            _ => Err(volume.to_string()),
        }
    });
    writes_on(&cluster, 1, before);
    assert_eq!(
        (parts(&cluster)[0].1.as_str(), &cluster.running("app")[0].id),
        (home.as_str(), &task)
    );
}
