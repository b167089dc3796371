//! A target of alerts: where its messages go, which ones it wants, and how delivery stands.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::mail::{check_address, check_ca};
use crate::cluster::Secret;
use crate::validate::{self, Invalid};

pub const LINES_DEFAULT: u32 = 10;
pub const LINES_MAX: u32 = 50;
const RECIPIENTS_MAX: usize = 20;
const FILTERS_MAX: usize = 50;
const URL_BYTES_MAX: usize = 2048;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub spec: TargetSpec,
    pub created_at_ms: u64,
    pub pace: Pace,
    /// 0: never.
    pub delivered_at_ms: u64,
    /// None: the last attempt went well.
    pub failure: Option<TargetFailure>,
    /// Messages that were given up.
    pub lost: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetSpec {
    pub destination: Destination,
    /// One of them must match; empty: all troubles.
    pub only: Vec<Only>,
    /// Leaves out services that still have a ready task.
    pub only_when_down: bool,
    /// Log lines in a message.
    pub lines: u32,
    /// The name of a secret with HTTP headers for a webhook or an alive call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header_secret: Option<String>,
}

/// A `ca_pem` is trusted beside the CAs of the machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    Webhook {
        url: Secret,
        format: Format,
        ca_pem: String,
    },
    Mail {
        recipients: Vec<String>,
    },
    /// Gets no messages: it is called every minute, and notices silence.
    Alive {
        url: Secret,
        ca_pem: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Format {
    Json,
    Slack,
    Discord,
    Teams,
    Text,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Only {
    Stack(String),
    Service(String),
}

/// What keeps a target from being flooded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pace {
    /// When it got its messages of the last hour.
    pub sent_ms: Vec<u64>,
    /// How many wait for the next summary, since when, and the titles of the last of them.
    pub held: u32,
    pub held_since_ms: u64,
    pub held_titles: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetFailure {
    pub since_ms: u64,
    pub reason: String,
}

impl TargetSpec {
    pub fn takes_messages(&self) -> bool {
        !matches!(self.destination, Destination::Alive { .. })
    }

    pub fn check(&self) -> Result<(), Invalid> {
        let refuse = |field: &str, problem: String| Err(Invalid { field: field.into(), problem });
        match &self.destination {
            Destination::Webhook { url, ca_pem, .. } | Destination::Alive { url, ca_pem } => {
                if url.expose().len() > URL_BYTES_MAX {
                    return refuse("url", format!("use at most {URL_BYTES_MAX} characters"));
                }
                check_ca("ca", ca_pem)?;
            }
            Destination::Mail { recipients } => {
                if self.header_secret.is_some() {
                    return refuse(
                        "header_secret",
                        "mail has no HTTP headers; leave it out".into(),
                    );
                }
                if !(1..=RECIPIENTS_MAX).contains(&recipients.len()) {
                    return refuse("recipients", format!("give 1 to {RECIPIENTS_MAX} addresses"));
                }
                recipients.iter().try_for_each(|address| check_address("recipients", address))?;
            }
        }
        if self.lines > LINES_MAX {
            return refuse("lines", format!("use 0 to {LINES_MAX}"));
        }
        if self.only.len() > FILTERS_MAX {
            return refuse("only", format!("give at most {FILTERS_MAX}"));
        }
        if !self.takes_messages() && (self.only_when_down || !self.only.is_empty()) {
            return refuse("only", "an alive call is about the whole cluster; leave it out".into());
        }
        self.only
            .iter()
            .try_for_each(|(Only::Stack(name) | Only::Service(name))| validate::name("only", name))
    }
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Format::Json => "json",
            Format::Slack => "slack",
            Format::Discord => "discord",
            Format::Teams => "teams",
            Format::Text => "text",
        }
    }
}

impl FromStr for Format {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let mut all =
            [Format::Json, Format::Slack, Format::Discord, Format::Teams, Format::Text].into_iter();
        all.find(|format| format.name() == text).ok_or_else(|| Invalid {
            field: "format".into(),
            problem: "use json, slack, discord, teams or text".into(),
        })
    }
}

impl FromStr for Only {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.split_once('=') {
            Some(("stack", name)) => Ok(Only::Stack(name.to_owned())),
            Some(("service", name)) => Ok(Only::Service(name.to_owned())),
            _ => Err(Invalid {
                field: "only".into(),
                problem: "write stack=NAME or service=NAME".into(),
            }),
        }
    }
}

impl fmt::Display for Only {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Only::Stack(name) => write!(f, "stack={name}"),
            Only::Service(name) => write!(f, "service={name}"),
        }
    }
}
