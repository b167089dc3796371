//! Handlers for alert targets, mail settings and open alerts, which the protocol calls *troubles*. The leader delivers
//! the notifications: see `leader::alerts`.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_identity::routes::trusted_roots;
use cluster_model::alerts::target::DEFAULT_ALERT_LINES;
use cluster_model::alerts::{
    AlertChange, AlertDestination, AlertState, AlertTarget, AlertTargetSpec, MailChange,
    WarningKind, WebhookFormat,
};
use cluster_model::cluster::Secret;
use cluster_pb::control::v1 as pb;
use cluster_planner::alerts::{list_instant_alerts, list_open_alerts};
use cluster_wire::{ApiError, Code};
use tokio::time::timeout;

use crate::context::ManagerContext;
use crate::leader::alerts::channel::{
    AlertChannel, DeliveryConfig, DeliveryError, check_email_address, origin, parse_url,
};
use crate::leader::alerts::{Notification, planner_now, propose_change};
use crate::lookup;
use crate::warnings::{self, WorkerMeasurements};

/// Timeout for delivering a test notification. It is shorter than the clients' request timeout.
const TEST_DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);

pub async fn list_alerts(
    context: &ManagerContext,
    request: pb::ListAlertsRequest,
) -> Result<pb::ListAlertsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let (state, now) = (view.state.clone(), planner_now(context));
    let warnings = if request.instant {
        None
    } else {
        let measurements = WorkerMeasurements::collect(context).await;
        Some(warnings::gather(context, &measurements, request.stale).await?)
    };
    let caller = context.clone();
    let evaluation = context.background_executor.run(move || {
        let mut alerts = match &warnings {
            Some(warnings) => list_open_alerts(&state, warnings, now),
            None => list_instant_alerts(&state, now),
        };
        alerts.retain(|alert| {
            caller.sees_alert(&state, alert, warnings.as_deref().unwrap_or_default())
        });
        alerts
    });
    let open_alerts =
        evaluation.await.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    let open_alerts = open_alerts.into_iter().map(|alert| {
        let (object, warning_kind) = WarningKind::split_qualified(&alert.object);
        pb::Trouble {
            kind: alert.kind.name().to_owned(),
            object: object.to_owned(),
            warning: warning_kind.map(WarningKind::name).unwrap_or_default().to_owned(),
            since_ms: alert.began_ms,
            text: alert.text,
            more: alert.details_command,
            cause: alert.cause.unwrap_or_default(),
        }
    });
    let unset = AlertState::default();
    let alerts = if context.rights.is_admin() { &view.state.monitoring().alerts } else { &unset };
    let mail = pb::MailSettings {
        server: alerts.mail.server.clone(),
        from: alerts.mail.from.clone(),
        login: alerts.mail.login.clone(),
        has_ca: !alerts.mail.ca_pem.is_empty(),
    };
    Ok(pb::ListAlertsResponse {
        targets: alerts
            .targets
            .iter()
            .map(|(name, target)| status_to_pb(alerts, name, target))
            .collect(),
        troubles: open_alerts.collect(),
        mail: Some(mail),
        index: view.applied_index,
    })
}

pub async fn create_alert_target(
    context: &ManagerContext,
    request: pb::CreateAlertTargetRequest,
) -> Result<pb::CreateAlertTargetResponse, ApiError> {
    let target = request.target.unwrap_or_default();
    let (name, spec) = (target.name.clone(), Box::new(spec_from_pb(target)?));
    spec.validate()?;
    propose_change(context, AlertChange::Create { name: name.clone(), spec }).await?;
    tracing::info!(name, "alert target created");
    Ok(pb::CreateAlertTargetResponse {})
}

pub async fn remove_alert_target(
    context: &ManagerContext,
    request: pb::RemoveAlertTargetRequest,
) -> Result<pb::RemoveAlertTargetResponse, ApiError> {
    propose_change(context, AlertChange::Remove { name: request.name.clone() }).await?;
    tracing::info!(name = request.name, "alert target removed");
    Ok(pb::RemoveAlertTargetResponse {})
}

pub async fn test_alert_target(
    context: &ManagerContext,
    request: pb::TestAlertTargetRequest,
) -> Result<pb::TestAlertTargetResponse, ApiError> {
    let (state, name) = (context.read(false).await?.state, request.name);
    let target = state.monitoring().alerts.targets.get(&name);
    let config = DeliveryConfig::from_spec(
        &state,
        &target.ok_or_else(|| ApiError::not_found("alert target", &name))?.spec,
    );
    let notification = Notification::new_test(&state, &name, context.clock.now_ms());
    let this_manager = lookup::cluster(&state)?.managers.get(&context.node_id);
    let manager = this_manager
        .map_or_else(|| context.node_id.to_string(), |this_manager| this_manager.name.clone());
    let sending = Box::pin(async {
        AlertChannel::open(config).await?.send(&notification, &BTreeSet::new()).await
    });
    let timed_out = |_| {
        Err(DeliveryError::new(&format!("no answer within {} s", TEST_DELIVERY_TIMEOUT.as_secs())))
    };
    let failure = timeout(TEST_DELIVERY_TIMEOUT, sending)
        .await
        .unwrap_or_else(timed_out)
        .err()
        .map(|error| error.reason);
    let outcome = match failure.clone() {
        Some(reason) => AlertChange::Failed { target: name, reason },
        None => AlertChange::Delivered { target: name, message: None },
    };
    // A failure to record the outcome is only logged: an error would make the client retry and send a second
    // notification.
    if let Err(error) = propose_change(context, outcome).await {
        tracing::debug!(reason = %error, "failed to record the result of an alert target test");
    }
    Ok(pb::TestAlertTargetResponse { manager, failure: failure.unwrap_or_default() })
}

pub async fn update_mail_settings(
    context: &ManagerContext,
    request: pb::UpdateMailSettingsRequest,
) -> Result<pb::UpdateMailSettingsResponse, ApiError> {
    let pb::UpdateMailSettingsRequest { server, from, login, ca_pem } = request;
    if let Some(from) = from.as_ref().filter(|from| !from.is_empty()) {
        check_email_address("mail_from", from)?;
    }
    check_ca("mail_ca", ca_pem.as_deref().unwrap_or_default())?;
    let mail = MailChange { server, from, login, ca_pem };
    // Validate before proposing, so that a password in the server's URL never reaches the Raft log.
    context.read(false).await?.state.monitoring().alerts.mail.with_change(&mail)?;
    propose_change(context, AlertChange::SetMail(Box::new(mail))).await?;
    tracing::info!("mail settings updated");
    Ok(pb::UpdateMailSettingsResponse {})
}

fn check_ca(field: &str, pem: &str) -> Result<(), ApiError> {
    if pem.is_empty() {
        return Ok(());
    }
    trusted_roots(pem)
        .map(drop)
        .map_err(|error| ApiError::invalid_field(field, error_chain(&error)))
}

fn spec_from_pb(target: pb::AlertTarget) -> Result<AlertTargetSpec, ApiError> {
    let pb::AlertTarget {
        name: _,
        kind,
        url,
        format,
        ca_pem,
        recipients,
        only,
        only_when_down,
        lines,
        header_secret,
    } = target;
    let has_url = kind != "mail";
    let inapplicable = [
        ("url", !has_url && !url.is_empty()),
        ("ca_pem", !has_url && !ca_pem.is_empty()),
        ("format", kind != "webhook" && !format.is_empty()),
        ("recipients", has_url && !recipients.is_empty()),
    ];
    if let Some((field, _)) = inapplicable.iter().find(|(_, is_set)| *is_set) {
        return Err(ApiError::invalid_field(field, "this kind of target has none; leave it out"));
    }
    check_ca("ca", &ca_pem)?;
    recipients.iter().try_for_each(|address| check_email_address("recipients", address))?;
    let parse_secret_url = || parse_url(&url).map(|_| Secret::new(url.clone()));
    let destination = match kind.as_str() {
        "webhook" => {
            let format = if format.is_empty() { WebhookFormat::Json } else { format.parse()? };
            AlertDestination::Webhook { url: parse_secret_url()?, format, ca_pem }
        }
        "alive" => AlertDestination::Alive { url: parse_secret_url()?, ca_pem },
        "mail" => AlertDestination::Mail { recipients },
        _ => return Err(ApiError::invalid_field("kind", "use webhook, mail or alive")),
    };
    // `only` holds the filters (`stack=NAME`, `service=NAME`) that select the target's alerts.
    let filters = only.iter().map(|filter| filter.parse()).collect::<Result<_, _>>()?;
    let header_secret = Some(header_secret).filter(|name| !name.is_empty());
    Ok(AlertTargetSpec {
        destination,
        only: filters,
        only_when_down,
        lines: lines.unwrap_or(DEFAULT_ALERT_LINES),
        header_secret,
    })
}

fn status_to_pb(alerts: &AlertState, name: &str, target: &AlertTarget) -> pb::AlertTargetStatus {
    let AlertTargetSpec { destination, only, only_when_down, lines, header_secret } = &target.spec;
    let (kind, url, format, recipients) = match destination {
        AlertDestination::Webhook { url, format, .. } => {
            ("webhook", origin(url.expose()), format.name(), Vec::new())
        }
        AlertDestination::Alive { url, .. } => ("alive", origin(url.expose()), "", Vec::new()),
        AlertDestination::Mail { recipients } => ("mail", String::new(), "", recipients.clone()),
    };
    let target_pb = pb::AlertTarget {
        name: name.to_owned(),
        kind: kind.to_owned(),
        url,
        format: format.to_owned(),
        ca_pem: String::new(),
        recipients,
        only: only.iter().map(ToString::to_string).collect(),
        only_when_down: *only_when_down,
        lines: Some(*lines),
        header_secret: header_secret.clone().unwrap_or_default(),
    };
    // `pace.held` counts the messages that the rate limit holds back for the next summary.
    let pending = u32::try_from(alerts.pending_messages(name).count()).unwrap_or(u32::MAX);
    pb::AlertTargetStatus {
        target: Some(target_pb),
        created_at_ms: target.created_at_ms,
        delivered_at_ms: target.delivered_at_ms,
        waiting: pending.saturating_add(target.rate_limit.held),
        lost: target.dropped_messages,
        failure: target.failure.as_ref().map(|failure| failure.reason.clone()).unwrap_or_default(),
        failing_since_ms: target.failure.as_ref().map_or(0, |failure| failure.since_ms),
    }
}
