//! Plans the actions on a branch, whose target is the branch's stack.

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;

use super::{Action, ActionKind, ActionPlan, ActionRequest};
use crate::html::Tone;

pub async fn plan(action: &Action, client: &mut Client) -> Result<ActionPlan, Error> {
    let stack = &action.target;
    let branch = client
        .branches("", false)
        .await?
        .branches
        .into_iter()
        .find(|branch| branch.stack == *stack);
    let pb::Branch { origin, name, .. } =
        branch.ok_or_else(|| Error::refused(format!("there is no branch {stack}")))?;
    if action.kind == ActionKind::RemoveBranch {
        let request = ActionRequest::RemoveBranch(pb::RemoveBranchRequest { stack: stack.clone() });
        let plan = ActionPlan::new(
            request,
            &["stack", "rm", &origin, "--branch", &name],
            format!("Remove {stack}"),
            "",
        );
        return Ok(plan.with_effect(
            Tone::Warn,
            "Its services and volumes are removed",
            "The stack that it belongs to does not change.",
        ));
    }
    let request = pb::DeployBranchRequest {
        origin: origin.clone(),
        name: name.clone(),
        ..Default::default()
    };
    let arguments = ["stack", "extend", &origin, "--branch", &name];
    let plan = ActionPlan::new(
        ActionRequest::DeployBranch(request),
        &arguments,
        format!("Extend {stack}"),
        "",
    );
    Ok(plan.with_effect(Tone::Info, "Its lifetime begins again", "No task changes."))
}
