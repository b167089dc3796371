//! Preflight checks of a host that works, but slowly.

use std::time::Duration;

use cluster_daemon::delays::HIGH_STEAL_PERCENT;

use super::{CheckVerdict, ok, problem_verdict};
use crate::preflight::{HostFacts, Severity};

const MAX_SYNC_TIME: Duration = Duration::from_millis(100);

pub(super) fn disk(facts: &HostFacts) -> Option<CheckVerdict> {
    let (time, dir) = (facts.data_dir.sync_time?, facts.data_dir.nearest_existing.display());
    let observed = format!("{:.1} ms for a write to {dir}", time.as_secs_f64() * 1000.0);
    if time <= MAX_SYNC_TIME {
        return ok(observed);
    }
    let fix = "commands and deploys will be slow; choose a faster disk with --data-dir, or move the programs that keep this one busy";
    problem_verdict(Severity::Warn, observed, fix)
}

pub(super) fn cpu_steal(facts: &HostFacts) -> Option<CheckVerdict> {
    let observed = format!("{} % of the CPU time since the boot", facts.steal_percent);
    if facts.steal_percent <= HIGH_STEAL_PERCENT {
        return ok(observed);
    }
    problem_verdict(
        Severity::Warn,
        observed,
        "ask the provider for another host, or rent dedicated processors",
    )
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::check_with;
    use super::*;
    use crate::preflight::DaemonRole;

    #[test]
    fn slow_disk_and_high_steal_are_warnings() {
        let disk = |ms| {
            check_with(DaemonRole::Manager, "disk-speed", |f| {
                f.data_dir.sync_time = Some(Duration::from_millis(ms))
            })
        };
        assert_eq!([100, 250].map(|ms| disk(ms).level), [Severity::Ok, Severity::Warn]);
        assert_eq!(disk(250).observed, "250.0 ms for a write to /var/lib");
        let steal = |percent| {
            check_with(DaemonRole::Worker, "cpu-steal", |f| f.steal_percent = percent).level
        };
        assert_eq!([10, 31].map(steal), [Severity::Ok, Severity::Warn]);
    }
}
