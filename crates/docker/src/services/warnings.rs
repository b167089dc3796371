//! Warnings for a service that was created or updated successfully, but behaves differently than it would in Swarm.

use cluster_values::constraint::MANAGER_CONSTRAINT;

use crate::context::RequestContext;
use crate::nodes::has_colocated_manager;
use crate::spec;

/// Returns the warnings for a service. The create or update has already succeeded, so a failed read only omits
/// warnings.
pub async fn for_service(ctx: &RequestContext, id: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let Ok(objects) = ctx.objects().await else { return warnings };
    let Some(service) = objects.services.get(id) else { return warnings };
    let Some(spec) = &service.spec else { return warnings };
    let name = &spec.name;
    if spec::was_scaled_while_paused(service) {
        warnings.push(format!(
            "service {name} is scaled, but its earlier update is still paused; see `clusterctl explain {name}`"
        ));
    }
    let constraints = spec.task.as_ref().map_or(&[][..], |task| &task.constraints);
    let needs_manager =
        constraints.iter().any(|text| text == MANAGER_CONSTRAINT || text == "node.role!=worker");
    if needs_manager
        && let Ok(cluster) = ctx.engine.list_cache.cluster().await
        && !objects.workers.values().any(|worker| has_colocated_manager(worker, &cluster.managers))
    {
        warnings.push(format!(
            "service {name} cannot start, because no manager's machine has a worker; remove its constraint on \
             node.role, since Docker's socket works on every node"
        ));
    }
    warnings
}
