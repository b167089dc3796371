//! Alert targets: their destination, their filters and their delivery status.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::mail::{check_ca_size, check_email_address};
use crate::cluster::Secret;
use crate::validate::{self, ValidationError};

pub const DEFAULT_ALERT_LINES: u32 = 10;
pub const MAX_ALERT_LINES: u32 = 50;
const MAX_RECIPIENTS: usize = 20;
const MAX_FILTERS: usize = 50;
const MAX_URL_BYTES: usize = 2048;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertTarget {
    pub spec: AlertTargetSpec,
    pub created_at_ms: u64,
    /// The state of the rate limiter that paces the messages to this target.
    #[serde(rename = "pace")]
    pub rate_limit: RateLimitState,
    /// Time of the last successful delivery, or 0 if there was none.
    pub delivered_at_ms: u64,
    /// The current delivery failure. `None` if the last attempt succeeded.
    pub failure: Option<DeliveryFailure>,
    /// Number of messages that were dropped without being delivered.
    #[serde(rename = "lost")]
    pub dropped_messages: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertTargetSpec {
    pub destination: AlertDestination,
    /// Filters, of which at least one must match. An empty list selects all alerts.
    pub only: Vec<AlertFilter>,
    /// Whether to skip alerts about services that still have a ready task.
    pub only_when_down: bool,
    /// Number of log lines to include in a message.
    pub lines: u32,
    /// The name of a secret with HTTP headers for webhook and heartbeat requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header_secret: Option<String>,
}

/// The receiver of a target's messages. The CA certificates in a `ca_pem` field are trusted in addition to the host's
/// trust store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertDestination {
    Webhook {
        url: Secret,
        format: WebhookFormat,
        ca_pem: String,
    },
    Mail {
        recipients: Vec<String>,
    },
    /// A dead man's switch. This URL receives no messages, only a heartbeat request every minute, so that the receiver
    /// can detect an outage.
    Alive {
        url: Secret,
        ca_pem: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WebhookFormat {
    Json,
    Slack,
    Discord,
    Teams,
    Text,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertFilter {
    Stack(String),
    Service(String),
}

/// State of the rate limiter that protects a target from floods of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RateLimitState {
    /// Times of the messages that were sent in the last hour.
    pub sent_ms: Vec<u64>,
    /// Number of messages that are held back for the next summary.
    pub held: u32,
    /// Time at which the oldest of the held-back messages was held back.
    pub held_since_ms: u64,
    /// Titles of the most recent messages that are held back.
    pub held_titles: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    pub since_ms: u64,
    pub reason: String,
}

impl AlertTargetSpec {
    pub fn accepts_messages(&self) -> bool {
        !matches!(self.destination, AlertDestination::Alive { .. })
    }

    pub fn validate(&self) -> Result<(), ValidationError> {
        let refuse =
            |field: &str, problem: String| Err(ValidationError { field: field.into(), problem });
        match &self.destination {
            AlertDestination::Webhook { url, ca_pem, .. }
            | AlertDestination::Alive { url, ca_pem } => {
                if url.expose().len() > MAX_URL_BYTES {
                    return refuse("url", format!("use at most {MAX_URL_BYTES} characters"));
                }
                check_ca_size("ca", ca_pem)?;
            }
            AlertDestination::Mail { recipients } => {
                if self.header_secret.is_some() {
                    return refuse(
                        "header_secret",
                        "mail has no HTTP headers; leave it out".into(),
                    );
                }
                if !(1..=MAX_RECIPIENTS).contains(&recipients.len()) {
                    return refuse("recipients", format!("give 1 to {MAX_RECIPIENTS} addresses"));
                }
                recipients
                    .iter()
                    .try_for_each(|address| check_email_address("recipients", address))?;
            }
        }
        if self.lines > MAX_ALERT_LINES {
            return refuse("lines", format!("use 0 to {MAX_ALERT_LINES}"));
        }
        if self.only.len() > MAX_FILTERS {
            return refuse("only", format!("give at most {MAX_FILTERS}"));
        }
        if !self.accepts_messages() && (self.only_when_down || !self.only.is_empty()) {
            return refuse("only", "an alive call is about the whole cluster; leave it out".into());
        }
        self.only.iter().try_for_each(|(AlertFilter::Stack(name) | AlertFilter::Service(name))| {
            validate::name("only", name)
        })
    }
}

impl WebhookFormat {
    pub fn name(self) -> &'static str {
        match self {
            WebhookFormat::Json => "json",
            WebhookFormat::Slack => "slack",
            WebhookFormat::Discord => "discord",
            WebhookFormat::Teams => "teams",
            WebhookFormat::Text => "text",
        }
    }
}

impl FromStr for WebhookFormat {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        let mut formats = [
            WebhookFormat::Json,
            WebhookFormat::Slack,
            WebhookFormat::Discord,
            WebhookFormat::Teams,
            WebhookFormat::Text,
        ]
        .into_iter();
        formats.find(|format| format.name() == text).ok_or_else(|| ValidationError {
            field: "format".into(),
            problem: "use json, slack, discord, teams or text".into(),
        })
    }
}

impl FromStr for AlertFilter {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        match text.split_once('=') {
            Some(("stack", name)) => Ok(AlertFilter::Stack(name.to_owned())),
            Some(("service", name)) => Ok(AlertFilter::Service(name.to_owned())),
            _ => Err(ValidationError {
                field: "only".into(),
                problem: "write stack=NAME or service=NAME".into(),
            }),
        }
    }
}

impl fmt::Display for AlertFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AlertFilter::Stack(name) => write!(f, "stack={name}"),
            AlertFilter::Service(name) => write!(f, "service={name}"),
        }
    }
}
