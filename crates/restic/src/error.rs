//! restic's failures, and all matching of its error output.
//!
//! The exit code decides where restic has one: for a missing or locked repository from release 0.17.0 on, and for a wrong
//! password from 0.17.1 on. Older releases, which distributions still ship, exit with 1 in these cases. No release has a
//! code for a full, forbidden, unreachable or damaged target, so only the text distinguishes those failures.

use std::io;
use std::time::Duration;

use crate::version::MIN_VERSION;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{program} is not installed: install the package {package}")]
    NotInstalled { program: &'static str, package: &'static str },
    #[error(
        "restic {version} is too old: install {}.{} or later from https://github.com/restic/restic/releases",
        MIN_VERSION.0,
        MIN_VERSION.1
    )]
    TooOld { version: String },
    #[error("there are no backups at {address}")]
    Missing { address: String },
    #[error(
        "the key does not open the backups at {address}: they are another cluster's, and each cluster needs a target \
         of its own"
    )]
    WrongPassword { address: String },
    #[error("{address} cannot be reached: {said}")]
    Unreachable { address: String, said: String },
    #[error("access to {address} is denied: {said}")]
    Denied { address: String, said: String },
    #[error("there is no room left: {said}")]
    Full { said: String },
    #[error(
        "another restic works on {address}; the lock of one that died ends after 30 minutes: {said}"
    )]
    Locked { address: String, said: String },
    #[error("restic made no progress with {address} for {} s{said}", time.as_secs())]
    Stalled { address: String, time: Duration, said: String },
    #[error("the repository is damaged: {said}")]
    Damaged { said: String },
    #[error("restic failed: {said}")]
    Failed { said: String },
    /// The other end of a stream, in its own words.
    #[error("{0}")]
    Stream(String),
    #[error("{action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

const EXIT_MISSING: i32 = 10;
const EXIT_LOCKED: i32 = 11;
const EXIT_WRONG_PASSWORD: i32 = 12;

const FULL: [&str; 5] =
    ["no space left", "quota exceeded", "quotaexceeded", "storage full", "minimum free drive"];
const DENIED: [&str; 8] = [
    "access denied",
    "permission denied",
    "read-only file system",
    "host key verification failed",
    "access key id",
    "signature we calculated",
    "forbidden",
    "token has expired",
];
const UNREACHABLE: [&str; 9] = [
    "dial tcp",
    "connection refused",
    "connection reset",
    "connection lost",
    "timed out",
    "timeout",
    "could not resolve",
    "x509:",
    "unable to start the sftp session",
];
const MISSING: [&str; 4] =
    ["does not exist", "no such file or directory", "nosuchbucket", "nosuchkey"];
/// These prove damage, whatever else the output contains.
const CORRUPT: [&str; 2] = ["ciphertext verification failed", "not found in index"];
/// These may also follow from a target that fails, so they count only if no other cause is found.
const DAMAGED: [&str; 3] =
    ["repository contains errors", "invalid data returned", "not found in repository"];

impl Error {
    pub(crate) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }

    /// Classifies a failed run by its exit code, or else by the end of its error output.
    pub(crate) fn from_exit(address: &str, code: Option<i32>, said: String) -> Self {
        match code {
            Some(EXIT_MISSING) => Self::Missing { address: address.to_owned() },
            Some(EXIT_LOCKED) => Self::Locked { address: address.to_owned(), said },
            Some(EXIT_WRONG_PASSWORD) => Self::WrongPassword { address: address.to_owned() },
            _ => Self::from_text(address, said),
        }
    }

    fn from_text(address: &str, said: String) -> Self {
        // A volume or one of its files may be called `timeout`.
        let lower = said.replace(address, "").to_lowercase();
        let lower = lower.split("; ").map(without_file_name).collect::<Vec<_>>().join("; ");
        let address = address.to_owned();
        let has = |words: &[&str]| words.iter().any(|words| lower.contains(words));
        if lower.split("; ").any(proves_damage) {
            Self::Damaged { said }
        } else if has(&["wrong password"]) {
            Self::WrongPassword { address }
        } else if has(&["already locked"]) {
            Self::Locked { address, said }
        } else if has(&["ssh: not found"]) {
            Self::NotInstalled { program: "ssh", package: "openssh-client" }
        } else if has(&FULL) {
            Self::Full { said }
        } else if has(&DENIED) {
            Self::Denied { address, said }
        } else if has(&UNREACHABLE) {
            Self::Unreachable { address, said }
        } else if has(&["unable to open config file", "stat(<config/>)"]) && has(&MISSING) {
            Self::Missing { address }
        } else if has(&DAMAGED) || has(&["<data/"]) && has(&MISSING) {
            Self::Damaged { said }
        } else {
            Self::Failed { said }
        }
    }

    /// The repository may be readable all the same.
    pub(crate) fn is_of_locking(&self) -> bool {
        match self {
            Self::Locked { .. } => true,
            Self::Full { said } | Self::Denied { said, .. } | Self::Failed { said } => {
                said.contains("<lock/") || said.contains("unable to create lock")
            }
            _ => false,
        }
    }
}

/// Whether the line reports corrupt data, or a pack file that a restore needs and the target does not have.
pub(crate) fn proves_damage(line: &str) -> bool {
    let line = line.to_lowercase();
    let cause = line.rsplit(": ").next().unwrap_or_default();
    let has = |words: &[&str]| words.iter().any(|words| cause.contains(words));
    // S3 also says of an unknown access key that it does not exist.
    let lacks_pack = line.contains("streampack: ") && has(&MISSING) && !has(&DENIED);
    lacks_pack || CORRUPT.iter().any(|words| line.contains(words))
}

/// Removes the name of the user's file from an error line of `restore` or `check`. `restore` does not quote the path,
/// so the part of a name that follows `: ` remains. So does the part that follows `; `, which separates the lines.
fn without_file_name(line: &str) -> String {
    if let Some(rest) = line.strip_prefix("ignoring error for ") {
        let (path, cause) = rest.split_once(": ").unwrap_or((rest, ""));
        // The cause may repeat the path.
        return cause.replace(&format!("{path}:"), ":");
    }
    let quoted = line.split_once(": file \"").or_else(|| line.split_once(": dir node \""));
    quoted.map_or(line, |(tree, _)| tree).to_owned()
}

/// restic would try again for up to a quarter of an hour.
pub(crate) fn is_hopeless(line: &str) -> bool {
    let line = line.to_lowercase();
    is_retry(&line) && FULL.iter().chain(&DENIED).any(|words| line.contains(words))
}

/// Of the first request to a target. Newer releases also try again where the bucket is not there.
pub(crate) fn is_first_retry(line: &str) -> bool {
    is_retry(line) && line.contains("<config/>")
}

fn is_retry(line: &str) -> bool {
    line.contains("returned error, retrying")
}

/// Whether restic could not read or write a file. A file that vanished during a backup does not count, although restic
/// has the same exit code for it.
pub(crate) fn is_skipped_file(line: &str) -> bool {
    line.starts_with("ignoring error")
        || line.starts_with("error:") && !line.ends_with("no such file or directory")
}

/// Whether the line is useless in a message. Go's stack traces consist of names of functions and files.
pub(crate) fn is_noise(line: &str) -> bool {
    !line.contains(' ') || line.contains(".go:") || line.starts_with("Is there a repository")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_takes_precedence_over_the_text() {
        let error = |code| Error::from_exit("/backups", code, "dial tcp: timeout".to_owned());
        assert!(matches!(error(Some(10)), Error::Missing { .. }));
        assert!(matches!(error(Some(11)), Error::Locked { .. }));
        assert!(matches!(error(Some(12)), Error::WrongPassword { .. }));
        assert!(matches!(error(Some(1)), Error::Unreachable { .. }));
        assert!(matches!(error(None), Error::Unreachable { .. }));
    }

    fn classify(lines: &[&str]) -> Error {
        Error::from_exit("/backups", Some(1), lines.join("; "))
    }

    #[test]
    fn file_names_do_not_hide_damage() {
        for name in ["timeout", "Forbidden.html", "wrong password", "Re: timeout", "a; forbidden"] {
            let restore = classify(&[
                &format!("ignoring error for /data/{name}: ciphertext verification failed"),
                &format!("ignoring error for /data/{name}: UtimesNano: no such file or directory"),
                "There were 2 errors",
            ]);
            assert!(matches!(restore, Error::Damaged { .. }), "{restore:?}");
            let check = classify(&[
                &format!("tree 3be70b62: file {name:?} blob 1443bc74 not found in index"),
                &format!("tree 3be70b62: dir node {name:?} has no subtree"),
                "repository contains errors",
            ]);
            assert!(matches!(check, Error::Damaged { .. }), "{check:?}");
        }
    }

    #[test]
    fn cause_of_a_file_error_decides_its_kind() {
        let error =
            |cause: &str| classify(&[&format!("ignoring error for /data/forbidden: {cause}")]);
        assert!(matches!(error("invalid data returned"), Error::Damaged { .. }));
        assert!(matches!(error("dial tcp: i/o timeout"), Error::Unreachable { .. }));
        assert!(matches!(error("open /out/data/forbidden: is a directory"), Error::Failed { .. }));
    }

    #[test]
    fn pack_that_cannot_be_fetched_is_not_damage() {
        let error =
            |cause: &str| classify(&[&format!("ignoring error for /data/a: StreamPack: {cause}")]);
        assert!(matches!(error("dial tcp: i/o timeout"), Error::Unreachable { .. }));
        let unknown_key = "The AWS Access Key Id you provided does not exist in our records.";
        assert!(matches!(error(unknown_key), Error::Denied { .. }));
    }

    #[test]
    fn check_of_an_unreachable_target_is_not_damage() {
        let error = classify(&[
            "tree 3be70b62: Get \"https://s3.example/bucket\": dial tcp: i/o timeout",
            "repository contains errors",
        ]);
        assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    }
}
