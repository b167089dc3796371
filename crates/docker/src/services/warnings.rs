//! Warnings about a service that was written successfully, but does not behave as it would in a swarm.

use cluster_values::constraint::ON_MANAGERS;

use crate::call::Call;
use crate::nodes::has_manager_beside;
use crate::spec;

/// The write has happened, so a failed read only costs the warnings.
pub async fn after_write(call: &Call, id: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let Ok(objects) = call.objects().await else { return warnings };
    let Some(service) = objects.services.get(id) else { return warnings };
    let Some(spec) = &service.spec else { return warnings };
    let name = &spec.name;
    if spec::was_scaled_while_paused(service) {
        warnings.push(format!(
            "service {name} is scaled, but its earlier update is still paused; see `clusterctl explain {name}`"
        ));
    }
    let constraints = spec.task.as_ref().map_or(&[][..], |task| &task.constraints);
    let needs_manager = constraints.iter().any(|it| it == ON_MANAGERS || it == "node.role!=worker");
    if needs_manager
        && let Ok(cluster) = call.engine.lists.cluster().await
        && !objects.workers.values().any(|worker| has_manager_beside(worker, &cluster.managers))
    {
        warnings.push(format!(
            "service {name} cannot start, because no manager's machine has a worker; remove its constraint on \
             node.role, since Docker's socket works on every node"
        ));
    }
    warnings
}
