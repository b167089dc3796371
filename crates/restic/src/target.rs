//! The address of a repository and the credentials to access it.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
/// The only variables that are passed from a secret to restic. Other variables could make it run commands or read
/// files.
const S3_VARIABLES: [&str; 4] = [ACCESS_KEY, SECRET_KEY, "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION"];
const PRIVATE_KEY: &str = "SSH_PRIVATE_KEY";
const HOST_KEY: &str = "SSH_HOST_KEY";
const MAX_CREDENTIALS_BYTES: usize = 64 << 10;
/// The `HostKeyAlias` for ssh, which makes the server's key match regardless of its host name and port.
const HOST_ALIAS: &str = "backups";

/// A repository address with matching credentials. `Debug` shows only the address.
#[derive(Clone)]
pub struct RepositoryTarget {
    address: String,
    pub(crate) backend: StorageBackend,
}

#[derive(Clone)]
pub(crate) enum StorageBackend {
    Path,
    S3(BTreeMap<&'static str, String>),
    Sftp(SftpConfig),
}

#[derive(Clone)]
pub(crate) struct SftpConfig {
    user: String,
    host: String,
    port: u16,
    pub private_key: Vec<u8>,
    pub known_hosts: String,
}

/// An invalid address or invalid credentials. The error never contains a credential value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTarget {
    #[error(
        "backups go to s3:https://HOST/BUCKET, sftp:USER@HOST:/PATH, sftp://USER@HOST:PORT//PATH or an absolute path"
    )]
    Address,
    #[error("the credentials must be text of at most 64 KiB with lines KEY=VALUE")]
    NotText,
    #[error("line {0} of the credentials is not KEY=VALUE")]
    MalformedLine(usize),
    #[error("the credentials may not set {0}: they take {known}, {PRIVATE_KEY} and {HOST_KEY}", known = S3_VARIABLES.join(", "))]
    UnknownVariable(String),
    #[error("S3 needs credentials with the lines {ACCESS_KEY}=… and {SECRET_KEY}=…")]
    MissingS3Keys,
    #[error(
        "SFTP needs credentials with a line {PRIVATE_KEY}=…: a key without a passphrase, as `base64 -w0 FILE` prints it"
    )]
    PrivateKey,
    #[error(
        "SFTP needs credentials with a line {HOST_KEY}=…: a line that `ssh-keyscan HOST` prints"
    )]
    HostKey,
}

impl RepositoryTarget {
    /// Parses an address and its `credentials`, which are `KEY=VALUE` lines. This performs no I/O.
    pub fn new(address: &str, credentials: &[u8]) -> Result<Self, InvalidTarget> {
        let vars = parse_credentials(credentials)?;
        let backend = match address.split_once(':') {
            _ if address.contains(char::is_control) => return Err(InvalidTarget::Address),
            _ if address.starts_with('/') => StorageBackend::Path,
            Some(("s3", location)) => parse_s3(location, &vars)?,
            Some(("sftp", location)) => StorageBackend::Sftp(SftpConfig::new(location, &vars)?),
            _ => return Err(InvalidTarget::Address),
        };
        Ok(Self { address: address.to_owned(), backend })
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the path if the target is a local directory.
    pub fn local_path(&self) -> Option<&Path> {
        matches!(self.backend, StorageBackend::Path).then(|| Path::new(&self.address))
    }

    /// Fails if the target is a local path on tmpfs, where backups would not survive a reboot. For any other local
    /// path, returns the nearest existing directory with symbolic links resolved. This blocks if a file server hangs.
    pub fn check_persistent(&self) -> io::Result<Option<PathBuf>> {
        let mut ancestors = self.local_path().into_iter().flat_map(Path::ancestors);
        let Some(existing) = ancestors.find_map(|path| path.canonicalize().ok()) else {
            return Ok(None);
        };
        // devtmpfs reports the same file system type.
        if statfs(&existing).is_ok_and(|stats| stats.filesystem_type() == TMPFS_MAGIC) {
            return Err(io::Error::other(format!(
                "{} is in memory (tmpfs), so a reboot would delete the backups; mount storage there, or choose \
                 another directory with `clusterctl cluster update --backup-to`",
                self.address
            )));
        }
        Ok(Some(existing))
    }
}

impl fmt::Debug for RepositoryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

type CredentialVars<'a> = [(&'static str, &'a str)];

/// Parses `KEY=VALUE` lines. Shell syntax is accepted too: comments, `export` and quotes.
fn parse_credentials(credentials: &[u8]) -> Result<Vec<(&'static str, &str)>, InvalidTarget> {
    let text = str::from_utf8(credentials).map_err(|_| InvalidTarget::NotText)?;
    if text.len() > MAX_CREDENTIALS_BYTES || text.contains('\0') {
        return Err(InvalidTarget::NotText);
    }
    let mut vars = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (key, value) = line.split_once('=').ok_or(InvalidTarget::MalformedLine(number))?;
        let (key, value) = (key.trim(), value.trim());
        let strip_quotes = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = strip_quotes('"').or_else(|| strip_quotes('\'')).unwrap_or(value);
        // Only a plausible variable name is echoed in the error, because other text before `=` may be part of a secret
        // key.
        let looks_like_var_name =
            key.contains('_') && key.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
        match S3_VARIABLES.into_iter().chain([PRIVATE_KEY, HOST_KEY]).find(|known| *known == key) {
            Some(_) if value.is_empty() => {}
            Some(PRIVATE_KEY) if value.starts_with('-') => return Err(InvalidTarget::PrivateKey),
            Some(known) => vars.push((known, value)),
            None if looks_like_var_name || key == "PATH" => {
                return Err(InvalidTarget::UnknownVariable(key.to_owned()));
            }
            None => return Err(InvalidTarget::MalformedLine(number)),
        }
    }
    Ok(vars)
}

fn parse_s3(location: &str, vars: &CredentialVars<'_>) -> Result<StorageBackend, InvalidTarget> {
    let schemes = ["https://", "http://", "//"];
    let location =
        schemes.iter().find_map(|scheme| location.strip_prefix(scheme)).unwrap_or(location);
    let (host, bucket) = location.split_once('/').ok_or(InvalidTarget::Address)?;
    if host.is_empty() || host.contains('@') || bucket.is_empty() || bucket.starts_with('/') {
        return Err(InvalidTarget::Address);
    }
    let s3_vars = vars.iter().filter(|(key, _)| S3_VARIABLES.contains(key));
    let variables: BTreeMap<_, _> =
        s3_vars.map(|(key, value)| (*key, (*value).to_owned())).collect();
    // Without keys, restic would request credentials from the cloud provider's metadata service.
    if variables.contains_key(ACCESS_KEY) && variables.contains_key(SECRET_KEY) {
        Ok(StorageBackend::S3(variables))
    } else {
        Err(InvalidTarget::MissingS3Keys)
    }
}

impl SftpConfig {
    fn new(location: &str, vars: &CredentialVars<'_>) -> Result<Self, InvalidTarget> {
        let (user, host, port) = parse_sftp_server(location).ok_or(InvalidTarget::Address)?;
        let values_of = |name| vars.iter().filter(move |(key, _)| *key == name).map(|var| var.1);
        let private_key =
            values_of(PRIVATE_KEY).next_back().and_then(|key| STANDARD.decode(key).ok());
        let private_key = private_key.filter(|key| key.starts_with(b"-----BEGIN "));
        let mut private_key = private_key.ok_or(InvalidTarget::PrivateKey)?;
        // ssh rejects a key that lacks a final newline.
        if !private_key.ends_with(b"\n") {
            private_key.push(b'\n');
        }
        let known_hosts: Option<String> = values_of(HOST_KEY).map(known_hosts_entry).collect();
        let known_hosts =
            known_hosts.filter(|known| !known.is_empty()).ok_or(InvalidTarget::HostKey)?;
        Ok(Self { user: user.to_owned(), host: host.to_owned(), port, private_key, known_hosts })
    }

    /// Builds the value of restic's `sftp.command` option. The host's ssh configuration, keys and agents are ignored.
    ///
    /// `private_key` and `known_hosts` are file descriptors that are open in restic. ssh closes inherited descriptors,
    /// so it reopens them through restic's `/proc` entry.
    ///
    /// ssh also writes its errors directly to restic's stderr, because restic may exit before it has forwarded them.
    pub fn ssh_command(&self, private_key: i32, known_hosts: i32) -> String {
        let Self { user, host, port, .. } = self;
        format!(
            "/bin/sh -c 'exec ssh -F none -i /proc/$PPID/fd/{private_key} -o IdentitiesOnly=yes -o BatchMode=yes \
             -o UserKnownHostsFile=/proc/$PPID/fd/{known_hosts} -o GlobalKnownHostsFile=/dev/null \
             -o HostKeyAlias={HOST_ALIAS} -o StrictHostKeyChecking=yes -o CheckHostIP=no -o UpdateHostKeys=no \
             -o ConnectTimeout=15 -o ServerAliveInterval=15 -o ServerAliveCountMax=8 \
             -o LogLevel=ERROR -p {port} -l {user} -s -- {host} sftp 2>>/proc/$PPID/fd/2'"
        )
    }
}

/// Parses the user, host and port of an SFTP address. Shell metacharacters in the user or host are rejected.
fn parse_sftp_server(location: &str) -> Option<(&str, &str, u16)> {
    let (server, path) = match location.strip_prefix("//") {
        Some(url) => url.split_once('/')?,
        None => location.split_once(':')?,
    };
    let (user, host) = server.rsplit_once('@')?;
    let (host, port) = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (host, 22),
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_shell_safe = |word: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@:".contains(c);
        !word.is_empty() && !word.starts_with('-') && word.chars().all(is_allowed)
    };
    (is_shell_safe(user) && is_shell_safe(host) && !path.is_empty()).then_some((user, host, port))
}

/// Converts a line of `known_hosts` or of a public key file into a `known_hosts` entry for the host alias.
fn known_hosts_entry(line: &str) -> Option<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let key = words.windows(2).find(|pair| pair[1].starts_with("AAAA"))?;
    Some(format!("{HOST_ALIAS} {} {}\n", key[0], key[1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_path_is_rejected_even_behind_symlink() {
        let check = |address: &str| RepositoryTarget::new(address, b"").unwrap().check_persistent();
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/dev/shm", &link).unwrap();
        for address in ["/dev/shm/missing/b".to_owned(), format!("{}/b", link.display())] {
            assert!(check(&address).unwrap_err().to_string().contains("is in memory"), "{address}");
        }
        assert_eq!(check("/usr/missing/b").unwrap(), Some("/usr".into()));
    }

    const BUCKET: &str = "s3:https://s3.example.com/backups";

    fn parse_error(address: &str, credentials: &str) -> InvalidTarget {
        RepositoryTarget::new(address, credentials.as_bytes()).unwrap_err()
    }

    #[test]
    fn credentials_accept_shell_syntax() {
        let text = "# ours\r\nexport AWS_ACCESS_KEY_ID='id'\r\n\nAWS_SECRET_ACCESS_KEY = \"a=b\"\n";
        let StorageBackend::S3(variables) =
            RepositoryTarget::new(BUCKET, text.as_bytes()).unwrap().backend
        else {
            panic!("not S3");
        };
        assert_eq!(variables, [(ACCESS_KEY, "id".into()), (SECRET_KEY, "a=b".into())].into());
    }

    #[test]
    fn invalid_credentials_are_rejected_without_leaking_values() {
        for key in ["RESTIC_PASSWORD_COMMAND", "LD_PRELOAD", "PATH", "AWS_PROFILE"] {
            assert_eq!(
                parse_error("/backups", &format!("{key}=x")),
                InvalidTarget::UnknownVariable(key.into())
            );
        }
        assert_eq!(parse_error(BUCKET, ""), InvalidTarget::MissingS3Keys);
        assert_eq!(
            parse_error(BUCKET, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY="),
            InvalidTarget::MissingS3Keys
        );
        assert_eq!(parse_error(BUCKET, "\nc2VjcmV0IGtleQ=="), InvalidTarget::MalformedLine(2));
        let sftp = "sftp:me@example.com:/backups";
        assert_eq!(
            parse_error(sftp, "SSH_PRIVATE_KEY=-----BEGIN\nmore"),
            InvalidTarget::PrivateKey
        );
        let key = format!("SSH_PRIVATE_KEY={}", STANDARD.encode("-----BEGIN …"));
        assert_eq!(parse_error(sftp, &key), InvalidTarget::HostKey);
        assert_eq!(
            parse_error(sftp, &format!("{key}\nSSH_HOST_KEY=SHA256:abc")),
            InvalidTarget::HostKey
        );
    }

    #[test]
    fn only_s3_sftp_and_absolute_paths_are_accepted() {
        assert_eq!(parse_sftp_server("me@example.com:backups"), Some(("me", "example.com", 22)));
        assert_eq!(
            parse_sftp_server("//me@example.com:23//backups"),
            Some(("me", "example.com", 23))
        );
        assert_eq!(parse_sftp_server("//me@[::1]:23/backups"), Some(("me", "::1", 23)));
        assert_eq!(parse_sftp_server("//me@[::1]/backups"), Some(("me", "::1", 22)));
        for invalid in [
            "",
            "backups",
            "rclone:remote:x",
            "s3:https://s3.example.com",
            "s3:https://me:secret@s3.example.com/backups",
            "sftp:example.com:/backups",
            "sftp:me@-oOption:/backups",
            "sftp:m'e@example.com:/backups",
            "/back\nups",
        ] {
            assert_eq!(parse_error(invalid, ""), InvalidTarget::Address, "{invalid}");
        }
    }
}
