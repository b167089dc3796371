//! `--restart-…`: what happens when a task has ended by itself.

use clap::ValueEnum;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{Attempts, attempts};
use cluster_values::duration::{Delay, Span, delay, span, span_above_zero};

use super::put;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Restart policy")]
pub struct Restart {
    /// When to replace a task that has exited; for a job, any means on-failure (default: any)
    #[arg(long, value_name = "WHEN", ignore_case = true)]
    restart_condition: Option<Condition>,

    /// Delay before each restart, or backoff: none, then 1s, 2s, 4s … (default: backoff)
    #[arg(long, value_name = "DURATION", value_parser = delay, allow_hyphen_values = true)]
    restart_delay: Option<Delay>,

    /// Maximum delay of the backoff; '' resets it (default: 60s)
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = span_above_zero,
        allow_hyphen_values = true
    )]
    restart_max_delay: Option<Span>,

    /// Maximum number of restarts in a slot, or unlimited (default: unlimited)
    #[arg(long, value_name = "N", value_parser = attempts, allow_hyphen_values = true)]
    restart_max_attempts: Option<Attempts>,

    /// Count only restarts within this time (default: all)
    #[arg(long, value_name = "DURATION", value_parser = span, allow_hyphen_values = true)]
    restart_window: Option<Span>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Condition {
    None,
    OnFailure,
    Any,
}

impl Restart {
    pub fn apply(&self, restart: &mut pb::RestartPolicy) {
        use pb::restart_policy::Condition as Wire;
        if let Some(condition) = self.restart_condition {
            restart.set_condition(match condition {
                Condition::None => Wire::None,
                Condition::OnFailure => Wire::OnFailure,
                Condition::Any => Wire::Any,
            });
        }
        match self.restart_delay {
            Some(Delay::BackOff) => restart.delay_ms = None,
            Some(Delay::Fixed(ms)) => restart.delay_ms = Some(ms),
            None => {}
        }
        match self.restart_max_attempts {
            Some(Attempts::Unlimited) => restart.max_attempts = None,
            Some(Attempts::AtMost(count)) => restart.max_attempts = Some(count),
            None => {}
        }
        put(&mut restart.max_delay_ms, self.restart_max_delay.map(|span| span.0));
        put(&mut restart.window_ms, self.restart_window.map(|span| span.0));
    }
}
