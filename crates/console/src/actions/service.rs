//! Plans the actions on a service.

use cluster_client::describe::empty_volumes::new_slot_warnings;
use cluster_client::{Client, Error};
use cluster_input::image_name;
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::{Service, ServiceSpec};

use super::{Action, ActionKind, ActionPlan, ActionRequest, settings};
use crate::format;
use crate::html::Tone;
use crate::snapshot::ServiceExt as _;

const ASSUMPTION: &str = "The forecast assumes that new tasks start.";

pub async fn plan(action: &Action, client: &mut Client) -> Result<ActionPlan, Error> {
    let request = pb::GetServiceRequest { service: action.target.clone(), stale: false };
    let service = client.get_service(request).await?.service.unwrap_or_default();
    let (name, version) = (service.name(), service.version);
    let steer = |steer: &str, arguments: &[&str], label: &str| {
        let request =
            pb::SteerRolloutRequest { service: service.id.clone(), steer: steer.to_owned() };
        ActionPlan::new(
            ActionRequest::Steer(request),
            arguments,
            format!("{label} of {name}"),
            version,
        )
    };
    Ok(match action.kind {
        ActionKind::Scale => Box::pin(scale(&service, &action.value, client)).await?,
        kind if kind.changes_settings() => settings::plan(action, &service)?,
        ActionKind::DeployTag => {
            settings::warn_about_deploy(deploy_tag(&service, &action.value)?, &service)
        }
        ActionKind::RollBack => roll_back(&service, &action.value)?,
        ActionKind::Restart => {
            let request = update_request(&service, |spec| {
                spec.task.get_or_insert_default().force_update += 1
            });
            ActionPlan::new(
                ActionRequest::UpdateService(request),
                &["service", "restart", name],
                format!("Restart {name}"),
                version,
            )
        }
        ActionKind::PauseRollout => {
            steer("pause", &["service", "update", "--pause", name], "Pause the update").with_effect(
                Tone::Info,
                "No further slot is updated",
                "Slots that are already updated stay so.",
            )
        }
        ActionKind::Promote => {
            steer("promote", &["service", "promote", name], "Promote the update")
        }
        ActionKind::ResumeRollout => {
            let plan =
                steer("resume", &["service", "update", "--resume", name], "Resume the update");
            match service.rollout.as_ref().filter(|rollout| rollout.failures > 0) {
                Some(rollout) => plan.with_effect(
                    Tone::Warn,
                    format!("Revision {} has already failed", rollout.to),
                    ASSUMPTION,
                ),
                None => plan,
            }
        }
        _ => {
            let request = ActionRequest::RemoveService(pb::RemoveServiceRequest {
                service: name.to_owned(),
                version: Some(version),
            });
            let arguments = ["service", "rm", "--expect-version", &version.to_string(), name];
            let plan = ActionPlan::new(request, &arguments, format!("Remove {name}"), version);
            let details = "Its revisions and routes are removed too. Its volumes stay.";
            ActionPlan { needs_name: true, ..plan }.with_effect(
                Tone::Warn,
                "This cannot be rolled back",
                details,
            )
        }
    })
}

pub(super) fn update_request(
    service: &Service,
    change: impl FnOnce(&mut ServiceSpec),
) -> Box<pb::UpdateServiceRequest> {
    let mut spec = service.spec.clone().unwrap_or_default();
    change(&mut spec);
    Box::new(pb::UpdateServiceRequest {
        id: service.id.clone(),
        version: service.version,
        spec: Some(spec),
        ..Default::default()
    })
}

async fn scale(service: &Service, value: &str, client: &mut Client) -> Result<ActionPlan, Error> {
    let name = service.name();
    if service.routing.as_ref().is_some_and(|routing| routing.scaling.is_some()) {
        return Err(Error::refused(format!("{name} scales with its requests"))
            .hint("change its range in the Compose file"));
    }
    let replicas = cluster_values::amount::replicas(value).map_err(Error::usage)?;
    let request = update_request(service, |spec| spec.replicas = replicas);
    let [before, after] =
        [&service.spec, &request.spec].map(|spec| spec.clone().unwrap_or_default());
    let warnings = new_slot_warnings(client, &before, &after).await;
    let arguments = ["service", "scale", &format!("{name}={replicas}")];
    let plan = ActionPlan::new(
        ActionRequest::UpdateService(request),
        &arguments,
        format!("Scale {name} to {replicas}"),
        service.version,
    );
    Ok(warnings.iter().fold(plan, |plan, warning| {
        plan.with_effect(Tone::Warn, "New tasks start without data", format::sentence(warning))
    }))
}

fn deploy_tag(service: &Service, tag: &str) -> Result<ActionPlan, Error> {
    let name = service.name();
    if tag.is_empty() {
        return Err(Error::usage("write the tag to deploy"));
    }
    let image = image_name::with_tag(service.image(), tag)
        .map_err(|problem| Error::usage(format!("the tag is invalid: {problem}")))?;
    let mut request = update_request(service, |spec| {
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        container.image.clone_from(&image);
        container.options.get_or_insert_default();
    });
    request.look_up_tag = true;
    let arguments = ["service", "update", "--image", &image, name];
    let plan = ActionPlan::new(
        ActionRequest::UpdateService(request),
        &arguments,
        format!("Deploy tag {tag} to {name}"),
        service.version,
    );
    Ok(if image == service.image() {
        plan.with_effect(
            Tone::Warn,
            "The tag is looked up again",
            "If it names another image by now, all tasks are replaced.",
        )
    } else {
        plan.with_effect(Tone::Warn, "This image may never have run here", ASSUMPTION)
    })
}

fn roll_back(service: &Service, value: &str) -> Result<ActionPlan, Error> {
    let to = value
        .parse()
        .ok()
        .filter(|to| *to > 0u32)
        .ok_or_else(|| Error::usage("the service has no such revision"))?;
    let request = ActionRequest::RollBack(pb::RollBackServiceRequest {
        id: service.id.clone(),
        version: service.version,
        to,
    });
    let arguments = ["service", "rollback", "--to", &to.to_string(), service.name()];
    let plan = ActionPlan::new(
        request,
        &arguments,
        format!("Roll back to revision {to}"),
        service.version,
    );
    let plan = plan.with_effect(
        Tone::Info,
        format!("Revision {to} becomes the current one"),
        "Tasks that already run it keep running.",
    );
    let has_volumes = service.container().is_some_and(|container| {
        container
            .mounts
            .iter()
            .any(|mount| mount.kind() == cluster_pb::types::v1::mount::Kind::Volume)
    });
    Ok(if has_volumes {
        plan.with_effect(
            Tone::Plain,
            "Its volumes keep their data",
            "The command's --with-data also reverts them.",
        )
    } else {
        plan
    })
}
