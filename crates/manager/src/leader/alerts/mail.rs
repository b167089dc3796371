//! Sends notifications by mail, as plain text and only over TLS. Nothing is sent to a server that offers no STARTTLS.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use cluster_model::alerts::mail::{self, SmtpServer};
use cluster_model::alerts::{AlertPhase, MailSettings};
use cluster_model::secrets::FileContent;
use cluster_model::validate::ValidationError;
use lettre::address::{AddressError, Envelope};
use lettre::message::header::{self, ContentType, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Mailboxes};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, Message};
use tokio::time::timeout;

use super::channel::{DeliveryError, DeliveryErrorScope, certificate_hint};
use super::{Notification, render};

/// Timeout for the whole SMTP exchange. It has about ten round trips, and some servers delay their greeting on purpose.
const SMTP_TIMEOUT: Duration = Duration::from_secs(15);
/// Connection timeout for each of the server's addresses, so that a broken IPv6 route leaves time for IPv4.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for `QUIT`. The server has accepted the mail by then, so a timeout must not cause a resend.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// SMTP reply codes for a message that is too large or looks like spam.
const CONTENT_REJECTION_CODES: [u16; 2] = [552, 554];
/// The SMTP reply code with which a server closes the connection, in response to any command.
const SERVICE_CLOSING_CODE: u16 = 421;

#[derive(Default)]
struct RecipientReplies {
    accepted: Vec<String>,
    errors: Vec<(String, Error)>,
}

pub struct MailClient {
    server: (String, u16),
    tls: TlsParameters,
    starttls: bool,
    login: Option<Credentials>,
    from: Address,
    recipients: Vec<Address>,
}

/// Parses an address. Unlike the library, this accepts underscores and the other symbols of RFC 5322's `atext` in the
/// domain, as earlier releases did.
fn parse_address(text: &str) -> Result<Address, AddressError> {
    let (user, domain) = text.rsplit_once('@').ok_or(AddressError::MissingParts)?;
    Address::new(user, domain.replace(|c| "!#$%&'*+/=?^_`{|}~".contains(c), "x"))?;
    Ok(Address::new_dangerous(user, domain))
}

pub fn check_email_address(field: &str, text: &str) -> Result<(), ValidationError> {
    let quoted = cluster_input::quote::excerpt(text);
    let problem = format!("`{quoted}` is not an address such as ops@example.com");
    parse_address(text).map(drop).map_err(|_| ValidationError { field: field.into(), problem })
}

impl MailClient {
    /// Creates the client. This function blocks.
    pub fn new(
        settings: &MailSettings,
        login: Option<&FileContent>,
        recipients: &[String],
    ) -> anyhow::Result<Self> {
        let server =
            SmtpServer::parse(&settings.server).map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
        let mut tls = TlsParameters::builder(server.host.to_owned());
        if !settings.ca_pem.is_empty() {
            tls = tls.add_root_certificate(Certificate::from_pem(settings.ca_pem.as_bytes())?);
        }
        let login = (!settings.login.is_empty()).then(|| {
            let (user, password) =
                login.and_then(|content| mail::parse_login(content.expose())).with_context(
                    || format!("secret `{}` must hold one line USER:PASSWORD", settings.login),
                )?;
            anyhow::Ok(Credentials::new(user.into(), password.into()))
        });
        let recipients =
            recipients.iter().map(|address| parse_address(address)).collect::<Result<_, _>>()?;
        Ok(Self {
            server: (server.host.to_owned(), server.port),
            tls: tls.build()?,
            starttls: server.starttls,
            login: login.transpose()?,
            from: parse_address(&settings.from)?,
            recipients,
        })
    }

    /// Sends a notification. A reply to `RCPT` applies to one recipient only, so the other recipients get the mail even
    /// if this returns an error.
    pub async fn send(
        &self,
        notification: &Notification,
        skipped: &BTreeSet<String>,
    ) -> Result<(), DeliveryError> {
        let message =
            self.compose(notification).map_err(|error| DeliveryError::new(&error.to_string()))?;
        let timed_out = |_| {
            DeliveryError::new(&format!(
                "the mail server did not answer within {} s",
                SMTP_TIMEOUT.as_secs()
            ))
        };
        let exchange = Box::pin(async {
            let mut connection = self.connect().await?;
            let replies = self.submit(&mut connection, &message.formatted(), skipped).await;
            Ok::<_, Error>((connection, replies))
        });
        let exchanged = timeout(SMTP_TIMEOUT, exchange).await.map_err(timed_out)?;
        let (mut connection, replies) = exchanged.map_err(|error| to_delivery_error(&error))?;
        let _ = timeout(QUIT_TIMEOUT, Box::pin(connection.abort())).await;
        let RecipientReplies { accepted, mut errors } =
            replies.map_err(|error| to_delivery_error(&error))?;
        // Sort temporary refusals first: the first error is reported, and only temporary refusals keep the message
        // pending.
        errors.sort_by_key(|(_, error)| rejects_recipient(error));
        let Some((_, first_error)) = errors.first() else { return Ok(()) };
        let refused: Vec<&str> = errors.iter().map(|(address, _)| address.as_str()).collect();
        let reason = format!(
            "no mail for {}: {}",
            refused.join(", "),
            to_delivery_error(first_error).reason
        );
        let permanent = errors.into_iter().filter(|(_, error)| rejects_recipient(error));
        let rejected = permanent.map(|(address, _)| address).collect();
        Err(DeliveryError {
            scope: DeliveryErrorScope::Recipients { accepted, rejected },
            ..DeliveryError::new(&reason)
        })
    }

    async fn connect(&self) -> Result<AsyncSmtpConnection, Error> {
        // Some relays reject the library's default greeting, which names 127.0.0.1.
        let helo_name = ClientId::Domain(self.from.domain().to_owned());
        let (server, implicit_tls) =
            (self.server.clone(), (!self.starttls).then(|| self.tls.clone()));
        let connect_timeout = Some(CONNECT_TIMEOUT);
        let mut connection = AsyncSmtpConnection::connect_tokio1(
            server,
            connect_timeout,
            &helo_name,
            implicit_tls,
            None,
        )
        .await?;
        if self.starttls {
            connection.starttls(self.tls.clone(), &helo_name).await?;
        }
        if let Some(login) = &self.login {
            connection.auth(DEFAULT_MECHANISMS, login).await?;
        }
        Ok(connection)
    }

    /// Runs the mail transaction. The addresses and `mail` are ASCII, so no SMTP extension is needed.
    async fn submit(
        &self,
        connection: &mut AsyncSmtpConnection,
        mail: &[u8],
        skipped: &BTreeSet<String>,
    ) -> Result<RecipientReplies, Error> {
        connection.command(Mail::new(Some(self.from.clone()), Vec::new())).await?;
        let mut replies = RecipientReplies::default();
        for recipient in
            self.recipients.iter().filter(|address| !skipped.contains(&address.to_string()))
        {
            match connection.command(Rcpt::new(recipient.clone(), Vec::new())).await {
                Ok(_) => replies.accepted.push(recipient.to_string()),
                Err(error)
                    if error
                        .status()
                        .is_some_and(|code| u16::from(code) != SERVICE_CLOSING_CODE) =>
                {
                    replies.errors.push((recipient.to_string(), error));
                }
                Err(error) => return Err(error),
            }
        }
        if !replies.accepted.is_empty() {
            connection.command(Data).await?;
            connection.message(mail).await?;
        }
        Ok(replies)
    }

    fn compose(&self, notification: &Notification) -> Result<Message, lettre::error::Error> {
        let id = |id: &str| format!("<{id}@{}>", self.from.domain());
        // This header suppresses out-of-office replies (RFC 3834).
        let auto_submitted = HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".into(),
        );
        let mut message = Message::builder()
            // The builder parses its address headers again, and refuses some domains. The real ones are set afterwards.
            .from(Mailbox::new(None, Address::new_dangerous("unset", "example.com")))
            .envelope(Envelope::new(Some(self.from.clone()), self.recipients.clone())?)
            .subject(render::subject(notification))
            .message_id(Some(id(&notification.id)))
            .raw_header(auto_submitted)
            .header(ContentType::TEXT_PLAIN);
        // These headers make mail clients group the messages of one alert into a thread.
        if let Some(alert_id) = &notification.alert_id {
            message = message.references(id(alert_id));
            if notification.message.phase != AlertPhase::Began {
                message = message.in_reply_to(id(alert_id));
            }
        }
        let mut message = message.body(render::plain_text(notification))?;
        let mailboxes = |addresses: &[Address]| {
            addresses.iter().cloned().map(Mailbox::from).collect::<Mailboxes>()
        };
        message.headers_mut().set(header::From::from(mailboxes(std::slice::from_ref(&self.from))));
        message.headers_mut().set(header::To::from(mailboxes(&self.recipients)));
        Ok(message)
    }
}

fn to_delivery_error(error: &Error) -> DeliveryError {
    let causes =
        std::iter::successors(Some(error as &dyn std::error::Error), |outer| outer.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    let code = error.status().map(u16::from);
    let reason = match code {
        Some(code) => format!("the mail server answered {code} {cause}"),
        None => {
            let hint = certificate_hint(&cause, "cluster update --mail-ca");
            format!("no mail was sent: {cause}{hint}")
        }
    };
    let is_content_error = code.is_some_and(|code| CONTENT_REJECTION_CODES.contains(&code));
    let scope =
        if is_content_error { DeliveryErrorScope::Message } else { DeliveryErrorScope::Target };
    DeliveryError { scope, ..DeliveryError::new(&reason) }
}

/// Returns whether a reply to `RCPT` is a permanent rejection. Old servers reply with 552 when a message has too many
/// recipients, and RFC 5321, section 4.5.3.1.10, asks clients to treat that as temporary.
fn rejects_recipient(error: &Error) -> bool {
    error.is_permanent() && error.status().map(u16::from) != Some(552)
}
