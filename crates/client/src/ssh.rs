//! Reaches managers through SSH, so that their port need not be reachable from this machine.
//!
//! Each connection runs `ssh -W MANAGER HOST` with the user's own `ssh` and its configuration. SSH is only the transport:
//! client and manager still authenticate each other with TLS.
//!
//! The SSH hosts are stored next to the context file and not in it. They are names from this user's SSH configuration,
//! which mean nothing to other users, and a context file from another person must not be able to start `ssh`.

mod sharing;

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll, ready};

use cluster_identity::net::{CustomNetwork, NetListener, NetSocket, NetTransport};
use cluster_input::quote::one_line;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::error::Error;

pub(crate) use sharing::has_shared_login;

const FORMAT_VERSION: u32 = 1;
/// Maximum number of SSH hosts of a context.
pub const MAX_HOSTS: usize = 16;
/// Maximum number of bytes of ssh's error output that an error includes.
const MAX_STDERR_BYTES: u64 = 600;

/// The SSH hosts through which this machine reaches the managers of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SshAccess {
    /// Destinations as `ssh` accepts them, such as `root@server-1`. Each must be able to reach the managers. Without
    /// hosts, the client connects directly.
    pub hosts: Vec<String>,
    /// Whether the client tries a direct connection first, and uses SSH only if that fails.
    pub tries_direct_first: bool,
    /// If set, the client connects through this [API host](crate::tunnel) (`HOST:PORT`) instead of directly.
    pub api_host: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredSshAccess {
    version: u32,
    /// Earlier releases do not remove this file with its context, so a later context may belong to another cluster.
    cluster_id: String,
    hosts: Vec<String>,
    tries_direct_first: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    api_host: Option<String>,
}

/// Validates an SSH destination. A leading dash is rejected, because ssh would read it as an option.
pub fn parse_host(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the host must not be empty".to_owned());
    }
    if text.starts_with('-') || text.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err("use USER@HOST, or a host of your ssh configuration".to_owned());
    }
    Ok(text.to_owned())
}

impl SshAccess {
    /// Creates the settings for `hosts`. Repeated hosts, and hosts beyond [`MAX_HOSTS`], are left out.
    pub fn new(hosts: impl IntoIterator<Item = String>, tries_direct_first: bool) -> Self {
        let mut access = Self { hosts: Vec::new(), tries_direct_first, api_host: None };
        for host in hosts {
            if access.hosts.len() < MAX_HOSTS && !access.hosts.contains(&host) {
                access.hosts.push(host);
            }
        }
        access
    }

    /// Creates the settings for a context that connects through the API host.
    pub fn through_api_host(api_host: String) -> Self {
        Self { api_host: Some(api_host), ..Self::default() }
    }

    /// Reads the settings that belong to a context file. Returns the default if there are none for this cluster.
    pub fn load(context_file: &Path, cluster_id: &str) -> Result<Self, Error> {
        let path = settings_path(context_file);
        let unusable = |cause: String| {
            Error::refused(format!("cannot use the SSH settings in {}", path.display()))
                .cause(cause)
                .hint("replace them with `clusterctl context update --ssh USER@HOST` or `--no-ssh`")
        };
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            bytes => bytes.map_err(|error| unusable(error.to_string()))?,
        };
        let stored: StoredSshAccess =
            serde_json::from_slice(&bytes).map_err(|error| unusable(error.to_string()))?;
        if stored.version != FORMAT_VERSION {
            let found = stored.version;
            return Err(unusable(format!(
                "the file has version {found}, and this program supports version {FORMAT_VERSION}"
            )));
        }
        if stored.cluster_id != cluster_id {
            return Ok(Self::default());
        }
        stored.hosts.iter().try_for_each(|host| parse_host(host).map(drop)).map_err(unusable)?;
        Ok(Self { api_host: stored.api_host, ..Self::new(stored.hosts, stored.tries_direct_first) })
    }

    /// Stores the settings next to a context file, or removes them if there are no hosts.
    pub fn save(&self, context_file: &Path, cluster_id: &str) -> Result<(), Error> {
        let path = settings_path(context_file);
        let stored = StoredSshAccess {
            version: FORMAT_VERSION,
            cluster_id: cluster_id.to_owned(),
            hosts: self.hosts.clone(),
            tries_direct_first: self.tries_direct_first,
            api_host: self.api_host.clone(),
        };
        let write = || {
            if self.hosts.is_empty() && self.api_host.is_none() {
                return fs::remove_file(&path).or_else(|error| match error.kind() {
                    io::ErrorKind::NotFound => Ok(()),
                    _ => Err(error),
                });
            }
            let file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
            serde_json::to_writer_pretty(file.as_file(), &stored)?;
            file.as_file().sync_all()?;
            file.persist(&path).map(drop).map_err(|error| error.error)
        };
        write().map_err(|error| {
            Error::refused(format!("writing {}", path.display())).cause(error.to_string())
        })
    }
}

fn settings_path(context_file: &Path) -> PathBuf {
    context_file.with_extension("ssh")
}

/// Returns a transport that opens each connection through `host`.
pub(crate) fn transport(host: &str, has_own_login: bool) -> NetTransport {
    NetTransport::custom(Arc::new(SshNetwork { host: host.to_owned(), has_own_login }))
}

struct SshNetwork {
    host: String,
    has_own_login: bool,
}

impl SshNetwork {
    async fn open_tunnel(&self, address: &str) -> io::Result<SshTunnel> {
        let (local, remote) = std::os::unix::net::UnixStream::pair()?;
        local.set_nonblocking(true)?;
        // Unlike a pipe, a file needs no reader, and cannot block ssh if its configuration makes it verbose.
        let stderr = tempfile::tempfile()?;
        let sharing = if self.has_own_login { None } else { sharing::options(&self.host).await };
        let process = Command::new("ssh")
            .args(sharing.unwrap_or_default())
            // Several attempts may run at once, so none may prompt.
            .args(["-o", "BatchMode=yes", "-W", address, "--", &self.host])
            .stdin(OwnedFd::from(remote.try_clone()?))
            .stdout(OwnedFd::from(remote))
            .stderr(stderr.try_clone()?)
            // Some commands still need the connection after Ctrl-C, which the terminal sends to the whole group.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run ssh: {error}")))?;
        let socket = UnixStream::from_std(local)?;
        Ok(SshTunnel { socket, stderr, is_established: false, _process: process })
    }
}

impl CustomNetwork for SshNetwork {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<NetSocket>> {
        let peer = address.parse().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        Box::pin(
            async move { Ok(NetSocket::custom(Box::new(self.open_tunnel(address).await?), peer)) },
        )
    }

    fn listen(&self, _: SocketAddr) -> io::Result<NetListener> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The standard input and output of `ssh -W`. Dropping the tunnel kills the process.
struct SshTunnel {
    socket: UnixStream,
    stderr: File,
    /// Whether the manager has sent any data. Until then, a closed socket means that ssh has failed.
    is_established: bool,
    _process: Child,
}

/// The error output of an ssh process that exited before the manager had sent any data.
#[derive(Debug)]
pub(crate) struct SshFailure(String);

impl std::fmt::Display for SshFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "the connection was closed" } else { &self.0 })
    }
}

impl std::error::Error for SshFailure {}

impl SshFailure {
    /// Returns the failure of ssh among the causes of `error`, if there is one.
    pub(crate) fn find(error: &cluster_identity::ConnectError) -> Option<&Self> {
        match error {
            cluster_identity::ConnectError::Handshake { source, .. } => {
                source.get_ref()?.downcast_ref()
            }
            _ => None,
        }
    }
}

impl SshTunnel {
    /// Returns the end of ssh's error output, which has the cause. A login banner may precede it.
    fn failure(&self) -> io::Error {
        let length = self.stderr.metadata().map_or(0, |metadata| metadata.len());
        let mut bytes = [0; MAX_STDERR_BYTES as usize];
        let count = self.stderr.read_at(&mut bytes, length.saturating_sub(MAX_STDERR_BYTES));
        let text = String::from_utf8_lossy(&bytes[..count.unwrap_or(0)]);
        let lines: Vec<&str> =
            text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        io::Error::other(SshFailure(one_line(&lines.join("; "))))
    }
}

impl AsyncRead for SshTunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        self.is_established |= buffer.filled().len() > filled;
        Poll::Ready(if self.is_established { result } else { Err(self.failure()) })
    }
}

impl AsyncWrite for SshTunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes));
        Poll::Ready(
            result.map_err(|error| if self.is_established { error } else { self.failure() }),
        )
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_that_looks_like_an_option_is_rejected() {
        assert!(parse_host("root@10.0.0.1").is_ok());
        for invalid in ["", "-oProxyCommand=x", "a b", "a\nb"] {
            assert!(parse_host(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn settings_apply_only_to_their_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let context = dir.path().join("shop.prod.json");
        assert_eq!(SshAccess::load(&context, "c1").unwrap(), SshAccess::default());
        let access = SshAccess::new(["a", "b", "a"].map(String::from), true);
        assert_eq!(access.hosts, ["a", "b"]);
        access.save(&context, "c1").unwrap();
        assert_eq!(SshAccess::load(&context, "c1").unwrap(), access);
        assert_eq!(SshAccess::load(&context, "c2").unwrap(), SshAccess::default());
        SshAccess::default().save(&context, "c1").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn stored_format_is_read_and_unusable_files_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let load = |text: &str| {
            fs::write(dir.path().join("a.ssh"), text).unwrap();
            SshAccess::load(&dir.path().join("a.json"), "c1")
        };
        let stored =
            r#"{"version":1,"cluster_id":"c1","hosts":["root@a"],"tries_direct_first":false}"#;
        assert_eq!(load(stored).unwrap(), SshAccess::new(["root@a".to_owned()], false));
        for text in
            ["", &stored[..30], &stored.replace(":1,", ":2,"), &stored.replace("root@a", "-F")]
        {
            assert!(load(text).unwrap_err().hint.unwrap().contains("context update"), "{text}");
        }
    }
}
