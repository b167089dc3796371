//! Messages by mail: plain text, and only over TLS, so a server that offers no STARTTLS gets nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use cluster_model::alerts::mail::{self, Server};
use cluster_model::alerts::{MailSettings, Phase};
use cluster_model::secrets::Content;
use cluster_model::validate::Invalid;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0};
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, Certificate, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, Message};
use tokio::time::timeout;

use super::channel::{RefusalScope, Refused, certificate_fix};
use super::{Letter, render};

/// For the whole exchange. It has about ten round trips, and some servers delay their greeting on purpose.
const TIMEOUT: Duration = Duration::from_secs(15);
/// For each of the server's addresses, so that a broken way over IPv6 leaves time for IPv4.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The mail is taken by then, and must not be sent again.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// What servers answer to a message that is too large or looks like spam.
const ABOUT_CONTENT: [u16; 2] = [552, 554];
/// The server closes the connection, whichever command it answers.
const CLOSING: u16 = 421;

#[derive(Default)]
struct RecipientReplies {
    accepted: Vec<String>,
    errors: Vec<(String, Error)>,
}

pub struct Mailer {
    server: (String, u16),
    tls: TlsParameters,
    starttls: bool,
    login: Option<Credentials>,
    from: Address,
    recipients: Vec<Address>,
}

pub fn check_address(field: &str, text: &str) -> Result<(), Invalid> {
    let shown = cluster_input::quote::shown(text);
    let problem = format!("`{shown}` is not an address such as ops@example.com");
    text.parse::<Address>().map(drop).map_err(|_| Invalid { field: field.into(), problem })
}

impl Mailer {
    /// Blocking.
    pub fn new(
        settings: &MailSettings,
        login: Option<&Content>,
        recipients: &[String],
    ) -> anyhow::Result<Self> {
        let server =
            Server::parse(&settings.server).map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
        let mut tls = TlsParameters::builder(server.host.to_owned());
        if !settings.ca_pem.is_empty() {
            tls = tls.add_root_certificate(Certificate::from_pem(settings.ca_pem.as_bytes())?);
        }
        let login = (!settings.login.is_empty()).then(|| {
            let (user, password) =
                login.and_then(|content| mail::login(content.expose())).with_context(|| {
                    format!("secret `{}` must hold one line USER:PASSWORD", settings.login)
                })?;
            anyhow::Ok(Credentials::new(user.into(), password.into()))
        });
        let recipients =
            recipients.iter().map(|address| address.parse()).collect::<Result<_, _>>()?;
        Ok(Self {
            server: (server.host.to_owned(), server.port),
            tls: tls.build()?,
            starttls: server.starttls,
            login: login.transpose()?,
            from: settings.from.parse()?,
            recipients,
        })
    }

    /// A reply to `RCPT` applies to that recipient alone, so the others get the mail even if this returns an error.
    pub async fn send(&self, letter: &Letter, skipped: &BTreeSet<String>) -> Result<(), Refused> {
        let message = self.compose(letter).map_err(|error| Refused::new(&error.to_string()))?;
        let late = |_| {
            Refused::new(&format!("the mail server did not answer within {} s", TIMEOUT.as_secs()))
        };
        let exchange = Box::pin(async {
            let mut connection = self.connect().await?;
            let replies = self.hand_over(&mut connection, &message.formatted(), skipped).await;
            Ok::<_, Error>((connection, replies))
        });
        let exchanged = timeout(TIMEOUT, exchange).await.map_err(late)?;
        let (mut connection, replies) = exchanged.map_err(|error| refused(&error))?;
        let _ = timeout(QUIT_TIMEOUT, Box::pin(connection.abort())).await;
        let RecipientReplies { accepted, mut errors } = replies.map_err(|error| refused(&error))?;
        // Temporary refusals come first, because they are why the message still waits.
        errors.sort_by_key(|(_, error)| rejects_recipient(error));
        let Some((_, first)) = errors.first() else { return Ok(()) };
        let names: Vec<&str> = errors.iter().map(|(address, _)| address.as_str()).collect();
        let reason = format!("no mail for {}: {}", names.join(", "), refused(first).reason);
        let permanent = errors.into_iter().filter(|(_, error)| rejects_recipient(error));
        let rejected = permanent.map(|(address, _)| address).collect();
        Err(Refused {
            scope: RefusalScope::Recipients { accepted, rejected },
            ..Refused::new(&reason)
        })
    }

    async fn connect(&self) -> Result<AsyncSmtpConnection, Error> {
        // Some relays turn away the library's own greeting, which names 127.0.0.1.
        let name = ClientId::Domain(self.from.domain().to_owned());
        let (server, at_once) = (self.server.clone(), (!self.starttls).then(|| self.tls.clone()));
        let patience = Some(CONNECT_TIMEOUT);
        let mut connection =
            AsyncSmtpConnection::connect_tokio1(server, patience, &name, at_once, None).await?;
        if self.starttls {
            connection.starttls(self.tls.clone(), &name).await?;
        }
        if let Some(login) = &self.login {
            connection.auth(DEFAULT_MECHANISMS, login).await?;
        }
        Ok(connection)
    }

    /// Addresses and `mail` are ASCII, so no extension is needed.
    async fn hand_over(
        &self,
        connection: &mut AsyncSmtpConnection,
        mail: &[u8],
        skipped: &BTreeSet<String>,
    ) -> Result<RecipientReplies, Error> {
        connection.command(Mail::new(Some(self.from.clone()), Vec::new())).await?;
        let mut replies = RecipientReplies::default();
        for recipient in self.recipients.iter().filter(|it| !skipped.contains(&it.to_string())) {
            match connection.command(Rcpt::new(recipient.clone(), Vec::new())).await {
                Ok(_) => replies.accepted.push(recipient.to_string()),
                Err(error) if error.status().is_some_and(|code| u16::from(code) != CLOSING) => {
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

    fn compose(&self, letter: &Letter) -> Result<Message, lettre::error::Error> {
        let id = |id: &str| format!("<{id}@{}>", self.from.domain());
        // RFC 3834: nobody's out-of-office reply comes back.
        let automatic = HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".into(),
        );
        let mut message = Message::builder()
            .from(Mailbox::new(None, self.from.clone()))
            .subject(render::subject(letter))
            .message_id(Some(id(&letter.id)))
            .raw_header(automatic)
            // The library adds it only to mail with parts. Without it, the body's encoding need not be undone.
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN);
        // Mail programs put the messages of one trouble into one thread.
        if let Some(trouble) = &letter.trouble {
            message = message.references(id(trouble));
            if letter.message.phase != Phase::Began {
                message = message.in_reply_to(id(trouble));
            }
        }
        for recipient in &self.recipients {
            message = message.to(Mailbox::new(None, recipient.clone()));
        }
        message.body(render::plain(letter))
    }
}

fn refused(error: &Error) -> Refused {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    let code = error.status().map(u16::from);
    let reason = match code {
        Some(code) => format!("the mail server answered {code} {cause}"),
        None => {
            let fix = certificate_fix(&cause, "cluster update --mail-ca");
            format!("no mail was sent: {cause}{fix}")
        }
    };
    let is_about_content = code.is_some_and(|code| ABOUT_CONTENT.contains(&code));
    let scope = if is_about_content { RefusalScope::Message } else { RefusalScope::Target };
    Refused { scope, ..Refused::new(&reason) }
}

/// Whether a reply to `RCPT` is final. Old servers reply with 552 when a message has too many recipients, and RFC 5321,
/// section 4.5.3.1.10, asks clients to treat that as temporary.
fn rejects_recipient(error: &Error) -> bool {
    error.is_permanent() && error.status().map(u16::from) != Some(552)
}
