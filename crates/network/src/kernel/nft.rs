//! Runs `nft` and other firewall tools, which are this process's only means of writing rules.
//!
//! The names of our chains, sets and maps begin with `cl_`, so that they never collide with a keyword. nft rejects a
//! keyword as a name, and new releases add keywords: 1.1.6 added `tunnel`.
//!
//! `nft` is looked up in `PATH`. To test another release, put its directory first in the `PATH` of this crate's tests.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// A failure of `nft` or another firewall tool.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    #[error("cannot run {program}")]
    Exec {
        program: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("{program} refused the rules: {reason}")]
    Rejected { program: &'static str, reason: String },
}

/// Loads rules atomically, in one transaction.
pub async fn load(script: &str) -> Result<(), NftError> {
    run_nft(&["-f", "-"], script).await.map(drop)
}

/// Like [`load`], for a thread in another namespace. This function creates its own runtime, because such a thread can
/// outlive the caller's runtime, and a timer panics once its runtime has shut down.
pub fn load_blocking(script: &str) -> Result<(), NftError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|source| NftError::Exec { program: "nft", source })?.block_on(load(script))
}

/// Deletes a table of the `ip` family. Succeeds if the table does not exist.
pub async fn delete_table(table: &str) -> Result<(), NftError> {
    load(&format!("table ip {table}\ndelete table ip {table}\n")).await
}

/// Returns nft's listing of a table, for comparisons, or `None` if the table does not exist.
pub async fn list_table(table: &str) -> Option<String> {
    run_nft(&["list", "table", "ip", table], "").await.ok()
}

/// Returns the version number from `nft --version`.
pub async fn version() -> Result<String, NftError> {
    let output = run_nft(&["--version"], "").await?;
    let number = output.split_whitespace().nth(1).unwrap_or_default();
    Ok(number.trim_start_matches('v').to_owned())
}

/// Runs `nft` and returns its standard output.
pub async fn run_nft(arguments: &[&str], input: &str) -> Result<String, NftError> {
    run("nft", arguments, input).await
}

/// Runs a firewall tool and returns its standard output. On failure, the error holds the first line of stderr.
pub async fn run(
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> Result<String, NftError> {
    let exec_error = |source| NftError::Exec { program, source };
    // Daemons are often started with a PATH that lacks the sbin directories.
    let path = std::env::var("PATH").unwrap_or_default();
    let mut child = Command::new(program)
        .args(arguments)
        // The child must inherit neither secrets nor the service manager's variables.
        .env_clear()
        .env("PATH", format!("{path}:/usr/sbin:/sbin"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(exec_error)?;
    let communicate = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        let mut stdout_bytes = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut stdout_bytes).await?;
        }
        if stdout_bytes.len() as u64 == MAX_OUTPUT_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok((stdout_bytes, child.wait_with_output().await?))
    };
    let (stdout_bytes, output) = tokio::time::timeout(RUN_TIMEOUT, communicate)
        .await
        .map_err(|_| exec_error(io::ErrorKind::TimedOut.into()))?
        .map_err(exec_error)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&stdout_bytes).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let first_line = stderr.lines().next().unwrap_or("no reason given");
    Err(NftError::Rejected { program, reason: first_line.to_owned() })
}

/// Timeout for one run of a tool. The first run after a boot loads kernel modules, which can take over 10 s on a busy
/// host.
const RUN_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum size of a tool's output. If another program's ruleset is larger, listing it fails and it is not analysed.
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_load_survives_caller_runtime_shutdown() {
        let stopped_runtime = tokio::runtime::Runtime::new().unwrap().handle().clone();
        let _entered = stopped_runtime.enter();
        assert!(matches!(load_blocking("no rules"), Err(NftError::Rejected { .. })));
    }
}
