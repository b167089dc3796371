//! Checks that lab nodes behave like separate hosts, using fake daemons. Needs root, `ip` and `nft`.
//!
//! The fakes are this crate's helper and shell scripts around it, so these tests need no other package. The black-box
//! tests cover the real daemons in a lab.
//!
//! Each lab runs its own copy of the helper, so the result does not depend on whether the manager's sandbox hides the
//! checkout.
#![allow(clippy::unwrap_used)] // Helpers outside test functions fail by panicking too.

mod host_environment;
mod recovery;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_lab::{Lab, LabOptions, LinkDirection, LinkShaping, NodeState};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

const HELPER: &str = env!("CARGO_BIN_EXE_cluster-lab-helper");
/// The directory of the fakes. Its name needs quoting in a shell.
const BIN_DIR: &str = "user's programs";
/// A generous timeout that only stops a hanging test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A lab with one manager and two workers. It is removed on drop, even after a panic.
struct LabFixture {
    lab: Option<Lab>,
    name: String,
    dir: tempfile::TempDir,
}

impl LabFixture {
    fn options(name: &str) -> (LabOptions, tempfile::TempDir) {
        Self::options_in(name, &std::env::temp_dir())
    }

    /// Installs the fakes in a new private directory below `parent`, as in a user's home directory.
    fn options_in(name: &str, parent: &Path) -> (LabOptions, tempfile::TempDir) {
        assert!(nix::unistd::geteuid().is_root(), "these tests build namespaces: run them as root");
        let dir = tempfile::TempDir::with_prefix_in("lab test ", parent).unwrap();
        set_mode(dir.path(), 0o700);
        let bin = dir.path().join(BIN_DIR);
        fs::create_dir(&bin).unwrap();
        // If this process wrote the copy, a child that another test forks could hold it open and cause ETXTBSY.
        assert!(
            Command::new("install").arg(HELPER).arg(bin.join("helper")).status().unwrap().success()
        );
        fs::hard_link(bin.join("helper"), bin.join("cluster-manager")).unwrap();
        write_script(
            &bin.join("cluster-worker"),
            "case $1 in image) exit 0;; esac\n\
             mkdir -p \"$2\"; cat /proc/sys/kernel/random/boot_id >>\"$2/boots\"\n\
             sleep 1000 & exec HELPER serve 0.0.0.0:80",
        );
        write_script(
            &bin.join("clusterctl"),
            "case \"$1 $2\" in\n\
             lab\\ *) exec HELPER \"$@\";;\n\
             'cluster token') test -f \"$CLUSTERCTL_CONTEXT_FILE\" && echo TOKEN-$4;;\n\
             'cluster info') echo '{\"managers\":[{\"name\":\"manager-1\",\"voter\":true}]}';;\n\
             'node ls') echo '[{\"name\":\"worker-1\",\"state\":\"ready\"},{\"name\":\"worker-2\",\"state\":\"ready\"}]';;\n\
             esac",
        );
        let mut options = LabOptions::new(name, bin);
        options.labs_dir = dir.path().join("labs");
        (LabOptions { managers: 1, workers: 2, ready_timeout: HANG_TIMEOUT, ..options }, dir)
    }

    fn up(name: &str) -> Self {
        let (options, dir) = Self::options(name);
        Self::up_with(&options, dir)
    }

    fn up_with(options: &LabOptions, dir: tempfile::TempDir) -> Self {
        let lab = Lab::up(options).unwrap_or_else(|error| panic!("{error}"));
        Self { lab: Some(lab), name: options.name.clone(), dir }
    }

    fn lab(&self) -> &Lab {
        self.lab.as_ref().unwrap()
    }

    fn labs_dir(&self) -> PathBuf {
        self.dir.path().join("labs")
    }

    /// Returns whether a probe from `from` to `address` receives the host name `name` as the response within a second.
    fn responds(&self, from: &str, address: &str, name: &str) -> bool {
        let output = self.lab().exec_output(from, &[HELPER, "probe", address, "500"]).unwrap();
        output.status.success() && String::from_utf8_lossy(&output.stdout).trim() == name
    }

    fn eventually(&self, description: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "not within {HANG_TIMEOUT:?}: {description}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Asserts that the manager serves requests, and that it runs in its sandbox.
    fn assert_manager_is_confined(&self) {
        self.eventually("manager-1 responds", || {
            self.responds("client", "10.77.0.11:7100", "manager-1")
        });
        let log = fs::read_to_string(self.lab().log_path("manager-1")).unwrap();
        for expected in [
            "Uid:\t64711\t",
            "CapBnd:\t0000000000000000",
            "NoNewPrivs:\t1",
            "Seccomp:\t2",
            "Read-only file system",
            "visible nodes: 1\n",
            "visible programs: 1\n",
            "10.77.0.21 worker-1",
        ] {
            assert!(log.contains(expected), "the log lacks `{expected}`: {log}");
        }
    }

    fn state_of(&self, node: &str) -> NodeState {
        let status = self.lab().status().unwrap();
        status.into_iter().find(|row| row.name == node).unwrap().state
    }
}

impl Drop for LabFixture {
    fn drop(&mut self) {
        if let Some(lab) = self.lab.take() {
            lab.down().unwrap();
        }
        let leftovers = Lab::leftovers_in(&self.labs_dir(), &self.name).unwrap();
        if !std::thread::panicking() {
            assert_eq!(leftovers, Vec::<String>::new());
        }
    }
}

/// Writes a shell script, in which `HELPER` stands for the copy of the helper in the same directory.
fn write_script(path: &Path, body: &str) {
    fs::write(path, format!("#!/bin/sh\n{}\n", body.replace("HELPER", r#""${0%/*}/helper""#)))
        .unwrap();
    set_mode(path, 0o755);
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn nodes_have_own_addresses_hostnames_and_processes() {
    let fixture = LabFixture::up("lt-own");
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    fixture.eventually("worker-2 responds", || {
        fixture.responds("worker-1", "10.77.0.22:80", "worker-2")
    });
    let shell = |target: &str, line: &str| {
        let output = fixture.lab().exec_output(target, &["sh", "-c", line]).unwrap();
        assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    assert_eq!(shell("worker-1", "hostname"), "worker-1");
    assert_eq!(shell("worker-1", "ls /sys/class/net | grep -c eth0"), "1");
    assert_eq!(
        shell("worker-1", "ls /sys/fs/cgroup | wc -l | grep -vx 0 >/dev/null; echo $?"),
        "0"
    );
    assert_eq!(shell("worker-1", "tr '\\0' ' ' </proc/1/cmdline | grep -c node-init"), "1");
    assert_eq!(shell("client", "getent hosts worker-2 | cut -d' ' -f1"), "10.77.0.22");
    fixture.assert_manager_is_confined();
    for target in ["client", "worker-1", "manager-1"] {
        assert_eq!(
            shell(target, "ip route show default | wc -l"),
            "0",
            "{target} has a default route"
        );
    }
    let connected =
        fixture.lab().in_netns("client", || std::net::TcpStream::connect("10.77.0.22:80"));
    assert!(connected.unwrap().is_ok(), "a thread in the client namespace can connect");
    let output = fixture.lab().exec_output("worker-1", &["sh", "-c", "exit 7"]).unwrap();
    assert_eq!(output.status.code(), Some(7));
    fixture.lab().load_image(Path::new(HELPER)).unwrap();
}

#[test]
fn nodes_do_not_inherit_file_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    // Open the file without O_CLOEXEC, as `flock FILE clusterctl lab up` does.
    let flags = OFlag::O_CREAT | OFlag::O_RDWR;
    let _lock = nix::fcntl::open(&path, flags, Mode::S_IRUSR).unwrap();
    let fixture = LabFixture::up("lt-open-files");
    for node in ["manager-1", "worker-1"] {
        for process in fixture.lab().processes(node).unwrap() {
            let fds = fs::read_dir(format!("/proc/{}/fd", process.pid)).unwrap().flatten();
            let mut open_files = fds.filter_map(|entry| fs::read_link(entry.path()).ok());
            assert!(!open_files.any(|file| file == path), "{node}: {process:?}");
        }
    }
}

#[test]
fn power_off_kills_all_processes_and_start_reboots() {
    let fixture = LabFixture::up("lt-power");
    let lab = fixture.lab();
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    let before = lab.processes("worker-1").unwrap();
    assert!(before.iter().any(|process| process.name == "sleep"), "{before:?}");
    lab.kill("worker-1").unwrap();
    assert_eq!(fixture.state_of("worker-1"), NodeState::Stopped);
    assert!(lab.processes("worker-1").unwrap().is_empty());
    assert!(!fixture.responds("client", "10.77.0.21:80", "worker-1"));
    assert!(lab.exec("worker-1", &["true"]).is_err());
    lab.kill("worker-1").unwrap();
    lab.start("worker-1").unwrap();
    fixture
        .eventually("worker-1 is back", || fixture.responds("client", "10.77.0.21:80", "worker-1"));
    let boot_ids = fs::read_to_string(lab.data_path("worker-1").join("boots")).unwrap();
    let boot_ids: Vec<_> = boot_ids.lines().collect();
    assert_eq!(boot_ids.len(), 2);
    assert_ne!(boot_ids[0], boot_ids[1], "a restart must look like a reboot");
}

#[test]
fn agent_can_be_killed_and_restarted_alone() {
    let fixture = LabFixture::up("lt-agent");
    let lab = fixture.lab();
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    lab.kill_agent("worker-1").unwrap();
    assert_eq!(fixture.state_of("worker-1"), NodeState::AgentDown);
    assert_eq!(lab.agent_exit_status("worker-1").unwrap().as_deref(), Some("killed by SIGKILL"));
    let survivors = lab.processes("worker-1").unwrap();
    assert!(
        survivors.iter().any(|process| process.name == "sleep"),
        "children survive: {survivors:?}"
    );
    lab.start_agent("worker-1").unwrap();
    fixture
        .eventually("worker-1 is back", || fixture.responds("client", "10.77.0.21:80", "worker-1"));
    assert_eq!(fixture.state_of("worker-1"), NodeState::Running);
    lab.start_agent("worker-1").unwrap();
}

#[test]
fn paused_or_partitioned_node_is_unreachable_until_restored() {
    let fixture = LabFixture::up("lt-faults");
    let lab = fixture.lab();
    let responds = |from| fixture.responds(from, "10.77.0.22:80", "worker-2");
    fixture.eventually("worker-2 responds", || responds("client"));

    lab.pause("worker-2").unwrap();
    assert_eq!(fixture.state_of("worker-2"), NodeState::Paused);
    assert!(!responds("client"));
    lab.resume("worker-2").unwrap();
    assert!(responds("client"));

    lab.partition("worker-2").unwrap();
    assert_eq!(fixture.state_of("worker-2"), NodeState::Cut);
    assert!(!responds("client"));
    assert!(fixture.responds("client", "10.77.0.21:80", "worker-1"));
    lab.heal("worker-2").unwrap();
    assert!(responds("client"));
    assert_eq!(fixture.state_of("worker-2"), NodeState::Running);

    lab.partition_one_way("worker-2", LinkDirection::Out).unwrap();
    assert!(!responds("client"));
    lab.heal("worker-2").unwrap();

    lab.partition_link("client", "worker-2").unwrap();
    assert!(!responds("client"));
    assert!(responds("worker-1"));
    lab.heal("worker-2").unwrap();
    assert!(responds("client"));

    // A frozen node can still be killed.
    lab.pause("worker-2").unwrap();
    lab.kill("worker-2").unwrap();
    assert!(lab.processes("worker-2").unwrap().is_empty());
}

#[test]
fn exposed_port_and_managers_are_reachable_from_host() {
    let fixture = LabFixture::up("lt-expose");
    let lab = fixture.lab();
    let address = lab.expose("127.0.0.1:0".parse().unwrap(), 80).unwrap();
    let probe = |address: &str| {
        let output = Command::new(HELPER).args(["probe", address, "3000"]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    fixture.eventually("both workers respond", || {
        let responses: Vec<_> = (0..4).map(|_| probe(&address.to_string())).collect();
        ["worker-1", "worker-2"]
            .iter()
            .all(|name| responses.iter().any(|response| response == name))
    });
    lab.kill("worker-1").unwrap();
    assert!((0..3).all(|_| probe(&address.to_string()) == "worker-2"));
    let context: serde_json::Value =
        serde_json::from_slice(&fs::read(lab.context_file()).unwrap()).unwrap();
    assert_eq!(probe(context["managers"][0].as_str().unwrap()), "manager-1");
}

#[test]
fn running_worker_can_change_its_address() {
    let fixture = LabFixture::up("lt-address");
    let lab = fixture.lab();
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    let exposed = lab.expose("127.0.0.1:0".parse().unwrap(), 80).unwrap();
    let lowest_pid =
        || lab.processes("worker-1").unwrap().into_iter().map(|process| process.pid).min();
    let before = lowest_pid();
    assert_eq!(lab.change_address("worker-1").unwrap().to_string(), "10.77.0.254");
    assert!(fixture.responds("client", "10.77.0.254:80", "worker-1"));
    assert!(!fixture.responds("client", "10.77.0.21:80", "worker-1"));
    let lookup = lab.exec_output("worker-2", &["getent", "hosts", "worker-1"]).unwrap();
    assert!(lookup.stdout.starts_with(b"10.77.0.254 "), "{lookup:?}");
    assert_eq!(lowest_pid(), before);
    // The exposed port is forwarded to the new address. Stop the other worker, so that it cannot respond instead.
    lab.kill("worker-2").unwrap();
    let exposed = exposed.to_string();
    let probe = || Command::new(HELPER).args(["probe", &exposed, "3000"]).output();
    assert!((0..3).all(|_| probe().unwrap().stdout.starts_with(b"worker-1")));

    // The new address survives a power-off, and can be changed again.
    lab.kill("worker-1").unwrap();
    lab.start("worker-1").unwrap();
    fixture.eventually("it restarts", || fixture.responds("client", "10.77.0.254:80", "worker-1"));
    assert_eq!(lab.change_address("worker-1").unwrap().to_string(), "10.77.0.253");
    let error = lab.change_address("manager-1").unwrap_err().to_string();
    assert!(error.contains("manager-1") && error.contains("--advertise"), "{error}");
}

#[test]
fn failed_up_reports_cause_and_cleans_up() {
    let (mut options, dir) = LabFixture::options("lt-fail");
    write_script(&options.bin_dir.join("cluster-worker"), "echo no disk; exit 3");
    let error = Lab::up(&options).unwrap_err().to_string();
    assert!(error.contains("exited with code 3") && error.contains("no disk"), "{error}");
    assert_eq!(Lab::leftovers_in(&options.labs_dir, "lt-fail").unwrap(), Vec::<String>::new());
    options.workers = 1000;
    assert!(Lab::up(&options).unwrap_err().to_string().contains("give 0 to 200"));
    drop(dir);
}

#[test]
fn existing_lab_can_be_opened_but_not_recreated() {
    let fixture = LabFixture::up("lt-open");
    let (options, _dir) = LabFixture::options("lt-open");
    let again = LabOptions { labs_dir: fixture.labs_dir(), ..options };
    assert!(Lab::up(&again).unwrap_err().to_string().contains("already up"));
    let opened = Lab::open_in(&fixture.labs_dir(), "lt-open").unwrap();
    assert_eq!(opened.status().unwrap().len(), 3);
    assert_eq!(Lab::names_in(&fixture.labs_dir()), ["lt-open"]);
    let error = opened.kill("worker-9").unwrap_err().to_string();
    assert!(error.contains("worker-9") && error.contains("worker-1"), "{error}");
    assert!(Lab::open_in(&fixture.labs_dir(), "lt-none").is_err());
    Lab::remove_in(&fixture.labs_dir(), "lt-none").unwrap();
}

#[test]
fn link_shaping_delays_and_drops_traffic() {
    let fixture = LabFixture::up("lt-shape");
    let lab = fixture.lab();
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    let time_probe = |address: &'static str| {
        let started = Instant::now();
        assert!(fixture.responds("client", address, "worker-1"), "{address} does not respond");
        started.elapsed()
    };
    // A probe takes two round trips: one for the handshake and one for the response.
    lab.shape_traffic("worker-1", LinkShaping { delay_ms: 60, ..LinkShaping::default() }).unwrap();
    assert_eq!(fixture.state_of("worker-1"), NodeState::Degraded);
    let elapsed = time_probe("10.77.0.21:80");
    assert!(elapsed >= Duration::from_millis(240), "{elapsed:?}");
    // This delay exceeds the probe's timeout, so a response proves that the delay was removed.
    lab.shape_traffic("worker-1", LinkShaping { delay_ms: 1000, ..LinkShaping::default() })
        .unwrap();
    lab.heal("worker-1").unwrap();
    fixture.eventually("the delay is gone", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    assert_eq!(fixture.state_of("worker-1"), NodeState::Running);

    // Drop all traffic from the worker to the client. The other worker can still reach it.
    let total_loss = LinkShaping { loss_ppm: 1_000_000, ..LinkShaping::default() };
    lab.shape_traffic_one_way("worker-1", LinkDirection::Out, Some("client"), total_loss).unwrap();
    assert!(!fixture.responds("client", "10.77.0.21:80", "worker-1"));
    assert!(fixture.responds("worker-2", "10.77.0.21:80", "worker-1"));

    // Shaping survives a power-off, and partitions also apply to relayed ports.
    lab.kill("worker-1").unwrap();
    lab.start("worker-1").unwrap();
    fixture.eventually("worker-2 reaches worker-1", || {
        fixture.responds("worker-2", "10.77.0.21:80", "worker-1")
    });
    assert!(!fixture.responds("client", "10.77.0.21:80", "worker-1"));
    lab.partition("worker-1").unwrap();
    assert!(!fixture.responds("worker-2", "10.77.0.21:80", "worker-1"));
    lab.heal("worker-1").unwrap();
    fixture.eventually("it responds", || fixture.responds("client", "10.77.0.21:80", "worker-1"));
}

#[test]
fn agent_can_be_paused_and_disk_filled() {
    let (mut options, dir) = LabFixture::options("lt-disk");
    options.disk_bytes = Some(64 << 20);
    let lab = Lab::up(&options).unwrap_or_else(|error| panic!("{error}"));
    let fixture = LabFixture { lab: Some(lab), name: "lt-disk".to_owned(), dir };
    let lab = fixture.lab();
    fixture.eventually("worker-1 responds", || {
        fixture.responds("client", "10.77.0.21:80", "worker-1")
    });
    lab.pause_agent("worker-1").unwrap();
    assert!(!fixture.responds("client", "10.77.0.21:80", "worker-1"));
    lab.resume_agent("worker-1").unwrap();
    fixture.eventually("it resumes", || fixture.responds("client", "10.77.0.21:80", "worker-1"));

    let file = lab.data_path("worker-1").join("grows").display().to_string();
    let write = || {
        let line = format!("dd if=/dev/zero of='{file}' bs=64k count=4");
        lab.exec_output("worker-1", &["sh", "-c", &line]).unwrap().status.success()
    };
    assert!(write());
    fs::remove_file(&file).unwrap();
    lab.fill_disk("worker-1").unwrap();
    assert!(!write(), "a write to a full disk must fail");
    lab.restore_disk_size("worker-1").unwrap();
    assert!(write());
    // The disk survives a power-off.
    lab.kill("worker-1").unwrap();
    lab.start("worker-1").unwrap();
    assert!(Path::new(&file).exists());
}
