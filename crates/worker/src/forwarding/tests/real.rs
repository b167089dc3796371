//! Tests against Debian's rsyslog and a collector that uses the official OTLP definitions, and a throughput benchmark.
//! The `monitoring` suite installs both receivers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_daemon::wait::wait_until;
use cluster_pb::dispatcher::v1::LogOrder;
use cluster_runtime::LogRotation;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::fixture::{TestNode, target_config};
use super::mock_loki::{LokiMode, MockLoki};
use super::{numbered_lines, write_lines};

const RSYSLOG: &str = "rsyslogd";

fn is_installed(program: &Path) -> bool {
    if !program.exists() {
        eprintln!("SKIPPED: {} is not installed", program.display());
    }
    program.exists()
}

/// Writes `cert.pem` and `key.pem` for the host `logs`, and returns the CA certificate.
fn write_certificates(dir: &Path) -> String {
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "a private CA");
    let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap()).unwrap();
    let (leaf, key) = (rcgen::CertificateParams::new(["logs".into()]), rcgen::KeyPair::generate());
    let (leaf, key) = (leaf.unwrap(), key.unwrap());
    fs::write(dir.join("cert.pem"), leaf.signed_by(&key, &ca).unwrap().pem()).unwrap();
    fs::write(dir.join("key.pem"), key.serialize_pem()).unwrap();
    fs::write(dir.join("ca.pem"), ca.pem()).unwrap();
    ca.pem()
}

/// Starts rsyslog with default settings except for the output format. Returns the process and its port.
async fn start_rsyslog(dir: &Path) -> (Child, u32) {
    let path = dir.display();
    let configuration = format!(
        r#"global(workDirectory="{path}" defaultNetstreamDriverCAFile="{path}/ca.pem"
  defaultNetstreamDriverCertFile="{path}/cert.pem" defaultNetstreamDriverKeyFile="{path}/key.pem")
module(load="imtcp" streamDriver.name="gtls" streamDriver.mode="1" streamDriver.authMode="anon")
input(type="imtcp" address="127.0.0.1" port="0" listenPortFileName="{path}/port" ruleset="tasks")
template(name="fields" type="string"
  string="%pri-text%|%hostname%|%app-name%|%procid%|%msgid%|%timereported:::date-unixtimestamp%|%msg%\n")
ruleset(name="tasks") {{ action(type="omfile" file="{path}/messages" template="fields") }}
"#
    );
    fs::write(dir.join("rsyslog.conf"), configuration).unwrap();
    let _ = fs::remove_file(dir.join("port"));
    let program = PathBuf::from(cluster_test_programs::require(RSYSLOG));
    let modules = format!("../lib/{}-linux-gnu/rsyslog", std::env::consts::ARCH);
    let mut command = Command::new(&program);
    command.env("RSYSLOG_MODDIR", program.with_file_name("").join(modules).join(""));
    command.args(["-n", "-iNONE", "-f"]).arg(dir.join("rsyslog.conf")).kill_on_drop(true);
    let server = command.spawn().unwrap();
    let port = || fs::read_to_string(dir.join("port")).ok()?.trim().parse().ok();
    wait_until("rsyslog listens", || port().is_some()).await;
    (server, port().unwrap())
}

fn read_messages(dir: &Path) -> Vec<Vec<String>> {
    let text = fs::read(dir.join("messages")).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().map(|line| line.splitn(7, '|').map(str::to_owned).collect()).collect()
}

fn with_published_port(config: &LogOrder, port: u32) -> Vec<LogOrder> {
    vec![LogOrder { published_port: Some(port), ..config.clone() }]
}

#[tokio::test]
async fn rsyslog_gets_each_line_once_across_a_restart() {
    if cluster_test_programs::find_or_skip(RSYSLOG).is_none() {
        return;
    }
    let mut node = TestNode::new();
    let dir = node.dir.path().to_owned();
    let mut log = node.add_task(1, "web", LogRotation::default());
    let target = LogOrder { ca: write_certificates(&dir), ..target_config(1, "syslog+tls://logs") };
    let (mut server, port) = start_rsyslog(&dir).await;
    let wrong_ca = write_certificates(tempfile::tempdir().unwrap().path());
    node.start(with_published_port(&LogOrder { ca: wrong_ca, ..target.clone() }, port)).await;
    let long = "€".repeat(7000);
    log.write_stdout(format!("12 <3>1 [x] 100%\n\n{long}\n"));
    log.write_stderr("grüße\n");
    let error = node.wait_for_progress(1, |report| !report.error.is_empty()).await.error;
    assert!(error.contains("certificate"), "{error}");

    node.set_targets(with_published_port(&target, port));
    wait_until("six messages", || read_messages(&dir).len() == 6).await;
    let received = read_messages(&dir);
    assert_eq!(received[0][..5], ["daemon.info", "worker-1", "web", "web.1", "stdout"]);
    assert!(received[0][5].parse::<u64>().unwrap().abs_diff(target.created_at_ms / 1000) < 60);
    assert_eq!([&received[0][6], &received[1][6]], ["12 <3>1 [x] 100%", ""]);
    assert_eq!(received[2..5].iter().map(|fields| fields[6].as_str()).collect::<String>(), long);
    assert_eq!(
        [&received[5][0], &received[5][4], &received[5][6]],
        ["daemon.err", "stderr", "grüße"]
    );

    node.wait_for_progress(1, |report| report.sent_lines == 4).await;
    server.kill().await.unwrap();
    write_lines(&mut log, 0..20_000);
    node.wait_for_progress(1, |report| !report.error.is_empty()).await;
    let (_server, port) = start_rsyslog(&dir).await;
    node.set_targets(with_published_port(&target, port));
    node.wait_for_progress(1, |report| report.sent_lines == 20_004).await;
    wait_until("all messages", || read_messages(&dir).len() >= 20_006).await;
    let mut numbers: Vec<u64> =
        read_messages(&dir)[6..].iter().map(|fields| fields[6].parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..20_000));
}

fn otlp_python_path() -> PathBuf {
    cluster_test_programs::profile_dir().with_file_name("tools/otlp/bin/python")
}

#[tokio::test]
async fn official_otlp_definitions_decode_the_requests() {
    if !is_installed(&otlp_python_path()) {
        return;
    }
    let mut node = TestNode::new();
    let dir = node.dir.path().to_owned();
    let mut log = node.add_task(1, "web", LogRotation::default());
    let target = LogOrder { ca: write_certificates(&dir), ..target_config(1, "otlp+https://logs") };
    let mut command = Command::new(otlp_python_path());
    command.args(["-c", include_str!("collector.py"), "cert.pem", "key.pem"]).current_dir(&dir);
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut output = BufReader::new(server.stdout.take().unwrap()).lines();
    let mut next_record = async || -> Value {
        serde_json::from_str(&output.next_line().await.unwrap().unwrap()).unwrap()
    };
    let port = next_record().await.to_string().parse().unwrap();
    node.start(with_published_port(&target, port)).await;

    log.write_stderr(b"a\xffb\n\n");
    node.wait_for_progress(1, |report| report.sent_lines == 2).await;
    let (first, second) = (next_record().await, next_record().await);
    let resource = json!({
        "service.name": "web",
        "service.instance.id": "web.1",
        "container.id": cluster_model::TaskId(1).to_string(),
        "host.name": "worker-1",
    });
    assert_eq!((&first["resource"], &first["text"]), (&resource, &json!("a\u{fffd}b")));
    assert_eq!(first["attributes"], json!({"log.iostream": "stderr"}));
    let sent_ms = first["times"][0].as_u64().unwrap() / 1_000_000;
    assert!(
        sent_ms.abs_diff(target.created_at_ms) < 60_000 && first["times"][0] == first["times"][1]
    );
    assert_eq!([&second["kind"], &second["text"]], ["string_value", ""]);

    log.write_stdout("dropped\ndropped\none\n");
    node.wait_for_progress(1, |report| (report.sent_lines, report.lost_lines) == (3, 2)).await;
    assert_eq!(next_record().await["text"], "one");
    assert_eq!(
        next_record().await["text"],
        "[cluster] lost 2 lines of web.1: refused by this target"
    );
    log.write_stdout("bad\ntwo\n");
    let progress =
        node.wait_for_progress(1, |report| (report.sent_lines, report.lost_lines) == (4, 3)).await;
    assert_eq!(progress.refusal, "HTTP 400 Bad Request: bad data");
    assert_eq!(
        next_record().await["text"],
        "[cluster] lost 1 line of web.1: refused by this target"
    );
    assert_eq!(next_record().await["text"], "two");
}

/// Measures lines per second of this process's CPU time. The in-process HTTP receiver only reads the request bodies.
#[tokio::test]
#[ignore = "a measurement"]
async fn forwarding_throughput_per_core() {
    const LINES: u64 = 150_000;
    let cpu_seconds = || {
        let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
        (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6
    };
    for scheme in ["loki+http", "otlp+http", "syslog+tls"] {
        let (mut node, receiver) = (TestNode::new(), MockLoki::start().await);
        receiver.set_mode(LokiMode::Discards);
        let is_syslog = scheme.starts_with("syslog");
        let ca = write_certificates(node.dir.path());
        let target = LogOrder { ca, ..target_config(1, &format!("{scheme}://logs")) };
        let (_server, port) = start_rsyslog(node.dir.path()).await;
        let text = numbered_lines(100_000..100_000 + LINES)
            .replace('\n', &format!("{}\n", "x".repeat(94)));
        node.add_task(1, "web", LogRotation::default()).write_stdout(text);
        let before = cpu_seconds();
        node.start(with_published_port(
            &target,
            if is_syslog { port } else { receiver.port.into() },
        ))
        .await;
        node.wait_for_progress(1, |report| report.sent_lines == LINES).await;
        println!("{scheme}: {:.0} lines of 100 bytes", LINES as f64 / (cpu_seconds() - before));
    }
}
