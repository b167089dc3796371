//! Servers for backups on a lab's client machine: S3 by moto, SFTP by OpenSSH. Nothing outside the lab reaches them.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_lab::{Lab, Place};
use tempfile::TempDir;

use super::Owned;
use crate::until;

const STARTS_WITHIN: Duration = Duration::from_secs(60);
const S3_PORT: u16 = 9000;
const SFTP_PORT: u16 = 22;

/// It keeps its buckets in memory and has no network of its own, so it can outlive a lab and serve the next.
pub struct S3 {
    door: Option<Owned>,
    _server: Owned,
    folder: TempDir,
}

impl S3 {
    /// What restic needs in its environment, as lines of a secret.
    pub const CREDENTIALS: &str =
        "AWS_ACCESS_KEY_ID=lab\nAWS_SECRET_ACCESS_KEY=not-a-secret\nAWS_DEFAULT_REGION=us-east-1\n";

    /// `python` has moto.
    pub fn start(python: &Path) -> Self {
        assert!(python.exists(), "{} is missing; the suite `data` installs it", python.display());
        let folder = tempfile::tempdir().expect("a folder");
        let socket = format!("unix://{}/socket", folder.path().display());
        let mut command = Command::new("unshare");
        command.args(["--net", "setpriv", "--pdeathsig=KILL"]).arg(python);
        command.args(["-m", "moto.server", "--port", "0", "--host", &socket]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(fs::File::create(folder.path().join("log")).expect("a log"));
        Self { door: None, _server: Owned::spawn(&mut command).expect("moto starts"), folder }
    }

    /// Lets this lab in; answers the target for its backups.
    pub fn open(&mut self, lab: &Lab) -> String {
        self.close();
        let socket = self.folder.path().join("socket");
        until("moto listens", STARTS_WITHIN, || {
            let log = || fs::read_to_string(self.folder.path().join("log")).unwrap_or_default();
            UnixStream::connect(&socket).map_err(|error| format!("{error}\n{}", log()))
        });
        let from = format!("TCP-LISTEN:{S3_PORT},fork,reuseaddr,nodelay,backlog=64");
        let to = format!("UNIX-CONNECT:{}", socket.display());
        let (door, address) = serve(lab, &["socat", "-b131072", &from, &to], S3_PORT);
        self.door = Some(door);
        format!("s3:http://{address}/backups")
    }

    /// Connections break and new ones are refused; the buckets stay.
    pub fn close(&mut self) {
        self.door = None;
    }
}

/// Lets one key in, for files alone.
pub struct Sftp {
    /// For `cluster update --backup-to`.
    pub target: String,
    /// Where that is on this machine.
    pub folder: PathBuf,
    /// Lines of a secret.
    pub credentials: String,
    _server: Owned,
}

impl Sftp {
    pub fn start(lab: &Lab) -> Self {
        let home = lab.folder().join("sftp");
        let folder = home.join("backups");
        fs::create_dir_all(&folder).expect("a folder");
        for key in ["host", "user"] {
            let mut command = Command::new("ssh-keygen");
            command.args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"]).arg(home.join(key));
            assert!(command.status().expect("ssh-keygen starts").success());
        }
        let shown = home.display();
        let settings = format!(
            "HostKey {shown}/host\nAuthorizedKeysFile {shown}/user.pub\nStrictModes no\nPidFile none\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\nDisableForwarding yes\n\
             Subsystem sftp internal-sftp\nForceCommand internal-sftp\n"
        );
        fs::write(home.join("settings"), settings).expect("its settings");
        // A command of the lab has its own mount namespace.
        let script = cluster_test_programs::sshd_script();
        let (log, settings) = (format!("{shown}/log"), format!("{shown}/settings"));
        let line = ["sh", "-c", &script, "sshd", "-D", "-E", &log, "-f", &settings];
        let (server, address) = serve(lab, &line, SFTP_PORT);
        let key = Command::new("base64").arg("-w0").arg(home.join("user")).output();
        let key = String::from_utf8(key.expect("base64 starts").stdout).expect("text");
        let host = fs::read_to_string(home.join("host.pub")).expect("a key");
        let credentials = format!("SSH_PRIVATE_KEY={key}\nSSH_HOST_KEY={host}");
        let target = format!("sftp:root@{}:{}", address.ip(), folder.display());
        Self { target, folder, credentials, _server: server }
    }
}

/// Starts a server on the client machine and waits until it listens.
fn serve(lab: &Lab, line: &[&str], port: u16) -> (Owned, SocketAddr) {
    let mut command = lab.command(Place::Client, line).expect("a command");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let server = Owned::spawn(&mut command).expect("it starts");
    let address = SocketAddr::new(client_address(lab), port);
    until(&format!("{line:?} listens"), STARTS_WITHIN, || {
        let knock = move || TcpStream::connect(address).map_err(|error| error.to_string());
        lab.inside(Place::Client, knock).map_err(|error| error.to_string())?
    });
    (server, address)
}

fn client_address(lab: &Lab) -> IpAddr {
    let hosts = lab.exec_output(Place::Client, &["cat", "/etc/hosts"]).expect("the lab's names");
    let hosts = String::from_utf8_lossy(&hosts.stdout).into_owned();
    let address = hosts.lines().find_map(|line| line.strip_suffix(" client"));
    address.and_then(|address| address.parse().ok()).expect("the client's address")
}
