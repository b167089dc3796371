//! Log forwarding while the target fails, the leader dies and the worker restarts.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, eventually, http, until};
use serde_json::Value;

/// A mock of Loki's push API that accepts one bearer token.
#[derive(Default)]
struct MockLoki {
    token: String,
    /// The received lines, each with its labels.
    lines: Vec<(Value, String)>,
}

impl MockLoki {
    fn handle_request(loki: &Mutex<Self>, mut socket: TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(&socket);
        let head = reader.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = head.take_while(|line| !line.is_empty()).collect();
        let header = |name| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body =
            vec![0; header("content-length: ").and_then(|n| n.parse().ok()).unwrap_or(0)];
        reader.read_exact(&mut body)?;
        let mut loki = loki.lock().expect("not poisoned");
        if header("authorization: Bearer ") != Some(&loki.token) {
            return socket.write_all(b"HTTP/1.1 401 Unauthorized\r\nConnection: close\r\n\r\n");
        }
        let push: Value = serde_json::from_slice(&body)?;
        for stream in push["streams"].as_array().expect("streams") {
            let values = stream["values"].as_array().expect("values").iter();
            let texts = values.map(|value| value[1].as_str().expect("a text").to_owned());
            loki.lines.extend(texts.map(|text| (stream["stream"].clone(), text)));
        }
        socket.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
    }

    /// Returns the sequence numbers of the requests that `web` has logged.
    fn request_numbers(&self) -> Vec<u64> {
        let number = |text: &str| text.strip_prefix("GET /")?.split_once('/')?.0.parse().ok();
        self.lines.iter().filter_map(|(_, text)| number(text)).collect()
    }

    fn reported_lost_lines(&self) -> u64 {
        let lost =
            |text: &str| text.strip_prefix("[cluster] lost ")?.split(' ').next()?.parse().ok();
        self.lines.iter().filter_map(|(_, text)| -> Option<u64> { lost(text) }).sum()
    }
}

/// Sends one request for each number. Each makes `web` log a 200-byte line that contains the number.
fn send_requests(cluster: &Cluster, numbers: Range<u64>) {
    let worker = cluster.address("worker-1");
    let send_all = move || {
        for number in numbers {
            let path = format!("/{number}/{}/echo", "x".repeat(175));
            assert_eq!(http::get(worker, 80, &path).expect("a response").0, 200);
        }
    };
    cluster.lab().in_netns(ExecTarget::Client, send_all).expect("all requests succeed");
}

fn wait_for_target(
    cluster: &Cluster,
    description: &str,
    index: usize,
    predicate: impl Fn(&Value) -> bool,
) -> Value {
    let found = until(description, SHORT_TIMEOUT, || {
        let output = cluster.ctl(&["log-target", "ls", "--output", "json"]);
        let targets: Value =
            serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
        if predicate(&targets[index]) {
            Ok(targets[index].clone())
        } else {
            Err(targets.to_string())
        }
    });
    found.0
}

#[test]
fn every_line_arrives_once_or_counts_as_lost() {
    let cluster = Cluster::up("forward", 3, 1);
    let listener = cluster.lab().in_netns(ExecTarget::Client, || TcpListener::bind("0.0.0.0:0"));
    let listener = listener.expect("the client's network").expect("a port");
    let url = format!("loki+http://client:{}", listener.local_addr().expect("a port").port());
    let shared =
        Arc::new(Mutex::new(MockLoki { token: "first-token".into(), ..MockLoki::default() }));
    let (server, loki) = (shared.clone(), || shared.lock().expect("not poisoned"));
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|socket| drop(MockLoki::handle_request(&server, socket)));
    });
    let file = tempfile::NamedTempFile::new().expect("a file");
    let secret = |verb: &str, token: &str| {
        std::fs::write(&file, format!("Authorization: Bearer {token}\n"))
            .expect("the file is written");
        cluster.ctl_ok(&["secret", verb, "login", &file.path().display().to_string()]);
    };
    let run_cli = |line: &str| cluster.ctl_ok(&line.split(' ').collect::<Vec<_>>());
    secret("create", "first-token");
    run_cli("service create --name sink --publish 3100:80 web:1");
    run_cli(&format!("log-target create a {url} --service web --header-secret login"));
    run_cli("log-target create b loki+http://sink/echo");
    run_cli(
        "service create --name web --publish 80:80 --log-opt max-size=16k --log-opt max-file=2 web:1",
    );
    send_requests(&cluster, 0..50);
    eventually("the first lines", SHORT_TIMEOUT, || loki().request_numbers().len() == 50);
    let labels = loki().lines[0].0.clone();
    assert_eq!(
        [&labels["service"], &labels["task"], &labels["node"]],
        ["web", "web.1", "worker-1"]
    );
    // The sink logs each request that it receives.
    let sent = loki().lines.len();
    let sink_target =
        wait_for_target(&cluster, "the sink has received the lines too", 1, |target| {
            target["sent_lines"] == sent
        });
    assert_eq!(sink_target["own_services"][0], "sink");

    loki().token = "second-token".into();
    send_requests(&cluster, 50..400);
    let failing =
        wait_for_target(&cluster, "a failing node", 0, |target| target["failing"][0].is_object());
    assert_eq!(failing["failing"][0]["error"], "HTTP 401 Unauthorized");
    print!("{}", run_cli("log-target ls"));
    cluster.lab().kill(&cluster.leader()).expect("power-off");
    cluster.lab().kill_agent("worker-1").expect("the worker is killed");
    cluster.lab().start_agent("worker-1").expect("the worker starts");
    cluster.leader();
    secret("update", "second-token");
    eventually("the remaining lines", SHORT_TIMEOUT, || loki().request_numbers().contains(&399));

    // These lines are written less than a second before the task is deleted.
    cluster.wait_running("web", 1, SHORT_TIMEOUT);
    send_requests(&cluster, 400..420);
    run_cli("service rm web");
    eventually("the task's final line", SHORT_TIMEOUT, || {
        let loki = loki();
        let mut since = loki.lines.iter().skip_while(|(_, text)| !text.starts_with("GET /400/"));
        since.any(|(_, text)| text.contains("SIGTERM"))
    });
    let (numbers, lost) = {
        let loki = loki();
        (loki.request_numbers(), loki.reported_lost_lines())
    };
    let unique: std::collections::BTreeSet<_> = numbers.iter().collect();
    assert_eq!(unique.len(), numbers.len(), "{numbers:?}");
    assert!(lost > 0 && numbers.len() as u64 + lost == 420, "{lost} and {numbers:?}");
    wait_for_target(&cluster, "the same count", 0, |target| target["lost_lines"] == lost);
    run_cli("log-target rm a b");
    let state_dir = cluster.lab().data_path("worker-1").join("log-targets");
    eventually("no files", SHORT_TIMEOUT, || {
        std::fs::read_dir(&state_dir).is_ok_and(|entries| entries.count() == 0)
    });
}
