//! Dry runs: what a change would lead to. Decoded and admitted as the change itself, planned on a
//! copy of the state, never proposed.

use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_planner::forecast::{Effect, Forecast, forecast};
use cluster_wire::Failure;

use super::node;
use super::service;
use super::service::needs::{self, Needs};
use crate::context::Context;
use crate::ids::mint;
use crate::lookup;

/// Steps in one response.
const STEPS_MAX: usize = 1000;
/// Planned together; the largest stacks have some dozens of services.
const CHANGES_MAX: usize = 1000;

pub async fn run(
    context: &Context,
    request: pb::ForecastRequest,
) -> Result<pb::ForecastResponse, Failure> {
    let pb::ForecastRequest { change, then } = request;
    if then.len() >= CHANGES_MAX {
        let problem = format!(
            "more than {CHANGES_MAX} changes at once; split a stack with more services into several"
        );
        return Err(Failure::invalid_field("then", problem));
    }
    let changes = std::iter::once(change).chain(then.into_iter().map(|next| next.change));
    let changes: Option<Vec<Change>> = changes.collect();
    let changes = changes.ok_or_else(|| Failure::invalid_field("change", "is missing"))?;
    let names: Vec<String> = changes.iter().map(service_of).collect();
    let mut commands = Vec::new();
    for change in changes {
        let command = command_of(context, change).await;
        commands.push(command.map_err(|failure| about(&names, commands.len(), failure))?);
    }
    let changes = u32::try_from(commands.len()).unwrap_or(u32::MAX);
    let view = context.read(false).await?;
    let now_ms = context.clock.now_ms();
    let (state, index) = (view.state.clone(), view.applied_index);
    // Planning a large change takes a while and must not hold other requests up.
    let planned = context.computations.forecasts.take(move || {
        let seen = forecast(&state, &commands, now_ms, mint())
            .map_err(|(place, refusal)| about(&names, place, refusal.into()))?;
        Ok::<_, Failure>(encode(&state, &seen))
    });
    let mut response = planned.await??;
    response.index = index;
    response.changes = changes;
    Ok(response)
}

async fn command_of(context: &Context, change: Change) -> Result<Command, Failure> {
    let (needs, command) = match change {
        Change::Create(mut create) => (
            Needs::of(create.spec.as_ref(), create.routing.take())?,
            service::create_command(context, create)?,
        ),
        Change::Update(mut update) => (
            Needs::of(update.spec.as_ref(), update.routing.take())?,
            service::update_command(context, update)?,
        ),
        Change::Node(update) => {
            let view = context.read(false).await?;
            return Ok(node::update_command(context, update, &view.state)?.1);
        }
        Change::Remove(remove) => {
            let view = context.read(false).await?;
            let id = lookup::service(&view.state, &remove.service)?.id;
            let (at_ms, version) = (context.clock.now_ms(), remove.version);
            return Ok(Command::RemoveService { id, at_ms, version });
        }
    };
    let view = context.raft.view();
    Ok(needs::with_needs(&view.state, command, needs).into())
}

fn service_of(change: &Change) -> String {
    let spec = match change {
        Change::Create(create) => create.spec.as_ref(),
        Change::Update(update) => update.spec.as_ref(),
        Change::Node(_) | Change::Remove(_) => None,
    };
    spec.map(|spec| spec.name.clone()).unwrap_or_default()
}

/// Names the refused service, if the request has several.
fn about(names: &[String], place: usize, failure: Failure) -> Failure {
    match names.get(place).filter(|name| names.len() > 1 && !name.is_empty()) {
        Some(name) => Failure::new(failure.code, format!("service {name}: {}", failure.message)),
        None => failure,
    }
}

fn encode(state: &State, forecast: &Forecast) -> pb::ForecastResponse {
    let count = |effects: &[Effect]| u32::try_from(effects.len()).unwrap_or(u32::MAX);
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
    let all: usize = lists.iter().map(|(_, effects)| effects.len()).sum();
    let steps: Vec<pb::Step> =
        steps.map(|(action, effect)| step(state, action, effect)).take(STEPS_MAX).collect();
    let pending = forecast.pending.iter().map(|effect| step(state, "pending", effect));
    let second_copies = forecast.second_copies.iter().map(|copy| pb::SecondCopyMove {
        part: copy.part.to_string(),
        from_node_name: node_name(state, Some(copy.from)),
        to_node_name: node_name(state, copy.to),
    });
    let longest = all.max(forecast.pending.len()).max(forecast.second_copies.len());
    pb::ForecastResponse {
        truncated: forecast.truncated || longest > STEPS_MAX,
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

fn step(state: &State, action: &str, effect: &Effect) -> pb::Step {
    pb::Step {
        action: action.to_owned(),
        service_name: effect.name.clone(),
        slot: effect.slot,
        node_name: node_name(state, effect.to),
        from_node_name: node_name(state, effect.from),
        reason: effect.why.to_string(),
        interrupts: effect.interrupts,
    }
}
