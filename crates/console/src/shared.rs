//! The shared console, which managers serve under a host name. Browsers sign in with invitation links, and then act with
//! their user's rights.
//!
//! *Guarantees.* An unauthenticated visitor gets only static files and the sign-in. The open pages and shells of a session close within
//! half a second once this manager has learned that the session has ended, or that the user's rights have changed.

mod api_host;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use cluster_client::tunnel::TunnelEnd;
use cluster_client::{Client, Error};
use cluster_model::NodeId;
use cluster_model::rights::Rights;
use cluster_model::user::SESSION_LIFETIME_MS;
use jiff::tz::TimeZone;
use maud::{Html, html};
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::html::{self, Tone};
use crate::server::{self, plain_page};
use crate::{Cluster, Site, assets, guard, layout};

/// With the prefix `__Host-`, browsers accept the cookie only from this very host, and only over HTTPS.
const COOKIE_PREFIX: &str = "__Host-session=";
const MAX_SOCKETS_OF_USER: usize = 32;
/// Maximum number of requests in progress from browsers that are not signed in.
const MAX_UNAUTHENTICATED_REQUESTS: usize = 64;
const MAX_SIGN_INS_PER_MINUTE: u32 = 10;
const MAX_TRACKED_ADDRESSES: usize = 10_000;
const FORM_TIMEOUT: Duration = Duration::from_secs(5);
const SESSION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A signed-in user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    pub id: NodeId,
    pub rights: Rights,
}

/// The users and sessions of the cluster. A `session` is the value of a browser's cookie.
#[async_trait::async_trait]
pub trait Accounts: Send + Sync + 'static {
    /// Returns the console's host and the cluster's name, or `None` while the console is off.
    fn host_and_cluster(&self) -> Option<(String, String)>;

    /// Returns whether WebSockets for this host carry the connections of clients.
    fn is_api_host(&self, _host: &str) -> bool {
        false
    }

    /// Opens a connection to this manager's usual port.
    async fn connect_to_manager(&self) -> Option<Box<dyn TunnelEnd>> {
        None
    }

    /// Looks a session up in this manager's state.
    fn account(&self, session: &str) -> Option<Account>;

    /// Returns whether the user still exists, and has the same rights.
    fn is_current(&self, account: &Account) -> bool;

    /// Briefly waits until this manager knows the sessions that other managers have created.
    async fn catch_up(&self);

    /// Spends an invitation's key, and returns the new session. Returns `None` for a wrong, spent or expired key.
    async fn sign_in(&self, key: &str, address: &str) -> Result<Option<String>, Error>;

    async fn sign_out(&self, account: &Account, session: &str) -> Result<(), Error>;

    /// Returns a link for another device, whose session ends with this one.
    async fn invite(&self, account: &Account, session: &str) -> Result<String, Error>;

    /// Returns a client that has the user's rights.
    fn open_client(&self, account: &Account) -> Result<Client, Error>;
}

struct SharedConsole {
    accounts: Arc<dyn Accounts>,
    /// The pages of each user. They hold data that was read with the user's rights, so they are replaced when those change.
    sites: Mutex<HashMap<String, Arc<Site>>>,
    unauthenticated: Semaphore,
    tunnels: Arc<Semaphore>,
    /// The start of the current minute, and the attempts to sign in from each address since then.
    attempts: Mutex<(Instant, HashMap<Option<IpAddr>, u32>)>,
}

/// Serves the connections that arrive in the channel, and never returns.
pub async fn serve(connections: mpsc::Receiver<DuplexStream>, accounts: Arc<dyn Accounts>) {
    drop(axum::serve(ChannelListener(connections), router(accounts)).await);
}

pub(crate) fn router(accounts: Arc<dyn Accounts>) -> Router {
    let (unauthenticated, attempts) = (
        Semaphore::new(MAX_UNAUTHENTICATED_REQUESTS),
        Mutex::new((Instant::now(), HashMap::new())),
    );
    Router::new().fallback(handle).with_state(Arc::new(SharedConsole {
        accounts,
        sites: Mutex::default(),
        unauthenticated,
        tunnels: Arc::new(Semaphore::new(api_host::TUNNELS_MAX)),
        attempts,
    }))
}

struct ChannelListener(mpsc::Receiver<DuplexStream>);

impl axum::serve::Listener for ChannelListener {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(connection) => (connection, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn handle(State(console): State<Arc<SharedConsole>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let authority =
        parts.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if console.accounts.is_api_host(authority.split(':').next().unwrap_or_default()) {
        return Box::pin(api_host::serve(&console, parts)).await;
    }
    let is_own = |(host, _): &(String, String)| {
        authority.split(':').next() == Some(host)
            && guard::is_own_request("https", authority, &parts.method, &parts.headers)
    };
    let mut response = match console.accounts.host_and_cluster().filter(is_own) {
        Some((_, cluster)) => Box::pin(console.route(&cluster, parts, body)).await,
        None => server::foreign_request(),
    };
    guard::add_headers(response.headers_mut());
    response
}

impl SharedConsole {
    async fn route(&self, cluster: &str, parts: Parts, body: Body) -> Response {
        let (url, is_post) = (server::request_url(&parts), parts.method == Method::POST);
        let session = guard::cookies(&parts.headers)
            .find_map(|cookie| cookie.strip_prefix(COOKIE_PREFIX))
            .unwrap_or_default()
            .to_owned();
        let account = match (url.segments().as_slice(), self.accounts.account(&session)) {
            (["assets", _, name], _) => {
                return assets::response(name).unwrap_or_else(server::not_found);
            }
            (["sign-in"], _) if is_post => return self.sign_in(&parts, body).await,
            (_, Some(account)) => account,
            (_, None) => match self.find_new_session(&session).await {
                Some(account) => account,
                None => return sign_in_page(false),
            },
        };
        match (url.segments().as_slice(), is_post) {
            (["account"], false) => account_page(&account, html! {}),
            (["account"], true) => match self.accounts.invite(&account, &session).await {
                Ok(link) => account_page(
                    &account,
                    html! {
                        p { "Open this link on your other device. It works once, within 24 hours." }
                        (html::command(&[link]))
                    },
                ),
                Err(error) => account_page(
                    &account,
                    html::message(Tone::Bad, "No link was made", html::error_text(&error)),
                ),
            },
            (["sign-out"], true) => match self.accounts.sign_out(&account, &session).await {
                Ok(()) => redirect_with_cookie("", 0),
                Err(error) => account_page(
                    &account,
                    html::message(Tone::Bad, "You are still signed in", html::error_text(&error)),
                ),
            },
            _ => {
                let (site, accounts) = (self.site(cluster, &account), self.accounts.clone());
                let session_ended = async move {
                    while accounts.account(&session).as_ref() == Some(&account) {
                        sleep(SESSION_CHECK_INTERVAL).await;
                    }
                };
                Box::pin(server::route(site, parts, body, session_ended)).await
            }
        }
    }

    async fn find_new_session(&self, session: &str) -> Option<Account> {
        let _permit = self.unauthenticated.try_acquire().ok().filter(|_| !session.is_empty())?;
        self.accounts.catch_up().await;
        self.accounts.account(session)
    }

    fn site(&self, cluster: &str, account: &Account) -> Arc<Site> {
        let mut sites = self.sites.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(site) = sites
            .get(&account.name)
            .filter(|site| site.clusters[0].account.as_ref() == Some(account))
        {
            return site.clone();
        }
        // Each site has its own copy of the cluster's lists and events, which takes megabytes.
        sites.retain(|_, site| {
            site.clusters[0].account.as_ref().is_some_and(|other| self.accounts.is_current(other))
        });
        let (accounts, user) = (self.accounts.clone(), account.clone());
        let cluster = Cluster::new(
            cluster.to_owned(),
            Vec::new(),
            Arc::new(move || accounts.open_client(&user)),
        );
        let site = Site::new(
            vec![Cluster { account: Some(account.clone()), ..cluster }],
            TimeZone::UTC,
            MAX_SOCKETS_OF_USER,
        );
        sites.insert(account.name.clone(), site.clone());
        site
    }

    async fn sign_in(&self, parts: &Parts, body: Body) -> Response {
        // Ingress sets this header, and keeps it only from trusted proxies.
        let address =
            parts.headers.get("x-real-ip").and_then(|address| address.to_str().ok()?.parse().ok());
        let Some(_permit) =
            self.unauthenticated.try_acquire().ok().filter(|_| self.admit_attempt(address))
        else {
            return (
                StatusCode::TOO_MANY_REQUESTS,
                "There were too many attempts to sign in. Try again in a minute.\n",
            )
                .into_response();
        };
        let Ok(form) = timeout(FORM_TIMEOUT, server::read_sign_in_form(body)).await else {
            return StatusCode::REQUEST_TIMEOUT.into_response();
        };
        let address =
            address.map_or_else(|| "an unknown address".to_owned(), |address| address.to_string());
        match self.accounts.sign_in(server::submitted_key(&form), &address).await {
            Ok(Some(session)) => redirect_with_cookie(&session, SESSION_LIFETIME_MS / 1000),
            Ok(None) => sign_in_page(true),
            // The error could name addresses of managers.
            Err(_) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "The cluster cannot sign anyone in now. Try again in a minute.\n",
            )
                .into_response(),
        }
    }

    fn admit_attempt(&self, address: Option<IpAddr>) -> bool {
        let (started, counts) = &mut *self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        if started.elapsed() >= Duration::from_secs(60) || counts.len() >= MAX_TRACKED_ADDRESSES {
            (*started, *counts) = (Instant::now(), HashMap::new());
        }
        let count = counts.entry(address).or_default();
        *count = count.saturating_add(1);
        *count <= MAX_SIGN_INS_PER_MINUTE
    }
}

fn redirect_with_cookie(session: &str, max_age_s: u64) -> Response {
    let cookie = format!(
        "{COOKIE_PREFIX}{session}; Path=/; Max-Age={max_age_s}; Secure; HttpOnly; SameSite=Strict"
    );
    ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response()
}

fn sign_in_page(was_refused: bool) -> Response {
    let help = html! { "Open or paste your invitation link. An admin makes one with " code { "clusterctl user invite" } "." };
    server::sign_in_page(was_refused, help, true)
}

fn account_page(account: &Account, result: Html) -> Response {
    let content = html! {
        main.narrow {
            (layout::logo())
            h1 { (account.name) }
            p.soft { "You are signed in as " (account.rights) ". Times are in UTC." }
            (result)
            div.buttons {
                a.button.first href="/" { "Back to the cluster" }
                form method="post" action="/account" { button.button { "Link for another device" } }
                form method="post" action="/sign-out" { button.button { "Sign out" } }
            }
        }
    };
    plain_page(StatusCode::OK, "Account", content)
}
