//! Health probes, with which a worker checks a task.
//!
//! The readiness and liveness probes run only after the startup probe has succeeded. The readiness probe controls
//! traffic, and the liveness probe can fail the task.

use serde::{Deserialize, Serialize};

/// A task's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthSpec {
    /// Ignores the image's HEALTHCHECK. Otherwise it is used as the liveness probe, unless `liveness` is set.
    pub ignore_image: bool,
    /// Until this probe succeeds once, the task is starting and the other probes do not run. Without a startup probe,
    /// the liveness probe's start period tolerates a slow start, but does not delay the readiness probe.
    pub startup: Option<Probe>,
    /// The task fails if this probe fails `retries` times in a row.
    pub liveness: Option<Probe>,
    /// If this probe fails `retries` times in a row, the task gets no new connections until it succeeds again. If it is
    /// `None`, readiness follows the liveness probe.
    pub readiness: Option<Probe>,
}

/// A health check with its timing and failure threshold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Probe {
    pub check: ProbeAction,
    pub interval_ms: u64,
    /// A check that takes longer fails, and its processes are killed.
    pub timeout_ms: u64,
    /// The number of consecutive failed checks after which the probe fails.
    pub retries: u32,
    /// Failures during this period after the start are ignored, unless the probe has already succeeded.
    pub start_period_ms: u64,
    /// The interval during the start period.
    pub start_interval_ms: u64,
}

impl Probe {
    pub const DEFAULT_START_INTERVAL_MS: u64 = 5_000;

    /// Creates a probe with Docker's defaults: an interval of 30 s (5 s while starting), a timeout of 30 s and 3
    /// retries.
    pub fn new(check: ProbeAction) -> Self {
        Self {
            check,
            interval_ms: 30_000,
            timeout_ms: 30_000,
            retries: 3,
            start_period_ms: 0,
            start_interval_ms: Self::DEFAULT_START_INTERVAL_MS,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeAction {
    /// Runs a command in the container. Exit code 0 means success.
    Exec(Vec<String>),
    /// Sends a GET request to a container port. A status of 200 to 399 means success.
    Http { port: u16, path: String },
    /// Opens a TCP connection to a container port.
    Tcp { port: u16 },
}
