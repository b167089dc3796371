//! `clusterctl docker-api` beside a lab, and Debian's `docker` as its client.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cluster_lab::Place;
use cluster_tests::{Cluster, Ran, eventually, install};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(60);

pub struct Api {
    server: Child,
    folder: tempfile::TempDir,
}

impl Api {
    pub fn of(cluster: &Cluster) -> Self {
        let folder = tempfile::tempdir_in(install::lab_base()).unwrap();
        let socket = folder.path().join("cluster.sock");
        let (program, context) =
            (install::bin_dir().join("clusterctl"), cluster.lab().client_context_file());
        let argv = [&program, Path::new("--context-file"), &context, Path::new("docker-api")];
        let argv = argv.into_iter().chain([Path::new("--socket"), &socket]);
        let argv: Vec<String> = argv.map(|word| word.display().to_string()).collect();
        let mut server = cluster.lab().command(Place::Client, &argv).unwrap();
        let server = server.stdout(Stdio::null()).spawn().unwrap();
        eventually("the socket listens", PATIENCE, || UnixStream::connect(&socket).is_ok());
        Self { server, folder }
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("cluster.sock")
    }

    /// For `DOCKER_HOST`.
    pub fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Debian's `docker`, or the program that `CLUSTER_TEST_DOCKER` names, with no settings of the user's.
    pub fn command(&self, args: &[&str]) -> Command {
        let program = std::env::var("CLUSTER_TEST_DOCKER")
            .unwrap_or_else(|_| cluster_test_programs::require("docker"));
        let mut command = Command::new("timeout");
        command.arg("120").arg(program).args(["--host", &self.host()]).args(args);
        command.env("DOCKER_CONFIG", self.folder.path()).stdin(Stdio::null());
        command
    }

    pub fn docker(&self, args: &[&str]) -> Ran {
        self.command(args).output().unwrap().into()
    }

    /// What `docker` prints; it must succeed.
    pub fn good(&self, args: &[&str]) -> String {
        let ran = self.docker(args);
        assert_eq!(ran.code, 0, "docker {}: {}{}", args.join(" "), ran.stdout, ran.stderr);
        ran.stdout.trim().to_owned()
    }

    pub fn get(&self, path: &str) -> Value {
        let (status, body) = request(&self.socket(), "GET", path, None);
        assert_eq!(status, 200, "GET {path}: {body}");
        body
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

/// One request to a socket of ours or of Docker's. An answer that is not JSON comes as a string.
pub fn request(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> (u16, Value) {
    let body = body.map(Value::to_string).unwrap_or_default();
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // With HTTP/1.0 no answer comes in chunks.
    let head = format!("{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n");
    write!(stream, "{head}Content-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_else(|_| body.into()))
}
