//! An HTTP client based on curl, which verifies certificates and connects to a chosen worker.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::{Cluster, CommandOutput, until};

use super::{client_command, write_lab_file};

/// Longer than the ingress holds a request while it waits for a task.
const REQUEST_TIMEOUT_S: &str = "60";

#[derive(Clone)]
pub struct CurlClient<'a> {
    cluster: &'a Cluster,
    /// The path of the only trusted CA certificate.
    pub ca: String,
    pub worker: IpAddr,
}

#[derive(Debug)]
pub struct CurlResponse {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
    /// The serial number of the server's certificate, or empty without TLS.
    pub serial: String,
}

impl<'a> CurlClient<'a> {
    /// Creates a client that trusts the CA from `route ca` and connects to the first worker.
    pub fn new(cluster: &'a Cluster) -> Self {
        Self::with_ca(
            cluster,
            &write_lab_file(cluster, "route-ca.pem", &cluster.ctl_ok(&["route", "ca"])),
        )
    }

    pub fn with_ca(cluster: &'a Cluster, ca: &str) -> Self {
        Self { cluster, ca: ca.to_owned(), worker: cluster.address("worker-1") }
    }

    pub fn via_worker(&self, worker: &str) -> Self {
        Self { worker: self.cluster.address(worker), ..self.clone() }
    }

    /// Returns one client for each running worker.
    pub fn per_worker(&self) -> Vec<Self> {
        let workers = self.cluster.workers().into_iter();
        workers.map(|(_, worker)| Self { worker, ..self.clone() }).collect()
    }

    pub fn curl(&self, options: &[&str]) -> Command {
        let mut curl = client_command(self.cluster, &["curl", "--silent", "--show-error"]);
        curl.args(["--max-time", REQUEST_TIMEOUT_S, "--cacert", &self.ca]);
        curl.args(["--connect-to", &format!("::{}:", self.worker)]).args(options);
        curl
    }

    /// Sends one request. If there is no response, returns curl's error message.
    pub fn try_request(&self, url: &str, options: &[&str]) -> Result<CurlResponse, String> {
        let mut curl = self.curl(&["--include", "--write-out", "%{stderr}%{certs}", url]);
        let output = CommandOutput::from(curl.args(options).output().expect("curl runs"));
        if output.code != 0 {
            return Err(format!("{url} at {}: {}", self.worker, output.stderr));
        }
        let (head, body) = output.stdout.split_once("\r\n\r\n").expect("a response head");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        let serial = value_after(&output.stderr, "Serial Number:").unwrap_or_default().to_owned();
        Ok(CurlResponse { status, head: head.to_owned(), body: body.to_owned(), serial })
    }

    /// Sends one request, and asserts that the response has this status.
    #[track_caller]
    pub fn assert_status(&self, status: u16, url: &str, options: &[&str]) -> CurlResponse {
        let response = self.try_request(url, options).expect("a response");
        assert_eq!(response.status, status, "{url} {options:?} at {}: {response:?}", self.worker);
        response
    }

    /// Retries until the response has this status, because a change reaches the workers shortly after its command
    /// returns.
    pub fn wait_for_status(&self, status: u16, url: &str) -> (CurlResponse, Duration) {
        self.wait_for(url, &[], |response| response.status == status)
    }

    pub fn wait_for(
        &self,
        url: &str,
        options: &[&str],
        predicate: impl Fn(&CurlResponse) -> bool,
    ) -> (CurlResponse, Duration) {
        until(&format!("the expected response for {url} at {}", self.worker), HANG_TIMEOUT, || {
            let response = self.try_request(url, options)?;
            if predicate(&response) { Ok(response) } else { Err(format!("{response:?}")) }
        })
    }
}

impl CurlResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        value_after(&self.head, &format!("{name}:"))
    }

    /// Returns the reason that the ingress gives when it generates a response itself.
    pub fn reason(&self) -> Option<&str> {
        self.header("cluster-reason")
    }

    /// Returns the value that the example server prints after `key`, such as `task`, or `host:` on its echo page.
    pub fn field(&self, key: &str) -> Option<&str> {
        value_after(&self.body, key)
    }
}

/// Returns the rest of the first line that begins with `prefix`, ignoring case.
fn value_after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let mut lines = text.lines().filter_map(|line| line.split_at_checked(prefix.len()));
    lines.find(|(first, _)| first.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest.trim())
}
