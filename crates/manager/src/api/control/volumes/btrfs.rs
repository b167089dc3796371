//! Admission checks that refuse volumes which need btrfs where workers cannot provide it.
//!
//! They are not part of `apply`, which must give the same results as in releases that do not know this capability.

use cluster_model::volume::VolumeSpec;
use cluster_model::{NodeId, State};
use cluster_wire::{Code, Failure};

const HINT: &str = "`clusterctl doctor` on a node shows what it lacks";

/// Refuses a spec that makes a volume need btrfs if no worker can use it, or if the volume has data on a worker that
/// cannot. A cluster without workers accepts it.
pub fn admit(state: &State, name: &str, spec: &VolumeSpec) -> Result<(), Failure> {
    let present = state.volume(name);
    if !spec.protection.needs_btrfs()
        || present.is_some_and(|volume| volume.spec.protection.needs_btrfs())
    {
        return Ok(());
    }
    if state.node_count() > 0 && state.nodes().all(|node| node.description.worker.lacks_btrfs) {
        let message = format!(
            "volume `{name}` needs btrfs for snapshots or a second copy, and no worker can use btrfs ({HINT}); use \
             one copy and no snapshots, or add a worker with btrfs"
        );
        return Err(Failure::new(Code::NotNow, message));
    }
    let mut parts = present.into_iter().flat_map(|volume| volume.parts.values());
    parts.try_for_each(|part| admit_on(state, name, part.home))
}

/// Refuses a node that cannot use btrfs as the home of a volume that needs it.
pub fn admit_on(state: &State, name: &str, node: NodeId) -> Result<(), Failure> {
    let Some(node) = state.node(node).filter(|node| node.description.worker.lacks_btrfs) else {
        return Ok(());
    };
    let message = format!(
        "volume `{name}` needs btrfs for snapshots or a second copy, and its data would be on {}, which cannot use \
         btrfs ({HINT}); keep the data on another node",
        node.name
    );
    Err(Failure::new(Code::NotNow, message))
}
