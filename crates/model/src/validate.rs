//! Validation of specs. Every error names the field, the problem and a valid alternative. Most functions are named
//! after the object that they validate.
//!
//! The limits follow Swarm's where it has any (names, 4 MiB of memory, a thousandth of a core). Checks that involve
//! other objects are left to `apply`, and the API checks cron expressions with the planner's parser. `apply` repeats
//! all checks of this module, so they must be cheap and depend only on the spec.

mod admission;
mod container;
mod follow;
mod health;
mod ingress;
mod isolation;
mod job;
mod options;
mod placement;
mod ports;
mod resources;
mod restart;
mod rollout;
mod volume;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use admission::admission;
pub use ingress::{host, ingress_settings, manager_route, pause_message, route, routing};
pub use isolation::{RUNTIME_FIELD, USERNS_FIELD, isolation, runtime_name, shared_network};
pub use options::CAPABILITIES;
pub use placement::CONSTRAINT_BYTES_MAX;
pub use volume::{VOLUME_SIZE_MIN, data_settings, volume};

use crate::network::{self, NetworkSpec};
use crate::spec::{DisconnectPolicy, ServiceSpec, TaskSpec};

/// Maximum number of replicas of one service.
pub const REPLICAS_MAX: u32 = 100_000;
/// Maximum total size of one service's environment variables.
pub const ENVIRONMENT_BYTES_MAX: usize = 256 * 1024;
const LIST_MAX: usize = 256;
/// Maximum number of subnets of one network.
const SUBNETS_MAX: usize = 8;
const SUBNET_PREFIX_MIN: u8 = 12;
/// The smallest subnet holds two address blocks: one for services and one for the tasks of a node.
const SUBNET_PREFIX_MAX: u8 = 27;
const TEXT_MAX: usize = 4096;
/// The upper limit for most durations: 7 days.
const DURATION_MAX_MS: u64 = 7 * DAY_MS;
const DAY_MS: u64 = 24 * 3600 * 1000;
const PRIORITY_MAX: u8 = 100;
/// Minimum time after which a disconnected worker stops its tasks. With less, it would stop them at every brief network
/// interruption.
const STOP_AFTER_MIN_MS: u64 = 1_000;

/// The error for a field with an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidationError {
    /// The path of the field in the spec.
    pub field: String,
    /// A description of the problem, and of a valid alternative.
    pub problem: String,
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "field `{}`: {}", self.field, self.problem)
    }
}

fn invalid<T>(field: impl Into<String>, problem: impl Into<String>) -> Result<T, ValidationError> {
    Err(ValidationError { field: field.into(), problem: problem.into() })
}

/// Escapes and truncates user input, so that it can be included in a single-line error.
fn excerpt(text: &str) -> String {
    let mut short: String = text.chars().take(40).flat_map(char::escape_debug).collect();
    if text.chars().count() > 40 {
        short.push('…');
    }
    short
}

/// Formats a duration in the largest unit that divides it. `apply` stores validation errors in the history of a
/// service, and managers of all releases must store the same text. This function therefore keeps the format of release
/// 0.3.0 instead of using `cluster_input::duration`.
fn format_duration(ms: u64) -> String {
    let units = [("d", DAY_MS), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let largest = units.iter().find(|(_, unit)| ms != 0 && ms.is_multiple_of(*unit));
    largest.map_or_else(|| format!("{ms}ms"), |(name, unit)| format!("{}{name}", ms / unit))
}

fn check_max_duration(field: &str, ms: u64, max: u64) -> Result<(), ValidationError> {
    if ms > max {
        let problem = format!(
            "{} is more than {}; write for example 30s",
            format_duration(ms),
            format_duration(max)
        );
        return invalid(field, problem);
    }
    Ok(())
}

fn check_duration(
    field: &str,
    ms: u64,
    min: u64,
    max: u64,
    example: &str,
) -> Result<(), ValidationError> {
    if !(min..=max).contains(&ms) {
        let (actual, min, max) = (format_duration(ms), format_duration(min), format_duration(max));
        let problem = format!("{actual} is outside {min} to {max}; write for example {example}");
        return invalid(field, problem);
    }
    Ok(())
}

/// Runs all checks of a service spec that involve no other object.
pub fn service(spec: &ServiceSpec) -> Result<(), ValidationError> {
    name("name", &spec.name)?;
    labels("labels", spec.labels.iter())?;
    task(&spec.task)?;
    job::mode(spec)?;
    job::policy(spec)?;
    ports::check_ports(spec)?;
    rollout::policies(spec)?;
    disconnect(spec.disconnect)?;
    if spec.priority > PRIORITY_MAX {
        let problem = format!("{} is not 0 to {PRIORITY_MAX}; the default is 50", spec.priority);
        return invalid("priority", problem);
    }
    rollout::check_count_or_percent("max_unavailable", spec.max_unavailable)
}

fn task(spec: &TaskSpec) -> Result<(), ValidationError> {
    container::container(&spec.container)?;
    options::options(&spec.container.options)?;
    isolation(spec)?;
    resources::resources(spec)?;
    restart::restart(&spec.restart)?;
    placement::placement(&spec.placement)?;
    health::health(&spec.health)?;
    check_max_duration("drain_timeout", spec.drain_timeout_ms, DURATION_MAX_MS)
}

fn disconnect(policy: DisconnectPolicy) -> Result<(), ValidationError> {
    match policy {
        DisconnectPolicy::Replace | DisconnectPolicy::Wait => Ok(()),
        DisconnectPolicy::StopAfter { after_ms } => {
            check_duration("disconnect.after", after_ms, STOP_AFTER_MIN_MS, DURATION_MAX_MS, "30s")
        }
    }
}

/// Runs all checks of a network spec that involve no other object.
pub fn network(spec: &NetworkSpec) -> Result<(), ValidationError> {
    name("name", &spec.name)?;
    if network::is_reserved(&spec.name) {
        let problem = format!("`{}` stands for no network; use another name", spec.name);
        return invalid("name", problem);
    }
    labels("labels", spec.labels.iter())?;
    if spec.subnets.len() > SUBNETS_MAX {
        return invalid("subnet", format!("{} are more than {SUBNETS_MAX}", spec.subnets.len()));
    }
    for (index, subnet) in spec.subnets.iter().enumerate() {
        let base = subnet.base();
        let is_unicast = !(base.is_loopback()
            || base.is_link_local()
            || base.is_multicast()
            || base.is_broadcast()
            || base.is_unspecified());
        if !(SUBNET_PREFIX_MIN..=SUBNET_PREFIX_MAX).contains(&subnet.prefix()) || !is_unicast {
            let problem = format!(
                "{subnet} cannot hold tasks; use /{SUBNET_PREFIX_MIN} to /{SUBNET_PREFIX_MAX} of private \
                 addresses, such as 10.200.0.0/24"
            );
            return invalid("subnet", problem);
        }
        if spec.subnets[..index].iter().any(|other| other.overlaps(*subnet)) {
            return invalid("subnet", format!("{subnet} shares addresses with another one given"));
        }
    }
    Ok(())
}

/// Validates the name of a service or node: 1-63 letters and digits, with `-`, `_` and `.` allowed inside.
pub fn name(field: &str, text: &str) -> Result<(), ValidationError> {
    let rule = "use 1-63 letters, digits and inner `-`, `_` or `.`";
    if text.is_empty() {
        return invalid(field, format!("is empty; {rule}"));
    }
    if text.len() > 63 {
        return invalid(field, format!("is {} characters long; {rule}", text.len()));
    }
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_alphanumeric = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    if !text.chars().all(is_allowed)
        || !is_alphanumeric(text.chars().next())
        || !is_alphanumeric(text.chars().next_back())
    {
        return invalid(field, format!("`{}` is not a name; {rule}", excerpt(text)));
    }
    Ok(())
}

/// Validates the number and size of labels. Keys must not contain white space or control characters.
pub fn labels<'a>(
    field: &str,
    labels: impl ExactSizeIterator<Item = (&'a String, &'a String)>,
) -> Result<(), ValidationError> {
    if labels.len() > LIST_MAX {
        return invalid(field, format!("{} labels are more than {LIST_MAX}", labels.len()));
    }
    for (key, value) in labels {
        if key.is_empty()
            || key.len() > 256
            || key.contains(|c: char| c.is_whitespace() || c.is_control())
        {
            let problem = format!(
                "`{}` is not a label key; use 1-256 characters without spaces",
                excerpt(key)
            );
            return invalid(field, problem);
        }
        check_text(&format!("{field}.{key}"), value)?;
    }
    Ok(())
}

fn check_text(field: &str, value: &str) -> Result<(), ValidationError> {
    if value.len() > TEXT_MAX {
        return invalid(field, format!("is {} bytes long, more than {TEXT_MAX}", value.len()));
    }
    if value.contains('\0') {
        return invalid(field, "contains a NUL byte");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
