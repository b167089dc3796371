//! Tests a volume under writes, while it moves and while its home shuts down or reboots.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::counter::{CounterService, NAME};
use super::{DrillContext, print_progress};

pub(super) fn move_then_power_loss(drill: &DrillContext<'_>) -> Result<()> {
    let counter = CounterService::create(drill, "")?;
    let target = drill.other_worker(&counter.home()?)?;
    let started = Instant::now();
    counter.ensure_no_loss_during(|| {
        drill.ctl(&format!("volume move {} {NAME}/1 {target}", drill.wait_options()))?;
        ensure!(counter.home()? == target, "the volume did not move: {}", counter.part()?);
        print_progress(
            started,
            &format!("the volume has moved to {target}, which now loses power"),
        );
        // The copied data must be on the disk by now, and not only in the page cache.
        drill.lab.power_off(&target)?;
        drill.power_on(&target)
    })?;
    print_progress(started, &format!("the data is intact on {}", counter.home()?));
    Ok(())
}

/// The second copy takes over while the home is powered off.
pub(super) fn home_shutdown(drill: &DrillContext<'_>) -> Result<()> {
    let counter = CounterService::create(drill, ",size=128M,copies=2")?;
    let (started, home) = (Instant::now(), counter.home()?);
    counter.ensure_no_loss_during(|| {
        wait_for_current_copy(drill, NAME)?;
        drill.lab.shut_down(&home)?;
        wait_for_takeover(drill, NAME, &home).map(drop)
    })?;
    print_progress(
        started,
        &format!("{home} has shut down, and its second copy took over with all writes"),
    );
    drill.lab.power_off(&home)?;
    drill.power_on(&home)
}

/// Waits until the second copy is current and has completed a replication round since this call. The reported state
/// alone may date from before the last disruption.
pub(super) fn wait_for_current_copy(drill: &DrillContext<'_>, volume: &str) -> Result<()> {
    let started = Instant::now();
    drill.retry("a current second copy", || {
        let elapsed = started.elapsed();
        let part = drill.part(volume)?;
        let copy = &part["second_copy"];
        let age = copy["age_ms"].as_u64().map_or(Duration::MAX, Duration::from_millis);
        let is_current = copy["state"] == "current" && copy["takes_over"] == false;
        ensure!(is_current && age < elapsed, "the volume is {part}");
        Ok(())
    })
}

/// Waits until the service with the volume's name runs on another node, and returns the new home.
pub(super) fn wait_for_takeover(
    drill: &DrillContext<'_>,
    volume: &str,
    home: &str,
) -> Result<String> {
    drill.retry("the takeover", || {
        let node = drill.task_field(volume, "node")?;
        ensure!(node != home, "the volume is {}", drill.part(volume)?);
        Ok(node)
    })
}

/// The volume has a single copy, so its task waits for the home.
pub(super) fn home_reboot(drill: &DrillContext<'_>) -> Result<()> {
    let counter = CounterService::create(drill, ",size=64M")?;
    let home = counter.home()?;
    let since = drill.shell(&home, "date +%s")?;
    let started = Instant::now();
    counter.ensure_no_loss_during(|| drill.reboot(&home))?;
    print_progress(started, &format!("{home} has rebooted, and the data is intact"));

    // systemd logs UNIT_RESULT when a unit fails, for example by a timeout while it stops.
    let failures = format!(
        "journalctl --quiet --boot -1 --since @{since} --output cat \
         UNIT_RESULT=timeout UNIT_RESULT=exit-code UNIT_RESULT=signal"
    );
    let failures = drill.shell(&home, &failures)?;
    ensure!(failures.is_empty(), "units of {home} failed during the shutdown:\n{failures}");
    let kernel_log = drill.shell(&home, "journalctl --dmesg --boot --output cat")?;
    let recovery =
        kernel_log.lines().find(|line| line.contains("EXT4-fs") && line.contains("recover"));
    ensure!(recovery.is_none(), "a file system was not unmounted cleanly: {recovery:?}");
    print_progress(started, "the shutdown was clean");
    Ok(())
}
