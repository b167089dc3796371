//! Handlers for log targets (the destinations to which workers forward logs) and their delivery status.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_model::cluster::Secret;
use cluster_model::log_target::{LogTarget, LogTargetChange, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::{Command, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::LogReport;
use cluster_pb::peer::v1::GatherLogReportsRequest;
use cluster_wire::ApiError;
use cluster_wire::log_target::{filter_from_pb, filter_to_pb};
use futures::future::join_all;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::context::ManagerContext;

/// Timeout for fetching log forwarding reports from another manager. If it expires, the reports of that manager's
/// workers are omitted.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn create_log_target(
    context: &ManagerContext,
    request: pb::CreateLogTargetRequest,
) -> Result<pb::CreateLogTargetResponse, ApiError> {
    let pb::CreateLogTargetRequest { name, url, filter, header_secret, ca } = request;
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let spec = LogTargetSpec {
        url: Secret::new(url),
        filter: filter_from_pb(filter),
        header_secret: non_empty(header_secret),
        ca: non_empty(ca),
    };
    let address = spec.check()?;
    spec.ca.as_deref().map_or(Ok(()), check_ca)?;
    let has_credentials = spec.header_secret.is_some() || address.login.is_some();
    let create = LogTargetChange::Create { name: name.clone(), spec: Box::new(spec) };
    propose(context, create).await?;
    tracing::info!(name, %address, "log target created");

    let state = context.raft.view().state;
    let targets_cluster_service =
        state.monitoring().log_targets.get(&name).is_some_and(|target| target.is_service);
    let mut warnings = Vec::new();
    if has_credentials && !address.is_tls && !targets_cluster_service {
        warnings.push("credentials go to this target unencrypted; use https".to_owned());
    }
    if !targets_cluster_service && !address.host.contains(['.', ':']) && address.host != "localhost"
    {
        let host = &address.host;
        warnings.push(format!("no service is called `{host}`, so workers look it up as a host"));
    }
    Ok(pb::CreateLogTargetResponse { warnings })
}

pub async fn remove_log_target(
    context: &ManagerContext,
    request: pb::RemoveLogTargetRequest,
) -> Result<pb::RemoveLogTargetResponse, ApiError> {
    propose(context, LogTargetChange::Remove { name: request.name.clone() }).await?;
    tracing::info!(name = request.name, "log target removed");
    Ok(pb::RemoveLogTargetResponse {})
}

pub async fn list_log_targets(
    context: &ManagerContext,
    request: pb::ListLogTargetsRequest,
) -> Result<pb::ListLogTargetsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let (state, index) = (&view.state, view.applied_index);
    let targets = &state.monitoring().log_targets;
    if targets.is_empty() {
        return Ok(pb::ListLogTargetsResponse { index, ..Default::default() });
    }
    let reports = gather_reports(context, state).await;
    let targets = targets
        .iter()
        .map(|(name, target)| log_target_to_pb(state, name, target, &reports))
        .collect();
    Ok(pb::ListLogTargetsResponse { targets, index, older_nodes: Vec::new() })
}

async fn propose(context: &ManagerContext, change: LogTargetChange) -> Result<(), ApiError> {
    let (change, at_ms) = (MonitoringChange::LogTarget(change), context.clock.now_ms());
    context.propose(Command::ChangeMonitoring { change, at_ms }).await.map(drop)
}

fn check_ca(pem: &str) -> Result<(), ApiError> {
    let invalid = |problem| Err(ApiError::invalid_field("ca", problem));
    if pem.contains("PRIVATE KEY-----") {
        return invalid("holds a private key; give the certificate alone");
    }
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    match RootCertStore::empty().add_parsable_certificates(certificates) {
        (1.., 0) => Ok(()),
        _ => invalid("give certificates in PEM, from `-----BEGIN CERTIFICATE-----` on"),
    }
}

/// Returns the latest log forwarding reports of the workers of all managers, keyed by node name.
pub async fn gather_reports<'a>(
    context: &ManagerContext,
    state: &'a State,
) -> BTreeMap<&'a str, LogReport> {
    let requests = context.peers.other_managers(state).map(async |manager| {
        let mut peer = context.peers.shared_client(&manager.address).ok()?;
        let request = peer.gather_log_reports(GatherLogReportsRequest {});
        Some(tokio::time::timeout(PEER_TIMEOUT, request).await.ok()?.ok()?.into_inner().nodes)
    });
    let peer_reports = join_all(requests.collect::<Vec<_>>()).await.into_iter().flatten().flatten();
    let all_reports = peer_reports.chain(context.dispatch.log_targets.reports());
    all_reports
        .filter_map(|entry| {
            Some((state.node(entry.node_id.parse().ok()?)?.name.as_str(), entry.report?))
        })
        .collect()
}

fn log_target_to_pb(
    state: &State,
    name: &str,
    target: &LogTarget,
    reports: &BTreeMap<&str, LogReport>,
) -> pb::LogTarget {
    let mut target_pb = pb::LogTarget {
        name: name.to_owned(),
        address: target.address().map(|address| address.to_string()).unwrap_or_default(),
        filter: Some(filter_to_pb(&target.spec.filter)),
        own_services: target.receiver_services(state),
        header_secret: target.spec.header_secret.clone().unwrap_or_default(),
        has_ca: target.spec.ca.is_some(),
        created_at_ms: target.created_at_ms,
        ..pb::LogTarget::default()
    };
    for (node, report) in reports {
        let Some(progress) = report.targets.iter().find(|entry| entry.id == target.id) else {
            continue;
        };
        target_pb.nodes += 1;
        target_pb.sent_lines = target_pb.sent_lines.saturating_add(progress.sent_lines);
        target_pb.lost_lines = target_pb.lost_lines.saturating_add(progress.lost_lines);
        target_pb.uncounted_gaps = target_pb.uncounted_gaps.saturating_add(progress.uncounted_gaps);
        if !progress.error.is_empty() {
            let (node_name, error) = ((*node).to_owned(), progress.error.clone());
            target_pb.failing.push(pb::FailingNode { node_name, error });
        }
        if target_pb.refusal.is_empty() {
            target_pb.refusal.clone_from(&progress.refusal);
        }
    }
    target_pb
}
