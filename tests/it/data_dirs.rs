//! A manager's errors for unusable data directories, flags and peers. Each error must name the file or flag and the
//! remedy, and the data directory must stay unchanged.

use std::fs;
use std::path::Path;

use cluster_tests::manager::ManagerDir;

/// Modifies a file, checks that the manager refuses to start and does not touch the file, and then restores the file.
fn assert_refused_with_change(
    dir: &ManagerDir,
    path: &Path,
    expected: &[&str],
    change: impl FnOnce(&mut Vec<u8>),
) {
    let before = fs::read(path).expect("the file");
    let mut changed = before.clone();
    change(&mut changed);
    fs::write(path, &changed).expect("the file is changed");
    dir.assert_start_fails(&[], expected);
    assert_eq!(fs::read(path).expect("the file"), changed, "the refused file was touched");
    fs::write(path, &before).expect("the file is restored");
}

/// Returns a data directory that holds a cluster with three services. No manager is running on it.
fn populated_dir() -> ManagerDir {
    let dir = ManagerDir::new();
    let manager = dir.start(&["--bootstrap"]);
    for name in ["one", "two", "three"] {
        manager.create_service(name);
    }
    drop(manager);
    dir
}

fn assert_intact(dir: &ManagerDir) {
    let manager = dir.start(&[]);
    let mut services = manager.services();
    services.sort();
    assert_eq!(services, ["one", "three", "two"]);
    manager.create_service("four");
    manager.stop();
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("the directory") {
        let entry = entry.expect("an entry");
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(&from, &to).expect("a copy");
        }
    }
}

#[test]
fn corrupt_log_is_refused_with_file_and_offset() {
    let dir = populated_dir();
    let segment = dir.segment();
    let name = segment.file_name().expect("a name").to_string_lossy().into_owned();
    let name = name.as_str();
    assert_refused_with_change(&dir, &segment, &[name, "cut short"], |bytes| {
        bytes.truncate(bytes.len() / 2);
    });
    assert_refused_with_change(&dir, &segment, &[name, "cut short"], |bytes| bytes.truncate(100));
    assert_refused_with_change(&dir, &segment, &[name, "damaged at offset"], |bytes| {
        bytes[700] ^= 8
    });
    assert_refused_with_change(&dir, &segment, &[name, "damaged at offset 0"], |bytes| {
        bytes[20] ^= 1
    });
    // A segment of a newer release has a higher version and a valid header checksum.
    assert_refused_with_change(
        &dir,
        &segment,
        &[name, "newer version", "start the newer"],
        |bytes| {
            bytes[12] += 1;
            let sum = crc32fast::hash(&bytes[12..512]);
            bytes[8..12].copy_from_slice(&sum.to_le_bytes());
        },
    );
    // The log is missing, but the certificate still exists.
    let backup = dir.file("aside");
    fs::rename(dir.file("raft"), &backup).expect("moved aside");
    dir.assert_start_fails(&[], &["no log", "--join"]);
    dir.assert_start_fails(&["--bootstrap"], &["no log", "--join"]);
    // Joining is refused too: the manager would vote again under the same ID, without a record of its earlier votes.
    dir.assert_start_fails(
        &["--join", "127.0.0.1:1", "--token", "any"],
        &["no log", "an empty one"],
    );
    let _ = fs::remove_dir_all(dir.file("raft"));
    fs::rename(&backup, dir.file("raft")).expect("moved back");
    assert_intact(&dir);
}

#[test]
fn invalid_identity_file_is_refused_by_name() {
    let dir = populated_dir();
    let identity = dir.file("identity.json");
    let refused = |expected: &[&str], change: &dyn Fn(&mut Vec<u8>)| {
        assert_refused_with_change(&dir, &identity, expected, change);
    };
    refused(&["identity.json", "damaged"], &|bytes| *bytes = b"garbage".to_vec());
    refused(&["identity.json", "truncated"], &|bytes| bytes.truncate(bytes.len() / 2));
    refused(&["identity.json", "truncated"], &Vec::clear);
    refused(&["identity.json", "version 2"], &|bytes| {
        let text = String::from_utf8(bytes.clone()).expect("a string");
        *bytes = text.replace("\"version\": 1", "\"version\": 2").into_bytes();
    });
    // Change one character of the certificate.
    refused(&["identity.json"], &|bytes| {
        let text = String::from_utf8(bytes.clone()).expect("a string");
        let offset = text.find("BEGIN CERTIFICATE").expect("a certificate") + 200;
        bytes[offset] = if bytes[offset] == b'A' { b'B' } else { b'A' };
    });
    let backup = dir.file("aside");
    fs::rename(&identity, &backup).expect("moved aside");
    dir.assert_start_fails(&["--bootstrap"], &["no certificate"]);
    fs::rename(&backup, &identity).expect("moved back");
    assert_intact(&dir);
}

#[test]
fn foreign_or_locked_data_dir_is_refused() {
    let (dir, foreign_dir) = (populated_dir(), populated_dir());
    let backup = dir.file("aside");
    fs::rename(dir.file("raft"), &backup).expect("moved aside");
    copy_dir(&foreign_dir.file("raft"), &dir.file("raft"));
    let before = fs::read(dir.segment()).expect("the segment");
    dir.assert_start_fails(&[], &["00000000000000000001.log", "belongs to another cluster"]);
    assert!(fs::read(dir.segment()).expect("the segment") == before, "the segment was modified");
    fs::remove_dir_all(dir.file("raft")).expect("removed");
    fs::rename(&backup, dir.file("raft")).expect("moved back");

    let first = dir.start(&[]);
    let data = dir.data().display().to_string();
    dir.assert_start_fails(&[], &["another process (pid ", &data]);
    dir.assert_start_fails(
        &["--bootstrap", "--listen", "127.0.0.1:1"],
        &["another process (pid ", &data],
    );
    assert_eq!(first.services().len(), 3, "the first manager is not disturbed");
    first.stop();
    assert_intact(&dir);
}

#[test]
fn read_only_data_dir_is_refused() {
    let dir = ManagerDir::with_size("32m");
    let data = dir.data().display().to_string();
    dir.remount("ro");
    dir.assert_start_fails(&["--bootstrap"], &[&data, "Read-only file system", "--data-dir"]);
    dir.remount("rw");
    let manager = dir.start(&["--bootstrap"]);
    manager.create_service("one");
    drop(manager);
    dir.remount("ro");
    dir.assert_start_fails(&[], &[&data, "Read-only file system"]);
    dir.remount("rw");
    assert_eq!(dir.start(&[]).services(), ["one"]);

    // The path is not a directory.
    let file = tempfile::NamedTempFile::new().expect("a file");
    let path = file.path().display().to_string();
    dir.assert_start_fails(&["--bootstrap", "--data-dir", &path], &["--data-dir"]);
}

/// Every write that was acknowledged before the disk filled up is present once there is free space again.
#[test]
fn full_disk_stops_manager_without_data_loss() {
    let dir = ManagerDir::with_size("4m");
    dir.assert_start_fails(&["--bootstrap"], &["No space left on device", "raft/log"]);
    dir.remount("size=11m");
    let manager = dir.start(&["--bootstrap"]);
    let padding = "x".repeat(80_000);
    let names: Vec<String> = (0..100).map(|number| format!("s{number}")).collect();
    let mut acknowledged = Vec::new();
    for name in &names {
        let (a, b, c) = (format!("A={padding}"), format!("B={padding}"), format!("C={padding}"));
        let output = manager.ctl(&[
            "service",
            "create",
            "--detach",
            "--name",
            name,
            "--replicas",
            "0",
            "--env",
            &a,
            "--env",
            &b,
            "--env",
            &c,
            "--timeout",
            "5s",
            "web:1",
        ]);
        if output.code != 0 {
            break;
        }
        acknowledged.push(name.clone());
    }
    assert!((10..60).contains(&acknowledged.len()), "{} were acknowledged", acknowledged.len());
    let output = manager.wait_for_exit();
    assert_eq!(output.code, 1, "{}", output.stderr);
    let error = output.stderr.lines().last().unwrap_or_default();
    for text in ["error: ", "No space left on device", "raft/log"] {
        assert!(error.contains(text), "does not contain `{text}`: {}", output.stderr);
    }
    // With more space, the manager starts again and has lost nothing.
    dir.remount("size=64m");
    let manager = dir.start(&[]);
    let services = manager.services();
    let lost: Vec<&String> = acknowledged.iter().filter(|name| !services.contains(name)).collect();
    assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    assert!(
        services.len() <= acknowledged.len() + 1,
        "more services than were requested: {services:?}"
    );
    manager.create_service("after");
    manager.stop();
}

#[test]
fn invalid_flags_are_refused_before_any_write() {
    let dir = ManagerDir::new();
    let long = "n".repeat(500);
    let cases: &[(&[&str], &[&str])] = &[
        (&[], &["--bootstrap", "--join"]),
        (&["--bootstrap", "--join", "127.0.0.1:1", "--token", "t"], &["--bootstrap", "--join"]),
        (&["--join", "127.0.0.1:1"], &["--token"]),
        (&["--bootstrap", "--heartbeat-period", "50ms", "--lease", "1s"], &["--heartbeat-period"]),
        (&["--bootstrap", "--lease", "1s"], &["--lease", "--heartbeat-period"]),
        (&["--bootstrap", "--lease", "3"], &["--lease", "unit"]),
        (&["--bootstrap", "--cluster-name", "two words"], &["--cluster-name"]),
        (&["--bootstrap", "--name", "with space"], &["--name"]),
        (&["--bootstrap", "--name", "new\nline"], &["--name"]),
        (&["--bootstrap", "--name", &long], &["--name"]),
        (&["--bootstrap", "--listen", "127.0.0.1"], &["--listen"]),
        (&["--bootstrap", "--listen", "127.0.0.1:70000"], &["--listen"]),
        (&["--bootstrap", "--listen", "127.0.0.1:0"], &["--listen", "port"]),
        (&["--bootstrap", "--listen", "0.0.0.0:7100"], &["--advertise"]),
        (&["--bootstrap", "--listen", "192.0.2.1:7100"], &["--listen", "192.0.2.1:7100"]),
        (&["--bootstrap", "--advertise", "somewhere"], &["--advertise"]),
        (&["--join", "nowhere", "--token", "nonsense"], &["--token"]),
        (&["--frobnicate"], &["--frobnicate"]),
    ];
    for (args, expected) in cases {
        dir.assert_start_fails(args, expected);
        let leftovers: Vec<String> = fs::read_dir(dir.data())
            .expect("the directory")
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .filter(|name| name != "LOCK")
            .collect();
        assert!(leftovers.is_empty(), "{args:?} left {leftovers:?} behind");
    }
    // After a failure to bind the port, the same directory can still bootstrap a cluster.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("the local address").to_string();
    dir.assert_start_fails(&["--bootstrap", "--listen", &address], &["--listen", &address]);
    assert!(!dir.file("founding.json").exists(), "no cluster was bootstrapped");
    dir.start(&["--bootstrap", "--cluster-name", "mine"]).stop();
    // The directory now holds a cluster, so the bootstrap flags are ignored.
    dir.start(&["--bootstrap", "--cluster-name", "other"]).stop();
}

#[test]
fn failed_join_reports_cause_and_leaves_no_state() {
    let (cluster, other, joiner) = (ManagerDir::new(), ManagerDir::new(), ManagerDir::new());
    let manager = cluster.start(&["--bootstrap"]);
    let foreign = other.start(&["--bootstrap"]);
    let token = |manager: &cluster_tests::manager::ManagerProcess<'_>, role: &str| {
        manager.ctl_ok(&["cluster", "token", "--role", role, "--quiet"]).trim().to_owned()
    };
    let valid_token = token(&manager, "manager");
    let mut typo = valid_token.clone().into_bytes();
    let last = typo.last_mut().expect("a character");
    *last = if *last == b'a' { b'b' } else { b'a' };
    let typo = String::from_utf8(typo).expect("a string");
    let http = start_http_error_server();
    let refused = |address: &str, token: &str, expected: &[&str]| {
        joiner.assert_start_fails(&["--name", "m2", "--join", address, "--token", token], expected);
        assert!(!joiner.file("identity.json").exists(), "a failed join left an identity");
    };
    let address = cluster.address();
    refused(&address, "nonsense", &["--token"]);
    refused(&address, &token(&manager, "worker"), &["--token", "--role manager"]);
    refused(&address, &token(&foreign, "manager"), &["another cluster"]);
    refused(&address, &typo, &["token"]);
    refused("127.0.0.1:1", &valid_token, &["127.0.0.1:1", "refused"]);
    refused(&http, &valid_token, &[&http, "not a cluster port"]);
    manager.ctl_ok(&["cluster", "token", "--role", "manager", "--rotate", "--quiet"]);
    refused(&address, &valid_token, &["rotated"]);
    assert_eq!(manager.nodes(), ["m1"]);

    // The name belongs to an existing manager.
    let fresh = token(&manager, "manager");
    joiner.assert_start_fails(
        &["--name", "m1", "--join", &address, "--token", &fresh],
        &["m1", "taken"],
    );
    // With valid arguments, the join succeeds.
    let joined = joiner.spawn(&["--name", "m2", "--join", &address, "--token", &fresh]);
    cluster_tests::until(
        "the second manager is a member",
        cluster_tests::cluster::SHORT_TIMEOUT,
        || {
            let nodes = manager.nodes();
            if nodes == ["m1", "m2"] {
                Ok(())
            } else {
                Err(format!("{nodes:?} {}", joined.read_log()))
            }
        },
    );
}

/// Starts a server that responds to everything with an HTTP error until the test process exits. Returns its address.
fn start_http_error_server() -> String {
    use std::io::{Read as _, Write as _};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("the local address").to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let _ = stream.read(&mut [0; 512]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
        }
    });
    address
}
