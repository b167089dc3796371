//! Removes the leftovers of earlier steps, so that each step can run alone and repeatedly.

use anyhow::Result;

use super::super::provision;
use super::cluster::json_string;
use super::{DrillContext, disk};

/// Reverts the changes that a failed or interrupted step left on the VMs.
pub(super) fn machines(drill: &DrillContext<'_>) -> Result<()> {
    provision::for_each_parallel(drill.lab.machines(), |machine| {
        let name = machine.name();
        drill.lab.power_on(&name)?;
        drill.lab.wait_for_ssh(&name)?;
        disk::remove_filler(drill, &name)
    })?;
    drill.wait_ready()
}

/// Undrains all nodes, and removes all objects from the cluster. Each kind is removed before the kinds that it may
/// reference.
pub(super) fn cluster(drill: &DrillContext<'_>) -> Result<()> {
    for node in drill.ctl_list("node ls")?.iter().filter(|node| node["availability"] == "drain") {
        drill.ctl(&format!("node undrain {}", json_string(&node["name"])?))?;
    }
    if drill.ctl_json("cluster info")?["data"]["backup_to"] != "" {
        let off = ["cluster", "update", "--backup-to", "off", "--backup-credentials", ""];
        provision::ctl_output(drill.lab, &off)?;
    }
    for kind in ["stack", "service", "volume", "network", "secret"] {
        for object in drill.ctl_list(&format!("{kind} ls"))? {
            let name = json_string(&object["name"])?;
            if (kind, name.as_str()) != ("network", "default") {
                // The removal is refused until the tasks that use the object have stopped.
                let remove = || drill.ctl(&format!("{kind} rm {name}"));
                drill.retry(&format!("the removal of {kind} {name}"), remove)?;
            }
        }
    }
    Ok(())
}
