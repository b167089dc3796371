//! Running `nft`, and programs like it, as this process has no other way to write rules.
//!
//! The names of our chains, sets and maps begin with `cl_`. A keyword of nft cannot be a name, and its releases add
//! keywords, as 1.1.6 added `tunnel`.
//!
//! `nft` is looked up in `PATH`. To test another release, put its directory first in the `PATH` of this crate's tests.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// What went wrong with `nft` and its like.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot run {program}")]
    Run {
        program: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("{program} refused the rules: {reason}")]
    Refused { program: &'static str, reason: String },
}

/// Loads rules as one transaction: all of them or none.
pub async fn load(text: &str) -> Result<(), Error> {
    ask(&["-f", "-"], text).await.map(drop)
}

/// Like [`load`], for a thread in another namespace. Such a thread can outlive the caller's runtime, whose timers then
/// panic, so this uses a runtime of its own.
pub fn load_blocking(text: &str) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|source| Error::Run { program: "nft", source })?.block_on(load(text))
}

/// Removes our table; one that is gone already is fine.
pub async fn unload(table: &str) -> Result<(), Error> {
    load(&format!("table ip {table}\ndelete table ip {table}\n")).await
}

/// Our table as nft tells it, for comparisons; `None` when it is not there.
pub async fn listing(table: &str) -> Option<String> {
    ask(&["list", "table", "ip", table], "").await.ok()
}

/// What `nft --version` states, the number alone.
pub async fn version() -> Result<String, Error> {
    let text = ask(&["--version"], "").await?;
    let number = text.split_whitespace().nth(1).unwrap_or_default();
    Ok(number.trim_start_matches('v').to_owned())
}

/// What `nft` answers.
pub async fn ask(arguments: &[&str], input: &str) -> Result<String, Error> {
    run("nft", arguments, input).await
}

/// Runs a program of the packet filter; an error has the first line of its complaint.
pub async fn run(program: &'static str, arguments: &[&str], input: &str) -> Result<String, Error> {
    let failed = |source| Error::Run { program, source };
    // Daemons are often started with a PATH that lacks the sbin directories.
    let path = std::env::var("PATH").unwrap_or_default();
    let mut child = Command::new(program)
        .args(arguments)
        // Nothing else of the environment is its business: neither secrets nor the service manager.
        .env_clear()
        .env("PATH", format!("{path}:/usr/sbin:/sbin"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(failed)?;
    let ended = async {
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        let mut told = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(OUTPUT_MAX).read_to_end(&mut told).await?;
        }
        if told.len() as u64 == OUTPUT_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        Ok((told, child.wait_with_output().await?))
    };
    let (told, output) = tokio::time::timeout(RUN_TIMEOUT, ended)
        .await
        .map_err(|_| failed(io::ErrorKind::TimedOut.into()))?
        .map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&told).into_owned());
    }
    let complaint = String::from_utf8_lossy(&output.stderr);
    let first_line = complaint.lines().next().unwrap_or("no reason given");
    Err(Error::Refused { program, reason: first_line.to_owned() })
}

/// The first call after a boot loads kernel modules, which can take over 10 s on a busy machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(45);
/// Rules of others that are longer are not looked at.
const OUTPUT_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_blocking_load_survives_the_shutdown_of_the_callers_runtime() {
        let stopped = tokio::runtime::Runtime::new().unwrap().handle().clone();
        let _entered = stopped.enter();
        assert!(matches!(load_blocking("no rules"), Err(Error::Refused { .. })));
    }
}
