//! Validation of health probes.

use super::{
    DURATION_MAX_MS, LIST_MAX, TEXT_MAX, ValidationError, check_duration, check_max_duration,
    excerpt, invalid,
};
use crate::spec::{HealthSpec, Probe, ProbeAction};

/// Maximum total size of a probe's command.
const COMMAND_BYTES_MAX: usize = 16 * 1024;
const PATH_BYTES_MAX: usize = TEXT_MAX / 4;
const RETRIES_MAX: u32 = 1_000;

pub(super) fn health(health: &HealthSpec) -> Result<(), ValidationError> {
    let HealthSpec { ignore_image: _, startup, liveness, readiness } = health;
    for (kind, spec) in [("startup", startup), ("liveness", liveness), ("readiness", readiness)] {
        if let Some(spec) = spec {
            check_probe(&format!("health.{kind}"), spec)?;
        }
    }
    Ok(())
}

fn check_probe(field: &str, probe: &Probe) -> Result<(), ValidationError> {
    let Probe { check, interval_ms, timeout_ms, retries, start_period_ms, start_interval_ms } =
        probe;
    match check {
        ProbeAction::Exec(command) => check_command(field, command)?,
        ProbeAction::Http { port, path } => {
            check_port(field, *port)?;
            check_http_path(field, path)?;
        }
        ProbeAction::Tcp { port } => check_port(field, *port)?,
    }
    let max = DURATION_MAX_MS;
    check_duration(&format!("{field}.interval"), *interval_ms, 1, max, "10s")?;
    check_duration(&format!("{field}.timeout"), *timeout_ms, 1, max, "5s")?;
    check_duration(&format!("{field}.start_interval"), *start_interval_ms, 1, max, "1s")?;
    check_max_duration(&format!("{field}.start_period"), *start_period_ms, max)?;
    if !(1..=RETRIES_MAX).contains(retries) {
        let problem = format!("{retries} is not 1 to {RETRIES_MAX}; write for example 3");
        return invalid(format!("{field}.retries"), problem);
    }
    Ok(())
}

fn check_command(field: &str, command: &[String]) -> Result<(), ValidationError> {
    let field = || format!("{field}.exec");
    if command.first().is_none_or(String::is_empty) {
        return invalid(field(), "names no program; write for example wget -q -O - localhost:80");
    }
    let bytes: usize = command.iter().map(|word| word.len() + 1).sum();
    if command.len() > LIST_MAX || bytes > COMMAND_BYTES_MAX {
        let problem =
            format!("is {bytes} bytes long, more than {COMMAND_BYTES_MAX}; call a script instead");
        return invalid(field(), problem);
    }
    if command.iter().any(|word| word.contains('\0')) {
        return invalid(field(), "contains a NUL byte");
    }
    Ok(())
}

fn check_port(field: &str, port: u16) -> Result<(), ValidationError> {
    if port == 0 {
        return invalid(format!("{field}.port"), "is 0; use a port of 1-65535 of the container");
    }
    Ok(())
}

fn check_http_path(field: &str, path: &str) -> Result<(), ValidationError> {
    let field = format!("{field}.path");
    if !path.starts_with('/') {
        let problem =
            format!("`{}` does not begin with /; write for example /healthz", excerpt(path));
        return invalid(field, problem);
    }
    if path.len() > PATH_BYTES_MAX {
        let problem = format!("is {} bytes long, more than {PATH_BYTES_MAX}", path.len());
        return invalid(field, problem);
    }
    if path.contains(|c: char| c.is_whitespace() || c.is_control()) {
        let problem =
            format!("`{}` contains white space; write for example /healthz", excerpt(path));
        return invalid(field, problem);
    }
    Ok(())
}
