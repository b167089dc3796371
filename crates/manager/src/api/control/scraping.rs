//! Handlers for the metrics token and the other settings that Prometheus needs for scraping.

use cluster_daemon::error_chain;
use cluster_identity::{ClusterCa, now_unix};
use cluster_model::cluster::Secret;
use cluster_model::scrape::{MetricsCa, ScrapeToken, ScrapingChange};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::update_scraping_request::Change;
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::lookup;
use crate::scraping::{self, targets};

pub async fn get_scraping(
    context: &ManagerContext,
    _: pb::GetScrapingRequest,
) -> Result<pb::GetScrapingResponse, ApiError> {
    let view = context.read(false).await?;
    let (state, now_ms) = (&view.state, context.clock.now_ms());
    let access = state.monitoring().scraping.access.as_ref();
    let token_to_pb = |token: &ScrapeToken| pb::MetricsToken {
        sha256: token.sha256.clone(),
        created_at_ms: token.created_at_ms,
        ends_at_ms: token.ends_at_ms.unwrap_or(0),
    };
    let older_workers = state.nodes().filter(|node| node.is_outdated());
    Ok(pb::GetScrapingResponse {
        cluster_id: lookup::cluster(state)?.id.to_string(),
        token: access.map(|access| token_to_pb(&access.token)),
        previous: access
            .iter()
            .flat_map(|access| access.valid_previous_tokens(now_ms))
            .map(token_to_pb)
            .collect(),
        ca_certificate: access.map(|access| access.ca.certificate.clone()).unwrap_or_default(),
        managers: targets::managers(state)
            .iter()
            .map(|group| group.targets[0].to_string())
            .collect(),
        older_workers: older_workers.map(|node| node.name.clone()).collect(),
        now_ms,
        index: view.applied_index,
    })
}

pub async fn update_scraping(
    context: &ManagerContext,
    request: pb::UpdateScrapingRequest,
) -> Result<pb::UpdateScrapingResponse, ApiError> {
    let missing = || ApiError::invalid_field("change", "is missing");
    let (change, what) = match request.change.ok_or_else(missing)? {
        Change::NewToken(new) if new.replaces.is_empty() => {
            (ScrapingChange::FirstToken { sha256: new.sha256, ca: new_ca(context)? }, "created")
        }
        Change::NewToken(pb::NewMetricsToken { sha256, replaces, grace_ms }) => {
            (ScrapingChange::NextToken { sha256, replaces, grace_ms }, "replaced")
        }
        Change::GraceMs(grace_ms) => (ScrapingChange::ShortenGrace { grace_ms }, "grace shortened"),
        Change::Revoke(_) => (ScrapingChange::Revoke, "revoked"),
    };
    scraping::propose_change(context, change).await?;
    tracing::info!(what, "metrics token changed");
    Ok(pb::UpdateScrapingResponse {})
}

fn new_ca(context: &ManagerContext) -> Result<MetricsCa, ApiError> {
    let ca = ClusterCa::create(&context.identity.identity().cluster_id, now_unix())
        .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))?;
    let key = Secret::new(ca.key_pem().expose().to_owned());
    Ok(MetricsCa { certificate: ca.cert_pem().to_owned(), key })
}
