//! Describes the managers' forecast of an action, which their real planners compute on a copy of the state.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{ForecastRequest, ForecastResponse, Step};

use super::{ActionRequest, Effect};
use crate::format;
use crate::html::Tone;

/// Returns `None` if the request has no forecast. An error means that the managers would refuse the request.
pub async fn fetch(
    request: &ActionRequest,
    client: &mut Client,
) -> Result<Option<ForecastResponse>, Error> {
    let change @ Some(_) = request.to_change(client) else { return Ok(None) };
    client.forecast(ForecastRequest { change, then: Vec::new() }).await.map(Some)
}

pub fn describe(forecast: &ForecastResponse, has_waiting_tasks: bool) -> Vec<Effect> {
    let task = |step: &Step| match (step.from_node_name.as_str(), step.node_name.as_str()) {
        ("", "") => format!("{}.{}", step.service_name, step.slot),
        (from, to) if from.is_empty() || to.is_empty() || from == to => {
            format!(
                "{}.{} on {}",
                step.service_name,
                step.slot,
                if to.is_empty() { from } else { to }
            )
        }
        (_, to) => format!("{}.{} to {to}", step.service_name, step.slot),
    };
    let groups = [
        (
            "preempt",
            forecast.preempted,
            Tone::Bad,
            "task makes room and stops",
            "tasks make room and stop",
        ),
        ("replace", forecast.replaced, Tone::Info, "task is replaced", "tasks are replaced"),
        ("move", forecast.moved, Tone::Info, "task moves", "tasks move"),
        ("start", forecast.started, Tone::Info, "task starts", "tasks start"),
        ("stop", forecast.stopped, Tone::Warn, "task stops", "tasks stop"),
    ];
    let mut effects = Vec::new();
    for (action, count, tone, singular, plural) in groups.into_iter().filter(|group| group.1 > 0) {
        let steps = forecast.steps.iter().filter(|step| step.action == action);
        effects.push(Effect::new(
            tone,
            format::agree(count, singular, plural),
            format::names(steps.map(task)),
        ));
    }
    let interrupted: Vec<String> =
        forecast.steps.iter().filter(|step| step.interrupts).map(task).collect();
    if !interrupted.is_empty() {
        let heading = format::agree(
            interrupted.len(),
            "task stops before it starts again",
            "tasks stop before they start again",
        );
        effects.push(Effect::new(Tone::Warn, heading, format::names(interrupted)));
    }
    if !forecast.second_copies.is_empty() {
        let copies = forecast.second_copies.iter().map(|copy| match copy.to_node_name.as_str() {
            "" => format!("{} finds no other node", copy.part),
            node => format!("{} to {node}", copy.part),
        });
        let heading = format::agree(
            forecast.second_copies.len(),
            "second copy must move",
            "second copies must move",
        );
        effects.push(Effect::new(Tone::Info, heading, format::names(copies)));
    }
    effects.push(match forecast.pending.first() {
        Some(first) => {
            let heading =
                format::agree(forecast.pending.len(), "task finds no node", "tasks find no node");
            Effect::new(
                Tone::Bad,
                heading,
                format!(
                    "{}.{}: {}",
                    first.service_name,
                    first.slot,
                    format::shorten(&first.reason)
                ),
            )
        }
        None if forecast.truncated => Effect::new(
            Tone::Warn,
            "The forecast is incomplete",
            "The change is too large to be planned at once.",
        ),
        None if has_waiting_tasks => Effect::new(
            Tone::Warn,
            "Some tasks already wait for a node",
            "Unless they are listed above, they keep waiting.",
        ),
        None if effects.is_empty() => Effect::new(Tone::Good, "No task starts or stops", ""),
        None if forecast.started + forecast.moved + forecast.replaced == 0 => {
            Effect::new(Tone::Good, "All other tasks keep running", "")
        }
        None => Effect::new(Tone::Good, "Every task finds a node", "All other tasks keep running."),
    });
    effects.extend(
        forecast
            .warnings
            .iter()
            .map(|warning| Effect::new(Tone::Warn, "", format::sentence(warning))),
    );
    effects
}
