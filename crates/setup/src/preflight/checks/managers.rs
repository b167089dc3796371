//! Preflight checks that this host reaches the managers soon enough, and that its clock agrees with theirs.

use std::time::Duration;

use cluster_input::duration;

use super::{CheckVerdict, ok, problem_verdict};
use crate::preflight::Severity;
use crate::preflight::facts::{ClockReading, HostFacts};

/// Maximum recommended round-trip time between managers.
const MAX_MANAGER_RTT: Duration = Duration::from_millis(150);
/// Maximum clock skew that managers accept.
const MAX_SKEW_MS: u64 = 30 * 60 * 1000;
const WARN_SKEW_MS: u64 = 2_000;

pub(super) fn reachability(facts: &HostFacts) -> Option<CheckVerdict> {
    let total = facts.managers.len();
    if total == 0 {
        return None;
    }
    let unreachable: Vec<String> = facts
        .managers
        .iter()
        .filter_map(|manager| {
            let error = manager.rtt.as_ref().err()?;
            Some(format!("{}: {error}", manager.address))
        })
        .collect();
    if unreachable.is_empty() {
        return ok(format!("{total} of {total} reached"));
    }
    let observed =
        format!("{} of {total} not reached: {}", unreachable.len(), unreachable.join("; "));
    let fix = "check the address (`clusterctl manager ls` shows it), that the manager runs, and that no \
               firewall on the way drops TCP to its port";
    problem_verdict(
        if unreachable.len() == total { Severity::Fail } else { Severity::Warn },
        observed,
        fix,
    )
}

/// Checks the round-trip time to the nearest manager. The smallest time is used, because a retransmission or a busy
/// host can inflate any single measurement.
pub(super) fn latency(facts: &HostFacts) -> Option<CheckVerdict> {
    let reachable = facts.managers.iter();
    let reachable =
        reachable.filter_map(|manager| Some((manager.rtt.as_ref().ok()?, &manager.address)));
    let (rtt, address) = reachable.min()?;
    let observed = format!("{:.1} ms to {address} and back", rtt.as_secs_f64() * 1000.0);
    if *rtt <= MAX_MANAGER_RTT {
        return ok(observed);
    }
    let fix = format!(
        "keep managers within {} ms of each other, as on one continent; workers may be farther away",
        MAX_MANAGER_RTT.as_millis()
    );
    problem_verdict(Severity::Warn, observed, fix)
}

pub(super) fn clock_skew(facts: &HostFacts) -> Option<CheckVerdict> {
    let fix = "set this machine's clock, or the manager's: `timedatectl set-ntp true`, or \
               `apt install chrony`";
    let mut worst: Option<(u64, String)> = None;
    let mut read_error = None;
    for clock in &facts.clocks {
        match &clock.reading {
            ClockReading::InvalidCertificateDates(problem) => {
                return problem_verdict(Severity::Fail, problem, fix);
            }
            ClockReading::Unknown(problem) => {
                read_error = Some(format!("{}: {problem}", clock.address))
            }
            ClockReading::Skew { ms, margin_ms } => {
                let min_skew = ms.unsigned_abs().saturating_sub(*margin_ms);
                let direction = if *ms > 0 { "behind" } else { "ahead of" };
                let observed = match min_skew {
                    0 => format!("no difference seen to {}", clock.address),
                    _ => format!(
                        "{} {direction} {}",
                        duration::format_exact(ms.unsigned_abs() / 100 * 100),
                        clock.address
                    ),
                };
                if worst.as_ref().is_none_or(|(worst_skew, _)| min_skew > *worst_skew) {
                    worst = Some((min_skew, observed));
                }
            }
        }
    }
    match (worst, read_error) {
        (Some((min_skew, observed)), _) => match min_skew {
            MAX_SKEW_MS.. => problem_verdict(Severity::Fail, observed, fix),
            WARN_SKEW_MS.. => problem_verdict(Severity::Warn, observed, fix),
            _ => ok(observed),
        },
        // An unusable manager is reported by the `managers` check and by the join itself.
        (None, Some(problem)) => ok(format!("not compared: {problem}")),
        (None, None) => None,
    }
}

pub(super) fn clock_sync(facts: &HostFacts) -> Option<CheckVerdict> {
    if facts.clock_synced? {
        ok("kept by NTP")
    } else {
        problem_verdict(
            Severity::Warn,
            "not kept by NTP",
            "`timedatectl set-ntp true`; without systemd-timesyncd, `apt install chrony`",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::DaemonRole;
    use crate::preflight::checks::fixtures::check_with;
    use crate::preflight::facts::{ManagerClock, ManagerProbe};

    #[test]
    fn managers_check_fails_only_if_all_are_unreachable() {
        let down =
            |address: &str| ManagerProbe { address: address.into(), rtt: Err("gone".into()) };
        let one_down =
            check_with(DaemonRole::Worker, "managers", |f| f.managers.push(down("10.0.0.2:7100")));
        assert_eq!(one_down.level, Severity::Warn);
        assert!(one_down.observed.contains("10.0.0.2:7100: gone"));
        let all_down = check_with(DaemonRole::Worker, "managers", |f| {
            f.managers = vec![down("10.0.0.2:7100")]
        });
        assert_eq!(all_down.level, Severity::Fail);
    }

    #[test]
    fn high_manager_latency_is_a_warning() {
        let check = |ms: &[u64]| {
            let manager = |ms| ManagerProbe {
                address: format!("m{ms}:1"),
                rtt: Ok(Duration::from_millis(ms)),
            };
            let managers = ms.iter().copied().map(manager).collect();
            check_with(DaemonRole::Manager, "distance", |f| f.managers = managers)
        };
        assert_eq!(check(&[150, 190]).level, Severity::Ok);
        let far = check(&[190, 162]);
        assert_eq!(
            (far.level, far.observed.as_str()),
            (Severity::Warn, "162.0 ms to m162:1 and back")
        );
        assert!(far.fix.contains("150 ms"), "{}", far.fix);
    }

    #[test]
    fn clock_skew_severity_depends_on_its_size() {
        let check = |reading| {
            let clock = ManagerClock { address: "m:1".into(), reading };
            check_with(DaemonRole::Worker, "clock-skew", |f| f.clocks = vec![clock])
        };
        let skew = |ms| ClockReading::Skew { ms, margin_ms: 1000 };
        let hour = check(skew(3_600_000));
        assert_eq!((hour.level, hour.observed.as_str()), (Severity::Fail, "1h behind m:1"));
        assert_eq!(check(skew(-3_600_000)).observed, "1h ahead of m:1");
        assert_eq!(check(skew(-20_000)).level, Severity::Warn);
        assert_eq!(check(skew(900)).level, Severity::Ok);
        assert_eq!(
            check(ClockReading::InvalidCertificateDates("not valid yet".into())).level,
            Severity::Fail
        );
        assert_eq!(check(ClockReading::Unknown("no answer".into())).level, Severity::Ok);
    }

    #[test]
    fn unsynchronized_clock_is_a_warning() {
        let finding =
            check_with(DaemonRole::Worker, "clock-sync", |f| f.clock_synced = Some(false));
        assert_eq!(finding.level, Severity::Warn);
        let mut facts = crate::preflight::checks::fixtures::healthy_host(DaemonRole::Worker);
        facts.clock_synced = None;
        assert!(super::super::evaluate(&facts).iter().all(|finding| finding.name != "clock-sync"));
    }
}
