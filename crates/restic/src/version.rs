//! Checks that the installed restic is recent enough.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::error::ResticError;

/// Minimum major and minor version of restic. This release introduced repository format 2, which older versions cannot
/// open.
pub const MIN_VERSION: (u32, u32) = (0, 14);
const VERSION_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `restic version`, and fails if the binary is missing, broken or too old. Returns the version, or `None` if the
/// output has an unknown format; such a binary is accepted.
pub async fn check_version(program: &Path) -> Result<Option<String>, ResticError> {
    let mut command = Command::new(program);
    command.arg("version").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(VERSION_CHECK_TIMEOUT, command.output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => {
            ResticError::NotInstalled { program: "restic", package: "restic" }
        }
        _ => ResticError::Io { action: "running `restic version`", source },
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let message = format!("`restic version` ended with {} {}", output.status, stderr.trim());
        return Err(ResticError::Failed { message: message.trim_end().to_owned() });
    }
    match parse(&String::from_utf8_lossy(&output.stdout)) {
        Some((version, major_minor)) if major_minor < MIN_VERSION => {
            Err(ResticError::TooOld { version })
        }
        parsed => Ok(parsed.map(|(version, _)| version)),
    }
}

/// Parses a line such as `restic 0.14.0 compiled with go1.19.8 on linux/amd64` into the version's text and its major
/// and minor numbers.
fn parse(output: &str) -> Option<(String, (u32, u32))> {
    let version = output.strip_prefix("restic ")?.split_whitespace().next()?;
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((version.to_owned(), (numbers.next()??, numbers.next()??)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failing_binary_is_rejected() {
        let result = check_version(Path::new("false")).await;
        assert!(matches!(result, Err(ResticError::Failed { .. })), "{result:?}");
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let is_recent = |output| parse(output).map(|(_, major_minor)| major_minor >= MIN_VERSION);
        assert_eq!(is_recent("restic 0.9.6 compiled with go1.12.12 on linux/amd64\n"), Some(false));
        assert_eq!(is_recent("restic 0.14.0 compiled with go1.19.8 on linux/amd64\n"), Some(true));
        assert_eq!(is_recent("restic 0.18.0-dev (compiled manually) compiled with"), Some(true));
        assert_eq!(is_recent("restic 1.0.0"), Some(true));
        assert_eq!(is_recent("restic unknown"), None);
    }
}
