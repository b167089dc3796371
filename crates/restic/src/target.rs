//! Where a repository is, and what opens the way there.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
/// All that restic gets of a secret: other variables would make it run programs or read files.
const S3_VARIABLES: [&str; 4] = [ACCESS_KEY, SECRET_KEY, "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION"];
const PRIVATE_KEY: &str = "SSH_PRIVATE_KEY";
const HOST_KEY: &str = "SSH_HOST_KEY";
const CREDENTIALS_MAX: usize = 64 << 10;
/// What ssh is told to call the server, so that its key counts under any name and port.
const HOST_ALIAS: &str = "backups";

/// An address with credentials that fit it. `Debug` shows the address alone.
#[derive(Clone)]
pub struct Target {
    address: String,
    pub(crate) access: Access,
}

#[derive(Clone)]
pub(crate) enum Access {
    Path,
    S3(BTreeMap<&'static str, String>),
    Sftp(Sftp),
}

#[derive(Clone)]
pub(crate) struct Sftp {
    user: String,
    host: String,
    port: u16,
    pub private_key: Vec<u8>,
    pub known_hosts: String,
}

/// Never holds a value of the credentials.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error(
        "backups go to s3:https://HOST/BUCKET, sftp:USER@HOST:/PATH, sftp://USER@HOST:PORT//PATH or an absolute path"
    )]
    Address,
    #[error("the credentials are no text of at most 64 KiB with lines KEY=VALUE")]
    Text,
    #[error("line {0} of the credentials is not KEY=VALUE")]
    Line(usize),
    #[error("the credentials may not set {0}: they take {known}, {PRIVATE_KEY} and {HOST_KEY}", known = S3_VARIABLES.join(", "))]
    Unknown(String),
    #[error("S3 needs credentials with the lines {ACCESS_KEY}=… and {SECRET_KEY}=…")]
    NoKeys,
    #[error(
        "SFTP needs credentials with a line {PRIVATE_KEY}=…: a key without a passphrase, as `base64 -w0 FILE` prints it"
    )]
    PrivateKey,
    #[error(
        "SFTP needs credentials with a line {HOST_KEY}=…: a line that `ssh-keyscan HOST` prints"
    )]
    HostKey,
}

impl Target {
    /// `credentials`: lines `KEY=VALUE`. Does no I/O.
    pub fn new(address: &str, credentials: &[u8]) -> Result<Self, Invalid> {
        let lines = lines(credentials)?;
        let access = match address.split_once(':') {
            _ if address.contains(char::is_control) => return Err(Invalid::Address),
            _ if address.starts_with('/') => Access::Path,
            Some(("s3", place)) => s3(place, &lines)?,
            Some(("sftp", place)) => Access::Sftp(Sftp::new(place, &lines)?),
            _ => return Err(Invalid::Address),
        };
        Ok(Self { address: address.to_owned(), access })
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// If it is a folder of this machine.
    pub fn path(&self) -> Option<&Path> {
        matches!(self.access, Access::Path).then(|| Path::new(&self.address))
    }

    /// Fails if the target is a local path in memory, where backups would not survive a reboot. Otherwise it returns the
    /// nearest existing directory of a local path, with symbolic links resolved. It blocks while a file server hangs.
    pub fn check_persistent(&self) -> io::Result<Option<PathBuf>> {
        let mut ancestors = self.path().into_iter().flat_map(Path::ancestors);
        let Some(existing) = ancestors.find_map(|path| path.canonicalize().ok()) else {
            return Ok(None);
        };
        // devtmpfs has the same type.
        if statfs(&existing).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC) {
            return Err(io::Error::other(format!(
                "{} is in memory (tmpfs), so a reboot would delete the backups; mount storage there, or choose \
                 another directory with `clusterctl cluster update --backup-to`",
                self.address
            )));
        }
        Ok(Some(existing))
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

type Lines<'a> = [(&'static str, &'a str)];

/// Also as files for shells have them.
fn lines(credentials: &[u8]) -> Result<Vec<(&'static str, &str)>, Invalid> {
    let text = str::from_utf8(credentials).map_err(|_| Invalid::Text)?;
    if text.len() > CREDENTIALS_MAX || text.contains('\0') {
        return Err(Invalid::Text);
    }
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (key, value) = line.split_once('=').ok_or(Invalid::Line(number))?;
        let (key, value) = (key.trim(), value.trim());
        let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = unquoted('"').or_else(|| unquoted('\'')).unwrap_or(value);
        // Anything else before `=` may be a piece of a key.
        let is_name = key.contains('_') && key.chars().all(|c| c.is_ascii_alphabetic() || c == '_');
        match S3_VARIABLES.into_iter().chain([PRIVATE_KEY, HOST_KEY]).find(|known| *known == key) {
            Some(_) if value.is_empty() => {}
            Some(PRIVATE_KEY) if value.starts_with('-') => return Err(Invalid::PrivateKey),
            Some(known) => found.push((known, value)),
            None if is_name || key == "PATH" => return Err(Invalid::Unknown(key.to_owned())),
            None => return Err(Invalid::Line(number)),
        }
    }
    Ok(found)
}

fn s3(place: &str, lines: &Lines<'_>) -> Result<Access, Invalid> {
    let schemes = ["https://", "http://", "//"];
    let place = schemes.iter().find_map(|scheme| place.strip_prefix(scheme)).unwrap_or(place);
    let (host, bucket) = place.split_once('/').ok_or(Invalid::Address)?;
    if host.is_empty() || host.contains('@') || bucket.is_empty() || bucket.starts_with('/') {
        return Err(Invalid::Address);
    }
    let given = lines.iter().filter(|(key, _)| S3_VARIABLES.contains(key));
    let variables: BTreeMap<_, _> = given.map(|(key, value)| (*key, (*value).to_owned())).collect();
    // Without keys restic would ask the machine's cloud for some.
    match variables.contains_key(ACCESS_KEY) && variables.contains_key(SECRET_KEY) {
        true => Ok(Access::S3(variables)),
        false => Err(Invalid::NoKeys),
    }
}

impl Sftp {
    fn new(place: &str, lines: &Lines<'_>) -> Result<Self, Invalid> {
        let (user, host, port) = server(place).ok_or(Invalid::Address)?;
        let values = |name| lines.iter().filter(move |(key, _)| *key == name).map(|line| line.1);
        let private_key = values(PRIVATE_KEY).next_back().and_then(|key| STANDARD.decode(key).ok());
        let private_key = private_key.filter(|key| key.starts_with(b"-----BEGIN "));
        let mut private_key = private_key.ok_or(Invalid::PrivateKey)?;
        // ssh refuses a key whose last line does not end.
        if !private_key.ends_with(b"\n") {
            private_key.push(b'\n');
        }
        let known_hosts: Option<String> = values(HOST_KEY).map(known_host).collect();
        let known_hosts = known_hosts.filter(|known| !known.is_empty()).ok_or(Invalid::HostKey)?;
        Ok(Self { user: user.to_owned(), host: host.to_owned(), port, private_key, known_hosts })
    }

    /// For `sftp.command`, with the numbers of two files that restic has open. ssh closes what it inherits, so it
    /// opens them through its parent. Nothing of this machine's own settings, keys or agents counts. Its errors go past
    /// restic, which may end before it has passed them on.
    pub fn command(&self, private_key: i32, known_hosts: i32) -> String {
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

/// User, host and port, of letters that mean nothing to a shell.
fn server(place: &str) -> Option<(&str, &str, u16)> {
    let (server, path) = match place.strip_prefix("//") {
        Some(url) => url.split_once('/')?,
        None => place.split_once(':')?,
    };
    let (user, host) = server.rsplit_once('@')?;
    let (host, port) = match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (host, 22),
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_plain = |word: &str| {
        let is_letter = |c: char| c.is_ascii_alphanumeric() || "._-@:".contains(c);
        !word.is_empty() && !word.starts_with('-') && word.chars().all(is_letter)
    };
    (is_plain(user) && is_plain(host) && !path.is_empty()).then_some((user, host, port))
}

/// From a line of `known_hosts` or of a public key's file.
fn known_host(line: &str) -> Option<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let key = words.windows(2).find(|pair| pair[1].starts_with("AAAA"))?;
    Some(format!("{HOST_ALIAS} {} {}\n", key[0], key[1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_memory_is_refused_even_behind_a_symbolic_link() {
        let check = |address: &str| Target::new(address, b"").unwrap().check_persistent();
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("/dev/shm", &link).unwrap();
        for address in ["/dev/shm/missing/b".to_owned(), format!("{}/b", link.display())] {
            assert!(check(&address).unwrap_err().to_string().contains("is in memory"), "{address}");
        }
        assert_eq!(check("/usr/missing/b").unwrap(), Some("/usr".into()));
    }

    const BUCKET: &str = "s3:https://s3.example.com/backups";

    fn problem(address: &str, credentials: &str) -> Invalid {
        Target::new(address, credentials.as_bytes()).unwrap_err()
    }

    #[test]
    fn credentials_are_read_as_shells_have_them() {
        let text = "# ours\r\nexport AWS_ACCESS_KEY_ID='id'\r\n\nAWS_SECRET_ACCESS_KEY = \"a=b\"\n";
        let Access::S3(variables) = Target::new(BUCKET, text.as_bytes()).unwrap().access else {
            panic!("not S3");
        };
        assert_eq!(variables, [(ACCESS_KEY, "id".into()), (SECRET_KEY, "a=b".into())].into());
    }

    #[test]
    fn other_variables_and_missing_keys_are_refused_without_showing_values() {
        for key in ["RESTIC_PASSWORD_COMMAND", "LD_PRELOAD", "PATH", "AWS_PROFILE"] {
            assert_eq!(problem("/backups", &format!("{key}=x")), Invalid::Unknown(key.into()));
        }
        assert_eq!(problem(BUCKET, ""), Invalid::NoKeys);
        assert_eq!(problem(BUCKET, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY="), Invalid::NoKeys);
        assert_eq!(problem(BUCKET, "\nc2VjcmV0IGtleQ=="), Invalid::Line(2));
        let sftp = "sftp:me@example.com:/backups";
        assert_eq!(problem(sftp, "SSH_PRIVATE_KEY=-----BEGIN\nmore"), Invalid::PrivateKey);
        let key = format!("SSH_PRIVATE_KEY={}", STANDARD.encode("-----BEGIN …"));
        assert_eq!(problem(sftp, &key), Invalid::HostKey);
        assert_eq!(problem(sftp, &format!("{key}\nSSH_HOST_KEY=SHA256:abc")), Invalid::HostKey);
    }

    #[test]
    fn only_three_kinds_of_addresses_are_taken() {
        assert_eq!(server("me@example.com:backups"), Some(("me", "example.com", 22)));
        assert_eq!(server("//me@example.com:23//backups"), Some(("me", "example.com", 23)));
        assert_eq!(server("//me@[::1]:23/backups"), Some(("me", "::1", 23)));
        assert_eq!(server("//me@[::1]/backups"), Some(("me", "::1", 22)));
        for wrong in [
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
            assert_eq!(problem(wrong, ""), Invalid::Address, "{wrong}");
        }
    }
}
