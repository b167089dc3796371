//! Checks that the installed restic is recent enough.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::error::Error;

/// Major and minor version. This one introduced repository format 2, which older ones cannot open.
pub const MIN_VERSION: (u32, u32) = (0, 14);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `restic version`, and fails if the program is missing, broken or too old. Returns the version, unless the output has an
/// unknown form; such a program is accepted.
pub async fn check_version(program: &Path) -> Result<Option<String>, Error> {
    let mut command = Command::new(program);
    command.arg("version").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => Error::NotInstalled { program: "restic", package: "restic" },
        _ => Error::Io { action: "running `restic version`", source },
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let said = format!("`restic version` ended with {} {}", output.status, stderr.trim());
        return Err(Error::Failed { said: said.trim_end().to_owned() });
    }
    match parse(&String::from_utf8_lossy(&output.stdout)) {
        Some((version, number)) if number < MIN_VERSION => Err(Error::TooOld { version }),
        parsed => Ok(parsed.map(|(version, _)| version)),
    }
}

/// Parses a line such as `restic 0.14.0 compiled with go1.19.8 on linux/amd64`.
fn parse(output: &str) -> Option<(String, (u32, u32))> {
    let version = output.strip_prefix("restic ")?.split_whitespace().next()?;
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((version.to_owned(), (numbers.next()??, numbers.next()??)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_that_fails_is_not_usable() {
        let checked = check_version(Path::new("false")).await;
        assert!(matches!(checked, Err(Error::Failed { .. })), "{checked:?}");
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let is_recent = |output| parse(output).map(|(_, number)| number >= MIN_VERSION);
        assert_eq!(is_recent("restic 0.9.6 compiled with go1.12.12 on linux/amd64\n"), Some(false));
        assert_eq!(is_recent("restic 0.14.0 compiled with go1.19.8 on linux/amd64\n"), Some(true));
        assert_eq!(is_recent("restic 0.18.0-dev (compiled manually) compiled with"), Some(true));
        assert_eq!(is_recent("restic 1.0.0"), Some(true));
        assert_eq!(is_recent("restic unknown"), None);
    }
}
