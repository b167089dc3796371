//! A visitor with curl, who checks certificates and chooses the worker.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::{Cluster, Ran, until};

use super::{client, file};

/// Longer than a request waits for a task.
const PATIENCE_S: &str = "60";

#[derive(Clone)]
pub struct Visitor<'a> {
    cluster: &'a Cluster,
    /// The file of the only CA that is trusted.
    pub ca: String,
    pub worker: IpAddr,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    /// With the status line.
    pub head: String,
    pub body: String,
    /// Of the server's certificate; empty without TLS.
    pub serial: String,
}

impl<'a> Visitor<'a> {
    /// Trusts what `route ca` prints, and asks the first worker.
    pub fn of(cluster: &'a Cluster) -> Self {
        Self::trusting(cluster, &file(cluster, "route-ca.pem", &cluster.good(&["route", "ca"])))
    }

    pub fn trusting(cluster: &'a Cluster, ca: &str) -> Self {
        Self { cluster, ca: ca.to_owned(), worker: cluster.address("worker-1") }
    }

    pub fn at(&self, worker: &str) -> Self {
        Self { worker: self.cluster.address(worker), ..self.clone() }
    }

    /// One for each worker that is on.
    pub fn everywhere(&self) -> Vec<Self> {
        let workers = self.cluster.workers().into_iter();
        workers.map(|(_, worker)| Self { worker, ..self.clone() }).collect()
    }

    pub fn curl(&self, options: &[&str]) -> Command {
        let mut curl = client(self.cluster, &["curl", "--silent", "--show-error"]);
        curl.args(["--max-time", PATIENCE_S, "--cacert", &self.ca]);
        curl.args(["--connect-to", &format!("::{}:", self.worker)]).args(options);
        curl
    }

    /// An error is what curl says when there is no answer.
    pub fn try_ask(&self, url: &str, options: &[&str]) -> Result<Answer, String> {
        let mut curl = self.curl(&["--include", "--write-out", "%{stderr}%{certs}", url]);
        let ran = Ran::from(curl.args(options).output().expect("curl runs"));
        if ran.code != 0 {
            return Err(format!("{url} at {}: {}", self.worker, ran.stderr));
        }
        let (head, body) = ran.stdout.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        let serial = value(&ran.stderr, "Serial Number:").unwrap_or_default().to_owned();
        Ok(Answer { status, head: head.to_owned(), body: body.to_owned(), serial })
    }

    /// One request, which must be answered with this status.
    #[track_caller]
    pub fn gets(&self, status: u16, url: &str, options: &[&str]) -> Answer {
        let answer = self.try_ask(url, options).expect("an answer");
        assert_eq!(answer.status, status, "{url} {options:?} at {}: {answer:?}", self.worker);
        answer
    }

    /// Asks until the answer has this status: a change reaches workers a moment after its command ends.
    pub fn awaits(&self, status: u16, url: &str) -> (Answer, Duration) {
        self.awaits_that(url, &[], |answer| answer.status == status)
    }

    pub fn awaits_that(
        &self,
        url: &str,
        options: &[&str],
        fits: impl Fn(&Answer) -> bool,
    ) -> (Answer, Duration) {
        until(&format!("the right answer for {url} at {}", self.worker), HANG_TIMEOUT, || {
            let answer = self.try_ask(url, options)?;
            if fits(&answer) { Ok(answer) } else { Err(format!("{answer:?}")) }
        })
    }
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        value(&self.head, &format!("{name}:"))
    }

    /// Why ingress answered by itself.
    pub fn reason(&self) -> Option<&str> {
        self.header("cluster-reason")
    }

    /// What the example server says after this word, such as `task`, or on its echo page after `host:`.
    pub fn says(&self, word: &str) -> Option<&str> {
        value(&self.body, word)
    }
}

/// The rest of the first line that begins so, in any case.
fn value<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    let mut lines = text.lines().filter_map(|line| line.split_at_checked(start.len()));
    lines.find(|(first, _)| first.eq_ignore_ascii_case(start)).map(|(_, rest)| rest.trim())
}
