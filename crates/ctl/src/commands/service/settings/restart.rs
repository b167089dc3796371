//! The `--restart-…` flags: the restart policy for tasks that exit on their own.

use clap::ValueEnum;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{RestartAttempts, attempts};
use cluster_values::duration::{
    OptionalMillis, RestartDelay, delay, optional_millis, optional_nonzero_millis,
};

use super::set_if_given;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Restart policy")]
pub struct Restart {
    /// When to replace a task that has exited; for a job, any means on-failure (default: any)
    #[arg(long, value_name = "WHEN", ignore_case = true)]
    restart_condition: Option<RestartCondition>,

    /// Delay before each restart, or backoff: none, then 1s, 2s, 4s … (default: backoff)
    #[arg(long, value_name = "DURATION", value_parser = delay, allow_hyphen_values = true)]
    restart_delay: Option<RestartDelay>,

    /// Maximum delay of the backoff; '' resets it (default: 60s)
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = optional_nonzero_millis,
        allow_hyphen_values = true
    )]
    restart_max_delay: Option<OptionalMillis>,

    /// Maximum number of restarts in a slot, or unlimited (default: unlimited)
    #[arg(long, value_name = "N", value_parser = attempts, allow_hyphen_values = true)]
    restart_max_attempts: Option<RestartAttempts>,

    /// Count only restarts within this time (default: all)
    #[arg(long, value_name = "DURATION", value_parser = optional_millis, allow_hyphen_values = true)]
    restart_window: Option<OptionalMillis>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RestartCondition {
    None,
    OnFailure,
    Any,
}

impl Restart {
    pub fn apply(&self, restart: &mut pb::RestartPolicy) {
        use pb::restart_policy::Condition as PbCondition;
        if let Some(condition) = self.restart_condition {
            restart.set_condition(match condition {
                RestartCondition::None => PbCondition::None,
                RestartCondition::OnFailure => PbCondition::OnFailure,
                RestartCondition::Any => PbCondition::Any,
            });
        }
        match self.restart_delay {
            Some(RestartDelay::BackOff) => restart.delay_ms = None,
            Some(RestartDelay::Fixed(ms)) => restart.delay_ms = Some(ms),
            None => {}
        }
        match self.restart_max_attempts {
            Some(RestartAttempts::Unlimited) => restart.max_attempts = None,
            Some(RestartAttempts::AtMost(count)) => restart.max_attempts = Some(count),
            None => {}
        }
        set_if_given(&mut restart.max_delay_ms, self.restart_max_delay.map(|span| span.0));
        set_if_given(&mut restart.window_ms, self.restart_window.map(|span| span.0));
    }
}
