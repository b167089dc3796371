//! A Prometheus in the network of a lab's client, where its port is nobody else's.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};

use cluster_lab::Place;
use cluster_tests::{Cluster, until};
use serde_json::Value;
use tempfile::TempDir;

const ADDRESS: &str = "127.0.0.1:9090";
/// Discovery is repeated every 30 s, and scrapes every 10 s.
const ROUNDS: Duration = Duration::from_secs(90);
/// Each question starts a process.
const PAUSE: Duration = Duration::from_millis(500);

pub struct Prometheus<'a> {
    cluster: &'a Cluster,
    process: Child,
    folder: TempDir,
}

impl<'a> Prometheus<'a> {
    pub fn start(cluster: &'a Cluster, config: &Path) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let line = [
            cluster_test_programs::require("prometheus"),
            format!("--config.file={}", config.display()),
            format!("--storage.tsdb.path={}", folder.path().join("data").display()),
            format!("--web.listen-address={ADDRESS}"),
        ];
        let log = File::create(folder.path().join("log")).expect("a file for its log");
        let mut command = cluster.lab().command(Place::Client, &line).expect("the client");
        let process = command.stdin(Stdio::null()).stderr(log).spawn().expect("prometheus starts");
        Self { cluster, process, folder }
    }

    /// The series that a query has now.
    pub fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let (query, url) = (format!("query={query}"), format!("http://{ADDRESS}/api/v1/query"));
        let line = ["curl", "-sS", "--noproxy", "*", "-m", "10", "--data-urlencode", &query, &url];
        let ran = self.cluster.lab().exec_output(Place::Client, &line).expect("curl starts");
        let reply: Value = serde_json::from_slice(&ran.stdout).map_err(|_| format!("{ran:?}"))?;
        reply["data"]["result"].as_array().cloned().ok_or_else(|| reply.to_string())
    }

    pub fn wait(&self, what: &str, mut look: impl FnMut() -> Result<(), String>) {
        until(what, ROUNDS, || look().inspect_err(|_| std::thread::sleep(PAUSE)));
    }

    /// Waits until scrapes that begin after now have succeeded at exactly these, out of `total` targets.
    pub fn wait_up(&self, instances: &[&str], total: usize) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("a date").as_secs_f64();
        self.wait(&format!("{instances:?} to be up"), || {
            let all = self.query(&format!("up and timestamp(up) > {now}"))?;
            let up = all.iter().filter(|series| series["value"][1] == "1");
            let up: BTreeSet<&str> =
                up.filter_map(|it| it["metric"]["instance"].as_str()).collect();
            let is_so = all.len() == total && up == instances.iter().copied().collect();
            if is_so { Ok(()) } else { Err(format!("{all:?}")) }
        });
    }
}

impl Drop for Prometheus<'_> {
    fn drop(&mut self) {
        // It may have ended by itself; its log then says why.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.folder.path().join("log")).unwrap_or_default());
        }
    }
}
