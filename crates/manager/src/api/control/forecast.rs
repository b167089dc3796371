//! `Forecast`: dry runs that predict the effects of a change. The change is decoded and admitted like a real one and
//! planned on a copy of the state, but never proposed.

use cluster_model::rights::check_commands;
use cluster_model::{Envelope, NodeId, State, apply_entry};
use cluster_pb::control::v1 as pb;
use cluster_planner::forecast::{Forecast, SlotEffect, forecast};
use cluster_wire::ApiError;

use super::changes::{self, Purpose, with_service_name};
use super::routes;
use crate::access::refusals::refusal_error;
use crate::context::ManagerContext;
use crate::ids::random_id;

/// Maximum number of steps in one response.
const STEPS_MAX: usize = 1000;

pub async fn run(
    context: &ManagerContext,
    request: pb::ForecastRequest,
) -> Result<pb::ForecastResponse, ApiError> {
    // `then` holds further changes, which are planned together with `change`.
    let pb::ForecastRequest { change, mut then } = request;
    then.insert(0, pb::ForecastRequest { change, then: Vec::new() });
    let change_count = u32::try_from(then.len()).unwrap_or(u32::MAX);
    let built = changes::build(
        context,
        pb::ChangeSet { changes: then, ..Default::default() },
        Purpose::Forecast,
    )
    .await?;
    let (commands, service_names) = (built.commands, built.service_names);
    let view = context.read(false).await?;
    changes::require_own_stacks(context, &view.state, &commands)?;
    let now_ms = context.clock.now_ms();
    let (state, index) = (view.state.clone(), view.applied_index);
    let (user, rights) = (context.user.clone(), context.rights.clone());
    // Planning a large change is slow and must not block other requests.
    let planned = context.computations.dry_runs.run(move || {
        let result =
            forecast(&state, &commands, now_ms, random_id()).map_err(|(position, rejection)| {
                with_service_name(&service_names[position], rejection.into())
            })?;
        let refusal = refusal_error(&user, &rights, &check_commands(&state, &rights, &commands));
        let refusal = refusal.map(|error| error.message).unwrap_or_default();
        let mut changed = state.clone();
        for (index, command) in (index + 1..).zip(commands) {
            apply_entry(&mut changed, index, &Envelope::from(command));
        }
        let warnings = routes::new_auth_warnings(&state, &changed, &rights);
        Ok::<_, ApiError>(pb::ForecastResponse {
            warnings,
            refusal,
            ..forecast_to_pb(&state, &result)
        })
    });
    let mut response = planned.await??;
    response.index = index;
    response.changes = change_count;
    Ok(response)
}

pub fn forecast_to_pb(state: &State, forecast: &Forecast) -> pb::ForecastResponse {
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
        warnings: Vec::new(),
        refusal: String::new(),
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
