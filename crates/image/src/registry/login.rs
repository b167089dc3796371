//! Who we are to one registry: tokens of short life, fetched when it asks for one.
//!
//! The challenge is taken from the answer to the request itself, as the specification has it: some
//! registries let everybody ask `/v2/` and still want a token for each repository.

use std::collections::HashMap;
use std::sync::{Arc, Mutex as Shared};

use cluster_daemon::lock;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::answer::{Answer, Patience, Whom};
use super::challenge::Challenge;
use super::options::Auth;
use super::refusal::{Failure, Said};

const CLIENT_ID: &str = "cluster-worker";
const TOKEN_BYTES_MAX: usize = 64 << 10;
const REDIRECTS_MAX: u32 = 5;

/// Who we are to each host that a pull meets. The user's login is for the registry alone; another one
/// to which it sends may want a token of its own, which anybody gets.
pub(super) struct Logins {
    registry: String,
    repository: String,
    known: Shared<HashMap<String, Arc<Login>>>,
}

impl Logins {
    /// `in_the_clear`: passwords may go over the wire without TLS, as the registry is not trusted more.
    pub(super) fn new(url: &Url, auth: Option<Auth>, repository: &str, in_the_clear: bool) -> Self {
        let registry = host(url);
        let own = Login::new(auth, &registry, repository, in_the_clear);
        let known = HashMap::from([(origin(url), Arc::new(own))]);
        Self { registry, repository: repository.to_owned(), known: Shared::new(known) }
    }

    pub(super) fn at(&self, url: &Url) -> Arc<Login> {
        let mut known = lock(&self.known);
        let nobody = || Arc::new(Login::new(None, &self.registry, &self.repository, false));
        Arc::clone(known.entry(origin(url)).or_insert_with(nobody))
    }

    pub(super) fn whom(&self, url: &Url) -> Whom {
        Whom::new(host(url), &self.registry)
    }
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

pub(super) struct Login {
    auth: Option<Auth>,
    registry: String,
    /// What is asked for when the registry does not say it.
    scope: String,
    in_the_clear: bool,
    /// The value of `Authorization` that was good last.
    header: Mutex<Option<HeaderValue>>,
}

/// Either name may be there, both, or one of them empty.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Given {
    token: Option<String>,
    access_token: Option<String>,
}

impl Given {
    fn token(self) -> Option<String> {
        [self.token, self.access_token].into_iter().flatten().find(|token| !token.is_empty())
    }
}

impl Login {
    fn new(auth: Option<Auth>, registry: &str, repository: &str, in_the_clear: bool) -> Self {
        let header = match &auth {
            Some(Auth::RegistryToken(token)) => bearer(token).ok(),
            _ => None,
        };
        let scope = format!("repository:{repository}:pull");
        let registry = registry.to_owned();
        Self { auth, registry, scope, in_the_clear, header: Mutex::new(header) }
    }

    pub(super) async fn header(&self) -> Option<HeaderValue> {
        self.header.lock().await.clone()
    }

    /// Whether there is one that the registry has not heard of yet.
    pub(super) async fn is_held_back(&self) -> bool {
        self.auth.is_some() && self.header.lock().await.is_none()
    }

    /// Finds what to send instead of `used`, which was refused; `false` if there is nothing else. Several
    /// requests may be refused at once; one of them does it for all.
    pub(super) async fn renew(
        &self,
        client: &Client,
        patience: Patience,
        challenges: &[Challenge],
        used: Option<&HeaderValue>,
    ) -> Result<bool, Failure> {
        let mut header = self.header.lock().await;
        if header.as_ref() != used {
            return Ok(true);
        }
        let by = |scheme: &str| challenges.iter().find(|challenge| challenge.scheme == scheme);
        let fresh = match (by("bearer"), by("basic"), &self.auth) {
            (_, _, Some(Auth::RegistryToken(_))) => return Ok(false),
            (Some(challenge), _, _) => {
                Some(bearer(&self.token(client, patience, challenge).await?)?)
            }
            (None, Some(_), Some(Auth::Basic { username, password })) => {
                Some(basic(client, username, password)?)
            }
            // Some ask only those for a token who come without an old one.
            (None, _, _) => None,
        };
        let is_new = fresh.as_ref() != used;
        *header = fresh;
        Ok(is_new)
    }

    async fn token(
        &self,
        client: &Client,
        patience: Patience,
        challenge: &Challenge,
    ) -> Result<String, Failure> {
        let realm = challenge.value("realm").and_then(|realm| Url::parse(realm).ok());
        let realm = realm.ok_or_else(|| refused("it names no server that gives tokens"))?;
        // An empty service is refused by some, an empty scope is good for nothing.
        let service = challenge.value("service");
        let scope = challenge.value("scope").unwrap_or(&self.scope);
        let mut url = realm;
        if !matches!(self.auth, Some(Auth::IdentityToken(_))) {
            let mut query = url.query_pairs_mut();
            query.extend_pairs(service.map(|service| ("service", service)));
            query.extend_pairs(scope.split_whitespace().map(|scope| ("scope", scope)));
        }
        for _ in 0..REDIRECTS_MAX {
            if self.auth.is_some() && url.scheme() != "https" && !self.in_the_clear {
                return Err(refused("its token server has no TLS, so no credentials are sent"));
            }
            let whom = Whom::new(host(&url), &self.registry);
            let request = self.request(client, url.clone(), service, scope);
            let mut answer = Answer::to(request, whom.clone(), patience).await?;
            if let Some(next) = answer.redirect() {
                // Mostly to the same with TLS.
                if self.auth.is_some() && next.host_str() != url.host_str() {
                    return Err(refused("its token server sends to another host with the login"));
                }
                url = next;
                continue;
            }
            if !answer.status().is_success() {
                return Err(match Failure::of(answer).await {
                    Failure::Missing(_) => whom.failure("has no tokens where they should be"),
                    failure => failure,
                });
            }
            let body = answer.beginning(TOKEN_BYTES_MAX).await;
            let given = serde_json::from_slice::<Given>(&body).ok().and_then(Given::token);
            return given.ok_or_else(|| whom.failure("sent something else than a token"));
        }
        Err(refused("its token server sends from one address to the next"))
    }

    fn request(
        &self,
        client: &Client,
        url: Url,
        service: Option<&str>,
        scope: &str,
    ) -> RequestBuilder {
        match &self.auth {
            Some(Auth::IdentityToken(token)) => {
                let mut form = vec![
                    ("grant_type", "refresh_token"),
                    ("client_id", CLIENT_ID),
                    ("scope", scope),
                    ("refresh_token", token),
                ];
                form.extend(service.map(|service| ("service", service)));
                client.post(url).form(&form)
            }
            Some(Auth::Basic { username, password }) => {
                client.get(url).basic_auth(username, Some(password))
            }
            Some(Auth::RegistryToken(_)) | None => client.get(url),
        }
    }
}

/// `HOST[:PORT]`
pub(super) fn host(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

fn bearer(token: &str) -> Result<HeaderValue, Failure> {
    let header = HeaderValue::from_str(&format!("Bearer {token}"));
    let mut header = header.map_err(|_| refused("the token has signs that no token may have"))?;
    header.set_sensitive(true);
    Ok(header)
}

pub(super) fn is_token(header: &HeaderValue) -> bool {
    header.as_bytes().starts_with(b"Bearer ")
}

/// The client knows how to write it.
fn basic(client: &Client, username: &str, password: &str) -> Result<HeaderValue, Failure> {
    let request = client.get("http://localhost").basic_auth(username, Some(password)).build();
    let header = request.ok().and_then(|mut r| r.headers_mut().remove(AUTHORIZATION));
    header.ok_or_else(|| refused("the user or the password cannot be sent"))
}

fn refused(words: &str) -> Failure {
    Failure::Refused(Said::words(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_may_come_under_two_names() {
        for (server, answer) in [
            ("GitHub", r#"{"token":"t"}"#),
            ("Azure", r#"{"access_token":"t"}"#),
            ("Docker Hub", r#"{"token":"t","access_token":"t","expires_in":300}"#),
            ("Harbor", r#"{"token":"t","access_token":"","expires_in":1800}"#),
            ("the other way round", r#"{"token":null,"access_token":"t"}"#),
        ] {
            let given: Given = serde_json::from_str(answer).unwrap();
            assert_eq!(given.token().as_deref(), Some("t"), "{server}");
        }
        assert!(serde_json::from_str::<Given>("{}").unwrap().token().is_none());
    }
}
