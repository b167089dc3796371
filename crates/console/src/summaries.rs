//! Sentences that describe the first troubles better than their alerts do. They need a request for each trouble, so the
//! monitor reads them once for all tabs.

use std::collections::HashMap;

use cluster_client::Client;
use cluster_model::alerts::AlertKind;
use cluster_pb::control::v1::{
    ExplainRequest, ExplainResponse, GetProposalRequest, GetProposalResponse,
};
use cluster_pb::types::v1::Service;
use cluster_wire::states::{HasState as _, RolloutKind, RolloutState};

use crate::context::REGION_TIMEOUT;
use crate::layout::Section;
use crate::pages::cause;
use crate::snapshot::Snapshot;
use crate::troubles::{self, Trouble};
use crate::{format, status};

/// This many troubles fit on the overview's first page.
pub const MAX_SUMMARIES: usize = 12;
/// The forecast of a proposal is expensive, so it is read again only after this time.
const PROPOSAL_LIFETIME_MS: u64 = 60_000;

/// The summaries, by the heading of their trouble. The heading changes with the kind of trouble, so a summary of an earlier
/// trouble is never shown.
#[derive(Default, PartialEq, Eq)]
pub struct Summaries(HashMap<String, Summary>);

#[derive(Clone, PartialEq, Eq)]
pub struct Summary {
    pub heading: Option<String>,
    pub text: String,
    expires_at_ms: u64,
}

impl Summaries {
    pub fn get(&self, trouble: &Trouble) -> Option<&Summary> {
        self.0.get(&trouble.heading)
    }

    pub async fn read(client: &mut Client, snapshot: &Snapshot) -> Self {
        let (mut summaries, now_ms) = (HashMap::new(), client.clock().now_ms());
        let Some(objects) = &snapshot.objects else { return Self(summaries) };
        for trouble in
            troubles::list(objects, snapshot.warnings.as_deref()).iter().take(MAX_SUMMARIES)
        {
            let known =
                snapshot.summaries.get(trouble).filter(|known| now_ms < known.expires_at_ms);
            let read = async {
                if trouble.section == Section::Proposals {
                    let request = GetProposalRequest { number: trouble.object.parse().ok()? };
                    let response = client.get_proposal(request).await.ok()?;
                    return Some(Summary {
                        expires_at_ms: now_ms + PROPOSAL_LIFETIME_MS,
                        ..of_proposal(&response)?
                    });
                }
                let service = trouble.alert_kind.and(objects.service(trouble.service.as_ref()?))?;
                let request = ExplainRequest { object: service.id.clone(), stale: true };
                let text = of_service(service, &client.explain(request).await.ok()?, trouble)?;
                Some(Summary { heading: None, text, expires_at_ms: 0 })
            };
            let summary = match known {
                Some(known) => Some(known.clone()),
                None => tokio::time::timeout(REGION_TIMEOUT, Box::pin(read)).await.ok().flatten(),
            };
            summaries.extend(summary.map(|summary| (trouble.heading.clone(), summary)));
        }
        Self(summaries)
    }
}

/// Returns a text such as `Revision 14 runs out of memory. 3 of 4 tasks still serve revision 13.`
fn of_service(
    service: &Service,
    explanation: &ExplainResponse,
    trouble: &Trouble,
) -> Option<String> {
    let rollout =
        service.rollout.as_ref().filter(|_| trouble.alert_kind == Some(AlertKind::UpdateFailed));
    let update = rollout.map(|rollout| {
        if rollout.is(RolloutKind::Rollback) && !rollout.is(RolloutState::Paused) {
            (rollout.to, rollout.from)
        } else {
            (rollout.from, rollout.to)
        }
    });
    let (_, task) =
        cause::find_task(explanation, trouble, update.map_or(service.revision, |(_, to)| to))?;
    let cause = cause::heading(task, update.map(|(_, to)| to))?;
    let tasks = explanation.slots.iter().filter_map(|slot| slot.task.as_ref());
    let ready = tasks.filter(|task| task.ready && status::is_current(task));
    let old = update.filter(|(from, _)| {
        ready.filter(|task| task.revision == *from).count() == service.running as usize
    });
    let (running, all) = (service.running, format::count(service.desired, "task"));
    let rest = match old {
        _ if service.run.is_some() => String::new(),
        _ if running == 0 => " No task is ready.".to_owned(),
        Some((from, _)) => format!(
            " {running} of {all} still {} revision {from}.",
            if running == 1 { "serves" } else { "serve" }
        ),
        None => format!(" {running} of {all} {} ready.", if running == 1 { "is" } else { "are" }),
    };
    Some(format!("{cause}.{rest}"))
}

fn of_proposal(response: &GetProposalResponse) -> Option<Summary> {
    let proposal = response.proposal.as_ref()?;
    let change = match (proposal.services.as_slice(), response.differences.as_slice()) {
        ([service], [only]) if only.field == "replicas" => {
            format!("scale {service} from {} to {}", only.from, only.to)
        }
        ([service], [only]) if only.field == "force_update" => format!("restart {service}"),
        ([service], [only])
            if proposal.rolled_back_services.is_empty() && !only.field.is_empty() =>
        {
            format!("change {} of {service}", format::shorten(&only.field))
        }
        _ => format::names(&proposal.summary),
    };
    let text = match &response.forecast {
        None => format::sentence(&response.obstacle),
        Some(forecast) => {
            let counts = [
                (forecast.started as usize, "start"),
                (forecast.replaced as usize, "be replaced"),
                (forecast.moved as usize, "move"),
                ((forecast.stopped + forecast.preempted) as usize, "stop"),
                (forecast.pending.len(), "find no node"),
            ];
            let effects = counts.iter().filter(|(count, _)| *count > 0);
            let mut sentences =
                Vec::from_iter(effects.map(|(count, verb)| {
                    format!("{} would {verb}.", format::count(count, "task"))
                }));
            if response.disruptions.is_empty() {
                sentences.push("Nothing would be interrupted.".to_owned());
            }
            sentences.join(" ")
        }
    };
    Some(Summary {
        heading: Some(format!("{} proposes to {change}", proposal.author)),
        text,
        expires_at_ms: 0,
    })
}
