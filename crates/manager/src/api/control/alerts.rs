//! Targets of alerts, the mail server, and the open troubles. The leader sends: see `leader::alerts`.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_identity::routes::trusted_roots;
use cluster_model::alerts::target::LINES_DEFAULT;
use cluster_model::alerts::{
    AlertChange, Alerts, Destination, Format, MailChange, Target, TargetSpec, WarningKind,
};
use cluster_model::cluster::Secret;
use cluster_pb::control::v1 as pb;
use cluster_planner::alerts::open_troubles;
use cluster_wire::{Code, Failure};
use tokio::time::timeout;

use crate::context::Context;
use crate::leader::alerts::channel::{Channel, Refused, Route, check_address, origin, parse_url};
use crate::leader::alerts::{Letter, change, now};
use crate::lookup;
use crate::warnings::{self, Measurements};

/// Less than clients wait.
const TEST_PATIENCE: Duration = Duration::from_secs(8);

pub async fn list_alerts(
    context: &Context,
    request: pb::ListAlertsRequest,
) -> Result<pb::ListAlertsResponse, Failure> {
    let view = context.read(request.stale).await?;
    let (state, now) = (view.state.clone(), now(context));
    let warnings =
        warnings::gather(context, &Measurements::take(context).await, request.stale).await?;
    let finding = context.background.run(move || open_troubles(&state, &warnings, now));
    let troubles =
        finding.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
    let troubles = troubles.into_iter().map(|trouble| {
        let (object, warning) = WarningKind::split(&trouble.object);
        pb::Trouble {
            kind: trouble.kind.name().to_owned(),
            object: object.to_owned(),
            warning: warning.map(WarningKind::name).unwrap_or_default().to_owned(),
            since_ms: trouble.began_ms,
            text: trouble.text,
            more: trouble.more,
            cause: trouble.cause.unwrap_or_default(),
        }
    });
    let alerts = &view.state.monitoring().alerts;
    let mail = pb::MailSettings {
        server: alerts.mail.server.clone(),
        from: alerts.mail.from.clone(),
        login: alerts.mail.login.clone(),
        has_ca: !alerts.mail.ca_pem.is_empty(),
    };
    Ok(pb::ListAlertsResponse {
        targets: alerts.targets.iter().map(|(name, target)| status(alerts, name, target)).collect(),
        troubles: troubles.collect(),
        mail: Some(mail),
        index: view.applied_index,
    })
}

pub async fn create_alert_target(
    context: &Context,
    request: pb::CreateAlertTargetRequest,
) -> Result<pb::CreateAlertTargetResponse, Failure> {
    let target = request.target.unwrap_or_default();
    let (name, spec) = (target.name.clone(), Box::new(spec_from_pb(target)?));
    spec.check()?;
    change(context, AlertChange::Create { name: name.clone(), spec }).await?;
    tracing::info!(name, "alert target created");
    Ok(pb::CreateAlertTargetResponse {})
}

pub async fn remove_alert_target(
    context: &Context,
    request: pb::RemoveAlertTargetRequest,
) -> Result<pb::RemoveAlertTargetResponse, Failure> {
    change(context, AlertChange::Remove { name: request.name.clone() }).await?;
    tracing::info!(name = request.name, "alert target removed");
    Ok(pb::RemoveAlertTargetResponse {})
}

pub async fn test_alert_target(
    context: &Context,
    request: pb::TestAlertTargetRequest,
) -> Result<pb::TestAlertTargetResponse, Failure> {
    let (state, name) = (context.read(false).await?.state, request.name);
    let target = state.monitoring().alerts.targets.get(&name);
    let route =
        Route::of(&state, &target.ok_or_else(|| Failure::not_found("alert target", &name))?.spec);
    let letter = Letter::test(&state, &name, context.clock.now_ms());
    let own = lookup::cluster(&state)?.managers.get(&context.node_id);
    let manager = own.map_or_else(|| context.node_id.to_string(), |own| own.name.clone());
    let sending =
        Box::pin(async { Channel::open(route).await?.send(&letter, &BTreeSet::new()).await });
    let late = |_| Err(Refused::new(&format!("no answer within {} s", TEST_PATIENCE.as_secs())));
    let failure =
        timeout(TEST_PATIENCE, sending).await.unwrap_or_else(late).err().map(|it| it.reason);
    let outcome = match failure.clone() {
        Some(reason) => AlertChange::Failed { target: name, reason },
        None => AlertChange::Delivered { target: name, message: None },
    };
    // An error would make the client send another message.
    if let Err(failure) = change(context, outcome).await {
        tracing::debug!(reason = %failure, "the test of an alert target is not recorded");
    }
    Ok(pb::TestAlertTargetResponse { manager, failure: failure.unwrap_or_default() })
}

pub async fn update_mail_settings(
    context: &Context,
    request: pb::UpdateMailSettingsRequest,
) -> Result<pb::UpdateMailSettingsResponse, Failure> {
    let pb::UpdateMailSettingsRequest { server, from, login, ca_pem } = request;
    if let Some(from) = from.as_ref().filter(|from| !from.is_empty()) {
        check_address("mail_from", from)?;
    }
    check_ca("mail_ca", ca_pem.as_deref().unwrap_or_default())?;
    let mail = MailChange { server, from, login, ca_pem };
    // A password in the server's URL must not get into the log.
    context.read(false).await?.state.monitoring().alerts.mail.changed(&mail)?;
    change(context, AlertChange::SetMail(Box::new(mail))).await?;
    tracing::info!("mail settings updated");
    Ok(pb::UpdateMailSettingsResponse {})
}

fn check_ca(field: &str, pem: &str) -> Result<(), Failure> {
    if pem.is_empty() {
        return Ok(());
    }
    trusted_roots(pem).map(drop).map_err(|error| Failure::invalid_field(field, &chain(&error)))
}

fn spec_from_pb(target: pb::AlertTarget) -> Result<TargetSpec, Failure> {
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
    let foreign = [
        ("url", !has_url && !url.is_empty()),
        ("ca_pem", !has_url && !ca_pem.is_empty()),
        ("format", kind != "webhook" && !format.is_empty()),
        ("recipients", has_url && !recipients.is_empty()),
    ];
    if let Some((field, _)) = foreign.iter().find(|(_, is_set)| *is_set) {
        return Err(Failure::invalid_field(field, "this kind of target has none; leave it out"));
    }
    check_ca("ca", &ca_pem)?;
    recipients.iter().try_for_each(|address| check_address("recipients", address))?;
    let url = || parse_url(&url).map(|_| Secret::new(url.clone()));
    let destination = match kind.as_str() {
        "webhook" => {
            let format = if format.is_empty() { Format::Json } else { format.parse()? };
            Destination::Webhook { url: url()?, format, ca_pem }
        }
        "alive" => Destination::Alive { url: url()?, ca_pem },
        "mail" => Destination::Mail { recipients },
        _ => return Err(Failure::invalid_field("kind", "use webhook, mail or alive")),
    };
    let only = only.iter().map(|filter| filter.parse()).collect::<Result<_, _>>()?;
    let header_secret = Some(header_secret).filter(|name| !name.is_empty());
    Ok(TargetSpec {
        destination,
        only,
        only_when_down,
        lines: lines.unwrap_or(LINES_DEFAULT),
        header_secret,
    })
}

fn status(alerts: &Alerts, name: &str, target: &Target) -> pb::AlertTargetStatus {
    let TargetSpec { destination, only, only_when_down, lines, header_secret } = &target.spec;
    let (kind, url, format, recipients) = match destination {
        Destination::Webhook { url, format, .. } => {
            ("webhook", origin(url.expose()), format.name(), Vec::new())
        }
        Destination::Alive { url, .. } => ("alive", origin(url.expose()), "", Vec::new()),
        Destination::Mail { recipients } => ("mail", String::new(), "", recipients.clone()),
    };
    let shown = pb::AlertTarget {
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
    let waiting = u32::try_from(alerts.waiting_for(name).count()).unwrap_or(u32::MAX);
    pb::AlertTargetStatus {
        target: Some(shown),
        created_at_ms: target.created_at_ms,
        delivered_at_ms: target.delivered_at_ms,
        waiting: waiting.saturating_add(target.pace.held),
        lost: target.lost,
        failure: target.failure.as_ref().map(|it| it.reason.clone()).unwrap_or_default(),
        failing_since_ms: target.failure.as_ref().map_or(0, |it| it.since_ms),
    }
}
