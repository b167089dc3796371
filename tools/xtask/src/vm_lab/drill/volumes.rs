//! A volume under writes, while it moves and while its home shuts down or reboots.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::ledger::{Ledger, NAME};
use super::{Drill, report};

pub(super) fn moved(drill: &Drill<'_>) -> Result<()> {
    let ledger = Ledger::create(drill, "")?;
    let target = drill.other_worker(&ledger.home()?)?;
    let begin = Instant::now();
    ledger.loses_nothing_during(|| {
        drill.ctl(&format!("volume move {} {NAME}/1 {target}", drill.wait_options()))?;
        ensure!(ledger.home()? == target, "the volume did not move: {}", ledger.part()?);
        report(begin, &format!("the volume has moved to {target}, which now loses power"));
        // The copied data must be on the disk by now, and not only in the page cache.
        drill.lab.power_off(&target)?;
        drill.power_on(&target)
    })?;
    report(begin, &format!("the data is intact on {}", ledger.home()?));
    Ok(())
}

/// The second copy takes over while the home is switched off.
pub(super) fn shutdown(drill: &Drill<'_>) -> Result<()> {
    let ledger = Ledger::create(drill, ",size=128M,copies=2")?;
    let (begin, home) = (Instant::now(), ledger.home()?);
    ledger.loses_nothing_during(|| {
        wait_for_current_copy(drill, NAME)?;
        drill.lab.shut_down(&home)?;
        wait_for_takeover(drill, NAME, &home).map(drop)
    })?;
    report(begin, &format!("{home} has shut down, and its second copy took over with all writes"));
    drill.lab.power_off(&home)?;
    drill.power_on(&home)
}

/// Waits until the second copy is current and has received a round since this call. The state alone
/// may date from before the last disruption.
pub(super) fn wait_for_current_copy(drill: &Drill<'_>, volume: &str) -> Result<()> {
    let begin = Instant::now();
    drill.retry("a current second copy", || {
        let elapsed = begin.elapsed();
        let part = drill.part(volume)?;
        let copy = &part["second_copy"];
        let age = copy["age_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis);
        let is_current = copy["state"] == "current" && copy["takes_over"] == false;
        ensure!(is_current && age < elapsed, "the volume is {part}");
        Ok(())
    })
}

/// Waits until the service that has the volume's name runs elsewhere, and returns the new home.
pub(super) fn wait_for_takeover(drill: &Drill<'_>, volume: &str, home: &str) -> Result<String> {
    drill.retry("the takeover", || {
        let node = drill.task_field(volume, "node")?;
        ensure!(node != home, "the volume is {}", drill.part(volume)?);
        Ok(node)
    })
}

/// The volume has a single copy, so its task waits for the home.
pub(super) fn reboot(drill: &Drill<'_>) -> Result<()> {
    let ledger = Ledger::create(drill, ",size=64M")?;
    let home = ledger.home()?;
    let since = drill.shell(&home, "date +%s")?;
    let begin = Instant::now();
    ledger.loses_nothing_during(|| drill.reboot(&home))?;
    report(begin, &format!("{home} has rebooted, and the data is intact"));

    // systemd logs UNIT_RESULT when a unit fails, for example by a timeout while it stops.
    let failures = format!(
        "journalctl --quiet --boot -1 --since @{since} --output cat \
         UNIT_RESULT=timeout UNIT_RESULT=exit-code UNIT_RESULT=signal"
    );
    let failures = drill.shell(&home, &failures)?;
    ensure!(failures.is_empty(), "units of {home} failed during the shutdown:\n{failures}");
    let kernel = drill.shell(&home, "journalctl --dmesg --boot --output cat")?;
    let recovery = kernel.lines().find(|line| line.contains("EXT4-fs") && line.contains("recover"));
    ensure!(recovery.is_none(), "a file system was not unmounted cleanly: {recovery:?}");
    report(begin, "the shutdown was clean");
    Ok(())
}
