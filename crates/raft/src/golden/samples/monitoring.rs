//! Events, and the settings of monitoring.

use std::sync::Arc;

use cluster_model::alerts::{
    self, AlertChange, Destination, Format, MailChange, Message, Only, Outgoing, Pace, Phase,
    Record, TargetSpec, Trouble,
};
use cluster_model::cluster::Secret;
use cluster_model::command::Command;
use cluster_model::event::{Event, Happened, Kind};
use cluster_model::log_target::{Filter, LogTargetChange, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::scraping::{MetricsCa, ScrapingChange};
use cluster_model::service::{JobOutcome, RolloutKind, RolloutState};
use cluster_model::task::Moved;
use cluster_model::{Availability, NodeId, State, TaskId};

use super::AT_MS;

const FIRST_INDEX: u64 = 1000;

/// One of each, so that the stored names of all are frozen.
fn events() -> Vec<Event> {
    let why = || Arc::from("why");
    let (kind, state) = (RolloutKind::Update, RolloutState::Paused);
    let all = [
        Happened::Created,
        Happened::Changed,
        Happened::Removed,
        Happened::Updated { to: 2 },
        Happened::Scaled { from: 1, to: 2 },
        Happened::RolledBack { to: 1 },
        Happened::Rollout { kind, state, to: 2, why: why() },
        Happened::JobEnded { outcome: JobOutcome::Failed },
        Happened::Noted { text: why() },
        Happened::Failed { exit_code: Some(1), why: why() },
        Happened::OutOfMemory,
        Happened::Unhealthy { why: why() },
        Happened::Healthy,
        Happened::Killed { why: why() },
        Happened::Waits { tasks: 2, why: why() },
        Happened::WaitEnded,
        Happened::Lost { tasks: 2 },
        Happened::Moved { tasks: 2, why: Moved::NodeDown, to: vec!["b".into()], to_more: true },
        Happened::DataMoved { to: "b".into() },
        Happened::Joined,
        Happened::Down { why: why() },
        Happened::Back,
        Happened::Availability { to: Availability::Drain },
        Happened::Leads { term: 3 },
        Happened::Recovered,
        Happened::Storm { down: 3, of: 4 },
        Happened::StormEnded,
        Happened::Issued,
        Happened::NotIssued { why: why() },
        Happened::Rotated,
        Happened::Read,
        Happened::Copied,
    ];
    let kinds = Kind::ALL.into_iter().cycle();
    let each = kinds.zip(all).map(|(kind, happened)| Event::new(AT_MS, kind, "a", happened));
    let repeated = (0..5).map(|number| Event {
        service: "web".into(),
        stack: "shop".into(),
        node: "b".into(),
        task: Some(TaskId(7)),
        user: "anna".into(),
        ..Event::new(AT_MS + number, Kind::Access, "web.1", Happened::Exec)
    });
    each.chain(repeated).collect()
}

fn change(change: MonitoringChange) -> Command {
    Command::ChangeMonitoring { change, at_ms: AT_MS }
}

fn secret(text: &str) -> Secret {
    Secret::new(text.to_owned())
}

/// The index of the command before it is the version.
fn record(version: u64) -> AlertChange {
    let (kind, told) = (alerts::Kind::ServiceFails, ["hook".to_owned()]);
    let trouble = Trouble {
        id: 1,
        kind,
        object: "web".into(),
        began_ms: AT_MS,
        text: "web fails".into(),
        more: "clusterctl explain web".into(),
        cause: Some("other".into()),
        revision: 2,
        failures: 3,
        told: told.clone().into(),
        told_ms: AT_MS,
        reminders: 1,
    };
    let message = Message {
        id: 2,
        phase: Phase::Began,
        trouble: Some((1, kind)),
        objects: vec!["web".into()],
        at_ms: AT_MS,
        title: "web fails".into(),
        details: vec!["again".into()],
        more: "clusterctl explain web".into(),
        task: Some(TaskId(7)),
    };
    let pace = Pace {
        sent_ms: vec![AT_MS],
        held: 1,
        held_since_ms: AT_MS,
        held_titles: vec!["held".into()],
    };
    AlertChange::Record(Box::new(Record {
        version,
        ended: vec!["gone".into()],
        troubles: vec![trouble],
        paces: [("hook".to_owned(), pace)].into(),
        messages: vec![Outgoing { message: Arc::new(message), targets: told.into() }],
        given_up: vec![9],
    }))
}

fn of_alerts() -> [(&'static str, AlertChange); 8] {
    let create = |name: &str, destination, only, lines| AlertChange::Create {
        name: name.into(),
        spec: Box::new(TargetSpec {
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
    let only = vec![Only::Stack("shop".into()), Only::Service("web".into())];
    let recipients = vec!["ops@mail.test".into()];
    let hook = Destination::Webhook { url: url(), format: Format::Slack, ca_pem: ca_pem() };
    [
        ("alerts-set-mail", AlertChange::SetMail(Box::new(mail))),
        ("alerts-create-webhook", create("hook", hook, only, 10)),
        ("alerts-create-mail", create("mail", Destination::Mail { recipients }, vec![], 0)),
        (
            "alerts-create-alive",
            create("alive", Destination::Alive { url: url(), ca_pem: ca_pem() }, vec![], 0),
        ),
        ("alerts-record", record(FIRST_INDEX + 3)),
        ("alerts-delivered", AlertChange::Delivered { target: "mail".into(), message: Some(2) }),
        ("alerts-failed", AlertChange::Failed { target: "hook".into(), reason: "why".into() }),
        ("alerts-remove", AlertChange::Remove { name: "alive".into() }),
    ]
}

fn of_log_targets() -> [(&'static str, LogTargetChange); 3] {
    let create = |name: &str| {
        let filter = Filter {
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

fn of_scraping() -> [(&'static str, ScrapingChange); 3] {
    let ca = MetricsCa { certificate: "certificate".into(), key: secret("key") };
    let (first, next) = ("a".repeat(64), "b".repeat(64));
    [
        ("scraping-first-token", ScrapingChange::FirstToken { sha256: first.clone(), ca }),
        (
            "scraping-next-token",
            ScrapingChange::NextToken { sha256: next, replaces: first, grace_ms: 9000 },
        ),
        ("scraping-shorten-grace", ScrapingChange::ShortenGrace { grace_ms: 1000 }),
    ]
}

fn story() -> Vec<(&'static str, Command)> {
    let command =
        Box::new(Command::RegisterNode { id: NodeId(77), name: "late".into(), at_ms: AT_MS });
    let mut all = Vec::new();
    all.extend(of_alerts().map(|(name, it)| (name, change(MonitoringChange::Alerts(it)))));
    all.extend(of_log_targets().map(|(name, it)| (name, change(MonitoringChange::LogTarget(it)))));
    all.extend(of_scraping().map(|(name, it)| (name, change(MonitoringChange::Scraping(it)))));
    all.extend([
        ("begin-events", change(MonitoringChange::BeginEvents)),
        ("record-events", Command::RecordEvents { events: events(), at_ms: AT_MS }),
        ("by", *command),
    ]);
    all
}

fn create_unkept() -> Command {
    let mut command = super::create_with_options();
    if let Command::WriteService(write) = &mut command {
        let spec = write.change.spec_mut();
        Arc::make_mut(spec).task.container.options.log.keep_off = true;
    }
    command
}

fn create_webhook(format: Format, header_secret: Option<String>) -> Command {
    let url = secret("https://chat.test/hook");
    let destination = Destination::Webhook { url, format, ca_pem: String::new() };
    let spec = TargetSpec {
        destination,
        only: Vec::new(),
        only_when_down: false,
        lines: 0,
        header_secret,
    };
    change(MonitoringChange::Alerts(AlertChange::Create {
        name: "hook".into(),
        spec: Box::new(spec),
    }))
}

pub fn commands() -> Vec<(&'static str, Command)> {
    let others = [
        ("scraping-revoke", ScrapingChange::Revoke),
        ("scraping-manager-port", ScrapingChange::ManagerPort { manager: NodeId(1), port: 9 }),
    ];
    story()
        .into_iter()
        .chain(others.map(|(name, it)| (name, change(MonitoringChange::Scraping(it)))))
        .chain([("create-service-keep-off", create_unkept())])
        .chain([
            ("alerts-create-teams", create_webhook(Format::Teams, None)),
            ("alerts-create-text-headers", create_webhook(Format::Text, Some("token".into()))),
        ])
        .collect()
}

/// The state of the eighth format, with events, targets, a trouble and tokens.
pub fn state() -> State {
    let mut state = super::data::state();
    for (index, (name, command)) in (FIRST_INDEX..).zip(story()) {
        let outcome =
            cluster_model::apply_entry(&mut state, index, &super::envelope(name, command));
        outcome.reply.unwrap_or_else(|refusal| panic!("{index} {name}: {refusal}"));
    }
    state
}
