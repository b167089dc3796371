//! Runs `clusterctl docker-api` for a lab, with Debian's `docker` CLI as its client.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::{Cluster, CommandOutput, eventually, install};
use serde_json::Value;

const SOCKET_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `clusterctl docker-api` server. It is killed on drop.
pub struct DockerApi {
    server: Child,
    dir: tempfile::TempDir,
}

impl DockerApi {
    pub fn start(cluster: &Cluster) -> Self {
        Self::start_with(cluster, &cluster.lab().client_context_file())
    }

    pub fn start_with(cluster: &Cluster, context: &Path) -> Self {
        let dir = tempfile::tempdir_in(install::lab_base()).unwrap();
        let socket = dir.path().join("cluster.sock");
        let program = install::bin_dir().join("clusterctl");
        let argv = [&program, Path::new("--context-file"), context, Path::new("docker-api")];
        let argv = argv.into_iter().chain([Path::new("--socket"), &socket]);
        let argv: Vec<String> = argv.map(|arg| arg.display().to_string()).collect();
        let mut server = cluster.lab().command(ExecTarget::Client, &argv).unwrap();
        let server = server.stdout(Stdio::null()).spawn().unwrap();
        eventually("the socket listens", SOCKET_TIMEOUT, || UnixStream::connect(&socket).is_ok());
        Self { server, dir }
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("cluster.sock")
    }

    /// Returns the value for `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Builds a command for Debian's `docker`, or for the binary in `CLUSTER_TEST_DOCKER`. The user's own Docker
    /// configuration is not used.
    pub fn command(&self, args: &[&str]) -> Command {
        let program = std::env::var("CLUSTER_TEST_DOCKER")
            .unwrap_or_else(|_| cluster_test_programs::require("docker"));
        let mut command = Command::new("timeout");
        command.arg("120").arg(program).args(["--host", &self.host()]).args(args);
        command.env("DOCKER_CONFIG", self.dir.path()).stdin(Stdio::null());
        command
    }

    pub fn docker(&self, args: &[&str]) -> CommandOutput {
        self.command(args).output().unwrap().into()
    }

    /// Runs `docker`, asserts that it succeeds, and returns its trimmed stdout.
    pub fn docker_ok(&self, args: &[&str]) -> String {
        let output = self.docker(args);
        assert_eq!(output.code, 0, "docker {}: {}{}", args.join(" "), output.stdout, output.stderr);
        output.stdout.trim().to_owned()
    }

    pub fn get(&self, path: &str) -> Value {
        let (status, body) = request(&self.socket(), "GET", path, None);
        assert_eq!(status, 200, "GET {path}: {body}");
        body
    }
}

impl Drop for DockerApi {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// Sends one request to our socket or to Docker's, and returns the status and the body. A body that is not JSON is
/// returned as a JSON string.
pub fn request(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
    let body = body.map(Value::to_string).unwrap_or_default();
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(SOCKET_TIMEOUT)).unwrap();
    // HTTP/1.0 prevents chunked responses.
    let head = format!("{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n");
    write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_else(|_| body.into()))
}
