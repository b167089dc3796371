//! JSON views of alert targets, the mail settings, and active alert conditions ("troubles").

use cluster_pb::control::v1 as pb;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct AlertsView {
    pub targets: Vec<AlertTargetView>,
    pub troubles: Vec<TroubleView>,
    pub mail: MailView,
}

#[derive(Debug, Serialize)]
pub struct AlertTargetView {
    pub name: String,
    /// The kind of target: `webhook`, `mail` or `alive` (a heartbeat URL that is pinged periodically).
    pub kind: String,
    /// The scheme and host of the target's URL. The remainder of the URL is omitted.
    pub url: String,
    /// The payload format: `json`, `slack`, `discord`, `teams` or `text`.
    pub format: String,
    pub recipients: Vec<String>,
    /// Filters of the form `stack=NAME` or `service=NAME`. If empty, the target receives all alerts.
    pub only: Vec<String>,
    /// Whether alerts about services that still have a ready task are skipped.
    pub only_when_down: bool,
    /// Number of log lines to include in a notification.
    pub lines: u32,
    pub created_at_ms: u64,
    /// Time of the last delivery, or null if there was none.
    pub delivered_at_ms: Option<u64>,
    /// Number of undelivered notifications.
    pub waiting: u32,
    /// Number of dropped notifications.
    pub lost: u64,
    /// The error of the last delivery attempt.
    pub failure: String,
    /// Time since which deliveries have been failing, or null if they are not failing.
    pub failing_since_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
pub struct TroubleView {
    pub kind: String,
    pub object: String,
    /// Start of the alert condition, or null if it is unknown.
    pub since_ms: Option<u64>,
    pub text: String,
    /// A command that shows more details.
    pub more: String,
    /// `KIND/OBJECT` of the alert condition that caused this one.
    pub cause: String,
}

#[derive(Debug, Serialize)]
pub struct MailView {
    pub server: String,
    pub from: String,
    /// Name of the secret with the SMTP credentials.
    pub login: String,
    /// Whether a custom CA is configured for the mail server.
    pub has_ca: bool,
}

fn optional_timestamp(ms: u64) -> Option<u64> {
    (ms > 0).then_some(ms)
}

impl From<pb::ListAlertsResponse> for AlertsView {
    fn from(response: pb::ListAlertsResponse) -> Self {
        let pb::MailSettings { server, from, login, has_ca } = response.mail.unwrap_or_default();
        Self {
            targets: response.targets.into_iter().map(Into::into).collect(),
            troubles: response.troubles.into_iter().map(Into::into).collect(),
            mail: MailView { server, from, login, has_ca },
        }
    }
}

impl From<pb::AlertTargetStatus> for AlertTargetView {
    fn from(status: pb::AlertTargetStatus) -> Self {
        let target = status.target.unwrap_or_default();
        Self {
            name: target.name,
            kind: target.kind,
            url: target.url,
            format: target.format,
            recipients: target.recipients,
            only: target.only,
            only_when_down: target.only_when_down,
            lines: target.lines.unwrap_or_default(),
            created_at_ms: status.created_at_ms,
            delivered_at_ms: optional_timestamp(status.delivered_at_ms),
            waiting: status.waiting,
            lost: status.lost,
            failure: status.failure,
            failing_since_ms: optional_timestamp(status.failing_since_ms),
        }
    }
}

impl From<pb::Trouble> for TroubleView {
    fn from(trouble: pb::Trouble) -> Self {
        let pb::Trouble { kind, object, since_ms, text, more, cause, .. } = trouble;
        Self { kind, object, since_ms: optional_timestamp(since_ms), text, more, cause }
    }
}
