//! Health checks of the VMs: no panic, no AppArmor denial, no failed unit, and `doctor` passes.

use anyhow::{Result, ensure};

use super::super::provision;
use super::{DrillContext, all_ok};

/// Log patterns by which our daemons, AppArmor and the kernel report a fault.
const FAULT_PATTERNS: [&str; 5] =
    ["panicked", "apparmor=\"DENIED\"", "Kernel panic", "kernel BUG at", "Oops:"];
const MAX_LINES_SHOWN: usize = 3;

/// Checks the logs and units of every VM that is powered on.
pub(super) fn check(drill: &DrillContext<'_>) -> Result<()> {
    on_running_machines(drill, |name| all_ok([check_logs(drill, name), check_units(drill, name)]))
}

/// `doctor` mounts file systems and loads rules, which is too slow to do after every step.
pub(super) fn doctor(drill: &DrillContext<'_>) -> Result<()> {
    on_running_machines(drill, |name| {
        all_ok([provision::doctor(drill.lab, name, ""), check_logs(drill, name)])
    })
}

fn on_running_machines(
    drill: &DrillContext<'_>,
    check: impl Fn(&str) -> Result<()> + Sync,
) -> Result<()> {
    let powered = drill.lab.status().into_iter().filter(|status| status.pid.is_some());
    let names: Vec<_> = powered.map(|status| status.machine.name()).collect();
    all_ok(provision::map_parallel(&names, |name| check(name)))
}

/// Searches the journal of all boots for faults. A power cut loses the last journal entries, but errors are also
/// written to the console, which the host records.
fn check_logs(drill: &DrillContext<'_>, machine: &str) -> Result<()> {
    let journal = drill.shell(machine, "journalctl --merge --no-pager --all --output cat")?;
    ensure!(!journal.is_empty(), "the journal of {machine} is empty");
    // Shims do not log to the journal.
    let recorded = drill.shell(machine, "cat /var/lib/cluster-*/panics.log 2>/dev/null || true")?;
    ensure!(recorded.is_empty(), "the panic record of {machine} is not empty:\n{recorded}");
    for (source, text) in [("journal", journal), ("console", drill.lab.console(machine)?)] {
        let found = fault_lines(&text);
        let excerpt = found[..found.len().min(MAX_LINES_SHOWN)].join("\n");
        ensure!(
            found.is_empty(),
            "the {source} of {machine} has {} faults:\n{excerpt}",
            found.len()
        );
    }
    Ok(())
}

fn fault_lines(log: &str) -> Vec<&str> {
    log.lines().filter(|line| FAULT_PATTERNS.iter().any(|fault| line.contains(fault))).collect()
}

fn check_units(drill: &DrillContext<'_>, machine: &str) -> Result<()> {
    let failed = drill.shell(machine, "systemctl --failed --plain --no-legend")?;
    ensure!(failed.is_empty(), "{machine} has failed units:\n{failed}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_panics_and_denials_count_as_faults() {
        let lines = [
            r#"panicked error="assertion `left == right` failed: invalid getsockopt implementation""#,
            r#"AVC apparmor="DENIED" operation="mount" profile="cluster-container" name="/mnt/""#,
            r#"AVC apparmor="STATUS" operation="profile_load" name="cluster-container""#,
        ];
        assert_eq!(fault_lines(&lines.join("\n")), lines[..2]);
    }
}
