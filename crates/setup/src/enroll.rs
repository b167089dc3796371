//! Enrolls this host in a cluster: writes the daemon's settings, starts its unit, and rolls back on failure.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use crate::data_dir_lock::lock_holder;
use crate::env_file::{self, EnvSettings};
use crate::systemd::{self, SystemdClient, UnitState};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A unit that is still inactive after this time, and has no queued job, is treated as failed.
const INACTIVE_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Suffix of the variable that sets the daemon's data directory.
const DATA_DIR_SUFFIX: &str = "_DATA_DIR";
/// Suffix of the variables that hold a token, whose value must never be printed.
const TOKEN_SUFFIX: &str = "_TOKEN";
const REDACTED: &str = "(not shown)";

/// Enrollment progress of a daemon, as recorded in its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnrollState {
    /// The daemon has no identity (certificate) yet.
    Unenrolled,
    /// The daemon has an identity, but its full membership is not confirmed yet.
    Joining,
    Member,
}

/// The settings and paths needed to enroll one daemon.
pub struct EnrollPlan<'a> {
    /// Name of the systemd unit, such as `cluster-worker`. The binary and the package have the same name.
    pub unit: &'a str,
    /// The command that the user ran, such as `cluster-worker join`.
    pub command: &'a str,
    /// The environment file that enrollment writes and the unit reads.
    pub env_file: &'a Path,
    /// The user's own environment file in `/etc/default`, whose settings override `env_file`.
    pub defaults_file: &'a Path,
    pub data_dir: &'a Path,
    /// Settings that stay in `env_file` for every start of the daemon.
    pub persistent_settings: EnvSettings,
    /// The subset of `persistent_settings` that the user set explicitly. Enrollment fails if the host is already a
    /// member and uses different values.
    pub explicit_settings: EnvSettings,
    /// Settings that are needed only until the host is a member: the join token and the managers' addresses.
    pub one_time_settings: EnvSettings,
    /// Names of one-time settings that this command does not write, but that must also be removed from `env_file` once
    /// the host is a member.
    pub other_one_time_names: &'a [&'a str],
    /// Reads the current enrollment state from the data directory.
    pub read_state: &'a dyn Fn() -> EnrollState,
    /// Maximum time to wait for the daemon to become ready.
    pub ready_timeout: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub enum EnrollOutcome {
    /// The host was already a member, and nothing was changed.
    AlreadyMember,
    /// The host has become a member.
    Enrolled,
}

#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    #[error(
        "there is no {unit}.service on this machine: install the package {unit} (`apt install \
         ./{unit}_*.deb`), then run this command again"
    )]
    NotInstalled { unit: String },
    #[error(transparent)]
    Systemd(#[from] systemd::SystemdError),
    #[error(transparent)]
    Settings(#[from] env_file::EnvFileError),
    #[error(
        "{} sets {name}={configured}, which wins over {name}={requested} of this command: take that line out, \
         or leave the option out here", path.display()
    )]
    OverriddenByDefaults { path: PathBuf, name: String, configured: String, requested: String },
    #[error(
        "this machine is a member already, with {name}={configured} and not {requested}: leave the option out, or \
         set {name} in {} and `systemctl restart {unit}`", defaults.display()
    )]
    MemberSettingDiffers {
        unit: String,
        defaults: PathBuf,
        name: String,
        configured: String,
        requested: String,
    },
    #[error(
        "process {pid} uses {} and is not {unit}.service: stop it (`kill {pid}`), then run this \
         command again", dir.display()
    )]
    DataDirInUse { dir: PathBuf, pid: u32, unit: String },
    #[error(
        "{unit}.service runs, but {} has no identity: stop it (`systemctl stop {unit}`), then run \
         this command again", dir.display()
    )]
    RunningWithoutIdentity { unit: String, dir: PathBuf },
    #[error(
        "{unit} did not start; nothing is left of this attempt. It said:\n{}\n{}",
        indent_lines(log_lines),
        retry_hint(command)
    )]
    RolledBack { unit: String, command: String, log_lines: Vec<String> },
    #[error(
        "{unit} did not start, and this attempt could not be rolled back: {problem}. It said:\n{}",
        indent_lines(log_lines)
    )]
    RollbackFailed { unit: String, problem: String, log_lines: Vec<String> },
    #[error(
        "this machine has its certificate, but {unit} is not ready after {} s ({state}). It goes on \
         trying by itself: see `journalctl -u {unit} -f`, or run the same command again to wait{}. It \
         said:\n{}", elapsed.as_secs(), remove_token_hint(env_file.as_deref()), indent_lines(log_lines)
    )]
    NotReady {
        unit: String,
        elapsed: Duration,
        state: String,
        /// The environment file, if it still contains the join token.
        env_file: Option<PathBuf>,
        log_lines: Vec<String>,
    },
}

fn indent_lines(log_lines: &[String]) -> String {
    if log_lines.is_empty() {
        return "  (nothing)".to_owned();
    }
    log_lines.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

fn remove_token_hint(file: Option<&Path>) -> String {
    file.map_or_else(String::new, |file| {
        format!(" and take the join token out of {}, where it stays until then", file.display())
    })
}

fn retry_hint(command: &str) -> String {
    format!("Fix the reported problem, then run `{command}` again.")
}

/// Enrolls this host according to `plan`. Progress messages for the user are passed to `report`.
pub fn enroll(
    plan: &EnrollPlan<'_>,
    systemd: &SystemdClient,
    report: &mut dyn FnMut(&str),
) -> Result<EnrollOutcome, EnrollError> {
    let unit_state = systemd.state(&service_name(plan))?;
    if unit_state.load_state == "not-found" {
        return Err(EnrollError::NotInstalled { unit: plan.unit.to_owned() });
    }
    check_defaults_file(plan)?;
    // A daemon that is still starting holds the lock, but may not have written its pid to the lock file yet.
    let is_unit_process = |pid: u32| unit_state.pid != 0 && (pid == unit_state.pid || pid == 0);
    if let Some(pid) = lock_holder(plan.data_dir).filter(|pid| !is_unit_process(*pid)) {
        let dir = plan.data_dir.to_owned();
        return Err(EnrollError::DataDirInUse { dir, pid, unit: plan.unit.to_owned() });
    }
    let initial_state = (plan.read_state)();
    let previous_env = env_file::read(plan.env_file)?;
    if initial_state == EnrollState::Member {
        check_member_settings(plan, previous_env.as_deref())?;
    }
    match (unit_state.is_active(), initial_state) {
        (true, EnrollState::Member) => {
            // An earlier attempt may have been interrupted before it removed the one-time settings or enabled the unit.
            remove_one_time_settings(plan)?;
            systemd.enable(&service_name(plan))?;
            return Ok(EnrollOutcome::AlreadyMember);
        }
        (true, EnrollState::Unenrolled) => {
            let (unit, dir) = (plan.unit.to_owned(), plan.data_dir.to_owned());
            return Err(EnrollError::RunningWithoutIdentity { unit, dir });
        }
        _ => {}
    }
    // Cancel the pending restart, or the earlier failure would be mistaken for a failure of the new start.
    if unit_state.is_restart_pending() {
        systemd.stop(&service_name(plan))?;
    }
    write_settings(plan, initial_state, previous_env.as_deref())?;
    report(&format!("starting {}.service", plan.unit));
    let start_result =
        systemd.enable(&service_name(plan)).and_then(|()| systemd.start(&service_name(plan)));
    let ready = match start_result {
        Ok(()) => wait_until_ready(plan, systemd, report),
        Err(error) => Err(StartFailure {
            elapsed: Duration::ZERO,
            state: "not started".to_owned(),
            log_lines: vec![error.to_string()],
        }),
    };
    let Err(failure) = ready else {
        remove_one_time_settings(plan)?;
        return Ok(EnrollOutcome::Enrolled);
    };
    if (plan.read_state)() != EnrollState::Unenrolled {
        return Err(not_ready_error(plan, failure)?);
    }
    let unit = plan.unit.to_owned();
    let rolled_back =
        systemd.disable_and_stop(&service_name(plan)).map_err(EnrollError::from).and_then(|()| {
            if (plan.read_state)() == EnrollState::Unenrolled {
                return restore_settings(plan, previous_env.as_deref()).map(|()| true);
            }
            // The daemon received its certificate just before it was stopped, so restart it instead of rolling back.
            systemd.enable(&service_name(plan))?;
            systemd.start(&service_name(plan))?;
            Ok(false)
        });
    match rolled_back {
        Ok(true) => {
            let (command, log_lines) = (plan.command.to_owned(), failure.log_lines);
            Err(EnrollError::RolledBack { unit, command, log_lines })
        }
        Ok(false) => Err(not_ready_error(plan, failure)?),
        Err(error) => {
            let problem = cluster_daemon::error_chain(&error);
            Err(EnrollError::RollbackFailed { unit, problem, log_lines: failure.log_lines })
        }
    }
}

/// Builds the error for a daemon that has its certificate but is not ready. The daemon is left running. If the host is
/// already a member, the one-time settings are removed.
fn not_ready_error(
    plan: &EnrollPlan<'_>,
    failure: StartFailure,
) -> Result<EnrollError, EnrollError> {
    if (plan.read_state)() == EnrollState::Member {
        remove_one_time_settings(plan)?;
    }
    let text = env_file::read(plan.env_file)?.unwrap_or_default();
    let has_token = env_file::parse(&text).iter().any(|(name, _)| name.ends_with(TOKEN_SUFFIX));
    let env_file = has_token.then(|| plan.env_file.to_owned());
    let StartFailure { elapsed, state, log_lines } = failure;
    Ok(EnrollError::NotReady { unit: plan.unit.to_owned(), elapsed, state, env_file, log_lines })
}

fn service_name(plan: &EnrollPlan<'_>) -> String {
    format!("{}.service", plan.unit)
}

/// Fails if the user's defaults file would silently override a setting of this command.
fn check_defaults_file(plan: &EnrollPlan<'_>) -> Result<(), EnrollError> {
    let text = env_file::read(plan.defaults_file)?.unwrap_or_default();
    let data_dir = plan.data_dir.to_string_lossy().into_owned();
    for (name, configured) in env_file::parse(&text) {
        let command_setting = plan
            .explicit_settings
            .iter()
            .chain(&plan.one_time_settings)
            .find(|(other, _)| *other == name);
        let requested = match command_setting {
            Some((_, requested)) => requested,
            // The daemon must use the data directory that this command inspects, even if the user passed no option.
            None if name.ends_with(DATA_DIR_SUFFIX) => &data_dir,
            None => continue,
        };
        if *requested != configured {
            let redact = |value: &str| {
                if name.ends_with(TOKEN_SUFFIX) { REDACTED } else { value }.to_owned()
            };
            let (path, configured, requested) =
                (plan.defaults_file.to_owned(), redact(&configured), redact(requested));
            return Err(EnrollError::OverriddenByDefaults { path, name, configured, requested });
        }
    }
    Ok(())
}

/// Fails if an explicit setting differs from the value that the existing member uses. The defaults file takes
/// precedence over the environment file.
fn check_member_settings(
    plan: &EnrollPlan<'_>,
    previous_env: Option<&str>,
) -> Result<(), EnrollError> {
    let defaults = env_file::read(plan.defaults_file)?.unwrap_or_default();
    let defaults = env_file::parse(&defaults);
    for (name, configured) in env_file::parse(previous_env.unwrap_or_default()) {
        if defaults.iter().any(|(other, _)| *other == name) {
            // `check_defaults_file` has already compared this setting.
            continue;
        }
        let requested = plan.explicit_settings.iter().find(|(other, _)| *other == name);
        if let Some((_, requested)) = requested.filter(|(_, requested)| *requested != configured) {
            let (unit, defaults) = (plan.unit.to_owned(), plan.defaults_file.to_owned());
            return Err(EnrollError::MemberSettingDiffers {
                unit,
                defaults,
                name,
                configured,
                requested: requested.clone(),
            });
        }
    }
    Ok(())
}

/// Writes the environment file before the unit starts. An existing member's file is left unchanged.
fn write_settings(
    plan: &EnrollPlan<'_>,
    initial_state: EnrollState,
    previous_env: Option<&str>,
) -> Result<(), EnrollError> {
    let settings = match (initial_state, previous_env) {
        (EnrollState::Member, Some(_)) => return Ok(()),
        (EnrollState::Member, None) => plan.persistent_settings.clone(),
        _ => [plan.persistent_settings.as_slice(), &plan.one_time_settings].concat(),
    };
    Ok(env_file::write(plan.env_file, plan.command, &settings)?)
}

/// Removes the one-time settings from the environment file.
fn remove_one_time_settings(plan: &EnrollPlan<'_>) -> Result<(), EnrollError> {
    let Some(text) = env_file::read(plan.env_file)? else { return Ok(()) };
    if !has_one_time_settings(plan, &text) {
        return Ok(());
    }
    let settings = env_file::parse(&text).into_iter();
    let persistent: EnvSettings = settings.filter(|(name, _)| !is_one_time(plan, name)).collect();
    Ok(env_file::write(plan.env_file, plan.command, &persistent)?)
}

/// Returns whether the setting must be removed once the host is a member.
fn is_one_time(plan: &EnrollPlan<'_>, name: &str) -> bool {
    plan.one_time_settings.iter().any(|(one_time, _)| one_time == name)
        || plan.other_one_time_names.contains(&name)
}

fn has_one_time_settings(plan: &EnrollPlan<'_>, text: &str) -> bool {
    env_file::parse(text).iter().any(|(name, _)| is_one_time(plan, name))
}

/// Restores the environment file to its state before this attempt.
fn restore_settings(plan: &EnrollPlan<'_>, previous_env: Option<&str>) -> Result<(), EnrollError> {
    match previous_env {
        // Restore a file that the user wrote or that holds a member's settings. A generated file with one-time settings
        // was left by an interrupted attempt, and is removed instead.
        Some(text) if !env_file::is_generated(text) || !has_one_time_settings(plan, text) => {
            Ok(env_file::write_raw(plan.env_file, text)?)
        }
        _ => Ok(env_file::remove(plan.env_file)?),
    }
}

/// Diagnostics of a unit that did not become ready.
struct StartFailure {
    elapsed: Duration,
    state: String,
    log_lines: Vec<String>,
}

fn wait_until_ready(
    plan: &EnrollPlan<'_>,
    systemd: &SystemdClient,
    report: &mut dyn FnMut(&str),
) -> Result<(), StartFailure> {
    let started_at = Instant::now();
    let (mut last_status, mut reported_at) = (String::new(), started_at);
    loop {
        let polled_at = Instant::now();
        let state = systemd.state(&service_name(plan));
        let pause = pause_after_poll(polled_at.elapsed());
        let state = match state {
            Ok(state) => state,
            // A transient D-Bus error does not mean that the unit has failed, so retry.
            Err(_) if started_at.elapsed() < plan.ready_timeout => {
                thread::sleep(pause);
                continue;
            }
            Err(_) => UnitState::default(),
        };
        if state.is_active() && (plan.read_state)() == EnrollState::Member {
            return Ok(());
        }
        // A restart by systemd gets a new invocation id. The error is in the previous invocation's log, so do not
        // filter by id in that case.
        let invocation = if state.restarts == 0 { state.invocation_id.as_str() } else { "" };
        if has_start_failed(&state, started_at.elapsed())
            || started_at.elapsed() >= plan.ready_timeout
        {
            let summary = format!("{} ({})", state.active_state, state.sub_state);
            let mut log_lines = systemd.log_tail(&service_name(plan), invocation);
            log_lines.extend(dependency_logs(plan, systemd));
            return Err(StartFailure { elapsed: started_at.elapsed(), state: summary, log_lines });
        }
        if state.status_text != last_status && !state.status_text.is_empty() {
            report(&state.status_text);
            last_status.clone_from(&state.status_text);
            reported_at = Instant::now();
        } else if reported_at.elapsed() >= PROGRESS_INTERVAL {
            report(&format!("waiting for {} ({} s)", plan.unit, started_at.elapsed().as_secs()));
            reported_at = Instant::now();
        }
        thread::sleep(pause);
    }
}

/// Returns a pause that limits polling to about a fifth of the time. On a slow machine, running `systemctl` continuously
/// would take the CPU from the daemon that starts, and from a manager beside it.
fn pause_after_poll(poll_duration: Duration) -> Duration {
    (poll_duration * 4).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Returns the state and last log lines of each required unit that is not active. The daemon's own journal only records
/// that a dependency failed, without naming it.
fn dependency_logs(plan: &EnrollPlan<'_>, systemd: &SystemdClient) -> Vec<String> {
    let inactive = systemd.inactive_dependencies(&service_name(plan)).into_iter();
    let lines = inactive.flat_map(|(unit, state)| {
        let UnitState { active_state, sub_state, .. } = state;
        let heading = format!("It needs {unit}, which is {active_state} ({sub_state}) and said:");
        let mut log = systemd.log_tail(&unit, "");
        if log.is_empty() {
            log.push(format!("(nothing; see `systemctl status {unit}`)"));
        }
        std::iter::once(heading).chain(log)
    });
    lines.collect()
}

fn has_start_failed(state: &UnitState, elapsed: Duration) -> bool {
    // The start job may be queued while systemd waits for the network or for a disk.
    let is_inactive =
        matches!(state.active_state.as_str(), "inactive" | "") && !state.has_queued_job;
    let timed_out = is_inactive && elapsed > INACTIVE_TIMEOUT;
    state.active_state == "failed" || state.is_restart_pending() || state.restarts > 0 || timed_out
}

#[cfg(test)]
mod tests;
