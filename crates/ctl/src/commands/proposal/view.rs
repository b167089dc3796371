//! Proposals as JSON and as text.

use cluster_input::quote::one_line;
use cluster_pb::control::v1 as pb;
use serde::Serialize;

use crate::commands::service::dry_run::ForecastView;

#[derive(Serialize)]
pub struct ProposalView {
    number: u64,
    author: String,
    /// The author's own words.
    reason: String,
    created_at_ms: u64,
    /// One of open, approved, rejected, withdrawn and lapsed.
    status: String,
    summary: Vec<String>,
    services: Vec<String>,
    decided_by: String,
    decided_at_ms: u64,
}

impl From<pb::Proposal> for ProposalView {
    fn from(proposal: pb::Proposal) -> Self {
        let pb::Proposal {
            number,
            author,
            reason,
            created_at_ms,
            status,
            summary,
            services,
            decided_by,
            decided_at_ms,
            ..
        } = proposal;
        Self {
            number,
            author,
            reason,
            created_at_ms,
            status,
            summary,
            services,
            decided_by,
            decided_at_ms,
        }
    }
}

#[derive(Serialize)]
pub struct ProposalDetails {
    #[serde(flatten)]
    proposal: ProposalView,
    differences: Vec<DifferenceView>,
    new_reaches: Vec<String>,
    forecast: Option<ForecastView>,
    disruptions: Vec<String>,
    /// The reason why the reader cannot approve the open proposal.
    obstacle: String,
}

#[derive(Serialize)]
struct DifferenceView {
    object: String,
    field: String,
    from: String,
    to: String,
}

impl From<pb::GetProposalResponse> for ProposalDetails {
    fn from(response: pb::GetProposalResponse) -> Self {
        let to_view = |pb::get_proposal_response::Difference { object, field, from, to }| {
            DifferenceView { object, field, from, to }
        };
        Self {
            proposal: response.proposal.unwrap_or_default().into(),
            differences: response.differences.into_iter().map(to_view).collect(),
            new_reaches: response.new_reaches,
            forecast: response.forecast.map(ForecastView::from),
            disruptions: response.disruptions,
            obstacle: response.obstacle,
        }
    }
}

impl ProposalDetails {
    /// Returns the description for an approver. Every value is escaped, so that the author cannot forge or erase a line.
    pub fn lines(&self) -> Vec<String> {
        let ProposalView { number, author, reason, status, decided_by, .. } = &self.proposal;
        let by = if decided_by.is_empty() { String::new() } else { format!(" by {decided_by}") };
        let mut lines = vec![
            format!("Proposal {number} of {author} is {status}{by}."),
            format!("The author writes: \"{reason}\""),
        ];
        for group in self.differences.chunk_by(|a, b| a.object == b.object) {
            lines.extend([String::new(), group[0].object.clone()]);
            lines.extend(group.iter().map(|DifferenceView { field, from, to, .. }| {
                match (field.as_str(), from.as_str(), to.as_str()) {
                    ("", "", _) => "  is created".to_owned(),
                    ("", _, "") => "  is removed".to_owned(),
                    ("", ..) => "  is removed and created again".to_owned(),
                    (_, "", _) => format!("  + {field}: {to}"),
                    (_, _, "") => format!("  - {field}: {from}"),
                    _ => format!("  ~ {field}: {from} -> {to}"),
                }
            }));
        }
        let mut effects: Vec<String> = self
            .new_reaches
            .iter()
            .map(|reach| format!("warning: access beyond the stack: {reach}"))
            .collect();
        effects.extend(
            self.forecast.as_ref().map(|forecast| format!("Forecast: {}", forecast.totals())),
        );
        effects.extend(self.disruptions.iter().map(|disruption| format!("  {disruption}")));
        effects.extend(
            (!self.obstacle.is_empty())
                .then(|| format!("You cannot approve it: {}", self.obstacle)),
        );
        lines.extend((!effects.is_empty()).then(String::new).into_iter().chain(effects));
        lines.iter().map(|line| one_line(line).to_string()).collect()
    }
}
