//! An HTTP client on the machines' network. It is curl, which verifies the certificates of routes.

use std::fmt;
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_vmlab::{Machine, VmLab};
use tempfile::NamedTempFile;

use super::form;

/// The host name of the drill's routes. The cluster's own CA signs for it.
pub const HOST: &str = "shop.internal";
/// In seconds, for a short answer. An emulated machine is slow while it installs packages.
const REQUEST_TIMEOUT: &str = "15";
/// In seconds, for a download or a stream of events.
const STREAM_TIMEOUT: &str = "600";

/// How a request enters the cluster.
#[derive(Clone, Copy)]
pub enum Entry {
    Port(u16),
    /// HTTPS to [`HOST`].
    Route,
}

/// Sends requests through one worker.
pub struct Client<'a> {
    lab: &'a VmLab,
    worker: Machine,
    origin: String,
    /// The CA of routes.
    ca: Option<NamedTempFile>,
}

impl<'a> Client<'a> {
    pub fn new(lab: &'a VmLab, worker: &Machine, entry: Entry) -> Result<Self> {
        let (origin, ca) = match entry {
            Entry::Port(port) => (format!("http://{HOST}:{port}"), None),
            Entry::Route => {
                let ca = NamedTempFile::new().context("creating a file")?;
                fs::write(&ca, form::ctl_output(lab, &["route", "ca"])?)
                    .context("writing the CA")?;
                (format!("https://{HOST}"), Some(ca))
            }
        };
        Ok(Self { lab, worker: worker.clone(), origin, ca })
    }

    pub fn get(&self, path: &str) -> Result<String> {
        body(&mut self.command(path)).with_context(|| self.to_string())
    }

    /// Passes the body to `read`, which must read all of it.
    pub fn stream<T>(
        &self,
        path: &str,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> Result<T> {
        let mut curl = self.command(path);
        curl.args(["--max-time", STREAM_TIMEOUT]).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = curl.spawn().context("running curl")?;
        let value = read(&mut child.stdout.take().context("curl has no output")?);
        let output = child.wait_with_output().context("waiting for curl")?;
        ensure!(
            output.status.success(),
            "{self}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        value.context("reading from curl")
    }

    fn command(&self, path: &str) -> Command {
        let mut curl = curl(self.lab);
        if let Some(ca) = &self.ca {
            curl.arg("--cacert").arg(ca.path());
        }
        curl.arg("--connect-to").arg(format!("::{}:", self.worker.address()));
        curl.arg(format!("{}{path}", self.origin));
        curl
    }
}

impl fmt::Display for Client<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} through {}", self.origin, self.worker.name())
    }
}

pub fn curl(lab: &VmLab) -> Command {
    let mut curl = lab.command(Path::new("curl"));
    curl.args(["--disable", "--silent", "--show-error", "--fail", "--noproxy", "*"]);
    curl.args(["--max-time", REQUEST_TIMEOUT]);
    curl
}

/// Runs curl, and returns the body of the response.
pub fn body(curl: &mut Command) -> Result<String> {
    let output = curl.output().context("running curl")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
