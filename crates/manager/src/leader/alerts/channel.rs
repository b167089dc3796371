//! A common interface for delivering notifications to any kind of alert target.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_daemon::{error_chain, run_blocking};
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_model::State;
use cluster_model::alerts::{AlertDestination, AlertTargetSpec, MailSettings};
use cluster_model::secrets::{FileContent, FileKind};

use super::Notification;
use super::mail::MailClient;
use super::webhook::WebhookClient;

pub use super::mail::check_email_address;
pub use super::webhook::{origin, parse_url};

const MAX_REASON_CHARS: usize = 250;

/// All settings and secrets that delivery to one target depends on.
#[derive(Clone, PartialEq, Eq)]
pub struct DeliveryConfig {
    destination: AlertDestination,
    /// Content of the secret with a webhook's extra HTTP headers.
    headers: Option<FileContent>,
    /// The SMTP settings. They and `login`, the content of the SMTP login secret, are used only for mail.
    mail: MailSettings,
    login: Option<FileContent>,
}

impl DeliveryConfig {
    pub fn from_spec(state: &State, spec: &AlertTargetSpec) -> Self {
        let is_mail = matches!(spec.destination, AlertDestination::Mail { .. });
        let mail =
            if is_mail { state.monitoring().alerts.mail.clone() } else { MailSettings::default() };
        let secret_content = |name: &str| {
            let secret = state.file(FileKind::Secret, name)?;
            secret.contents.get(&secret.newest_version()).cloned()
        };
        let (login, headers) =
            (secret_content(&mail.login), spec.header_secret.as_deref().and_then(secret_content));
        Self { destination: spec.destination.clone(), headers, mail, login }
    }

    /// Returns the mail addresses. A webhook has none.
    pub fn recipients(&self) -> &[String] {
        match &self.destination {
            AlertDestination::Mail { recipients } => recipients,
            AlertDestination::Webhook { .. } | AlertDestination::Alive { .. } => &[],
        }
    }

    /// Returns whether the target is a dead man's switch, which receives periodic pings instead of messages.
    pub fn is_dead_mans_switch(&self) -> bool {
        matches!(self.destination, AlertDestination::Alive { .. })
    }
}

/// The reason why a message was not delivered to a target.
#[derive(Debug)]
pub struct DeliveryError {
    /// The error text. It never contains more of a URL than the scheme and host, because the path is a credential.
    pub reason: String,
    pub retry_after: Option<Duration>,
    pub scope: DeliveryErrorScope,
}

/// The extent of a delivery error, which decides whether other messages can be sent before the retry.
#[derive(Debug)]
pub enum DeliveryErrorScope {
    Target,
    /// The target may accept other messages.
    Message,
    /// The mail server refused some recipients. Recipients in neither list were refused temporarily.
    Recipients {
        accepted: Vec<String>,
        rejected: Vec<String>,
    },
}

impl DeliveryError {
    pub fn new(reason: &str) -> Self {
        let reason = truncate_with_ellipsis(&one_line(reason), MAX_REASON_CHARS);
        Self { reason, retry_after: None, scope: DeliveryErrorScope::Target }
    }
}

/// Returns a hint to append to `cause` if that is a server certificate error. `flag` is the option that sets a CA.
pub(super) fn certificate_hint(cause: &str, flag: &str) -> String {
    if cause.contains("UnknownIssuer") {
        format!("; name its CA with `{flag}`")
    } else if cause.contains("CaUsedAsEndEntity") {
        // `openssl req -x509` creates such certificates.
        format!("; make the certificate with basicConstraints=CA:FALSE, and name it with `{flag}`")
    } else {
        String::new()
    }
}

pub enum AlertChannel {
    Webhook(WebhookClient),
    Mail(Box<MailClient>),
}

impl AlertChannel {
    /// Builds the channel and loads the system's CAs. No connection is opened yet.
    pub async fn open(config: DeliveryConfig) -> Result<Self, DeliveryError> {
        let opening = run_blocking(move || match &config.destination {
            AlertDestination::Webhook { url, format, ca_pem } => {
                WebhookClient::new(url.expose(), Some(*format), ca_pem, config.headers.as_ref())
                    .map(Self::Webhook)
            }
            AlertDestination::Alive { url, ca_pem } => {
                WebhookClient::new(url.expose(), None, ca_pem, config.headers.as_ref())
                    .map(Self::Webhook)
            }
            AlertDestination::Mail { recipients } => {
                let mailer = MailClient::new(&config.mail, config.login.as_ref(), recipients)?;
                Ok(Self::Mail(Box::new(mailer)))
            }
        });
        let opened = opening.await.map_err(|error| DeliveryError::new(&error.to_string()))?;
        opened.map_err(|error| DeliveryError::new(&error_chain(error.as_ref())))
    }

    /// Sends a notification. Mail goes to all of the target's recipients except `skipped`.
    pub async fn send(
        &self,
        notification: &Notification,
        skipped: &BTreeSet<String>,
    ) -> Result<(), DeliveryError> {
        match self {
            Self::Webhook(webhook) => webhook.send(notification).await,
            Self::Mail(mailer) => mailer.send(notification, skipped).await,
        }
    }
}
