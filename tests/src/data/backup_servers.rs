//! Backup servers on a lab's client host: S3 (moto) and SFTP (OpenSSH). They are not reachable from outside the lab.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_lab::{ExecTarget, Lab};
use tempfile::TempDir;

use super::ProcessGroupGuard;
use crate::until;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const S3_PORT: u16 = 9000;
const SFTP_PORT: u16 = 22;

/// An in-memory S3 server. It listens only on a Unix socket, outside any lab, so it can outlive one lab and serve the
/// next.
pub struct S3Server {
    proxy: Option<ProcessGroupGuard>,
    _server: ProcessGroupGuard,
    dir: TempDir,
}

impl S3Server {
    /// The environment variables that restic needs, formatted as the content of a secret.
    pub const CREDENTIALS: &str =
        "AWS_ACCESS_KEY_ID=lab\nAWS_SECRET_ACCESS_KEY=not-a-secret\nAWS_DEFAULT_REGION=us-east-1\n";

    /// Starts the server. `python` is an interpreter that has moto installed.
    pub fn start(python: &Path) -> Self {
        assert!(python.exists(), "{} is missing; the suite `data` installs it", python.display());
        let dir = tempfile::tempdir().expect("a temporary directory");
        let socket = format!("unix://{}/socket", dir.path().display());
        let mut command = Command::new("unshare");
        command.args(["--net", "setpriv", "--pdeathsig=KILL"]).arg(python);
        command.args(["-m", "moto.server", "--port", "0", "--host", &socket]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(fs::File::create(dir.path().join("log")).expect("a log"));
        Self {
            proxy: None,
            _server: ProcessGroupGuard::spawn(&mut command).expect("moto starts"),
            dir,
        }
    }

    /// Makes the server reachable from this lab, and returns the URL to use as the backup target.
    pub fn attach(&mut self, lab: &Lab) -> String {
        self.detach();
        let socket = self.dir.path().join("socket");
        until("moto listens", START_TIMEOUT, || {
            let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            UnixStream::connect(&socket).map_err(|error| format!("{error}\n{}", log()))
        });
        let from = format!("TCP-LISTEN:{S3_PORT},fork,reuseaddr,nodelay,backlog=64");
        let to = format!("UNIX-CONNECT:{}", socket.display());
        let (proxy, address) = start_server(lab, &["socat", "-b131072", &from, &to], S3_PORT);
        self.proxy = Some(proxy);
        format!("s3:http://{address}/backups")
    }

    /// Closes all connections and refuses new ones. The buckets are kept.
    pub fn detach(&mut self) {
        self.proxy = None;
    }
}

/// An SSH server that accepts one key, and only for SFTP.
pub struct SftpServer {
    /// The value for `cluster update --backup-to`.
    pub target: String,
    /// The local directory that `target` refers to.
    pub dir: PathBuf,
    /// The SSH keys, formatted as the content of a secret.
    pub credentials: String,
    _server: ProcessGroupGuard,
}

impl SftpServer {
    pub fn start(lab: &Lab) -> Self {
        Self::start_with(&lab.dir().join("sftp"), |args| {
            let (server, address) = start_server(lab, args, SFTP_PORT);
            (server, address.ip())
        })
    }

    /// Keeps the server's files in `home`. `spawn` runs its command in a private mount namespace, and returns its address.
    pub fn start_with(
        home: &std::path::Path,
        spawn: impl FnOnce(&[&str]) -> (ProcessGroupGuard, IpAddr),
    ) -> Self {
        let dir = home.join("backups");
        fs::create_dir_all(&dir).expect("the backup directory is created");
        for key in ["host", "user"] {
            let mut command = Command::new("ssh-keygen");
            command.args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"]).arg(home.join(key));
            assert!(command.status().expect("ssh-keygen starts").success());
        }
        let home_path = home.display();
        let config = format!(
            "HostKey {home_path}/host\nAuthorizedKeysFile {home_path}/user.pub\nStrictModes no\nPidFile none\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\nDisableForwarding yes\n\
             Subsystem sftp internal-sftp\nForceCommand internal-sftp\n"
        );
        fs::write(home.join("settings"), config).expect("the configuration is written");
        let script = cluster_test_programs::sshd_script();
        let (log, config) = (format!("{home_path}/log"), format!("{home_path}/settings"));
        let args = ["sh", "-c", &script, "sshd", "-D", "-E", &log, "-f", &config];
        let (server, address) = spawn(&args);
        let key = Command::new("base64").arg("-w0").arg(home.join("user")).output();
        let key = String::from_utf8(key.expect("base64 starts").stdout).expect("text");
        let host = fs::read_to_string(home.join("host.pub")).expect("a key");
        let credentials = format!("SSH_PRIVATE_KEY={key}\nSSH_HOST_KEY={host}");
        let target = format!("sftp:root@{address}:{}", dir.display());
        Self { target, dir, credentials, _server: server }
    }
}

/// Starts a server on the client host, and waits until it listens.
fn start_server(lab: &Lab, args: &[&str], port: u16) -> (ProcessGroupGuard, SocketAddr) {
    let mut command = lab.command(ExecTarget::Client, args).expect("a command");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let server = ProcessGroupGuard::spawn(&mut command).expect("the server starts");
    let address = SocketAddr::new(client_address(lab), port);
    until(&format!("{args:?} listens"), START_TIMEOUT, || {
        let probe = move || TcpStream::connect(address).map_err(|error| error.to_string());
        lab.in_netns(ExecTarget::Client, probe).map_err(|error| error.to_string())?
    });
    (server, address)
}

pub fn client_address(lab: &Lab) -> IpAddr {
    let hosts =
        lab.exec_output(ExecTarget::Client, &["cat", "/etc/hosts"]).expect("/etc/hosts is read");
    let hosts = String::from_utf8_lossy(&hosts.stdout).into_owned();
    let address = hosts.lines().find_map(|line| line.strip_suffix(" client"));
    address.and_then(|address| address.parse().ok()).expect("the client's address")
}
