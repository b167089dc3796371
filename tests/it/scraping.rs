//! Debian's Prometheus scrapes a lab, with the configuration that `metrics config` writes.

mod dashboards;
mod prometheus;

use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::Path;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, eventually, until};

use self::prometheus::PrometheusServer;

const MANAGERS: [&str; 3] = ["manager-1:7105", "manager-2:7105", "manager-3:7105"];
const WORKERS: [&str; 2] = ["worker-1:7104", "worker-2:7104"];

fn write_config(cluster: &Cluster, dir: &Path, flags: &[&str]) -> String {
    let args = ["metrics", "config", "--out", dir.to_str().expect("a path")];
    cluster.ctl_ok(&[&args, flags].concat());
    std::fs::read_to_string(dir.join("token")).expect("the token").trim().to_owned()
}

fn is_port_open(cluster: &Cluster, node: &str, port: u16) -> bool {
    let address = (cluster.address(node), port).into();
    let connect = move || TcpStream::connect_timeout(&address, SHORT_TIMEOUT).is_ok();
    cluster.lab().in_netns(ExecTarget::Client, connect).expect("the client's network")
}

/// Returns the HTTP status of a worker's `/metrics`, fetched with curl, which has a different TLS implementation than
/// Prometheus.
fn metrics_status(cluster: &Cluster, dir: &Path, address: IpAddr, token: &str) -> String {
    let config = std::fs::read_to_string(dir.join("cluster.yml")).expect("the configuration");
    let name = config.split([' ', '}']).find(|word| word.starts_with("worker."));
    let name = name.expect("the workers' name");
    let line = format!(
        "curl --silent --show-error --noproxy * --max-time 10 --output /dev/null --write-out %{{http_code}} \
         --cacert {}/ca.pem --oauth2-bearer {token} --resolve {name}:7104:{address} https://{name}:7104/metrics",
        dir.display()
    );
    let line: Vec<&str> = line.split(' ').collect();
    let output = cluster.lab().exec_output(ExecTarget::Client, &line).expect("curl starts");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn scraping_survives_rotations_and_manager_loss() {
    let cluster = Cluster::without_images("scraping", 3, 2, |_| {});
    assert!(
        !is_port_open(&cluster, "worker-1", 7104) && !is_port_open(&cluster, "manager-1", 7105)
    );
    let blocker = cluster.lab().in_netns("worker-2", || TcpListener::bind("0.0.0.0:7104"));
    let blocker = blocker.expect("the worker's network").expect("a free port");

    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    let old_token = write_config(&cluster, dir, &[]);
    eventually("the worker to log that its port is taken", SHORT_TIMEOUT, || {
        let log = std::fs::read_to_string(cluster.lab().log_path("worker-2"));
        log.is_ok_and(|log| log.contains("until the port is free"))
    });
    drop(blocker);
    let prometheus = PrometheusServer::start(&cluster, &dir.join("cluster.yml"));
    prometheus.wait_up(&[&MANAGERS[..], &WORKERS].concat(), 5);

    // Rotate twice, because cross-signing by the old CA would cover only the first rotation.
    cluster.ctl_ok(&["cluster", "ca", "rotate"]);
    cluster.ctl_ok(&["cluster", "ca", "rotate"]);
    let new_token = write_config(&cluster, dir, &["--rotate"]);
    let worker = cluster.address("worker-1");
    let wait_for_status = |token: &str, expected: &str| {
        until(&format!("status {expected}"), SHORT_TIMEOUT, || {
            match metrics_status(&cluster, dir, worker, token) {
                actual if actual == expected => Ok(()),
                actual => Err(actual),
            }
        });
    };
    wait_for_status(&new_token, "200");
    wait_for_status(&old_token, "200");
    cluster.ctl_ok(&["metrics", "token", "--grace", "0s"]);
    wait_for_status(&old_token, "401");
    prometheus.wait_up(&[&MANAGERS[..], &WORKERS].concat(), 5);

    let leader = cluster.leader();
    cluster.lab().kill(&leader).expect("the leader dies");
    let others: Vec<&str> =
        MANAGERS.into_iter().filter(|target| !target.starts_with(&leader)).collect();
    prometheus.wait_up(&[&others[..], &WORKERS].concat(), 5);

    for other in others {
        cluster.lab().kill(other.trim_end_matches(":7105")).expect("the manager dies");
    }
    cluster.stop_agent("worker-1", "cluster-worker");
    cluster.lab().start_agent("worker-1").expect("the worker starts");
    wait_for_status(&new_token, "200");
    wait_for_status(&old_token, "401");
    prometheus.wait_up(&WORKERS, 5);
}
