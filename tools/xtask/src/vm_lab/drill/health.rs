//! The checks of the machines: no panic, no AppArmor denial, no failed unit, and `doctor` passes.

use anyhow::{Result, ensure};

use super::super::form;
use super::{Drill, all_ok};

/// What our programs, AppArmor and the kernel log about a fault.
const FAULTS: [&str; 5] =
    ["panicked", "apparmor=\"DENIED\"", "Kernel panic", "kernel BUG at", "Oops:"];
const MAX_LINES_SHOWN: usize = 3;

/// Checks the logs and units of every machine that has power.
pub(super) fn check(drill: &Drill<'_>) -> Result<()> {
    on_powered(drill, |name| all_ok([logs(drill, name), units(drill, name)]))
}

/// `doctor` mounts file systems and loads rules, which is too slow to do after every step.
pub(super) fn doctor(drill: &Drill<'_>) -> Result<()> {
    on_powered(drill, |name| all_ok([form::doctor(drill.lab, name, ""), logs(drill, name)]))
}

fn on_powered(drill: &Drill<'_>, check: impl Fn(&str) -> Result<()> + Sync) -> Result<()> {
    let powered = drill.lab.status().into_iter().filter(|status| status.pid.is_some());
    let names: Vec<_> = powered.map(|status| status.machine.name()).collect();
    all_ok(form::parallel(&names, |name| check(name)))
}

/// Reads the journal of all boots. A power cut loses its last entries, but errors are also written
/// to the console, which this computer records.
fn logs(drill: &Drill<'_>, machine: &str) -> Result<()> {
    let journal = drill.shell(machine, "journalctl --merge --no-pager --all --output cat")?;
    ensure!(!journal.is_empty(), "the journal of {machine} is empty");
    // Shims do not log to the journal.
    let recorded = drill.shell(machine, "cat /var/lib/cluster-*/panics.log 2>/dev/null || true")?;
    ensure!(recorded.is_empty(), "the panic record of {machine} is not empty:\n{recorded}");
    for (source, text) in [("journal", journal), ("console", drill.lab.console(machine)?)] {
        let found = faults(&text);
        let shown = found[..found.len().min(MAX_LINES_SHOWN)].join("\n");
        ensure!(found.is_empty(), "the {source} of {machine} has {} faults:\n{shown}", found.len());
    }
    Ok(())
}

fn faults(log: &str) -> Vec<&str> {
    log.lines().filter(|line| FAULTS.iter().any(|fault| line.contains(fault))).collect()
}

fn units(drill: &Drill<'_>, machine: &str) -> Result<()> {
    let failed = drill.shell(machine, "systemctl --failed --plain --no-legend")?;
    ensure!(failed.is_empty(), "{machine} has failed units:\n{failed}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_and_denials_are_faults_but_loading_a_profile_is_not() {
        let lines = [
            r#"panicked error="assertion `left == right` failed: invalid getsockopt implementation""#,
            r#"AVC apparmor="DENIED" operation="mount" profile="cluster-container" name="/mnt/""#,
            r#"AVC apparmor="STATUS" operation="profile_load" name="cluster-container""#,
        ];
        assert_eq!(faults(&lines.join("\n")), lines[..2]);
    }
}
