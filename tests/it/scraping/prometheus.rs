//! Runs Prometheus in the lab's client namespace, where its port cannot conflict with another process.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};

use cluster_lab::ExecTarget;
use cluster_tests::{Cluster, until};
use serde_json::Value;
use tempfile::TempDir;

const ADDRESS: &str = "127.0.0.1:9090";
/// Covers several rounds of service discovery, which runs every 30 s, and of scrapes, which run every 10 s.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(90);
/// Polling is slow because each query starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct PrometheusServer<'a> {
    cluster: &'a Cluster,
    process: Child,
    dir: TempDir,
}

impl<'a> PrometheusServer<'a> {
    pub fn start(cluster: &'a Cluster, config: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let argv = [
            cluster_test_programs::require("prometheus"),
            format!("--config.file={}", config.display()),
            format!("--storage.tsdb.path={}", dir.path().join("data").display()),
            format!("--web.listen-address={ADDRESS}"),
        ];
        let log = File::create(dir.path().join("log")).expect("a file for its log");
        let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("the client");
        let process = command.stdin(Stdio::null()).stderr(log).spawn().expect("prometheus starts");
        Self { cluster, process, dir }
    }

    /// Runs an instant query and returns the resulting series.
    pub fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let (query, url) = (format!("query={query}"), format!("http://{ADDRESS}/api/v1/query"));
        let argv = ["curl", "-sS", "--noproxy", "*", "-m", "10", "--data-urlencode", &query, &url];
        let output =
            self.cluster.lab().exec_output(ExecTarget::Client, &argv).expect("curl starts");
        let reply: Value =
            serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))?;
        reply["data"]["result"].as_array().cloned().ok_or_else(|| reply.to_string())
    }

    pub fn wait(&self, description: &str, mut poll: impl FnMut() -> Result<(), String>) {
        until(description, SCRAPE_TIMEOUT, || {
            poll().inspect_err(|_| std::thread::sleep(POLL_INTERVAL))
        });
    }

    /// Waits until all `total` targets have been scraped again, and exactly `instances` are up.
    pub fn wait_up(&self, instances: &[&str], total: usize) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("a date").as_secs_f64();
        self.wait(&format!("{instances:?} to be up"), || {
            let all = self.query(&format!("up and timestamp(up) > {now}"))?;
            let up = all.iter().filter(|series| series["value"][1] == "1");
            let up: BTreeSet<&str> =
                up.filter_map(|series| series["metric"]["instance"].as_str()).collect();
            let matches = all.len() == total && up == instances.iter().copied().collect();
            if matches { Ok(()) } else { Err(format!("{all:?}")) }
        });
    }
}

impl Drop for PrometheusServer<'_> {
    fn drop(&mut self) {
        // The process may already have exited. In that case its log has the reason.
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}
