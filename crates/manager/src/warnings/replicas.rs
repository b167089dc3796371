//! The warning about a service whose replicas all run on one node. Unless rebalancing moves them, such a service looks
//! redundant without being so.

use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::fit::{self, NodeProjection, PlacementRequest};
use cluster_model::spec::{PlacementStrategy, ServiceMode};
use cluster_model::{Service, State};

/// Maximum number of pairs of a service and a node that are checked, which bounds the cost in a large cluster.
const MAX_CHECKS: usize = 200_000;

pub(super) fn warnings(state: &State) -> Vec<ClusterWarning> {
    let concentrated = state
        .services()
        .filter_map(|service| Some((service, concentrated_replica(state, service)?)));
    let warnings = concentrated.take(MAX_CHECKS / state.nodes().count().max(1)).filter_map(|(service, request)| {
        let node = state.node(request.task.node?)?;
        let mut others = state.nodes().filter(|other| other.id != node.id);
        let other = others.find(|other| fit::find_obstacle(state, other, request, NodeProjection::CURRENT).is_none())?;
        let name = &service.spec.name;
        let text = format!(
            "all replicas of service {name} run on {}, although {} could take one; `clusterctl cluster rebalance` \
             or `clusterctl service restart {name}` spreads them",
            node.name, other.name
        );
        Some(ClusterWarning::new(WarningKind::ReplicasShareNode, name, text))
    });
    warnings.collect()
}

/// Returns a placement request for one of the service's tasks, if it has several that should be spread and that all run
/// on one node.
fn concentrated_replica<'a>(
    state: &'a State,
    service: &'a Service,
) -> Option<PlacementRequest<'a>> {
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| !rollout.state.is_over());
    if service.removed
        || !matches!(service.mode(), ServiceMode::Replicated { replicas: 2.. })
        || is_updating
    {
        return None;
    }
    let spec = service.placement_spec(service.revision)?;
    let strategy = spec.placement.strategy.or(state.cluster().map(|cluster| cluster.strategy));
    let mut tasks = state.tasks_of_service(service.id).filter(|task| task.should_run()).peekable();
    let first = *tasks.peek()?;
    let is_concentrated = strategy.unwrap_or_default() == PlacementStrategy::Spread
        && tasks.all(|task| task.is_up() && task.node == first.node);
    is_concentrated.then_some(PlacementRequest { service: service.id, spec, task: first })
}
