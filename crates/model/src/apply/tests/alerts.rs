//! Tests of alert targets, the mail server and the outbox.

use std::sync::Arc;

use super::fixture::ApplyFixture;
use crate::ClusterVersion;
use crate::alerts::*;
use crate::cluster::Secret;
use crate::command::{ApplyError, Command};
use crate::monitoring::MonitoringChange;
use crate::secrets::{FileContent, FileKind};
use crate::testing::min_reader_version;

fn apply_change(fixture: &mut ApplyFixture, change: AlertChange) -> Result<(), String> {
    let command = Command::ChangeMonitoring { change: MonitoringChange::Alerts(change), at_ms: 7 };
    fixture.apply(command).map(drop).map_err(|refusal: ApplyError| refusal.to_string())
}

fn create_target(
    fixture: &mut ApplyFixture,
    name: &str,
    destination: AlertDestination,
) -> Result<(), String> {
    let spec = AlertTargetSpec {
        destination,
        only: Vec::new(),
        only_when_down: false,
        lines: 10,
        header_secret: None,
    };
    apply_change(fixture, AlertChange::Create { name: name.into(), spec: Box::new(spec) })
}

fn webhook() -> AlertDestination {
    let url = Secret::new("https://chat.test/key".into());
    AlertDestination::Webhook { url, format: WebhookFormat::Json, ca_pem: String::new() }
}

fn alerts(fixture: &ApplyFixture) -> &AlertState {
    &fixture.state.monitoring().alerts
}

fn update_with_messages(fixture: &ApplyFixture, ids: std::ops::Range<u64>) -> AlertChange {
    let message = |id| AlertMessage {
        id,
        phase: AlertPhase::Summary,
        trouble: None,
        objects: Vec::new(),
        at_ms: 1,
        title: "title".into(),
        details: Vec::new(),
        details_command: String::new(),
        task: None,
    };
    let targets = || alerts(fixture).targets.keys().cloned().collect();
    let messages = ids.map(|id| OutboxEntry { message: Arc::new(message(id)), targets: targets() });
    let version = alerts(fixture).version;
    AlertChange::Record(Box::new(AlertUpdate {
        version,
        messages: messages.collect(),
        ..AlertUpdate::default()
    }))
}

#[test]
fn target_names_are_unique_and_count_is_limited() {
    let mut fixture = ApplyFixture::default();
    create_target(&mut fixture, "t0", webhook()).unwrap();
    assert!(create_target(&mut fixture, "t0", webhook()).unwrap_err().contains("already taken"));
    for number in 1..MAX_ALERT_TARGETS {
        create_target(&mut fixture, &format!("t{number}"), webhook()).unwrap();
    }
    assert!(create_target(&mut fixture, "more", webhook()).unwrap_err().contains("100 targets"));
    assert!(!format!("{:?}", alerts(&fixture)).contains("chat.test"));
}

#[test]
fn mail_target_requires_server_and_blocks_its_removal() {
    let mut fixture = ApplyFixture::default();
    let mail_to = |to: &str| AlertDestination::Mail { recipients: vec![to.into()] };
    let set_mail = |server: &str, from: Option<&str>, login: Option<&str>| {
        let (server, from, login) =
            (Some(server.into()), from.map(Into::into), login.map(Into::into));
        AlertChange::SetMail(Box::new(MailChange { server, from, login, ca_pem: None }))
    };
    assert!(
        create_target(&mut fixture, "ops", mail_to("a@b.test"))
            .unwrap_err()
            .contains("--mail-server")
    );
    let (server, from) = ("smtps://mail.test", Some("c@b.test"));
    assert!(
        apply_change(&mut fixture, set_mail(server, None, None))
            .unwrap_err()
            .contains("--mail-from")
    );
    assert!(
        apply_change(&mut fixture, set_mail(server, from, Some("x")))
            .unwrap_err()
            .contains("secret")
    );
    apply_change(&mut fixture, set_mail(server, from, None)).unwrap();
    let header_injection = create_target(&mut fixture, "ops", mail_to("a@b.test\r\nBcc: c@d.test"));
    assert!(header_injection.unwrap_err().contains("is not an address"));
    create_target(&mut fixture, "ops", mail_to("a@b.test")).unwrap();
    assert!(
        apply_change(&mut fixture, set_mail("", None, None))
            .unwrap_err()
            .contains("`ops` needs it")
    );
    apply_change(&mut fixture, AlertChange::Remove { name: "ops".into() }).unwrap();
    apply_change(&mut fixture, set_mail("", None, None)).unwrap();
    assert_eq!(alerts(&fixture).mail, MailSettings::default());
}

#[test]
fn update_applies_once_and_message_waits_for_all_targets() {
    let mut fixture = ApplyFixture::default();
    create_target(&mut fixture, "a", webhook()).unwrap();
    create_target(&mut fixture, "b", webhook()).unwrap();
    let first = update_with_messages(&fixture, 0..1);
    apply_change(&mut fixture, first.clone()).unwrap();
    assert!(apply_change(&mut fixture, first).is_err());
    for _ in 0..2 {
        apply_change(&mut fixture, AlertChange::Delivered { target: "a".into(), message: Some(0) })
            .unwrap();
    }
    let pending = |fixture: &ApplyFixture, name| alerts(fixture).pending_messages(name).count();
    assert_eq!((pending(&fixture, "a"), pending(&fixture, "b")), (0, 1));

    let flood = update_with_messages(&fixture, 1..MAX_OUTBOX_MESSAGES as u64 + 1);
    apply_change(&mut fixture, flood).unwrap();
    assert_eq!(alerts(&fixture).outbox.len(), MAX_OUTBOX_MESSAGES);
    assert_eq!(["a", "b"].map(|name| alerts(&fixture).targets[name].dropped_messages), [0, 1]);
    for name in ["a", "b"] {
        apply_change(&mut fixture, AlertChange::Remove { name: name.into() }).unwrap();
    }
    assert_eq!(alerts(&fixture).outbox, []);
}

#[test]
fn only_new_formats_and_headers_require_version_0_4() {
    let command = |format, header_secret| {
        let url = Secret::new("https://chat.test/key".into());
        let destination = AlertDestination::Webhook { url, format, ca_pem: String::new() };
        let spec = AlertTargetSpec {
            destination,
            only: Vec::new(),
            only_when_down: false,
            lines: 0,
            header_secret,
        };
        let create = AlertChange::Create { name: "ops".into(), spec: Box::new(spec) };
        Command::ChangeMonitoring { change: MonitoringChange::Alerts(create), at_ms: 7 }
    };
    let (old, new) = (ClusterVersion::V0_3, ClusterVersion::V0_4);
    for (format, header_secret, version) in [
        (WebhookFormat::Slack, None, old),
        (WebhookFormat::Teams, None, new),
        (WebhookFormat::Text, None, new),
        (WebhookFormat::Json, Some("token".into()), new),
    ] {
        let mut fixture = ApplyFixture::with_web_service();
        let labels = Default::default();
        let (kind, template, at_ms) = (FileKind::Secret, false, 1);
        let (name, content) = ("token".into(), FileContent::new(b"A: b".to_vec()));
        let secret = Command::CreateFile { kind, name, labels, template, content, at_ms };
        fixture.apply(secret).unwrap();
        fixture.apply(command(format, header_secret)).unwrap();
        assert_eq!(min_reader_version(&fixture.state), version);
    }
}
