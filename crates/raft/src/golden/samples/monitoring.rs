//! Samples of events and monitoring settings.

use std::sync::Arc;

use cluster_model::alerts::{
    self, Alert, AlertChange, AlertDestination, AlertFilter, AlertMessage, AlertPhase,
    AlertTargetSpec, AlertUpdate, MailChange, OutboxEntry, RateLimitState, WebhookFormat,
};
use cluster_model::cluster::Secret;
use cluster_model::command::Command;
use cluster_model::event::{Event, EventDetail, EventKind};
use cluster_model::log_target::{LogTargetChange, LogTargetFilter, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::scrape::{MetricsCa, ScrapingChange};
use cluster_model::service::{JobOutcome, RolloutKind, RolloutState};
use cluster_model::task::RescheduleCause;
use cluster_model::{NodeAvailability, NodeId, State, TaskId};

use super::AT_MS;

/// The log index at which the first command of [`command_sequence`] is applied.
const FIRST_INDEX: u64 = 1000;

/// Returns one event of each variant, to pin all their stored names.
fn events() -> Vec<Event> {
    let reason = || Arc::from("why");
    let (kind, state) = (RolloutKind::Update, RolloutState::Paused);
    let details = [
        EventDetail::Created,
        EventDetail::Changed,
        EventDetail::Removed,
        EventDetail::Updated { to: 2 },
        EventDetail::Scaled { from: 1, to: 2 },
        EventDetail::RolledBack { to: 1 },
        EventDetail::Rollout { kind, state, to: 2, why: reason() },
        EventDetail::JobEnded { outcome: JobOutcome::Failed },
        EventDetail::Noted { text: reason() },
        EventDetail::Failed { exit_code: Some(1), why: reason() },
        EventDetail::OutOfMemory,
        EventDetail::Unhealthy { why: reason() },
        EventDetail::Healthy,
        EventDetail::Killed { why: reason() },
        EventDetail::Waits { tasks: 2, why: reason() },
        EventDetail::WaitEnded,
        EventDetail::Lost { tasks: 2 },
        EventDetail::Moved {
            tasks: 2,
            why: RescheduleCause::NodeDown,
            to: vec!["b".into()],
            to_more: true,
        },
        EventDetail::DataMoved { to: "b".into() },
        EventDetail::Joined,
        EventDetail::Down { why: reason() },
        EventDetail::Back,
        EventDetail::Availability { to: NodeAvailability::Drain },
        EventDetail::Leads { term: 3 },
        EventDetail::Recovered,
        EventDetail::Storm { down: 3, of: 4 },
        EventDetail::StormEnded,
        EventDetail::Issued,
        EventDetail::NotIssued { why: reason() },
        EventDetail::Rotated,
        EventDetail::Read,
        EventDetail::Copied,
    ];
    let kinds = EventKind::ALL.into_iter().cycle();
    let one_of_each = kinds.zip(details).map(|(kind, detail)| Event::new(AT_MS, kind, "a", detail));
    let repeated = (0..5).map(|number| Event {
        service: "web".into(),
        stack: "shop".into(),
        node: "b".into(),
        task: Some(TaskId(7)),
        user: "anna".into(),
        ..Event::new(AT_MS + number, EventKind::Access, "web.1", EventDetail::Exec)
    });
    one_of_each.chain(repeated).collect()
}

fn monitoring_command(change: MonitoringChange) -> Command {
    Command::ChangeMonitoring { change, at_ms: AT_MS }
}

fn secret(text: &str) -> Secret {
    Secret::new(text.to_owned())
}

/// Returns a change that records an alert. `version` is the log index of the preceding command.
fn record_alert(version: u64) -> AlertChange {
    let (kind, targets) = (alerts::AlertKind::ServiceFails, ["hook".to_owned()]);
    let alert = Alert {
        id: 1,
        kind,
        object: "web".into(),
        began_ms: AT_MS,
        text: "web fails".into(),
        details_command: "clusterctl explain web".into(),
        cause: Some("other".into()),
        revision: 2,
        failures: 3,
        notified_targets: targets.clone().into(),
        notified_at_ms: AT_MS,
        reminders: 1,
    };
    let message = AlertMessage {
        id: 2,
        phase: AlertPhase::Began,
        trouble: Some((1, kind)),
        objects: vec!["web".into()],
        at_ms: AT_MS,
        title: "web fails".into(),
        details: vec!["again".into()],
        details_command: "clusterctl explain web".into(),
        task: Some(TaskId(7)),
    };
    let rate_limit = RateLimitState {
        sent_ms: vec![AT_MS],
        held: 1,
        held_since_ms: AT_MS,
        held_titles: vec!["held".into()],
    };
    AlertChange::Record(Box::new(AlertUpdate {
        version,
        ended: vec!["gone".into()],
        troubles: vec![alert],
        rate_limits: [("hook".to_owned(), rate_limit)].into(),
        messages: vec![OutboxEntry { message: Arc::new(message), targets: targets.into() }],
        abandoned_ids: vec![9],
    }))
}

fn alert_changes() -> [(&'static str, AlertChange); 8] {
    let create = |name: &str, destination, only, lines| AlertChange::Create {
        name: name.into(),
        spec: Box::new(AlertTargetSpec {
            destination,
            only,
            only_when_down: lines > 0,
            lines,
            header_secret: None,
        }),
    };
    let (url, ca_pem) = (|| secret("https://chat.test/hook"), String::new);
    let mail = MailChange {
        server: Some("smtp+tls://mail.test:587".into()),
        from: Some("cluster@mail.test".into()),
        login: None,
        ca_pem: None,
    };
    let only = vec![AlertFilter::Stack("shop".into()), AlertFilter::Service("web".into())];
    let recipients = vec!["ops@mail.test".into()];
    let hook =
        AlertDestination::Webhook { url: url(), format: WebhookFormat::Slack, ca_pem: ca_pem() };
    [
        ("alerts-set-mail", AlertChange::SetMail(Box::new(mail))),
        ("alerts-create-webhook", create("hook", hook, only, 10)),
        ("alerts-create-mail", create("mail", AlertDestination::Mail { recipients }, vec![], 0)),
        (
            "alerts-create-alive",
            create("alive", AlertDestination::Alive { url: url(), ca_pem: ca_pem() }, vec![], 0),
        ),
        ("alerts-record", record_alert(FIRST_INDEX + 3)),
        ("alerts-delivered", AlertChange::Delivered { target: "mail".into(), message: Some(2) }),
        ("alerts-failed", AlertChange::Failed { target: "hook".into(), reason: "why".into() }),
        ("alerts-remove", AlertChange::Remove { name: "alive".into() }),
    ]
}

fn log_target_changes() -> [(&'static str, LogTargetChange); 3] {
    let create = |name: &str| {
        let filter = LogTargetFilter {
            services: vec!["web".into()],
            stacks: vec!["shop".into()],
            excluded: vec!["db".into()],
        };
        let spec = LogTargetSpec {
            url: secret("loki+https://logs.test"),
            filter,
            header_secret: None,
            ca: None,
        };
        LogTargetChange::Create { name: name.into(), spec: Box::new(spec) }
    };
    [
        ("log-target-create", create("loki")),
        ("log-target-create-another", create("other")),
        ("log-target-remove", LogTargetChange::Remove { name: "other".into() }),
    ]
}

fn scraping_changes() -> [(&'static str, ScrapingChange); 3] {
    let ca = MetricsCa { certificate: "certificate".into(), key: secret("key") };
    let (first_hash, next_hash) = ("a".repeat(64), "b".repeat(64));
    [
        ("scraping-first-token", ScrapingChange::FirstToken { sha256: first_hash.clone(), ca }),
        (
            "scraping-next-token",
            ScrapingChange::NextToken { sha256: next_hash, replaces: first_hash, grace_ms: 9000 },
        ),
        ("scraping-shorten-grace", ScrapingChange::ShortenGrace { grace_ms: 1000 }),
    ]
}

fn command_sequence() -> Vec<(&'static str, Command)> {
    let command =
        Box::new(Command::RegisterNode { id: NodeId(77), name: "late".into(), at_ms: AT_MS });
    let mut all = Vec::new();
    all.extend(
        alert_changes()
            .map(|(name, change)| (name, monitoring_command(MonitoringChange::Alerts(change)))),
    );
    all.extend(
        log_target_changes()
            .map(|(name, change)| (name, monitoring_command(MonitoringChange::LogTarget(change)))),
    );
    all.extend(
        scraping_changes()
            .map(|(name, change)| (name, monitoring_command(MonitoringChange::Scraping(change)))),
    );
    all.extend([
        ("begin-events", monitoring_command(MonitoringChange::BeginEvents)),
        ("record-events", Command::RecordEvents { events: events(), at_ms: AT_MS }),
        // `super::envelope` adds a user to the sample with this name.
        ("by", *command),
    ]);
    all
}

/// Returns a command that creates a service with the log option `keep=off`: its log lines stay on their node.
fn create_with_local_logs() -> Command {
    let mut command = super::create_with_options();
    if let Command::WriteService(write) = &mut command {
        let spec = write.change.spec_mut();
        Arc::make_mut(spec).task.container.options.log.keep_off = true;
    }
    command
}

fn create_webhook(format: WebhookFormat, header_secret: Option<String>) -> Command {
    let url = secret("https://chat.test/hook");
    let destination = AlertDestination::Webhook { url, format, ca_pem: String::new() };
    let spec = AlertTargetSpec {
        destination,
        only: Vec::new(),
        only_when_down: false,
        lines: 0,
        header_secret,
    };
    monitoring_command(MonitoringChange::Alerts(AlertChange::Create {
        name: "hook".into(),
        spec: Box::new(spec),
    }))
}

pub fn commands() -> Vec<(&'static str, Command)> {
    let unapplied = [
        ("scraping-revoke", ScrapingChange::Revoke),
        ("scraping-manager-port", ScrapingChange::ManagerPort { manager: NodeId(1), port: 9 }),
    ];
    command_sequence()
        .into_iter()
        .chain(
            unapplied.map(|(name, change)| {
                (name, monitoring_command(MonitoringChange::Scraping(change)))
            }),
        )
        .chain([("create-service-keep-off", create_with_local_logs())])
        .chain([
            ("alerts-create-teams", create_webhook(WebhookFormat::Teams, None)),
            (
                "alerts-create-text-headers",
                create_webhook(WebhookFormat::Text, Some("token".into())),
            ),
        ])
        .collect()
}

/// Extends the state of the `data` samples (snapshot format 8) with events, alert and log targets, an alert and scrape
/// tokens.
pub fn state() -> State {
    let mut state = super::data::state();
    for (index, (name, command)) in (FIRST_INDEX..).zip(command_sequence()) {
        let outcome =
            cluster_model::apply_entry(&mut state, index, &super::envelope(name, command));
        outcome.reply.unwrap_or_else(|refusal| panic!("{index} {name}: {refusal}"));
    }
    state
}
