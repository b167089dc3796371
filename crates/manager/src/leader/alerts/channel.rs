//! The way to one target, whatever its kind.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_daemon::{blocking, chain};
use cluster_input::quote::{one_line, shortened};
use cluster_model::State;
use cluster_model::alerts::{Destination, MailSettings, TargetSpec};
use cluster_model::secrets::{Content, FileKind};

use super::Letter;
use super::mail::Mailer;
use super::webhook::Webhook;

pub use super::mail::check_address;
pub use super::webhook::{origin, parse_url};

const REASON_CHARS_MAX: usize = 250;

/// All that a delivery depends on.
#[derive(Clone, PartialEq, Eq)]
pub struct Route {
    destination: Destination,
    headers: Option<Content>,
    /// These two for mail only.
    mail: MailSettings,
    login: Option<Content>,
}

impl Route {
    pub fn of(state: &State, spec: &TargetSpec) -> Self {
        let is_mail = matches!(spec.destination, Destination::Mail { .. });
        let mail =
            if is_mail { state.monitoring().alerts.mail.clone() } else { MailSettings::default() };
        let content = |name: &str| {
            let secret = state.file(FileKind::Secret, name)?;
            secret.contents.get(&secret.newest()).cloned()
        };
        let (login, headers) =
            (content(&mail.login), spec.header_secret.as_deref().and_then(content));
        Self { destination: spec.destination.clone(), headers, mail, login }
    }

    /// The mail addresses; a webhook has none.
    pub fn recipients(&self) -> &[String] {
        match &self.destination {
            Destination::Mail { recipients } => recipients,
            Destination::Webhook { .. } | Destination::Alive { .. } => &[],
        }
    }

    pub fn is_alive_call(&self) -> bool {
        matches!(self.destination, Destination::Alive { .. })
    }
}

/// Why a target has not got a message.
#[derive(Debug)]
pub struct Refused {
    /// Never with more of a URL than its host.
    pub reason: String,
    pub retry_after: Option<Duration>,
    pub scope: RefusalScope,
}

/// What a refusal applies to, which decides what else can be sent before it is retried.
#[derive(Debug)]
pub enum RefusalScope {
    Target,
    /// The target may accept other messages.
    Message,
    /// The mail server refused some recipients. Those in neither list were refused temporarily.
    Recipients {
        accepted: Vec<String>,
        rejected: Vec<String>,
    },
}

impl Refused {
    pub fn new(reason: &str) -> Self {
        let reason = shortened(&one_line(reason), REASON_CHARS_MAX);
        Self { reason, retry_after: None, scope: RefusalScope::Target }
    }
}

/// What to add to `cause` if it is about a server's certificate. `flag` names a CA.
pub(super) fn certificate_fix(cause: &str, flag: &str) -> String {
    if cause.contains("UnknownIssuer") {
        format!("; name its CA with `{flag}`")
    } else if cause.contains("CaUsedAsEndEntity") {
        // As `openssl req -x509` makes them.
        format!("; make the certificate with basicConstraints=CA:FALSE, and name it with `{flag}`")
    } else {
        String::new()
    }
}

pub enum Channel {
    Webhook(Webhook),
    Mail(Box<Mailer>),
}

impl Channel {
    /// Reads the machine's CAs; connects to nobody yet.
    pub async fn open(route: Route) -> Result<Self, Refused> {
        let opening = blocking(move || match &route.destination {
            Destination::Webhook { url, format, ca_pem } => {
                Webhook::new(url.expose(), Some(*format), ca_pem, route.headers.as_ref())
                    .map(Self::Webhook)
            }
            Destination::Alive { url, ca_pem } => {
                Webhook::new(url.expose(), None, ca_pem, route.headers.as_ref()).map(Self::Webhook)
            }
            Destination::Mail { recipients } => {
                let mailer = Mailer::new(&route.mail, route.login.as_ref(), recipients)?;
                Ok(Self::Mail(Box::new(mailer)))
            }
        });
        let opened = opening.await.map_err(|error| Refused::new(&error.to_string()))?;
        opened.map_err(|error| Refused::new(&chain(error.as_ref())))
    }

    /// Mail goes to the target's recipients except `skipped`.
    pub async fn send(&self, letter: &Letter, skipped: &BTreeSet<String>) -> Result<(), Refused> {
        match self {
            Self::Webhook(webhook) => webhook.send(letter).await,
            Self::Mail(mailer) => mailer.send(letter, skipped).await,
        }
    }
}
