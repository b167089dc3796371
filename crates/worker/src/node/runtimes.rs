//! Finds out which container runtimes work on this host, and whether it can give tasks user namespaces.
//!
//! A runtime is tested when the worker starts and when its program changes. A failed test is also repeated with back-off,
//! because a busy host can make it time out. A runtime that disappears or breaks stops no running task.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_model::runtime::{NodeRuntimes, RUNTIMES_FILE, RuntimeProbe, is_sandbox};
use cluster_model::validate;
use cluster_runtime::{EmbeddedRuntime, OciCommand};
use cluster_wire::runtimes::MAX_RUNTIMES;
use tokio::time::Instant;

use super::{Node, atomic_file};

/// The runtimes that are offered without configuration, if they are installed.
const WELL_KNOWN: [&str; 3] = ["crun", "runc", "runsc"];
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// One value of `--oci-runtime`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuntimeSetting {
    name: String,
    /// `None` hides the runtime.
    command: Option<OciCommand>,
}

/// Parses `NAME=PROGRAM [ARGUMENT…]` or `NAME=off`.
pub fn parse_setting(text: &str) -> Result<RuntimeSetting, String> {
    let usage = "write NAME=PROGRAM, optionally followed by arguments, or NAME=off";
    let (name, command_line) = text.trim().split_once('=').ok_or(usage)?;
    validate::runtime_name("the name", name).map_err(|invalid| invalid.problem)?;
    let words: Vec<&str> = command_line.split_whitespace().collect();
    let command = match words.as_slice() {
        [] => return Err(usage.to_owned()),
        ["off"] => None,
        [program, ..] if program.contains('/') && !program.starts_with('/') => {
            return Err(format!("`{program}` is a relative path; write an absolute one"));
        }
        [program, args @ ..] => Some(command(name, program, args)),
    };
    Ok(RuntimeSetting { name: name.to_owned(), command })
}

fn command(name: &str, program: &str, args: &[&str]) -> OciCommand {
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    OciCommand {
        name: name.to_owned(),
        program: program.into(),
        args,
        is_sandbox: is_sandbox(name),
    }
}

/// Returns the well-known runtimes with the settings applied. A later setting replaces an earlier one of the same name.
pub fn configured_runtimes(settings: &[RuntimeSetting]) -> Result<Vec<OciCommand>, String> {
    let mut by_name = BTreeMap::from(WELL_KNOWN.map(|name| (name, Some(command(name, name, &[])))));
    by_name.extend(settings.iter().map(|setting| (setting.name.as_str(), setting.command.clone())));
    let commands: Vec<OciCommand> = by_name.into_values().flatten().collect();
    if commands.len() > MAX_RUNTIMES {
        return Err(format!("--oci-runtime: a node has at most {MAX_RUNTIMES} runtimes"));
    }
    Ok(commands)
}

/// The inode and the change time of a program, or `None` if it is not installed.
type ProgramVersion = Option<(u64, i64, i64)>;

fn program_version(command: &OciCommand) -> ProgramVersion {
    let metadata = command.find_program()?.metadata().ok()?;
    Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
}

/// The latest result of a test, and the schedule for repeating it.
struct ProbeState {
    program: ProgramVersion,
    result: RuntimeProbe,
    backoff: Backoff,
    retry_at: Instant,
}

/// Awaits `probe` if there is no result for this `program`, or if a failed test is due again.
async fn refresh(
    state: &mut Option<ProbeState>,
    subject: &str,
    program: ProgramVersion,
    probe: impl Future<Output = Result<String, String>>,
) -> RuntimeProbe {
    state.take_if(|state| state.program != program);
    if let Some(state) =
        state.as_ref().filter(|state| state.result.works || Instant::now() < state.retry_at)
    {
        return state.result.clone();
    }
    let outcome = probe.await;
    let result =
        RuntimeProbe { works: outcome.is_ok(), detail: outcome.unwrap_or_else(|error| error) };
    // A repeated failure keeps its first error, because errors contain PIDs and each new text would be replicated.
    if state.is_none() || result.works {
        tracing::info!(
            subject,
            works = result.works,
            detail = result.detail,
            "tested a container runtime"
        );
        *state = None;
    }
    let backoff = Backoff::new(POLL_INTERVAL, MAX_RETRY_DELAY);
    let state =
        state.get_or_insert(ProbeState { program, result, backoff, retry_at: Instant::now() });
    state.retry_at = Instant::now() + state.backoff.next_delay();
    state.result.clone()
}

/// Keeps the node's advertised runtimes up to date. Never returns.
pub async fn watch(node: Arc<Node>, runtime: Arc<EmbeddedRuntime>, commands: Vec<OciCommand>) {
    let mut states: Vec<Option<ProbeState>> = commands.iter().map(|_| None).collect();
    let mut userns_state = None;
    loop {
        let probe = async { runtime.probe_user_namespaces().await.map(|()| String::new()) };
        let user_namespaces =
            Some(refresh(&mut userns_state, "user namespaces", None, probe).await);
        let mut found = NodeRuntimes { oci: BTreeMap::new(), user_namespaces };
        for (candidate, state) in commands.iter().zip(&mut states) {
            let (name, program) = (&candidate.name, program_version(candidate));
            // A missing program is an error only if the operator configured it.
            let is_optional =
                WELL_KNOWN.contains(&name.as_str()) && *candidate == command(name, name, &[]);
            if program.is_some() || !is_optional {
                found.oci.insert(
                    name.clone(),
                    refresh(state, name, program, runtime.probe_runtime(candidate)).await,
                );
            }
        }
        if node.advertised.runtimes.borrow().as_ref() != Some(&found) {
            let (path, json) = (
                node.data.root().join(RUNTIMES_FILE),
                serde_json::to_vec(&found).unwrap_or_default(),
            );
            node.advertised.runtimes.send_replace(Some(found));
            let written =
                cluster_daemon::run_blocking(move || atomic_file::replace_unsynced(&path, &json))
                    .await;
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "failed to record the node's runtimes for `clusterctl doctor`");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_add_replace_and_hide_runtimes() {
        let settings = ["runsc-kvm=/opt/runsc --platform=kvm", "crun=off", "runc=/opt/runc"];
        let commands =
            configured_runtimes(&settings.map(|text| parse_setting(text).unwrap())).unwrap();
        let expected = [
            command("runc", "/opt/runc", &[]),
            command("runsc", "runsc", &[]),
            command("runsc-kvm", "/opt/runsc", &["--platform=kvm"]),
        ];
        assert_eq!(commands, expected);
        assert_eq!(
            commands.iter().map(|command| command.is_sandbox).collect::<Vec<_>>(),
            [false, true, true]
        );
        for (text, words) in [
            ("runc", "NAME="),
            ("a=", "NAME="),
            ("a=bin/runc", "absolute"),
            ("builtin=runc", "reserved"),
        ] {
            assert!(parse_setting(text).unwrap_err().contains(words), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn test_is_repeated_after_a_failure_or_a_new_program() {
        let (mut state, program) = (None, Some((1, 0, 0)));
        let mut detail = async |program, outcome: Result<&str, &str>| {
            tokio::time::advance(MAX_RETRY_DELAY).await;
            let outcome = outcome.map(str::to_owned).map_err(str::to_owned);
            refresh(&mut state, "runc", program, async { outcome }).await.detail
        };
        assert_eq!(detail(program, Err("PID 1 failed")).await, "PID 1 failed");
        assert_eq!(detail(program, Err("PID 2 failed")).await, "PID 1 failed");
        assert_eq!(detail(program, Ok("1.0")).await, "1.0");
        assert_eq!(detail(program, Err("not run")).await, "1.0");
        assert_eq!(detail(Some((2, 0, 0)), Err("broken")).await, "broken");
    }
}
