//! Plans the changes of a service's variables, limits and domains.

use cluster_client::Error;
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::types::v1::{Route, Service};
use cluster_values::amount;
use cluster_values::environment::{check_key, key_of, upsert_variable};
use cluster_values::route::{route, route_name};

use super::service::update_request;
use super::{Action, ActionKind, ActionPlan, ActionRequest};
use crate::format;
use crate::html::Tone;
use crate::snapshot::ServiceExt as _;

/// The flags of `service update` for a change, and the label of its button.
type Description = (Vec<String>, String);

pub fn plan(action: &Action, service: &Service) -> Result<ActionPlan, Error> {
    let mut request = update_request(service, |spec| {
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        container.options.get_or_insert_default();
    });
    let (flags, label) = match action.kind {
        ActionKind::SetLimits => set_limits(action, &mut request)?,
        ActionKind::AddDomain | ActionKind::RemoveDomain => {
            change_domain(action, service, &mut request)?
        }
        _ => change_variable(action, &mut request)?,
    };
    let flags = flags.iter().map(String::as_str);
    let arguments =
        Vec::from_iter(["service", "update"].into_iter().chain(flags).chain([service.name()]));
    let mut plan =
        ActionPlan::new(ActionRequest::UpdateService(request), &arguments, label, service.version);
    let is_guarded = |route: &Route| {
        !route.auth.is_empty() || !route.allow.is_empty() || route.forward_auth.is_some()
    };
    if action.kind == ActionKind::AddDomain {
        plan = plan.with_effect(
            Tone::Info,
            format!("{} leads to {}", action.value, service.name()),
            "Its DNS record must point to the cluster before it gets a certificate.",
        );
        if service.routing.iter().flat_map(|routing| &routing.routes).any(is_guarded) {
            plan = plan.with_effect(
                Tone::Bad,
                "The new domain is open to everyone",
                "The sign-in and the allowed addresses of the other routes do not apply to it.",
            );
        }
    } else if action.kind == ActionKind::RemoveDomain {
        plan = plan.with_effect(
            Tone::Warn,
            format!("{} no longer leads to {}", action.value, service.name()),
            "A rollback does not bring a route back.",
        );
    }
    Ok(warn_about_deploy(plan, service))
}

/// Adds the warning for a change that the service's Compose file lacks.
pub fn warn_about_deploy(plan: ActionPlan, service: &Service) -> ActionPlan {
    if service.stack().is_empty() {
        return plan;
    }
    plan.with_effect(
        Tone::Warn,
        "The next stack deploy undoes this",
        "To keep the change, make it in the Compose file too.",
    )
}

fn change_variable(
    action: &Action,
    request: &mut UpdateServiceRequest,
) -> Result<Description, Error> {
    let (name, value) = (&action.value, &action.extra);
    let task = request.spec.get_or_insert_default().task.get_or_insert_default();
    let env = &mut task.container.get_or_insert_default().env;
    if action.kind == ActionKind::RemoveVariable {
        if env.iter().all(|pair| key_of(pair) != name) {
            return Err(Error::refused(format!("the service has no variable `{name}`")));
        }
        env.retain(|pair| key_of(pair) != name);
        return Ok((vec!["--env-rm".to_owned(), name.clone()], format!("Remove {name}")));
    }
    let pair = format!("{name}={value}");
    let problem = match check_key(name, "") {
        _ if name.is_empty() => "write the name of the variable",
        Ok(()) if name.contains('=') => {
            "the name cannot have `=`; write the value into its own field"
        }
        Err(_) => "the name cannot have blanks",
        Ok(()) if value.is_empty() || env.contains(&pair) => "write the new value",
        Ok(()) if pair.contains(format::is_invisible) => {
            "the text has an invisible character; set such a value with `clusterctl service update`"
        }
        Ok(()) => {
            upsert_variable(env, pair.clone());
            return Ok((vec!["--env-add".to_owned(), pair], format!("Set {name}")));
        }
    };
    Err(Error::usage(problem))
}

fn set_limits(action: &Action, request: &mut UpdateServiceRequest) -> Result<Description, Error> {
    let task = request.spec.get_or_insert_default().task.get_or_insert_default();
    let (limits, mut flags) = (task.limits.get_or_insert_default(), Vec::new());
    let fields = [
        (
            "--limit-memory",
            action.value.as_str(),
            amount::bytes as fn(&str) -> _,
            &mut limits.memory_bytes,
        ),
        ("--limit-cpu", action.extra.trim(), amount::cpus, &mut limits.cpu_nanos),
    ];
    for (flag, text, parse, limit) in fields {
        let text = if text.is_empty() { "0" } else { text };
        let new = parse(text).map_err(Error::usage)?;
        if std::mem::replace(limit, new) != new {
            flags.extend([flag.to_owned(), text.to_owned()]);
        }
    }
    if flags.is_empty() {
        return Err(Error::usage("write a new limit, or empty a field to remove its limit"));
    }
    Ok((flags, "Change the limits".to_owned()))
}

fn change_domain(
    action: &Action,
    service: &Service,
    request: &mut UpdateServiceRequest,
) -> Result<Description, Error> {
    let (name, port) = (&action.value, action.extra.trim());
    let mut routing = service.routing.clone().unwrap_or_default();
    let position = |name: &str| routing.routes.iter().position(|route| route_name(route) == name);
    let description = if action.kind == ActionKind::RemoveDomain {
        let index = position(name)
            .ok_or_else(|| Error::refused(format!("the service has no route `{name}`")))?;
        routing.routes.remove(index);
        (vec!["--route-rm".to_owned(), name.clone()], format!("Remove {name}"))
    } else if name.is_empty() {
        return Err(Error::usage("write the domain, such as shop.example.com"));
    } else {
        let text = if port.is_empty() { name.clone() } else { format!("{name},port={port}") };
        let new = route(&text).map_err(Error::usage)?;
        let name = route_name(&new);
        // The new route would replace the old one, and drop its passwords and other settings.
        if position(&name).is_some() {
            return Err(Error::refused(format!("the service has the route `{name}` already")));
        }
        routing.routes.push(new);
        (vec!["--route-add".to_owned(), text], format!("Add {name}"))
    };
    routing.removes_omitted = true;
    request.routing = Some(routing);
    Ok(description)
}
