//! Removes what earlier steps left, so that each step can run alone and repeatedly.

use anyhow::Result;

use super::super::form;
use super::cluster::text;
use super::{Drill, disk};

/// Undoes what a failed or interrupted step did to the machines.
pub(super) fn machines(drill: &Drill<'_>) -> Result<()> {
    form::each(drill.lab.machines(), |machine| {
        let name = machine.name();
        drill.lab.power_on(&name)?;
        drill.lab.wait(&name)?;
        disk::free(drill, &name)
    })?;
    drill.wait_ready()
}

/// Ends drains, and removes all objects from the cluster, each kind before those that it may use.
pub(super) fn cluster(drill: &Drill<'_>) -> Result<()> {
    for node in drill.list("node ls")?.iter().filter(|node| node["availability"] == "drain") {
        drill.ctl(&format!("node undrain {}", text(&node["name"])?))?;
    }
    if drill.json("cluster info")?["data"]["backup_to"] != "" {
        let off = ["cluster", "update", "--backup-to", "off", "--backup-credentials", ""];
        form::ctl_output(drill.lab, &off)?;
    }
    for kind in ["stack", "service", "volume", "network", "secret"] {
        for object in drill.list(&format!("{kind} ls"))? {
            let name = text(&object["name"])?;
            if (kind, name.as_str()) != ("network", "default") {
                // The removal is refused until the tasks that use the object have stopped.
                let remove = || drill.ctl(&format!("{kind} rm {name}"));
                drill.retry(&format!("the removal of {kind} {name}"), remove)?;
            }
        }
    }
    Ok(())
}
