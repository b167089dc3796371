//! Errors of restic, and all code that classifies its stderr output.
//!
//! A specific exit code takes precedence. restic has codes for a missing or locked repository since 0.17.0, and for a
//! wrong password since 0.17.1. Older releases, which distributions still ship, exit with 1 in these cases. No release
//! has a code for a full, forbidden, unreachable or damaged target (the repository's storage), so these failures are
//! recognized by their text.

use std::io;
use std::time::Duration;

use crate::version::MIN_VERSION;

#[derive(Debug, thiserror::Error)]
pub enum ResticError {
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
        "the key does not open the backups at {address}: they are another cluster's, or older than a rotation of the key, \
         and each key needs a target of its own"
    )]
    WrongPassword { address: String },
    #[error("{address} cannot be reached: {message}")]
    Unreachable { address: String, message: String },
    #[error("access to {address} is denied: {message}")]
    Denied { address: String, message: String },
    #[error("there is no room left: {message}")]
    Full { message: String },
    #[error(
        "another restic works on {address}; the lock of one that died ends after 30 minutes: {message}"
    )]
    Locked { address: String, message: String },
    #[error("restic made no progress with {address} for {} s{message}", duration.as_secs())]
    Stalled { address: String, duration: Duration, message: String },
    #[error("the repository is damaged: {message}")]
    Damaged { message: String },
    #[error("restic failed: {message}")]
    Failed { message: String },
    /// The producer or consumer of a stream failed, with this message.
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

const FULL_PATTERNS: [&str; 5] =
    ["no space left", "quota exceeded", "quotaexceeded", "storage full", "minimum free drive"];
const DENIED_PATTERNS: [&str; 8] = [
    "access denied",
    "permission denied",
    "read-only file system",
    "host key verification failed",
    "access key id",
    "signature we calculated",
    "forbidden",
    "token has expired",
];
const UNREACHABLE_PATTERNS: [&str; 9] = [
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
const MISSING_PATTERNS: [&str; 4] =
    ["does not exist", "no such file or directory", "nosuchbucket", "nosuchkey"];
/// These patterns prove that the repository is damaged, regardless of the other output.
const CERTAIN_DAMAGE_PATTERNS: [&str; 2] = ["ciphertext verification failed", "not found in index"];
/// A failing target can also cause these messages, so they indicate damage only if no other cause is found.
const POSSIBLE_DAMAGE_PATTERNS: [&str; 3] =
    ["repository contains errors", "invalid data returned", "not found in repository"];

impl ResticError {
    pub(crate) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }

    /// Classifies a failed run by its exit code, or else by the last lines of its stderr.
    pub(crate) fn from_exit(address: &str, code: Option<i32>, message: String) -> Self {
        match code {
            Some(EXIT_MISSING) => Self::Missing { address: address.to_owned() },
            Some(EXIT_LOCKED) => Self::Locked { address: address.to_owned(), message },
            Some(EXIT_WRONG_PASSWORD) => Self::WrongPassword { address: address.to_owned() },
            _ => Self::from_text(address, message),
        }
    }

    fn from_text(address: &str, message: String) -> Self {
        // The address and file names are removed before matching, because a volume or a file may be called `timeout`,
        // for example.
        let lower = message.replace(address, "").to_lowercase();
        let lower = lower.split("; ").map(strip_file_name).collect::<Vec<_>>().join("; ");
        let address = address.to_owned();
        let matches_any =
            |patterns: &[&str]| patterns.iter().any(|patterns| lower.contains(patterns));
        if lower.split("; ").any(proves_damage) {
            Self::Damaged { message }
        } else if matches_any(&["wrong password"]) {
            Self::WrongPassword { address }
        } else if matches_any(&["already locked"]) {
            Self::Locked { address, message }
        } else if matches_any(&["ssh: not found"]) {
            Self::NotInstalled { program: "ssh", package: "openssh-client" }
        } else if matches_any(&FULL_PATTERNS) {
            Self::Full { message }
        } else if matches_any(&DENIED_PATTERNS) {
            Self::Denied { address, message }
        } else if matches_any(&UNREACHABLE_PATTERNS) {
            Self::Unreachable { address, message }
        } else if matches_any(&["unable to open config file", "stat(<config/>)"])
            && matches_any(&MISSING_PATTERNS)
        {
            Self::Missing { address }
        } else if matches_any(&POSSIBLE_DAMAGE_PATTERNS)
            || matches_any(&["<data/"]) && matches_any(&MISSING_PATTERNS)
        {
            Self::Damaged { message }
        } else {
            Self::Failed { message }
        }
    }

    /// Returns whether restic failed to take a lock. The repository may still be readable without a lock.
    pub(crate) fn is_lock_failure(&self) -> bool {
        match self {
            Self::Locked { .. } => true,
            Self::Full { message: stderr }
            | Self::Denied { message: stderr, .. }
            | Self::Failed { message: stderr } => {
                stderr.contains("<lock/") || stderr.contains("unable to create lock")
            }
            _ => false,
        }
    }
}

/// Returns whether the line reports corrupt data, or a missing pack file that a restore needs.
pub(crate) fn proves_damage(line: &str) -> bool {
    let line = line.to_lowercase();
    let cause = line.rsplit(": ").next().unwrap_or_default();
    let matches_any = |patterns: &[&str]| patterns.iter().any(|patterns| cause.contains(patterns));
    // S3 also reports "does not exist" for an unknown access key.
    let lacks_pack = line.contains("streampack: ")
        && matches_any(&MISSING_PATTERNS)
        && !matches_any(&DENIED_PATTERNS);
    lacks_pack || CERTAIN_DAMAGE_PATTERNS.iter().any(|patterns| line.contains(patterns))
}

/// Removes the name of the user's file from an error line of `restore` or `check`. `restore` does not quote the path,
/// so a name that contains `: ` is removed only up to that point. A name that contains `; ` is also removed only in
/// part, because the caller has split the message there.
fn strip_file_name(line: &str) -> String {
    if let Some(rest) = line.strip_prefix("ignoring error for ") {
        let (path, cause) = rest.split_once(": ").unwrap_or((rest, ""));
        // The cause may repeat the path.
        return cause.replace(&format!("{path}:"), ":");
    }
    let quoted = line.split_once(": file \"").or_else(|| line.split_once(": dir node \""));
    quoted.map_or(line, |(prefix, _)| prefix).to_owned()
}

/// Returns whether restic is retrying after a permanent error: the target is full or denies access. restic would keep
/// retrying for up to 15 minutes.
pub(crate) fn is_futile_retry(line: &str) -> bool {
    let line = line.to_lowercase();
    is_retry(&line)
        && FULL_PATTERNS.iter().chain(&DENIED_PATTERNS).any(|patterns| line.contains(patterns))
}

/// Returns whether restic is retrying its first request to a target, which reads the config file. Newer releases retry
/// even if the bucket does not exist.
pub(crate) fn is_config_retry(line: &str) -> bool {
    is_retry(line) && line.contains("<config/>")
}

fn is_retry(line: &str) -> bool {
    line.contains("returned error, retrying")
}

/// Returns whether the line reports a file that restic could not read or write. A file that vanished during a backup
/// does not count, although restic uses the same exit code for it.
pub(crate) fn is_skipped_file(line: &str) -> bool {
    line.starts_with("ignoring error")
        || line.starts_with("error:") && !line.ends_with("no such file or directory")
}

/// Returns whether the line is useless in an error message, such as the function and file names of a Go stack trace.
pub(crate) fn is_irrelevant_line(line: &str) -> bool {
    !line.contains(' ') || line.contains(".go:") || line.starts_with("Is there a repository")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_takes_precedence_over_the_text() {
        let error = |code| ResticError::from_exit("/backups", code, "dial tcp: timeout".to_owned());
        assert!(matches!(error(Some(10)), ResticError::Missing { .. }));
        assert!(matches!(error(Some(11)), ResticError::Locked { .. }));
        assert!(matches!(error(Some(12)), ResticError::WrongPassword { .. }));
        assert!(matches!(error(Some(1)), ResticError::Unreachable { .. }));
        assert!(matches!(error(None), ResticError::Unreachable { .. }));
    }

    fn classify(lines: &[&str]) -> ResticError {
        ResticError::from_exit("/backups", Some(1), lines.join("; "))
    }

    #[test]
    fn file_names_do_not_hide_damage() {
        for name in ["timeout", "Forbidden.html", "wrong password", "Re: timeout", "a; forbidden"] {
            let restore = classify(&[
                &format!("ignoring error for /data/{name}: ciphertext verification failed"),
                &format!("ignoring error for /data/{name}: UtimesNano: no such file or directory"),
                "There were 2 errors",
            ]);
            assert!(matches!(restore, ResticError::Damaged { .. }), "{restore:?}");
            let check = classify(&[
                &format!("tree 3be70b62: file {name:?} blob 1443bc74 not found in index"),
                &format!("tree 3be70b62: dir node {name:?} has no subtree"),
                "repository contains errors",
            ]);
            assert!(matches!(check, ResticError::Damaged { .. }), "{check:?}");
        }
    }

    #[test]
    fn file_error_is_classified_by_its_cause() {
        let error =
            |cause: &str| classify(&[&format!("ignoring error for /data/forbidden: {cause}")]);
        assert!(matches!(error("invalid data returned"), ResticError::Damaged { .. }));
        assert!(matches!(error("dial tcp: i/o timeout"), ResticError::Unreachable { .. }));
        assert!(matches!(
            error("open /out/data/forbidden: is a directory"),
            ResticError::Failed { .. }
        ));
    }

    #[test]
    fn pack_that_cannot_be_fetched_is_not_damage() {
        let error =
            |cause: &str| classify(&[&format!("ignoring error for /data/a: StreamPack: {cause}")]);
        assert!(matches!(error("dial tcp: i/o timeout"), ResticError::Unreachable { .. }));
        let unknown_key = "The AWS Access Key Id you provided does not exist in our records.";
        assert!(matches!(error(unknown_key), ResticError::Denied { .. }));
    }

    #[test]
    fn check_of_an_unreachable_target_is_not_damage() {
        let error = classify(&[
            "tree 3be70b62: Get \"https://s3.example/bucket\": dial tcp: i/o timeout",
            "repository contains errors",
        ]);
        assert!(matches!(error, ResticError::Unreachable { .. }), "{error:?}");
    }
}
