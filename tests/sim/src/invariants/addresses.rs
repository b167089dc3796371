//! Invariant: no IP address is allocated twice, and a task's address lies in a block of its node.

use std::collections::BTreeSet;

use cluster_model::network::BlockOwner;

use super::{InvariantViolation, StepObservation, violation};

pub(super) fn check(step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
    for manager in step.managers {
        let state = &manager.view.state;
        for network in state.networks() {
            let (name, index) = (&network.spec.name, manager.view.applied_index);
            let mut allocated = BTreeSet::new();
            let service_addresses =
                state.services().filter_map(|service| network.service_address(service.id));
            for address in service_addresses {
                if !allocated.insert(address) {
                    let text =
                        format!("{address} of {name} is allocated to two services, index {index}");
                    return violation("no address is given twice", text);
                }
            }
            for task in state.tasks() {
                let Some(address) = network.task_address(task.id) else { continue };
                if !allocated.insert(address) {
                    let text = format!(
                        "{address} of {name} is given to task {} as well, index {index}",
                        task.id
                    );
                    return violation("no address is given twice", text);
                }
                let Some(node) = task.node else { continue };
                if !network.blocks_of(BlockOwner::Node(node)).any(|block| block.contains(address)) {
                    let text = format!(
                        "task {} has {address} of {name}, which its node does not hold, index {index}",
                        task.id
                    );
                    return violation("nodes give their own addresses", text);
                }
            }
        }
    }
    Ok(())
}
