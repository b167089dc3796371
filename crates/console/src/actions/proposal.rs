//! Plans the decision on a proposal.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::decide_proposal_request::Decision;

use super::{Action, ActionKind, ActionPlan, ActionRequest, forecast};
use crate::html::Tone;

pub async fn plan(action: &Action, client: &mut Client) -> Result<ActionPlan, Error> {
    let target = &action.target;
    let number = target.parse().map_err(|_| Error::usage("a proposal has a number"))?;
    let request = |decision: Decision, accepted_disruptions| {
        ActionRequest::Decide(pb::DecideProposalRequest {
            number,
            decision: decision.into(),
            accepted_disruptions,
        })
    };
    if action.kind == ActionKind::Reject {
        let plan = ActionPlan::new(
            request(Decision::Reject, Vec::new()),
            &["proposal", "reject", target],
            format!("Reject proposal {number}"),
            "",
        );
        return Ok(plan.with_effect(
            Tone::Info,
            "Nothing changes",
            "The author can make a new proposal.",
        ));
    }
    let response = client.get_proposal(pb::GetProposalRequest { number }).await?;
    let proposal = response.proposal.unwrap_or_default();
    let forecast = match response.forecast {
        _ if !response.obstacle.is_empty() => return Err(Error::refused(response.obstacle)),
        None => {
            return Err(Error::refused(format!(
                "proposal {number} is already {}",
                proposal.status
            )));
        }
        Some(forecast) => forecast,
    };
    // The form must stay small, so it has a digest of the disruptions that it shows.
    let version = BuildHasherDefault::<DefaultHasher>::default().hash_one(&response.disruptions);
    let request = request(Decision::Approve, response.disruptions);
    let mut plan = ActionPlan::new(
        request,
        &["proposal", "approve", target],
        format!("Approve proposal {number}"),
        version,
    );
    plan.effects = forecast::describe(&forecast, false);
    Ok(response
        .new_reaches
        .into_iter()
        .fold(plan, |plan, reach| plan.with_effect(Tone::Warn, "Access beyond the stack", reach)))
}
