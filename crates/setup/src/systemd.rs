//! Controls systemd through `systemctl` and `journalctl`. Every command has a timeout.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for each command. It exceeds the 90 s that systemd gives a stopping daemon before killing it.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(100);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of log lines to read from the journal.
const MAX_LOG_LINES: &str = "20";
const MAX_OUTPUT_BYTES: u64 = 64 * 1024;
const PROPERTIES: &str =
    "LoadState,ActiveState,SubState,StatusText,MainPID,InvocationID,NRestarts,Job";

#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    #[error(
        "there is no systemd here ({program} cannot be run): start {unit} yourself with the options of \
         `{unit} --help`, or use a machine with systemd"
    )]
    Missing {
        program: String,
        unit: String,
        #[source]
        source: io::Error,
    },
    #[error(
        "this system was not booted with systemd, so no unit can be started: start {unit} yourself with \
         the options of `{unit} --help`"
    )]
    NotBooted { unit: String },
    #[error("`{command}` failed: {stderr}")]
    Failed { command: String, stderr: String },
    #[error("`{command}` did not end within {} s", COMMAND_TIMEOUT.as_secs())]
    TimedOut { command: String },
}

/// A systemd client that runs the configured `systemctl` and `journalctl` binaries.
#[derive(Clone, Debug)]
pub struct SystemdClient {
    systemctl: OsString,
    journalctl: OsString,
}

/// The state of a unit, as reported by `systemctl show`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitState {
    /// `LoadState`, such as `loaded` or `not-found`.
    pub load_state: String,
    /// `ActiveState`, such as `active`, `activating`, `inactive` or `failed`.
    pub active_state: String,
    /// `SubState`, such as `running` or `auto-restart`.
    pub sub_state: String,
    /// `StatusText`, which the daemon sets itself.
    pub status_text: String,
    pub pid: u32,
    /// `InvocationID`, which identifies the current run of the unit.
    pub invocation_id: String,
    pub restarts: u32,
    /// Whether a job for the unit, such as a start, is queued behind units that are ordered before it.
    pub has_queued_job: bool,
}

impl UnitState {
    pub fn is_active(&self) -> bool {
        self.active_state == "active"
    }

    /// Returns whether the unit has failed and is waiting for systemd to restart it.
    pub fn is_restart_pending(&self) -> bool {
        self.sub_state == "auto-restart"
    }
}

impl Default for SystemdClient {
    fn default() -> Self {
        Self::with_binaries("systemctl", "journalctl")
    }
}

impl SystemdClient {
    pub fn with_binaries(systemctl: impl Into<OsString>, journalctl: impl Into<OsString>) -> Self {
        Self { systemctl: systemctl.into(), journalctl: journalctl.into() }
    }

    pub fn state(&self, unit: &str) -> Result<UnitState, SystemdError> {
        let text = self.run_systemctl(unit, &["show", unit, "--property", PROPERTIES])?;
        Ok(parse_unit_state(&text))
    }

    /// Returns the units that `unit` requires and that are not active.
    pub fn inactive_dependencies(&self, unit: &str) -> Vec<(String, UnitState)> {
        let output =
            self.run_systemctl(unit, &["show", unit, "--property", "Requires"]).unwrap_or_default();
        let required = output.lines().filter_map(|line| line.strip_prefix("Requires="));
        let with_state = |name: &str| Some((name.to_owned(), self.state(name).ok()?));
        let states = required.flat_map(str::split_whitespace).filter_map(with_state);
        states.filter(|(_, state)| !state.is_active()).collect()
    }

    pub fn enable(&self, unit: &str) -> Result<(), SystemdError> {
        self.run_systemctl(unit, &["enable", unit]).map(drop)
    }

    /// Queues a start job without waiting for it. Poll [`SystemdClient::state`] for the result.
    pub fn start(&self, unit: &str) -> Result<(), SystemdError> {
        // Reset the start rate limit, or systemd would reject the start after repeated failures.
        let _ = self.run_systemctl(unit, &["reset-failed", unit]);
        self.run_systemctl(unit, &["start", "--no-block", unit]).map(drop)
    }

    /// Stops the unit and cancels a pending automatic restart.
    pub fn stop(&self, unit: &str) -> Result<(), SystemdError> {
        self.run_systemctl(unit, &["stop", unit]).map(drop)
    }

    /// Stops the unit and disables its start at boot.
    pub fn disable_and_stop(&self, unit: &str) -> Result<(), SystemdError> {
        self.run_systemctl(unit, &["disable", "--now", unit])?;
        // This only keeps the unit from being listed as failed, so errors are ignored.
        let _ = self.run_systemctl(unit, &["reset-failed", unit]);
        Ok(())
    }

    /// Returns the last log lines of the given invocation, or of all invocations if `invocation` is empty. Returns no
    /// lines if the journal cannot be read.
    pub fn log_tail(&self, unit: &str, invocation: &str) -> Vec<String> {
        let invocation_filter = format!("_SYSTEMD_INVOCATION_ID={invocation}");
        let mut arguments = vec!["--no-pager", "-o", "cat", "-n", MAX_LOG_LINES, "-u", unit];
        if !invocation.is_empty() {
            arguments.push(&invocation_filter);
        }
        match run_with_timeout(&self.journalctl, &arguments) {
            Ok((_, out, _)) => out.lines().map(str::to_owned).collect(),
            Err(_) => Vec::new(),
        }
    }

    fn run_systemctl(&self, unit: &str, arguments: &[&str]) -> Result<String, SystemdError> {
        let command = || format!("{} {}", self.systemctl.to_string_lossy(), arguments.join(" "));
        let (status, out, err) = match run_with_timeout(&self.systemctl, arguments) {
            Ok(output) => output,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(SystemdError::TimedOut { command: command() });
            }
            Err(source) => {
                let program = self.systemctl.to_string_lossy().into_owned();
                return Err(SystemdError::Missing {
                    program,
                    unit: strip_service_suffix(unit),
                    source,
                });
            }
        };
        if status.success() {
            return Ok(out);
        }
        if err.contains("not been booted with systemd") || err.contains("Failed to connect to bus")
        {
            return Err(SystemdError::NotBooted { unit: strip_service_suffix(unit) });
        }
        Err(SystemdError::Failed { command: command(), stderr: err.trim().replace('\n', "; ") })
    }
}

fn strip_service_suffix(unit: &str) -> String {
    unit.trim_end_matches(".service").to_owned()
}

fn parse_unit_state(text: &str) -> UnitState {
    let value = |name: &str| -> String {
        let lines = text.lines().filter_map(|line| line.split_once('='));
        lines
            .filter(|(key, _)| *key == name)
            .map(|(_, value)| value.to_owned())
            .next()
            .unwrap_or_default()
    };
    UnitState {
        load_state: value("LoadState"),
        active_state: value("ActiveState"),
        sub_state: value("SubState"),
        status_text: value("StatusText"),
        pid: value("MainPID").parse().unwrap_or(0),
        invocation_id: value("InvocationID"),
        restarts: value("NRestarts").parse().unwrap_or(0),
        // `Job` holds the job id, and is 0 or empty if there is no job.
        has_queued_job: value("Job").parse().is_ok_and(|job: u32| job != 0),
    }
}

/// Runs a command and returns its exit status, stdout and stderr. Kills the command after [`COMMAND_TIMEOUT`].
fn run_with_timeout(
    program: &OsStr,
    arguments: &[&str],
) -> io::Result<(ExitStatus, String, String)> {
    let mut child = Command::new(program)
        .args(arguments)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let out = thread::spawn(move || read_output(out));
    let err = thread::spawn(move || read_output(err));
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        thread::sleep(POLL_INTERVAL);
    };
    let join_reader = |reader: thread::JoinHandle<String>| reader.join().unwrap_or_default();
    Ok((status, join_reader(out), join_reader(err)))
}

fn read_output(stream: Option<impl Read>) -> String {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        // After a read error, the partial output is still worth showing.
        let _ = stream.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_state_is_parsed_from_systemctl_show() {
        let state = parse_unit_state(
            "LoadState=loaded\nActiveState=activating\nSubState=start\nStatusText=joining a=b\n\
             MainPID=12\nInvocationID=ab\nNRestarts=3\nJob=812\n",
        );
        assert!(
            state.has_queued_job
                && !parse_unit_state("Job=0\n").has_queued_job
                && !parse_unit_state("Job=\n").has_queued_job
        );
        assert_eq!((state.load_state.as_str(), state.pid, state.restarts), ("loaded", 12, 3));
        assert_eq!(state.status_text, "joining a=b");
        assert!(!state.is_active());
    }

    #[test]
    fn missing_systemd_error_suggests_manual_start() {
        let error = SystemdClient::with_binaries("/nonexistent", "/nonexistent")
            .state("x.service")
            .unwrap_err();
        assert!(error.to_string().contains("`x --help`"), "{error}");
        assert_eq!(
            SystemdClient::with_binaries("/nonexistent", "/nonexistent").log_tail("x", ""),
            [""; 0]
        );
    }
}
