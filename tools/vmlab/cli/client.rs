//! An HTTP client on the VMs' network. It uses curl, which verifies the certificates of routes.

use std::fmt;
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_vmlab::{VirtualMachine, VmLab};
use tempfile::NamedTempFile;

use super::provision;

/// The host name of the drill's routes. The cluster's own CA issues its certificate.
pub const ROUTE_HOST: &str = "shop.internal";
/// Timeout in seconds for a short response. An emulated VM is slow while it installs packages.
const REQUEST_TIMEOUT: &str = "15";
/// Timeout in seconds for a download or an event stream.
const STREAM_TIMEOUT: &str = "600";

/// The entry point through which a request reaches the cluster.
#[derive(Clone, Copy)]
pub enum EntryPoint {
    Port(u16),
    /// HTTPS to [`ROUTE_HOST`].
    Route,
}

/// Sends requests through one worker.
pub struct HttpClient<'a> {
    lab: &'a VmLab,
    worker: VirtualMachine,
    origin: String,
    /// The CA certificate that verifies routes.
    ca: Option<NamedTempFile>,
}

impl<'a> HttpClient<'a> {
    pub fn new(lab: &'a VmLab, worker: &VirtualMachine, entry: EntryPoint) -> Result<Self> {
        let (origin, ca) = match entry {
            EntryPoint::Port(port) => (format!("http://{ROUTE_HOST}:{port}"), None),
            EntryPoint::Route => {
                let ca = NamedTempFile::new().context("creating a file")?;
                fs::write(&ca, provision::ctl_output(lab, &["route", "ca"])?)
                    .context("writing the CA")?;
                (format!("https://{ROUTE_HOST}"), Some(ca))
            }
        };
        Ok(Self { lab, worker: worker.clone(), origin, ca })
    }

    pub fn get(&self, path: &str) -> Result<String> {
        run_curl(&mut self.command(path)).with_context(|| self.to_string())
    }

    /// Submits a URL-encoded form.
    pub fn post(&self, path: &str, form: &str) -> Result<String> {
        run_curl(self.command(path).args(["--data", form])).with_context(|| self.to_string())
    }

    /// Passes the body to `read`, which must read all of it.
    pub fn stream<T>(
        &self,
        path: &str,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> Result<T> {
        let mut curl = self.command(path);
        curl.args(["--no-buffer", "--max-time", STREAM_TIMEOUT])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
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

    /// Returns the curl command that requests `path`.
    pub fn command(&self, path: &str) -> Command {
        let mut curl = curl_command(self.lab);
        if let Some(ca) = &self.ca {
            curl.arg("--cacert").arg(ca.path());
        }
        curl.arg("--connect-to").arg(format!("::{}:", self.worker.address()));
        curl.arg(format!("{}{path}", self.origin));
        curl
    }
}

impl fmt::Display for HttpClient<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} through {}", self.origin, self.worker.name())
    }
}

pub fn curl_command(lab: &VmLab) -> Command {
    let mut curl = lab.command(Path::new("curl"));
    curl.args(["--disable", "--silent", "--show-error", "--fail", "--noproxy", "*"]);
    curl.args(["--max-time", REQUEST_TIMEOUT]);
    curl
}

/// Runs curl, and returns the body of the response.
pub fn run_curl(curl: &mut Command) -> Result<String> {
    let output = curl.output().context("running curl")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
