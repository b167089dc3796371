//! Debian's rsyslog, and OTLP as its own definitions read it; the suite `monitoring` sets both up. And the speed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use cluster_pb::dispatcher::v1::LogOrder;
use cluster_runtime::LogRotation;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::site::{Site, order, until};
use super::target::{Loki, Mode};
use super::{lines, write};

const RSYSLOG: &str = "rsyslogd";

fn is_there(program: &Path) -> bool {
    if !program.exists() {
        eprintln!("SKIPPED: {} is not installed", program.display());
    }
    program.exists()
}

/// Writes `cert.pem` and `key.pem` for the host `logs`, and returns the CA.
fn certificates(folder: &Path) -> String {
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "a private CA");
    let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap()).unwrap();
    let (leaf, key) = (rcgen::CertificateParams::new(["logs".into()]), rcgen::KeyPair::generate());
    let (leaf, key) = (leaf.unwrap(), key.unwrap());
    fs::write(folder.join("cert.pem"), leaf.signed_by(&key, &ca).unwrap().pem()).unwrap();
    fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
    fs::write(folder.join("ca.pem"), ca.pem()).unwrap();
    ca.pem()
}

/// With its defaults but for the format of its file. Returns its port.
async fn rsyslog(folder: &Path) -> (Child, u32) {
    let at = folder.display();
    let configuration = format!(
        r#"global(workDirectory="{at}" defaultNetstreamDriverCAFile="{at}/ca.pem"
  defaultNetstreamDriverCertFile="{at}/cert.pem" defaultNetstreamDriverKeyFile="{at}/key.pem")
module(load="imtcp" streamDriver.name="gtls" streamDriver.mode="1" streamDriver.authMode="anon")
input(type="imtcp" address="127.0.0.1" port="0" listenPortFileName="{at}/port" ruleset="tasks")
template(name="fields" type="string"
  string="%pri-text%|%hostname%|%app-name%|%procid%|%msgid%|%timereported:::date-unixtimestamp%|%msg%\n")
ruleset(name="tasks") {{ action(type="omfile" file="{at}/messages" template="fields") }}
"#
    );
    fs::write(folder.join("rsyslog.conf"), configuration).unwrap();
    let _ = fs::remove_file(folder.join("port"));
    let program = PathBuf::from(cluster_test_programs::require(RSYSLOG));
    let modules = format!("../lib/{}-linux-gnu/rsyslog", std::env::consts::ARCH);
    let mut command = Command::new(&program);
    command.env("RSYSLOG_MODDIR", program.with_file_name("").join(modules).join(""));
    command.args(["-n", "-iNONE", "-f"]).arg(folder.join("rsyslog.conf")).kill_on_drop(true);
    let server = command.spawn().unwrap();
    let port = || fs::read_to_string(folder.join("port")).ok()?.trim().parse().ok();
    until("rsyslog listens", || port().is_some()).await;
    (server, port().unwrap())
}

fn messages(folder: &Path) -> Vec<Vec<String>> {
    let text = fs::read(folder.join("messages")).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().map(|line| line.splitn(7, '|').map(str::to_owned).collect()).collect()
}

fn at_port(order: &LogOrder, port: u32) -> Vec<LogOrder> {
    vec![LogOrder { published_port: Some(port), ..order.clone() }]
}

#[tokio::test]
async fn rsyslog_gets_every_line_once_over_tls_although_it_is_killed() {
    if cluster_test_programs::find_or_skip(RSYSLOG).is_none() {
        return;
    }
    let mut site = Site::new();
    let folder = site.folder.path().to_owned();
    let mut log = site.task(1, "web", LogRotation::default());
    let target = LogOrder { ca: certificates(&folder), ..order(1, "syslog+tls://logs") };
    let (mut server, port) = rsyslog(&folder).await;
    let stranger = certificates(tempfile::tempdir().unwrap().path());
    site.start(at_port(&LogOrder { ca: stranger, ..target.clone() }, port)).await;
    let long = "€".repeat(7000);
    log.stdout(format!("12 <3>1 [x] 100%\n\n{long}\n"));
    log.stderr("grüße\n");
    let error = site.progress(1, |it| !it.error.is_empty()).await.error;
    assert!(error.contains("certificate"), "{error}");

    site.order(at_port(&target, port));
    until("six messages", || messages(&folder).len() == 6).await;
    let got = messages(&folder);
    assert_eq!(got[0][..5], ["daemon.info", "worker-1", "web", "web.1", "stdout"]);
    assert!(got[0][5].parse::<u64>().unwrap().abs_diff(target.created_at_ms / 1000) < 60);
    assert_eq!([&got[0][6], &got[1][6]], ["12 <3>1 [x] 100%", ""]);
    assert_eq!(got[2..5].iter().map(|fields| fields[6].as_str()).collect::<String>(), long);
    assert_eq!([&got[5][0], &got[5][4], &got[5][6]], ["daemon.err", "stderr", "grüße"]);

    site.progress(1, |it| it.sent_lines == 4).await;
    server.kill().await.unwrap();
    write(&mut log, 0..20_000);
    site.progress(1, |it| !it.error.is_empty()).await;
    let (_server, port) = rsyslog(&folder).await;
    site.order(at_port(&target, port));
    site.progress(1, |it| it.sent_lines == 20_004).await;
    until("all messages", || messages(&folder).len() >= 20_006).await;
    let mut numbers: Vec<u64> =
        messages(&folder)[6..].iter().map(|fields| fields[6].parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..20_000));
}

fn python() -> PathBuf {
    // Tests are in `debug/deps` of the target folder.
    let program = std::env::current_exe().unwrap();
    program.ancestors().nth(3).unwrap().join("tools/otlp/bin/python")
}

#[tokio::test]
async fn the_definitions_of_otlp_read_what_is_sent() {
    if !is_there(&python()) {
        return;
    }
    let mut site = Site::new();
    let folder = site.folder.path().to_owned();
    let mut log = site.task(1, "web", LogRotation::default());
    let target = LogOrder { ca: certificates(&folder), ..order(1, "otlp+https://logs") };
    let mut command = Command::new(python());
    command.args(["-c", include_str!("collector.py"), "cert.pem", "key.pem"]).current_dir(&folder);
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut printed = BufReader::new(server.stdout.take().unwrap()).lines();
    let mut next = async || -> Value {
        serde_json::from_str(&printed.next_line().await.unwrap().unwrap()).unwrap()
    };
    let port = next().await.to_string().parse().unwrap();
    site.start(at_port(&target, port)).await;

    log.stderr(b"a\xffb\n\n");
    site.progress(1, |it| it.sent_lines == 2).await;
    let (first, second) = (next().await, next().await);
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

    log.stdout("dropped\ndropped\none\n");
    site.progress(1, |it| (it.sent_lines, it.lost_lines) == (3, 2)).await;
    assert_eq!(next().await["text"], "one");
    assert_eq!(next().await["text"], "[cluster] lost 2 lines of web.1: refused by this target");
    log.stdout("bad\ntwo\n");
    let progress = site.progress(1, |it| (it.sent_lines, it.lost_lines) == (4, 3)).await;
    assert_eq!(progress.refusal, "HTTP 400 Bad Request: bad data");
    assert_eq!(next().await["text"], "[cluster] lost 1 line of web.1: refused by this target");
    assert_eq!(next().await["text"], "two");
}

/// Processor time of this process, in which the HTTP receiver only reads the bodies.
#[tokio::test]
#[ignore = "a measurement"]
async fn lines_a_second_and_core() {
    const LINES: u64 = 150_000;
    let used = || {
        let usage = getrusage(UsageWho::RUSAGE_SELF).unwrap();
        (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6
    };
    for scheme in ["loki+http", "otlp+http", "syslog+tls"] {
        let (mut site, receiver) = (Site::new(), Loki::start().await);
        receiver.set(Mode::Discards);
        let is_syslog = scheme.starts_with("syslog");
        let ca = certificates(site.folder.path());
        let target = LogOrder { ca, ..order(1, &format!("{scheme}://logs")) };
        let (_server, port) = rsyslog(site.folder.path()).await;
        let text = lines(100_000..100_000 + LINES).replace('\n', &format!("{}\n", "x".repeat(94)));
        site.task(1, "web", LogRotation::default()).stdout(text);
        let before = used();
        site.start(at_port(&target, if is_syslog { port } else { receiver.port.into() })).await;
        site.progress(1, |it| it.sent_lines == LINES).await;
        println!("{scheme}: {:.0} lines of 100 bytes", LINES as f64 / (used() - before));
    }
}
