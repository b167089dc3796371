//! `Forecast`: dry runs that predict the effects of a change. The change is decoded and admitted like a real one and
//! planned on a copy of the state, but never proposed.

use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_planner::forecast::{Forecast, SlotEffect, forecast};
use cluster_wire::ApiError;

use super::service::related_objects::{self, RelatedObjects};
use super::{node, service, volumes};
use crate::context::ManagerContext;
use crate::ids::random_id;
use crate::lookup;

/// Maximum number of steps in one response.
const STEPS_MAX: usize = 1000;
/// Maximum number of changes that are planned together. The largest stacks have a few dozen services.
const CHANGES_MAX: usize = 1000;

pub async fn run(
    context: &ManagerContext,
    request: pb::ForecastRequest,
) -> Result<pb::ForecastResponse, ApiError> {
    // `then` holds further changes, which are planned together with `change`.
    let pb::ForecastRequest { change, then } = request;
    if then.len() >= CHANGES_MAX {
        let problem = format!(
            "more than {CHANGES_MAX} changes at once; split a stack with more services into several"
        );
        return Err(ApiError::invalid_field("then", problem));
    }
    let changes = std::iter::once(change).chain(then.into_iter().map(|next| next.change));
    let changes: Option<Vec<Change>> = changes.collect();
    let changes = changes.ok_or_else(|| ApiError::invalid_field("change", "is missing"))?;
    let change_count = u32::try_from(changes.len()).unwrap_or(u32::MAX);
    let (mut commands, mut service_names) = (Vec::new(), Vec::new());
    for change in changes {
        let name = if change_count > 1 { service_name(&change) } else { String::new() };
        let built = Box::pin(build_commands(context, change)).await;
        commands.extend(built.map_err(|failure| with_service_name(&name, failure))?);
        service_names.resize(commands.len(), name);
    }
    let view = context.read(false).await?;
    let now_ms = context.clock.now_ms();
    let (state, index) = (view.state.clone(), view.applied_index);
    // Planning a large change is slow and must not block other requests.
    let planned = context.computations.dry_runs.run(move || {
        let result =
            forecast(&state, &commands, now_ms, random_id()).map_err(|(position, rejection)| {
                with_service_name(&service_names[position], rejection.into())
            })?;
        Ok::<_, ApiError>(forecast_to_pb(&state, &result))
    });
    let mut response = planned.await??;
    response.index = index;
    response.changes = change_count;
    Ok(response)
}

async fn build_commands(
    context: &ManagerContext,
    change: Change,
) -> Result<Vec<Command>, ApiError> {
    let (related, command) = match change {
        Change::Create(mut create) => (
            RelatedObjects::from_request(create.spec.as_ref(), create.routing.take())?,
            service::create_command(context, create)?,
        ),
        Change::Update(mut update) => (
            RelatedObjects::from_request(update.spec.as_ref(), update.routing.take())?,
            service::update_command(context, update)?,
        ),
        Change::Node(update) => {
            let view = context.read(false).await?;
            return Ok(vec![node::update_command(context, update, &view.state)?.1]);
        }
        Change::Remove(remove) => {
            let view = context.read(false).await?;
            let id = lookup::service(&view.state, &remove.service)?.id;
            let (at_ms, version) = (context.clock.now_ms(), remove.version);
            return Ok(vec![Command::RemoveService { id, at_ms, version }]);
        }
        Change::RollBack(request) => {
            return Ok(vec![service::rollback_command(context, request).await?.1]);
        }
        Change::Steer(request) => {
            return Ok(vec![service::steer_command(context, &request).await?.1]);
        }
        Change::MoveVolume(request) => {
            return Ok(volumes::move_commands(context, request).await?.1);
        }
    };
    let view = context.raft.view();
    Ok(vec![related_objects::with_related_objects(&view.state, command, related).into()])
}

fn service_name(change: &Change) -> String {
    let spec = match change {
        Change::Create(create) => create.spec.as_ref(),
        Change::Update(update) => update.spec.as_ref(),
        _ => None,
    };
    spec.map(|spec| spec.name.clone()).unwrap_or_default()
}

/// Adds the name of the rejected service to the failure, unless the name is empty.
fn with_service_name(name: &str, failure: ApiError) -> ApiError {
    match name {
        "" => failure,
        _ => ApiError::new(failure.code, format!("service {name}: {}", failure.message)),
    }
}

fn forecast_to_pb(state: &State, forecast: &Forecast) -> pb::ForecastResponse {
    let count = |effects: &[SlotEffect]| u32::try_from(effects.len()).unwrap_or(u32::MAX);
    let lists = [
        ("preempt", &forecast.preempted),
        ("move", &forecast.moved),
        ("replace", &forecast.replaced),
        ("stop", &forecast.stopped),
        ("start", &forecast.started),
    ];
    let steps = lists
        .into_iter()
        .flat_map(|(action, effects)| effects.iter().map(move |effect| (action, effect)));
    let total: usize = lists.iter().map(|(_, effects)| effects.len()).sum();
    let steps: Vec<pb::Step> =
        steps.map(|(action, effect)| step_to_pb(state, action, effect)).take(STEPS_MAX).collect();
    let pending = forecast.pending.iter().map(|effect| step_to_pb(state, "pending", effect));
    // A second copy is the replica of a volume part (one node-local instance of a volume) on another node.
    let second_copies = forecast.second_copies.iter().map(|copy| pb::SecondCopyMove {
        part: copy.part.to_string(),
        from_node_name: node_name(state, Some(copy.from)),
        to_node_name: node_name(state, copy.to),
    });
    let max_list_len = total.max(forecast.pending.len()).max(forecast.second_copies.len());
    pb::ForecastResponse {
        truncated: forecast.truncated || max_list_len > STEPS_MAX,
        second_copies: second_copies.take(STEPS_MAX).collect(),
        steps,
        pending: pending.take(STEPS_MAX).collect(),
        started: count(&forecast.started),
        stopped: count(&forecast.stopped),
        moved: count(&forecast.moved),
        preempted: count(&forecast.preempted),
        replaced: count(&forecast.replaced),
        index: 0,
        changes: 0,
    }
}

fn node_name(state: &State, id: Option<NodeId>) -> String {
    id.and_then(|id| state.node(id)).map(|node| node.name.clone()).unwrap_or_default()
}

fn step_to_pb(state: &State, action: &str, effect: &SlotEffect) -> pb::Step {
    pb::Step {
        action: action.to_owned(),
        service_name: effect.name.clone(),
        slot: effect.slot,
        node_name: node_name(state, effect.to),
        from_node_name: node_name(state, effect.from),
        reason: effect.reason.to_string(),
        interrupts: effect.interrupts,
    }
}
