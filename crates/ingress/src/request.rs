//! Decides what becomes of a request: a page of ours, or a task's response.

pub mod auth;
mod body;
mod forward;
pub mod framing;
pub mod header_case;
pub mod headers;
pub mod hook;
pub mod host;
pub mod path;

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};

use self::auth::Login;
pub use self::body::RequestBody;
use self::headers::Visitor;
use self::path::Path;
use crate::client::Client;
use crate::limits::HEAD_FIELDS;
use crate::reply::{Page, Record, Reply};
use crate::table::{self, Entry, Table};
use crate::task::Upload;
use crate::{Route, Tls};

const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// A request that may go to a task.
struct Admitted {
    entry: Arc<Entry>,
    visitor: Visitor,
    /// As the client wrote it.
    authority: HeaderValue,
    port: Option<u16>,
}

/// The request counts for its connection from this call on, not from the first poll.
pub fn handle(
    client: &Arc<Client>,
    request: Request<RequestBody>,
) -> impl Future<Output = Response<Reply>> + Send + use<> {
    let (mut head, body) = request.into_parts();
    let mut record = Record::begin(client.clone(), &head);
    async move {
        let is_grpc = headers::is_grpc(&head.headers);
        let is_http1 = head.version < Version::HTTP_2;
        let has_body = !body.is_end_stream();
        let client = record.client.clone();
        let outcome = match admit(&client, &head, &body, &mut record).await {
            Ok(admitted) => forward::forward(&admitted, &mut head, body, &mut record).await,
            Err(page) => {
                Upload::discard(body, &client);
                Err(page)
            }
        };
        // The rest of a refused body is not read, so no further request can follow it.
        let is_last = has_body && outcome.is_err();
        let mut response = match outcome {
            Ok(response) => response.into_reply(record),
            Err(page) => page.into_reply(record, is_grpc),
        };
        if is_http1
            && (is_last || client.shared.is_retiring())
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

async fn admit(
    client: &Client,
    head: &Parts,
    body: &RequestBody,
    record: &mut Record,
) -> Result<Admitted, Page> {
    let table = client.shared.table();
    let visitor = Visitor::of(client, &table, &head.headers);
    record.visitor = visitor.address;
    check_form(head, body)?;
    let authority = authority(head)?;
    record.authority = Some(authority.clone());
    let host = authority.to_str().ok().and_then(host::parse);
    let host = host.ok_or_else(|| Page::bad_request("The host is no valid name or address."))?;
    let routes = table.routes(&host.name, client.identity.is_none());
    // Until the route is known, so that the host's log shows refused requests too.
    record.host_entry = routes.first().cloned();

    let token = head.uri.path().strip_prefix(CHALLENGES);
    if let Some(answer) = token.and_then(|token| table.config.challenges.get(token)) {
        return Err(Page::document(StatusCode::OK, "text/plain", answer.clone()));
    }
    if let Some(own) = &client.identity {
        // One certificate may be filed under each of its names.
        let is_same = || table.identity(&host.name).is_some_and(|it| it.source == own.source);
        if !own.is_for(&host.name) && !is_same() {
            return Err(Page::misdirected(&host.name));
        }
    }
    if head.method == Method::OPTIONS && head.uri.path() == "*" {
        return Err(Page::document(StatusCode::OK, "text/plain", String::new()));
    }
    let path = Path::parse(head.uri.path()).map_err(Page::bad_request)?;
    if let Some(key) = head.uri.path().strip_prefix(hook::PATH) {
        return Err(Box::pin(hook::call(&table, routes, head, key, visitor, record)).await);
    }
    let entry = routes.iter().find(|entry| path.is_below(&entry.prefix));
    let entry = entry.ok_or_else(|| Page::no_route(&host.name))?;
    record.entry = Some(entry.clone());
    let route = &entry.route;

    let has_certificate = |host: &str| {
        table.identity(host).is_some_and(|it| it.server_config(&client.shared.tls).is_some())
    };
    if route.tls == Tls::Required && !visitor.is_secure {
        // Another token may belong to the task's own ACME client. CAs follow the redirect to HTTPS.
        if token.is_some() && !has_certificate(&host.name) {
            return Err(Page::no_challenge());
        } else if route.redirect.is_none() {
            return Err(if has_certificate(&host.name) {
                Page::redirect(true, &host.name, head.uri.path(), head.uri.query())
            } else {
                Page::no_certificate(&host.name)
            });
        }
    }
    if let Some(message) = table.config.paused.get(&route.host) {
        record.is_paused = true;
        return Err(Page::paused(message));
    }
    for guard in guards(routes, &path) {
        pass(client, guard, head, visitor, &host.name).await?;
    }
    if let Some(target) = &route.redirect {
        let is_https =
            has_certificate(target) || visitor.is_secure && !is_only_plain(&table, target, visitor);
        let path = if route.strip { path.without(&entry.prefix) } else { head.uri.path() };
        return Err(Page::redirect(is_https, target, path, head.uri.query()));
    }
    if let Some(most) = route.max_body_bytes.filter(|most| body.length() > Some(*most)) {
        return Err(Page::too_large(most));
    }
    let port = host.port;
    Ok(Admitted { entry: entry.clone(), visitor, authority, port })
}

/// What hyper lets through, though two readers could disagree on it.
fn check_form(head: &Parts, body: &RequestBody) -> Result<(), Page> {
    if head.method == Method::CONNECT {
        let page = Page::bad_request("This is no forward proxy: it does not take CONNECT.");
        return Err(page.with_status(StatusCode::NOT_IMPLEMENTED));
    }
    if headers::items(&head.headers, &header::TRANSFER_ENCODING).nth(1).is_some() {
        let page = Page::bad_request("The only transfer encoding is `chunked`.");
        return Err(page.with_status(StatusCode::NOT_IMPLEMENTED));
    }
    if !body.is_end_stream() && forward::offered_upgrade(head).is_some() {
        return Err(Page::bad_request("A request with `Upgrade` cannot have a body."));
    }
    // HTTP/2 sends each cookie as a field, so those count as one.
    if head.headers.len() > HEAD_FIELDS
        && head.headers.len() - head.headers.get_all(header::COOKIE).iter().skip(1).count()
            > HEAD_FIELDS
    {
        let page = Page::bad_request("The request has more than 100 header fields.");
        return Err(page.with_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    Ok(())
}

/// RFC 9112, section 3.2, and RFC 9113, section 8.3.1.
fn authority(head: &Parts) -> Result<HeaderValue, Page> {
    let mut lines = head.headers.get_all(header::HOST).iter();
    let line = lines.next();
    if lines.next().is_some() {
        return Err(Page::bad_request("The request has more than one `Host`."));
    }
    match (head.uri.authority().map(|it| it.as_str()), line) {
        (Some(target), Some(line))
            if head.version == Version::HTTP_2
                && !line.as_bytes().eq_ignore_ascii_case(target.as_bytes()) =>
        {
            Err(Page::bad_request("`Host` and `:authority` differ."))
        }
        (Some(target), _) => HeaderValue::from_str(target)
            .map_err(|_| Page::bad_request("The host is no valid name.")),
        (None, Some(line)) => Ok(line.clone()),
        // Health checks of load balancers look like this.
        (None, None) if head.version == Version::HTTP_10 => {
            Ok(HeaderValue::from_static("unknown.invalid"))
        }
        (None, None) => Err(Page::bad_request("The request has no `Host`.")),
    }
}

/// The routes whose `allow` and `auth` apply: the one that the path names literally, and each longer one that an
/// application could take it for. So `//admin` and `/Admin;x` are guarded as `/admin` is, whichever route gets them.
fn guards<'a>(routes: &'a [Arc<Entry>], path: &Path<'_>) -> Vec<&'a Route> {
    let is_guarded = |route: &Route| !route.auth.is_empty() || !route.allow.is_empty();
    if !routes.iter().any(|entry| is_guarded(&entry.route)) {
        return Vec::new();
    }
    let literal = routes.iter().find(|entry| path.is_literally_below(&entry.prefix));
    let applies = |entry: &&Arc<Entry>| match literal {
        Some(literal) if Arc::ptr_eq(entry, literal) => true,
        Some(literal) if entry.prefix.segments < literal.prefix.segments => false,
        _ => path.may_be_below(&entry.prefix),
    };
    let guarded = routes.iter().filter(|entry| is_guarded(&entry.route));
    guarded.filter(applies).map(|entry| &entry.route).collect()
}

async fn pass(
    client: &Client,
    guard: &Route,
    head: &Parts,
    visitor: Visitor,
    host: &str,
) -> Result<(), Page> {
    if !is_allowed(guard, visitor) {
        return Err(Page::not_allowed(visitor.address));
    }
    if guard.auth.is_empty() {
        return Ok(());
    }
    if guard.tls == Tls::Required && !visitor.is_secure {
        // No password is asked for in clear.
        return Err(Page::redirect(true, host, head.uri.path(), head.uri.query()));
    }
    match Box::pin(client.shared.logins.check(&guard.auth, &head.headers)).await {
        Login::Accepted => Ok(()),
        Login::Refused => Err(Page::login(host)),
        Login::Busy => Err(Page::too_many_logins()),
    }
}

fn is_allowed(route: &Route, visitor: Visitor) -> bool {
    let is_listed = |address| table::contains(&route.allow, address);
    route.allow.is_empty()
        || is_listed(visitor.address)
        || visitor.replaced_address.is_some_and(is_listed)
}

/// Whether the host is ours and cannot be reached by HTTPS. Behind a proxy we cannot know.
fn is_only_plain(table: &Table, host: &str, visitor: Visitor) -> bool {
    let routes = table.routes(host, false);
    !visitor.is_behind_proxy
        && !routes.is_empty()
        && routes.iter().all(|it| it.route.tls == Tls::Off)
}
