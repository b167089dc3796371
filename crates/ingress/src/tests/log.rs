//! Tests of writing and reading the access log.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::fixture::{TestProxy, route};
use super::peer::wait_until;
use crate::ProxyOptions;
use crate::access_log::{AccessLogEntry, AccessLogLine, AccessLogReader, AccessLogWriter};
use crate::limits::ProxyLimits;

fn write_entry(writer: &AccessLogWriter, route_host: &str, path: &str) {
    writer.write(&AccessLogEntry {
        host: "a.test",
        route_host,
        route_path: "/",
        method: "GET",
        path,
        status: 200,
        bytes: 0,
        duration: Duration::ZERO,
        client_ip: [127, 0, 0, 1].into(),
        service: "web",
        task: "",
        reason: "",
    });
}

fn paths(lines: Vec<AccessLogLine>) -> Vec<String> {
    let path = |line: &AccessLogLine| {
        serde_json::from_str::<Value>(&line.json).unwrap()["path"].as_str().unwrap().to_owned()
    };
    lines.iter().map(path).collect()
}

#[tokio::test]
async fn each_request_is_logged_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        ProxyOptions { access_log: Some(dir.path().join("log")), ..ProxyOptions::default() };
    let mut proxy = TestProxy::with_options(options, ProxyLimits::default()).await;
    proxy.add_echo_service("web", [route("*.w.test/api")]).await;
    let mut reader = AccessLogReader::new(&dir.path().join("log"), "*.w.test", None);
    assert_eq!(reader.read(None).unwrap(), []);
    let mut client = proxy.client().await;
    client
        .round_trip("POST /api/\"é?token=secret HTTP/1.1\nHost: a.w.test\nContent-Length: 2\n\nhi")
        .await;
    client.get("other.test", "/").await;
    client.get("a.w.test", "//.well-known/cluster/secret").await;

    let mut lines = Vec::new();
    wait_until(|| {
        lines.extend(reader.read(None).unwrap());
        lines.len() == 2
    })
    .await;
    let mut first: Value = serde_json::from_str(&lines[0].json).unwrap();
    assert!(first["duration_ms"].take().is_f64() && first["time"].take().is_string());
    let expected = json!({
        "time": null, "host": "a.w.test", "route": "*.w.test/api", "method": "POST", "path": "/api/\"%C3%A9",
        "status": 200, "bytes": 2, "duration_ms": null, "visitor": "127.0.0.1", "service": "web", "task": "web",
        "reason": "",
    });
    assert_eq!(first, expected);
    assert!(lines[1].json.contains("cluster/KEY\"") && lines[1].json.contains("no-route"));
    assert!(!fs::read_to_string(dir.path().join("log/access.log")).unwrap().contains("secret"));
}

#[test]
fn reader_follows_two_writers_across_rotations() {
    let dir = tempfile::tempdir().unwrap();
    let writers = [(); 2].map(|()| AccessLogWriter::start(dir.path().into()).unwrap());
    let mut follower = AccessLogReader::new(dir.path(), "a.test", None);
    for round in 0..6 {
        let writer = &writers[round % 2];
        write_entry(writer, "a.test", &format!("/{round}"));
        write_entry(writer, "a.test.other", "/");
        writer.flush();
        assert_eq!(paths(follower.read(None).unwrap()), [format!("/{round}")]);
        if round % 2 == 0 {
            let mut file =
                fs::File::options().append(true).open(dir.path().join("access.log")).unwrap();
            let free_space = 9_995_000 - file.metadata().unwrap().len() as usize;
            let filler = "x".repeat(free_space) + "\n";
            std::io::Write::write_all(&mut file, filler.as_bytes()).unwrap();
            (0..100).for_each(|_| write_entry(writer, "b.test", "/"));
            writer.flush();
        }
    }
    let sizes =
        fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len());
    assert_eq!(sizes.map(|size| size <= 10_000_000).collect::<Vec<_>>(), [true, true]);
    let read = |since, tail| AccessLogReader::new(dir.path(), "a.test", since).read(tail).unwrap();
    let all = read(None, None);
    assert_eq!(paths(all.clone()), ["/3", "/4", "/5"]);
    assert_eq!(read(None, Some(2)), all[1..]);
    assert_eq!(read(Some(all[2].time), None), all[2..]);
}

#[test]
fn reader_rejects_links_and_special_files() {
    let bad_log_creators: [fn(&Path, &Path); 3] = [
        |real, log| symlink(real, log).unwrap(),
        |real, log| fs::hard_link(real, log).unwrap(),
        |_, log| rustix::fs::mkfifoat(rustix::fs::CWD, log, rustix::fs::Mode::RUSR).unwrap(),
    ];
    for create_bad_log in bad_log_creators {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("real"), dir.path().join("link"));
        fs::write(&real, "").unwrap();
        symlink(dir.path(), &link).unwrap();
        assert!(AccessLogReader::new(&link, "a.test", None).read(None).is_err());
        create_bad_log(&real, &dir.path().join("access.log"));
        let error = AccessLogReader::new(dir.path(), "a.test", None).read(None).unwrap_err();
        assert!(error.to_string().contains("not a regular file"), "{error}");
    }
}
