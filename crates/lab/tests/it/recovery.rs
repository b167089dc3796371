//! Tests for restarting a lab after a host reboot, and for rejoining a node that the cluster has removed.

use std::fs;
use std::time::Duration;

use cluster_lab::{Lab, NodeState};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{BIN_DIR, HELPER, LabFixture, write_script};

/// Simulates a host reboot by destroying the lab's processes and namespaces.
fn simulate_host_reboot(lab: &Lab) {
    let path = lab.dir().join("lab.json");
    let mut state: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let forwarders = state["forwarders"].as_array().unwrap().iter();
    let inits = state["nodes"].as_array().unwrap().iter().map(|node| &node["init"]);
    for process in forwarders.chain(inits) {
        let pid = i32::try_from(process["pid"].as_i64().unwrap()).unwrap();
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    for entry in fs::read_dir("/run/netns").unwrap().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&format!("{}-", lab.name())) {
            umount2(&entry.path(), MntFlags::MNT_DETACH).unwrap();
            fs::remove_file(entry.path()).unwrap();
        }
    }
    state["boot_id"] = "the one before".into();
    fs::write(&path, state.to_string()).unwrap();
}

#[test]
fn lab_restarts_after_host_reboot() {
    let fixture = LabFixture::up("lt-reboot");
    let lab = fixture.lab();
    let exposed_address = lab.expose("127.0.0.1:0".parse().unwrap(), 80).unwrap().to_string();
    let read_context = || fs::read_to_string(lab.context_file()).unwrap();
    let before = read_context();
    lab.partition("worker-1").unwrap();
    simulate_host_reboot(lab);
    assert!(lab.status().unwrap().iter().all(|node| node.state == NodeState::Stopped));
    let error = lab.kill("worker-1").unwrap_err().to_string();
    assert!(error.contains("lab start --name lt-reboot"), "{error}");

    let all = ["manager-1", "worker-1", "worker-2"];
    assert_eq!(lab.start_all().unwrap(), all);
    let report = lab.wait_for_startup(&all.map(str::to_owned), Duration::from_secs(10)).unwrap();
    assert!(report.exited.is_empty() && report.unresponsive.is_empty(), "{report:?}");
    let probe = |address: &str| {
        let output = std::process::Command::new(HELPER).args(["probe", address, "3000"]).output();
        String::from_utf8_lossy(&output.unwrap().stdout).trim().to_owned()
    };
    fixture
        .eventually("the exposed port responds", || probe(&exposed_address).starts_with("worker-"));
    assert_eq!(read_context(), before, "the managers' forwarded ports are unchanged");
    fixture.eventually("worker-1 is reachable", || {
        fixture.responds("worker-2", "10.77.0.21:80", "worker-1")
    });
    let boot_ids = fs::read_to_string(lab.data_path("worker-1").join("boots")).unwrap();
    assert_eq!(boot_ids.lines().count(), 2, "the disk survived the reboot");
    assert_eq!(lab.start_all().unwrap(), Vec::<String>::new());
}

#[test]
fn exited_agent_is_reported_with_last_log_line() {
    let fixture = LabFixture::up("lt-ended");
    let lab = fixture.lab();
    lab.kill("worker-2").unwrap();
    let bin = fixture.dir.path().join(BIN_DIR);
    write_script(&bin.join("cluster-worker"), "echo error: removed; exit 4");
    // Make the readiness probe fail, as if the worker were unreachable.
    write_script(&bin.join("clusterctl"), "case $1 in lab) exec HELPER \"$@\";; esac; exit 1");
    lab.start("worker-2").unwrap();
    let report = lab.wait_for_startup(&["worker-2".to_owned()], Duration::from_secs(10)).unwrap();
    let message = report.exited[0].to_string();
    assert!(message.contains("exited with code 4: removed"), "{message}");
    lab.restart_exited_agent("worker-2").unwrap();
    fixture.eventually("the agent exits again", || {
        let log = fs::read_to_string(lab.log_path("worker-2")).unwrap();
        log.matches("error: removed").count() == 2
    });
}

#[test]
fn in_memory_disks_are_lost_after_reboot() {
    let (mut options, dir) = LabFixture::options("lt-lost");
    options.disk_bytes = Some(64 << 20);
    let lab = Lab::up(&options).unwrap_or_else(|error| panic!("{error}"));
    let fixture = LabFixture { lab: Some(lab), name: "lt-lost".to_owned(), dir };
    let lab = fixture.lab();
    simulate_host_reboot(lab);
    for node in ["manager-1", "worker-1", "worker-2"] {
        umount2(&lab.data_path(node), MntFlags::MNT_DETACH).unwrap();
    }
    let error = lab.start_all().unwrap_err().to_string();
    assert!(error.contains("kept in memory") && error.contains("lt-lost"), "{error}");
}

#[test]
fn removed_node_rejoins_with_empty_disk() {
    let fixture = LabFixture::up("lt-anew");
    let lab = fixture.lab();
    let boot_ids_file = lab.data_path("worker-2").join("boots");
    fixture.eventually("worker-2 has recorded its boot", || boot_ids_file.exists());
    let error = lab.wipe_and_rejoin("worker-2").unwrap_err().to_string();
    assert!(error.contains("clusterctl node rm --force worker-2"), "{error}");

    write_script(
        &fixture.dir.path().join(BIN_DIR).join("clusterctl"),
        "case \"$1 $2\" in lab\\ *) exec HELPER \"$@\";; 'cluster token') echo FRESH-$4;;\n\
         'node ls') echo '[{\"name\":\"worker-1\"}]';; esac",
    );
    lab.wipe_and_rejoin("worker-2").unwrap();
    fixture.eventually("worker-2 responds", || {
        fixture.responds("client", "10.77.0.22:80", "worker-2")
    });
    assert_eq!(fs::read_to_string(boot_ids_file).unwrap().lines().count(), 1, "the disk was wiped");
    let state = fs::read_to_string(lab.dir().join("lab.json")).unwrap();
    assert_eq!(state.matches("FRESH-worker").count(), 1);
}
