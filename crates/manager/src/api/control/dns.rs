//! Handlers for the DNS records of routed hosts, and the warnings about them. The leader's loop writes the records.

use std::collections::BTreeMap;

use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::ingress::IngressChange;
use cluster_model::ingress::dns::{
    DnsChange, DnsProvider, DnsSettingsChange, RECORD_TTL_S, RouteDns,
};
use cluster_model::{Command, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::dns::records::{RecordPlanner, ZonePlan};
use cluster_wire::{ApiError, Code};

use super::ingress_settings;
use crate::context::ManagerContext;
use crate::leader::dns::cloudflare::{Cloudflare, CloudflareError};
use crate::leader::dns::{NO_PUBLIC_NODE, dns_command};

const MAX_LISTED_CHANGES: usize = 1000;
const MAX_LISTED_CONFLICTS: usize = 20;
const PROVIDERS: [(&str, DnsProvider); 3] = [
    ("none", DnsProvider::None),
    ("cloudflare", DnsProvider::Cloudflare),
    ("hook", DnsProvider::Hook),
];

pub(super) fn settings_change_from_pb(
    change: pb::DnsSettingsChange,
) -> Result<DnsSettingsChange, ApiError> {
    let provider = change.provider.map(|text| {
        let found =
            PROVIDERS.into_iter().find_map(|(name, provider)| (name == text).then_some(provider));
        found.ok_or_else(|| ApiError::invalid_field("dns_provider", "use cloudflare, hook or none"))
    });
    let zones = change.zones.map(|zones| zones.names);
    Ok(DnsSettingsChange {
        provider: provider.transpose()?,
        secret: change.secret,
        zones,
        api_url: change.api_url,
    })
}

pub(super) fn status(state: &State, now_ms: u64) -> pb::DnsStatus {
    let (settings, status) = (&state.ingress_settings().dns, state.dns_status());
    let provider = PROVIDERS
        .into_iter()
        .find_map(|(name, provider)| (provider == settings.provider).then_some(name));
    pb::DnsStatus {
        provider: provider.unwrap_or_default().to_owned(),
        secret: settings.secret.clone(),
        zones: settings.zones.clone(),
        addresses: status.last_sync.addresses.iter().map(ToString::to_string).collect(),
        cached_for_ms: (status.changed_at_ms + u64::from(RECORD_TTL_S) * 1000)
            .saturating_sub(now_ms),
        expected_addresses: cluster_planner::dns::expected_addresses(state, now_ms)
            .iter()
            .map(ToString::to_string)
            .collect(),
        is_pending: status.request_index != status.last_sync.request_index,
        error: status.last_sync.error.clone().unwrap_or_default(),
    }
}

pub async fn plan_dns_records(
    context: &ManagerContext,
    request: pb::PlanDnsRecordsRequest,
) -> Result<pb::PlanDnsRecordsResponse, ApiError> {
    let view = context.read(false).await?;
    let mut state = view.state;
    if let Some(settings) = request.settings {
        let change =
            IngressChange::Settings(Box::new(ingress_settings::settings_change_from_pb(settings)?));
        cluster_model::apply(&mut state, view.applied_index, &Command::ChangeIngress(change))
            .reply?;
        let nodes = cluster_planner::dns::plan_nodes(&state, context.clock.now_ms());
        cluster_model::apply(&mut state, view.applied_index, &dns_command(DnsChange::Nodes(nodes)))
            .reply?;
    }
    let mut response = pb::PlanDnsRecordsResponse::default();
    let mut add_plan = |planner: &RecordPlanner, plan: &ZonePlan| {
        response.changes.extend(plan.changes().map(|change| planner.describe(change)));
        response.warnings.extend(
            plan.conflicts
                .iter()
                .map(|(host, record)| format!("{host}: {}", describe_conflict(host, record))),
        );
    };
    let settings = &state.ingress_settings().dns;
    if !request.claimed_host.is_empty() {
        let claim = plan_claim(&state, &request.claimed_host).await?;
        add_plan(&claim.planner, &claim.plan);
    } else if settings.provider == DnsProvider::Cloudflare {
        let api = Cloudflare::new(&state).await?;
        for zone in &settings.zones {
            let records = api.records(&api.zone_id(zone).await?, zone).await?;
            let planner = RecordPlanner::new(&state, zone);
            add_plan(&planner, &planner.plan(&records, &mut BTreeMap::new(), 0));
        }
    }
    response.omitted_changes =
        response.changes.len().saturating_sub(MAX_LISTED_CHANGES).try_into().unwrap_or(u32::MAX);
    response.changes.truncate(MAX_LISTED_CHANGES);
    response.warnings.truncate(MAX_LISTED_CONFLICTS);
    Ok(response)
}

pub async fn claim_host(
    context: &ManagerContext,
    request: pb::ClaimHostRequest,
) -> Result<pb::ClaimHostResponse, ApiError> {
    let Claim { api, zone_id, plan, .. } =
        plan_claim(&context.read(false).await?.state, &request.host).await?;
    api.apply(&zone_id, plan.writes.values().map(Vec::as_slice)).await?;
    context.propose(dns_command(DnsChange::Claimed(request.host))).await?;
    Ok(pb::ClaimHostResponse {})
}

struct Claim {
    api: Cloudflare,
    zone_id: String,
    planner: RecordPlanner,
    /// It has only the writes for the claimed host.
    plan: ZonePlan,
}

async fn plan_claim(state: &State, host: &str) -> Result<Claim, ApiError> {
    let mode = state.dns_mode(host).ok_or_else(|| ApiError::not_found("route", host))?;
    let invalid = |problem: &str| ApiError::invalid_field("host", problem);
    let zone = state.ingress_settings().dns.cloudflare_zone_of(host).ok_or_else(|| {
        invalid("is in no zone that the cluster writes; see --dns-provider and --dns-zone of `clusterctl cluster update`")
    })?;
    if mode == RouteDns::Off {
        return Err(invalid("has a route with dns=off; remove that key first"));
    }
    if state.dns_status().addresses().is_empty() {
        return Err(invalid(NO_PUBLIC_NODE));
    }
    let api = Cloudflare::new(state).await?;
    let zone_id = api.zone_id(zone).await?;
    let mut planner = RecordPlanner::new(state, zone);
    planner.claimed_host = Some(host.to_owned());
    let mut plan = planner.plan(&api.records(&zone_id, zone).await?, &mut BTreeMap::new(), 0);
    if let Some(record) = plan.conflicts.get(host) {
        return Err(invalid(&format!(
            "is delegated to other name servers by the record {record}; delete that at Cloudflare"
        )));
    }
    plan.writes.retain(|name, _| name == host);
    Ok(Claim {
        api,
        zone_id,
        planner,
        plan: ZonePlan { writes: plan.writes, ..ZonePlan::default() },
    })
}

impl From<CloudflareError> for ApiError {
    fn from(error: CloudflareError) -> Self {
        ApiError::new(Code::InvalidField, error.to_string())
    }
}

fn describe_conflict(host: &str, record: &str) -> String {
    format!(
        "its DNS record {record} is not the cluster's; `clusterctl route claim {host}` replaces it, and the route key dns=off leaves it"
    )
}

pub(super) fn conflict_text(state: &State, host: &str) -> Option<String> {
    state.dns_status().last_sync.conflicts.get(host).map(|record| describe_conflict(host, record))
}

pub(super) fn failure_text(state: &State) -> Option<String> {
    let error = state.dns_status().last_sync.error.as_ref()?;
    Some(format!("the DNS records cannot be updated, so they may lead to a failed server: {error}"))
}

pub fn warnings(state: &State) -> Vec<ClusterWarning> {
    let conflicts = state.dns_status().last_sync.conflicts.iter().map(|(host, record)| {
        ClusterWarning::new(
            WarningKind::DnsConflict,
            host,
            format!("{host}: {}", describe_conflict(host, record)),
        )
    });
    conflicts
        .chain(
            failure_text(state)
                .map(|text| ClusterWarning::new(WarningKind::DnsUpdateFailed, "", text)),
        )
        .collect()
}
