//! Log targets, and how they are doing.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::cluster::Secret;
use cluster_model::log_target::{LogTarget, LogTargetChange, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::{Command, NodeState, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::LogReport;
use cluster_pb::peer::v1::GatherLogReportsRequest;
use cluster_wire::Failure;
use cluster_wire::log_target::{filter_from_pb, filter_to_pb};
use futures::future::join_all;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::context::Context;

/// A manager that takes longer is left out with its workers.
const PEER_PATIENCE: Duration = Duration::from_secs(2);

pub async fn create_log_target(
    context: &Context,
    request: pb::CreateLogTargetRequest,
) -> Result<pb::CreateLogTargetResponse, Failure> {
    let pb::CreateLogTargetRequest { name, url, filter, header_secret, ca } = request;
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    let spec = LogTargetSpec {
        url: Secret::new(url),
        filter: filter_from_pb(filter),
        header_secret: given(header_secret),
        ca: given(ca),
    };
    let address = spec.check()?;
    spec.ca.as_deref().map_or(Ok(()), check_ca)?;
    let has_credentials = spec.header_secret.is_some() || address.login.is_some();
    let create = LogTargetChange::Create { name: name.clone(), spec: Box::new(spec) };
    propose(context, create).await?;
    tracing::info!(name, %address, "log target created");

    let state = context.raft.view().state;
    let is_service = state.monitoring().log_targets.get(&name).is_some_and(|it| it.is_service);
    let mut warnings = Vec::new();
    if has_credentials && !address.is_tls && !is_service {
        warnings.push("credentials go to this target unencrypted; use https".to_owned());
    }
    if !is_service && !address.host.contains(['.', ':']) && address.host != "localhost" {
        let host = &address.host;
        warnings.push(format!("no service is called `{host}`, so workers look it up as a host"));
    }
    if let older @ 1.. = older_nodes(&state).len() {
        warnings.push(format!("workers of an earlier release forward nothing ({older} here)"));
    }
    Ok(pb::CreateLogTargetResponse { warnings })
}

pub async fn remove_log_target(
    context: &Context,
    request: pb::RemoveLogTargetRequest,
) -> Result<pb::RemoveLogTargetResponse, Failure> {
    propose(context, LogTargetChange::Remove { name: request.name.clone() }).await?;
    tracing::info!(name = request.name, "log target removed");
    Ok(pb::RemoveLogTargetResponse {})
}

pub async fn list_log_targets(
    context: &Context,
    request: pb::ListLogTargetsRequest,
) -> Result<pb::ListLogTargetsResponse, Failure> {
    let view = context.read(request.stale).await?;
    let (state, index) = (&view.state, view.applied_index);
    let targets = &state.monitoring().log_targets;
    if targets.is_empty() {
        return Ok(pb::ListLogTargetsResponse { index, ..Default::default() });
    }
    let reports = reports(context, state).await;
    let targets = targets.iter().map(|(name, it)| shown(state, name, it, &reports)).collect();
    Ok(pb::ListLogTargetsResponse { targets, index, older_nodes: older_nodes(state) })
}

async fn propose(context: &Context, change: LogTargetChange) -> Result<(), Failure> {
    let (change, at_ms) = (MonitoringChange::LogTarget(change), context.clock.now_ms());
    context.propose(Command::ChangeMonitoring { change, at_ms }).await.map(drop)
}

fn check_ca(pem: &str) -> Result<(), Failure> {
    let invalid = |problem| Err(Failure::invalid_field("ca", problem));
    if pem.contains("PRIVATE KEY-----") {
        return invalid("holds a private key; give the certificate alone");
    }
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    match RootCertStore::empty().add_parsable_certificates(certificates) {
        (1.., 0) => Ok(()),
        _ => invalid("give certificates in PEM, from `-----BEGIN CERTIFICATE-----` on"),
    }
}

/// What the workers of all managers last said, by the names of their nodes.
pub async fn reports<'a>(context: &Context, state: &'a State) -> BTreeMap<&'a str, LogReport> {
    let asked = context.peers.others(state).map(async |manager| {
        let mut peer = context.peers.shared(&manager.address).ok()?;
        let asked = peer.gather_log_reports(GatherLogReportsRequest {});
        Some(tokio::time::timeout(PEER_PATIENCE, asked).await.ok()?.ok()?.into_inner().nodes)
    });
    let others = join_all(asked.collect::<Vec<_>>()).await.into_iter().flatten().flatten();
    let all = others.chain(context.dispatch.log_targets.reports());
    all.filter_map(|one| Some((state.node(one.node_id.parse().ok()?)?.name.as_str(), one.report?)))
        .collect()
}

fn shown(
    state: &State,
    name: &str,
    target: &LogTarget,
    reports: &BTreeMap<&str, LogReport>,
) -> pb::LogTarget {
    let mut shown = pb::LogTarget {
        name: name.to_owned(),
        address: target.address().map(|address| address.to_string()).unwrap_or_default(),
        filter: Some(filter_to_pb(&target.spec.filter)),
        own_services: target.own_services(state),
        header_secret: target.spec.header_secret.clone().unwrap_or_default(),
        has_ca: target.spec.ca.is_some(),
        created_at_ms: target.created_at_ms,
        ..pb::LogTarget::default()
    };
    for (node, report) in reports {
        let Some(progress) = report.targets.iter().find(|it| it.id == target.id) else { continue };
        shown.nodes += 1;
        shown.sent_lines = shown.sent_lines.saturating_add(progress.sent_lines);
        shown.lost_lines = shown.lost_lines.saturating_add(progress.lost_lines);
        shown.uncounted_gaps = shown.uncounted_gaps.saturating_add(progress.uncounted_gaps);
        if !progress.error.is_empty() {
            let (node_name, error) = ((*node).to_owned(), progress.error.clone());
            shown.failing.push(pb::FailingNode { node_name, error });
        }
        if shown.refusal.is_empty() {
            shown.refusal.clone_from(&progress.refusal);
        }
    }
    shown
}

pub fn older_nodes(state: &State) -> Vec<String> {
    let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
    let older = ready.filter(|node| !node.supports(ClusterVersion::V0_3));
    older.map(|node| node.name.clone()).collect()
}
