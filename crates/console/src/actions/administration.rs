//! Plans the actions on users, and the isolation that a stack requires.

use cluster_client::Error;
use cluster_model::rights::{Rights, UserRole};
use cluster_model::runtime::USERNS_AUTO;
use cluster_pb::control::v1 as pb;
use cluster_wire::rights::rights_to_pb;

use super::{Action, ActionKind, ActionPlan, ActionRequest};
use crate::html::Tone;

/// The value is the runtime, and the second argument is `auto` for a user namespace.
pub fn require_isolation(action: &Action) -> ActionPlan {
    let (stack, runtime, user_namespace) =
        (&action.target, &action.value, action.extra == USERNS_AUTO);
    let request = ActionRequest::RequireIsolation(pb::RequireIsolationRequest {
        stack: stack.clone(),
        runtime: Some(if runtime == "any" { String::new() } else { runtime.clone() }),
        user_namespace: Some(user_namespace),
    });
    let runtime = if runtime.is_empty() { "any" } else { runtime };
    let userns = if user_namespace { USERNS_AUTO } else { "any" };
    let arguments = ["stack", "require", stack, "--runtime", runtime, "--userns", userns];
    let plan = ActionPlan::new(request, &arguments, format!("Set the requirement of {stack}"), "");
    if (runtime, userns) == ("any", "any") {
        return plan.with_effect(Tone::Warn, "Its services need no isolation", "No task changes.");
    }
    plan.with_effect(
        Tone::Info,
        "Services without this isolation are refused",
        "The present services must have it already. No task changes.",
    )
}

/// The value is the role of a new user, and the second argument lists the stacks. An existing user needs neither.
pub fn invite(action: &Action) -> Result<ActionPlan, Error> {
    let name = &action.target;
    if name.is_empty() {
        return Err(Error::usage("write the name of the user"));
    }
    if !action.value.is_empty() {
        cluster_model::validate::name("name", name)
            .map_err(|invalid| Error::usage(invalid.to_string()))?;
    }
    let mut arguments = vec!["user", "invite", name];
    let mut request = pb::InviteUserRequest { name: name.clone(), ..Default::default() };
    if !action.value.is_empty() {
        let role: UserRole =
            action.value.parse().map_err(|problem| Error::usage(format!("the role {problem}")))?;
        let stacks =
            Vec::from_iter(action.extra.split([' ', ',']).filter(|stack| !stack.is_empty()));
        let rights = Rights {
            stacks: stacks.iter().map(|stack| (*stack).to_owned()).collect(),
            ..Rights::unlimited(role)
        };
        if role == UserRole::Deployer && stacks.is_empty() {
            return Err(Error::usage("a deployer needs at least one stack"));
        }
        rights.validate().map_err(|invalid| Error::usage(invalid.to_string()))?;
        (request.rights, request.allow_current) =
            (Some(rights_to_pb(&rights)), role == UserRole::Deployer);
        arguments.extend(["--role", role.name()]);
        arguments.extend(stacks.into_iter().flat_map(|stack| ["--stack", stack]));
        arguments.extend(request.allow_current.then_some("--allow-current"));
    }
    let allows_current = request.allow_current;
    let plan = ActionPlan::new(
        ActionRequest::InviteUser(request),
        &arguments,
        format!("Invite {name}"),
        "",
    )
    .with_effect(
        Tone::Info,
        "You get a link that signs one browser in",
        "An earlier, unused link of this user stops working.",
    );
    if !allows_current {
        return Ok(plan);
    }
    let details = "That includes their hosts, ports and bind mounts. A bind mount can equal root on a server.";
    Ok(plan.with_effect(
        Tone::Warn,
        "The user may use everything that these stacks use now",
        details,
    ))
}

pub fn end_access(action: &Action) -> ActionPlan {
    let name = &action.target;
    if action.kind == ActionKind::SignOutUser {
        let request =
            pb::UpdateUserRequest { name: name.clone(), sign_out: true, ..Default::default() };
        return ActionPlan::new(
            ActionRequest::UpdateUser(request),
            &["user", "update", "--sign-out", name],
            format!("Sign {name} out"),
            "",
        )
        .with_effect(
            Tone::Warn,
            "All sessions and the unused link end",
            "A context of this user keeps working.",
        );
    }
    let request = ActionRequest::RevokeUser(pb::RevokeUserRequest { name: name.clone() });
    let plan = ActionPlan::new(request, &["user", "rm", name], format!("Remove {name}"), "");
    ActionPlan { needs_name: true, ..plan }.with_effect(
        Tone::Warn,
        "All sessions and contexts of this user stop working",
        "Open proposals of this user lapse.",
    )
}
