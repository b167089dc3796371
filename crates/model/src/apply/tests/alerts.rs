//! Targets of alerts, the mail server and records.

use std::sync::Arc;

use super::fixture::Fixture;
use crate::ClusterVersion;
use crate::alerts::*;
use crate::cluster::Secret;
use crate::command::{Command, Refusal};
use crate::monitoring::MonitoringChange;
use crate::testing::oldest_reader;

fn change(fixture: &mut Fixture, change: AlertChange) -> Result<(), String> {
    let command = Command::ChangeMonitoring { change: MonitoringChange::Alerts(change), at_ms: 7 };
    fixture.apply(command).map(drop).map_err(|refusal: Refusal| refusal.to_string())
}

fn create(fixture: &mut Fixture, name: &str, destination: Destination) -> Result<(), String> {
    let spec = TargetSpec {
        destination,
        only: Vec::new(),
        only_when_down: false,
        lines: 10,
        header_secret: None,
    };
    change(fixture, AlertChange::Create { name: name.into(), spec: Box::new(spec) })
}

fn webhook() -> Destination {
    let url = Secret::new("https://chat.test/key".into());
    Destination::Webhook { url, format: Format::Json, ca_pem: String::new() }
}

fn alerts(fixture: &Fixture) -> &Alerts {
    &fixture.state.monitoring().alerts
}

fn record(fixture: &Fixture, ids: std::ops::Range<u64>) -> AlertChange {
    let message = |id| Message {
        id,
        phase: Phase::Summary,
        trouble: None,
        objects: Vec::new(),
        at_ms: 1,
        title: "title".into(),
        details: Vec::new(),
        more: String::new(),
        task: None,
    };
    let targets = || alerts(fixture).targets.keys().cloned().collect();
    let messages = ids.map(|id| Outgoing { message: Arc::new(message(id)), targets: targets() });
    let version = alerts(fixture).version;
    AlertChange::Record(Box::new(Record {
        version,
        messages: messages.collect(),
        ..Record::default()
    }))
}

#[test]
fn targets_have_names_of_their_own_and_a_bound() {
    let mut fixture = Fixture::default();
    create(&mut fixture, "t0", webhook()).unwrap();
    assert!(create(&mut fixture, "t0", webhook()).unwrap_err().contains("already taken"));
    for number in 1..TARGETS_MAX {
        create(&mut fixture, &format!("t{number}"), webhook()).unwrap();
    }
    assert!(create(&mut fixture, "more", webhook()).unwrap_err().contains("100 targets"));
    assert!(!format!("{:?}", alerts(&fixture)).contains("chat.test"));
}

#[test]
fn mail_needs_a_server_which_stays_while_it_is_used() {
    let mut fixture = Fixture::default();
    let mail = |to: &str| Destination::Mail { recipients: vec![to.into()] };
    let set = |server: &str, from: Option<&str>, login: Option<&str>| {
        let (server, from, login) =
            (Some(server.into()), from.map(Into::into), login.map(Into::into));
        AlertChange::SetMail(Box::new(MailChange { server, from, login, ca_pem: None }))
    };
    assert!(create(&mut fixture, "ops", mail("a@b.test")).unwrap_err().contains("--mail-server"));
    let (server, from) = ("smtps://mail.test", Some("c@b.test"));
    assert!(change(&mut fixture, set(server, None, None)).unwrap_err().contains("--mail-from"));
    assert!(change(&mut fixture, set(server, from, Some("x"))).unwrap_err().contains("secret"));
    change(&mut fixture, set(server, from, None)).unwrap();
    let two_headers = create(&mut fixture, "ops", mail("a@b.test\r\nBcc: c@d.test"));
    assert!(two_headers.unwrap_err().contains("is not an address"));
    create(&mut fixture, "ops", mail("a@b.test")).unwrap();
    assert!(change(&mut fixture, set("", None, None)).unwrap_err().contains("`ops` needs it"));
    change(&mut fixture, AlertChange::Remove { name: "ops".into() }).unwrap();
    change(&mut fixture, set("", None, None)).unwrap();
    assert_eq!(alerts(&fixture).mail, MailSettings::default());
}

#[test]
fn a_record_is_taken_once_and_its_message_stays_until_all_have_it() {
    let mut fixture = Fixture::default();
    create(&mut fixture, "a", webhook()).unwrap();
    create(&mut fixture, "b", webhook()).unwrap();
    let first = record(&fixture, 0..1);
    change(&mut fixture, first.clone()).unwrap();
    assert!(change(&mut fixture, first).is_err());
    for _ in 0..2 {
        change(&mut fixture, AlertChange::Delivered { target: "a".into(), message: Some(0) })
            .unwrap();
    }
    let waiting = |fixture: &Fixture, name| alerts(fixture).waiting_for(name).count();
    assert_eq!((waiting(&fixture, "a"), waiting(&fixture, "b")), (0, 1));

    let flood = record(&fixture, 1..MESSAGES_MAX as u64 + 1);
    change(&mut fixture, flood).unwrap();
    assert_eq!(alerts(&fixture).outbox.len(), MESSAGES_MAX);
    assert_eq!(["a", "b"].map(|name| alerts(&fixture).targets[name].lost), [0, 1]);
    for name in ["a", "b"] {
        change(&mut fixture, AlertChange::Remove { name: name.into() }).unwrap();
    }
    assert_eq!(alerts(&fixture).outbox, []);
}

#[test]
fn only_targets_with_new_formats_or_headers_exclude_older_managers() {
    let command = |format, header_secret| {
        let url = Secret::new("https://chat.test/key".into());
        let destination = Destination::Webhook { url, format, ca_pem: String::new() };
        let spec = TargetSpec {
            destination,
            only: Vec::new(),
            only_when_down: false,
            lines: 0,
            header_secret,
        };
        let create = AlertChange::Create { name: "ops".into(), spec: Box::new(spec) };
        Command::ChangeMonitoring { change: MonitoringChange::Alerts(create), at_ms: 7 }
    };
    assert_eq!(command(Format::Json, Some("token".into())).min_version(), ClusterVersion::V0_4);
    let (old, new) = (ClusterVersion::V0_3, ClusterVersion::V0_4);
    for (format, version) in [(Format::Slack, old), (Format::Teams, new), (Format::Text, new)] {
        let mut fixture = Fixture::default();
        fixture.apply(command(format, None)).unwrap();
        assert_eq!(
            (command(format, None).min_version(), oldest_reader(&fixture.state)),
            (version, version)
        );
    }
}
