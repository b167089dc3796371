//! A volume under writes, while it moves and while its home fails or reboots.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::ledger::{Ledger, NAME};
use super::{Drill, report};

/// The default of `--max-loss`.
const MAX_LOSS: Duration = Duration::from_secs(30);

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

pub(super) fn takeover(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    let ledger = Ledger::create(drill, ",size=128M,copies=2")?;
    let (home, filled) = (ledger.home()?, Instant::now());
    let mut cut = filled;
    let lost = ledger.lost_during(|| {
        drill.retry("a current second copy with the random file", || {
            let elapsed = filled.elapsed();
            let copy = ledger.part()?["second_copy"].take();
            let age = copy["age_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis);
            // Reports of the copy's age arrive late, hence the margin.
            ensure!(copy["state"] == "current" && age < elapsed / 2, "the copy is {copy}");
            Ok(())
        })?;
        report(begin, &format!("the second copy is current, and {home} loses power"));
        cut = Instant::now();
        drill.lab.power_off(&home)?;
        let successor = wait_for_takeover(drill, &ledger, &home)?;
        report(cut, &format!("{successor} has taken over"));
        Ok(())
    })?;
    let loss = lost.first().map_or(Duration::ZERO, |write| cut.saturating_duration_since(write.at));
    ensure!(loss <= MAX_LOSS, "the writes of the last {loss:?} were lost");
    drill.power_on(&home)?;
    report(cut, &format!("{home} is back; the writes of the last {} s were lost", loss.as_secs()));
    Ok(())
}

/// The second copy takes over while the home is switched off.
pub(super) fn shutdown(drill: &Drill<'_>) -> Result<()> {
    let ledger = Ledger::create(drill, ",size=128M,copies=2")?;
    let (begin, home) = (Instant::now(), ledger.home()?);
    ledger.loses_nothing_during(|| {
        drill.retry("a current second copy", || {
            let copy = ledger.part()?["second_copy"].take();
            ensure!(copy["state"] == "current", "the copy is {copy}");
            Ok(())
        })?;
        drill.lab.shut_down(&home)?;
        wait_for_takeover(drill, &ledger, &home).map(drop)
    })?;
    report(begin, &format!("{home} has shut down, and its second copy took over with all writes"));
    drill.lab.power_off(&home)?;
    drill.power_on(&home)
}

/// Returns the new home.
fn wait_for_takeover(drill: &Drill<'_>, ledger: &Ledger<'_>, home: &str) -> Result<String> {
    drill.retry("the takeover", || {
        let node = drill.task_field(NAME, "node")?;
        ensure!(node != home, "the volume is {}", ledger.part()?);
        Ok(node)
    })
}

/// The volume has a single copy, so its task waits for the home.
pub(super) fn reboot(drill: &Drill<'_>) -> Result<()> {
    let ledger = Ledger::create(drill, ",size=64M")?;
    let home = ledger.home()?;
    let boot_id = || drill.shell(&home, "cat /proc/sys/kernel/random/boot_id");
    let since = drill.shell(&home, "date +%s")?;
    let (begin, old_boot) = (Instant::now(), boot_id()?);
    ledger.loses_nothing_during(|| {
        drill.lab.reboot(&home)?;
        drill.retry("the next boot", || {
            ensure!(boot_id()? != old_boot, "{home} has not shut down");
            Ok(())
        })?;
        drill.wait_ready()
    })?;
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
