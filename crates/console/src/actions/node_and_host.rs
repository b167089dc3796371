//! Plans the actions on a node, and on the host name of routes.

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_wire::states::{NodeAvailability, StateName as _};

use super::{Action, ActionKind, ActionPlan, ActionRequest};
use crate::html::Tone;

pub async fn plan_for_node(action: &Action, client: &mut Client) -> Result<ActionPlan, Error> {
    let node = client
        .get_node(pb::GetNodeRequest { node: action.target.clone(), stale: false })
        .await?
        .node
        .unwrap_or_default();
    let drains = action.kind == ActionKind::Drain;
    let request = ActionRequest::UpdateNode(pb::UpdateNodeRequest {
        id: node.id,
        version: node.version,
        availability: if drains { NodeAvailability::Drain } else { NodeAvailability::Active }
            .name()
            .to_owned(),
        labels: node.labels,
        drain_force: drains.then_some(false),
        ..Default::default()
    });
    let name = &node.name;
    Ok(if drains {
        ActionPlan::new(request, &["node", "drain", name], format!("Drain {name}"), node.version)
            .with_effect(
                Tone::Info,
                "The node gets no new tasks",
                "A task that no other node can take keeps running.",
            )
    } else {
        ActionPlan::new(
            request,
            &["node", "undrain", name],
            format!("Undrain {name}"),
            node.version,
        )
        .with_effect(
            Tone::Info,
            "The node accepts tasks again",
            "Running tasks do not move back by themselves.",
        )
    })
}

/// The request sets a flag regardless of its previous value, so the plan has no version.
pub fn plan_for_host(action: &Action) -> ActionPlan {
    let (host, paused) = (&action.target, action.kind == ActionKind::PauseHost);
    let request = ActionRequest::PauseHost(pb::PauseHostRequest {
        host: host.clone(),
        paused,
        message: action.value.clone(),
    });
    if paused {
        let mut arguments = vec!["route", "pause", host];
        arguments.extend(
            (!action.value.is_empty())
                .then_some(["--message", &action.value])
                .into_iter()
                .flatten(),
        );
        ActionPlan::new(request, &arguments, format!("Pause {host}"), "").with_effect(
            Tone::Warn,
            "Visitors get status 503",
            "This applies to all paths of the host. Its tasks keep running.",
        )
    } else {
        ActionPlan::new(request, &["route", "resume", host], format!("Resume {host}"), "")
            .with_effect(
                Tone::Good,
                "Requests reach the tasks again",
                "This applies to all paths of the host.",
            )
    }
}
