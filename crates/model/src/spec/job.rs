//! Job settings: time limits and cron schedules. A *launch* is one child job that a schedule has started.

use serde::{Deserialize, Serialize};

/// The settings that apply only to jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobPolicy {
    /// A finished job is removed after this time. With `None`, it is kept.
    pub ttl_after_finished_ms: Option<u64>,
    /// A run that takes longer is stopped. `None` means no limit.
    pub max_run_duration_ms: Option<u64>,
    /// If set, the service runs no tasks itself. It launches a child job at each scheduled time.
    pub schedule: Option<JobSchedule>,
}

/// The cron schedule on which jobs are launched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSchedule {
    /// A cron expression with five fields, as in crontab(5).
    pub cron: String,
    /// A name from the time zone database. If it is empty, UTC is used.
    pub time_zone: String,
    pub overlap: OverlapPolicy,
    /// A launch that is overdue by more than this time is skipped. `None` means no deadline.
    pub starting_deadline_ms: Option<u64>,
    /// The number of successful launches that are kept.
    pub keep_succeeded: u32,
    /// The number of failed launches that are kept.
    pub keep_failed: u32,
}

/// The policy for a launch that is due while an earlier launch is still running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverlapPolicy {
    /// Both launches run.
    Allow,
    /// The new launch is skipped.
    #[default]
    Forbid,
    /// The old launch is removed.
    Replace,
}
