//! Request handling: validates, routes and authorizes a request, then replies locally or forwards it to a task.

pub mod auth;
mod body;
mod forward;
mod forward_auth;
pub mod framing;
pub mod header_case;
pub mod headers;
pub mod hook;
pub mod host;
pub mod path;

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};

use self::auth::AuthOutcome;
pub use self::body::RequestBody;
use self::forward_auth::{AuthGrant, AuthRequest};
use self::headers::ClientInfo;
use self::path::RequestPath;
use crate::client::ClientConnection;
use crate::limits::MAX_HEAD_FIELDS;
use crate::reply::{LocalReply, RequestRecord, ResponseBody};
use crate::table::{self, RouteEntry, RoutingTable};
use crate::task::ReplayableUpload;
use crate::{Route, TlsMode};

const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The URL that load balancers and DNS services check. Its status depends on no service and no manager. It is below
/// [`hook::PATH_PREFIX`], so that it takes no path from a service.
const HEALTH_PATH: &str = "/.well-known/cluster/health";

/// A request that has passed all checks and may be forwarded to a task.
struct AdmittedRequest {
    entry: Arc<RouteEntry>,
    client_info: ClientInfo,
    /// The host and port exactly as the client sent them.
    authority: HeaderValue,
    port: Option<u16>,
    auth_grant: AuthGrant,
}

/// Handles one request. The request counts as active on its connection from this call, not from the first poll.
pub fn handle(
    client: &Arc<ClientConnection>,
    request: Request<RequestBody>,
) -> impl Future<Output = Response<ResponseBody>> + Send + use<> {
    let (mut head, body) = request.into_parts();
    let mut record = RequestRecord::begin(client.clone(), &head);
    async move {
        let is_grpc = headers::is_grpc(&head.headers);
        let is_http1 = head.version < Version::HTTP_2;
        let has_body = !body.is_end_stream();
        let client = record.client.clone();
        let mut granted_cookies = Vec::new();
        let outcome = match admit(&client, &head, &body, &mut record).await {
            Ok(mut admitted) => {
                granted_cookies = std::mem::take(&mut admitted.auth_grant.cookies);
                forward::forward(&admitted, &mut head, body, &mut record).await
            }
            Err(reply) => {
                ReplayableUpload::discard(body, &client);
                Err(reply)
            }
        };
        // The rest of a rejected body is not read, so the connection cannot carry another request.
        let must_close = has_body && outcome.is_err();
        let mut response = match outcome {
            Ok(response) => response.into_response(record),
            Err(reply) => reply.into_response(record, is_grpc),
        };
        forward_auth::set_cookies(response.headers_mut(), &granted_cookies);
        if is_http1
            && (must_close || client.shared.is_shutting_down())
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Validates, routes and authorizes a request. `Err` is any reply from the proxy itself, which may be a success.
async fn admit(
    client: &ClientConnection,
    head: &Parts,
    body: &RequestBody,
    record: &mut RequestRecord,
) -> Result<AdmittedRequest, LocalReply> {
    let table = client.shared.table();
    let client_info = ClientInfo::from_request(client, &table, &head.headers);
    record.client_ip = client_info.address;
    validate_request(head, body)?;
    if head.uri.path() == HEALTH_PATH {
        record.is_health_check = true;
        return Err(health_reply(table.config.is_drained));
    }
    let authority = authority(head)?;
    record.authority = Some(authority.clone());
    let host = authority.to_str().ok().and_then(host::parse);
    let host =
        host.ok_or_else(|| LocalReply::bad_request("The host is not a valid name or address."))?;
    let routes = table.routes(&host.name, client.tls_identity.is_none());
    // Set this before routing, so that the host's access log includes rejected requests.
    record.any_host_route = routes.first().cloned();

    let acme_token = head.uri.path().strip_prefix(ACME_CHALLENGE_PATH);
    if let Some(key_authorization) = acme_token.and_then(|token| table.config.challenges.get(token))
    {
        return Err(LocalReply::with_body(StatusCode::OK, "text/plain", key_authorization.clone()));
    }
    if let Some(presented) = &client.tls_identity {
        // The same certificate may be configured under each of its names.
        let is_same_certificate = || {
            table
                .tls_identity(&host.name)
                .is_some_and(|other| other.certificate == presented.certificate)
        };
        if !presented.matches_host(&host.name) && !is_same_certificate() {
            return Err(LocalReply::misdirected(&host.name));
        }
    }
    if head.method == Method::OPTIONS && head.uri.path() == "*" {
        return Err(LocalReply::with_body(StatusCode::OK, "text/plain", String::new()));
    }
    let path = RequestPath::parse(head.uri.path()).map_err(LocalReply::bad_request)?;
    if let Some(key) = head.uri.path().strip_prefix(hook::PATH_PREFIX) {
        return Err(Box::pin(hook::handle(&table, routes, head, key, client_info, record)).await);
    }
    let entry = routes.iter().find(|entry| path.matches_prefix(&entry.prefix));
    let entry = entry.ok_or_else(|| LocalReply::no_route(&host.name))?;
    record.matched_route = Some(entry.clone());
    let route = &entry.route;

    let has_certificate = |host: &str| {
        table
            .tls_identity(host)
            .is_some_and(|identity| identity.server_config(&client.shared.tls).is_some())
    };
    if route.tls == TlsMode::Required && !client_info.is_secure {
        // An unknown ACME token may belong to the task's own ACME client. If the host has a certificate, the request is
        // redirected to HTTPS below, and the CA follows that redirect to the task. Without a certificate, the task is
        // unreachable, so respond with 404.
        if acme_token.is_some() && !has_certificate(&host.name) {
            return Err(LocalReply::unknown_acme_token());
        } else if route.redirect.is_none() {
            return Err(if has_certificate(&host.name) {
                LocalReply::redirect(true, &host.name, head.uri.path(), head.uri.query())
            } else {
                LocalReply::no_certificate(&host.name)
            });
        }
    }
    if let Some(message) = table.config.paused.get(&route.host) {
        record.is_paused = true;
        return Err(LocalReply::paused(message));
    }
    let mut auth_grant = AuthGrant::default();
    for guard in routes_with_access_rules(routes, &path) {
        authorize(client, &guard.route, head, client_info, &host.name).await?;
        if let Some(auth) = &guard.route.forward_auth {
            let request = AuthRequest { head, client_info, host: &host.name, port: host.port };
            let grant = Box::pin(forward_auth::check(&table, auth, request, record)).await?;
            // The route of another service may refuse the request, but must neither change it nor reveal its tokens.
            if Arc::ptr_eq(&guard.balancer, &entry.balancer) {
                auth_grant.headers.extend(grant.headers);
                auth_grant.cookies.extend(grant.cookies);
            }
        }
    }
    if let Some(target) = &route.redirect {
        let is_https = has_certificate(target)
            || client_info.is_secure && !is_plain_http_only(&table, target, client_info);
        let path =
            if route.strip { path.strip_route_prefix(&entry.prefix) } else { head.uri.path() };
        return Err(LocalReply::redirect(is_https, target, path, head.uri.query()));
    }
    if let Some(limit) = route.max_body_bytes.filter(|limit| body.content_length() > Some(*limit)) {
        return Err(LocalReply::too_large(limit));
    }
    let port = host.port;
    Ok(AdmittedRequest { entry: entry.clone(), client_info, authority, port, auth_grant })
}

fn health_reply(is_drained: bool) -> LocalReply {
    let (status, text) = if is_drained {
        (StatusCode::SERVICE_UNAVAILABLE, "drained\n")
    } else {
        (StatusCode::OK, "ok\n")
    };
    LocalReply::with_body(status, "text/plain", text.to_owned())
}

/// Rejects requests that hyper accepts but that the proxy and a task could interpret differently.
fn validate_request(head: &Parts, body: &RequestBody) -> Result<(), LocalReply> {
    if head.method == Method::CONNECT {
        let reply =
            LocalReply::bad_request("This is not a forward proxy: CONNECT is not supported.");
        return Err(reply.with_status(StatusCode::NOT_IMPLEMENTED));
    }
    if headers::list_items(&head.headers, &header::TRANSFER_ENCODING).nth(1).is_some() {
        let reply = LocalReply::bad_request("The only transfer encoding is `chunked`.");
        return Err(reply.with_status(StatusCode::NOT_IMPLEMENTED));
    }
    if !body.is_end_stream() && forward::offered_upgrade(head).is_some() {
        return Err(LocalReply::bad_request("A request with `Upgrade` cannot have a body."));
    }
    // HTTP/2 may send each cookie as a separate field, so all cookies count as one field.
    if head.headers.len() > MAX_HEAD_FIELDS
        && head.headers.len() - head.headers.get_all(header::COOKIE).iter().skip(1).count()
            > MAX_HEAD_FIELDS
    {
        let reply = LocalReply::bad_request("The request has more than 100 header fields.");
        return Err(reply.with_status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    Ok(())
}

/// Returns the requested host and port, as specified in RFC 9112, section 3.2, and RFC 9113, section 8.3.1.
fn authority(head: &Parts) -> Result<HeaderValue, LocalReply> {
    let mut host_headers = head.headers.get_all(header::HOST).iter();
    let host_header = host_headers.next();
    if host_headers.next().is_some() {
        return Err(LocalReply::bad_request("The request has more than one `Host`."));
    }
    match (head.uri.authority().map(|value| value.as_str()), host_header) {
        (Some(target), Some(host_header))
            if head.version == Version::HTTP_2
                && !host_header.as_bytes().eq_ignore_ascii_case(target.as_bytes()) =>
        {
            Err(LocalReply::bad_request("`Host` and `:authority` differ."))
        }
        (Some(target), _) => HeaderValue::from_str(target)
            .map_err(|_| LocalReply::bad_request("The host is not a valid name.")),
        (None, Some(host_header)) => Ok(host_header.clone()),
        // Load balancer health checks send HTTP/1.0 requests without `Host`.
        (None, None) if head.version == Version::HTTP_10 => {
            Ok(HeaderValue::from_static("unknown.invalid"))
        }
        (None, None) => Err(LocalReply::bad_request("The request has no `Host`.")),
    }
}

/// Returns the routes whose access rules apply: the route that the path matches literally, and each longer
/// route that an application could resolve the path to. For example, the rules of `/admin` also protect `//admin` and
/// `/Admin;x`, regardless of which route serves them.
fn routes_with_access_rules<'a>(
    routes: &'a [Arc<RouteEntry>],
    path: &RequestPath<'_>,
) -> Vec<&'a Arc<RouteEntry>> {
    let is_guarded = |route: &Route| {
        !route.auth.is_empty() || !route.allow.is_empty() || route.forward_auth.is_some()
    };
    if !routes.iter().any(|entry| is_guarded(&entry.route)) {
        return Vec::new();
    }
    let literal_match = routes.iter().find(|entry| path.matches_literally(&entry.prefix));
    let applies = |entry: &&Arc<RouteEntry>| match literal_match {
        Some(literal) if Arc::ptr_eq(entry, literal) => true,
        Some(literal) if entry.prefix.segment_count < literal.prefix.segment_count => false,
        _ => path.may_match(&entry.prefix),
    };
    let guarded = routes.iter().filter(|entry| is_guarded(&entry.route));
    guarded.filter(applies).collect()
}

async fn authorize(
    client: &ClientConnection,
    route: &Route,
    head: &Parts,
    client_info: ClientInfo,
    host: &str,
) -> Result<(), LocalReply> {
    if !is_allowed(route, client_info) {
        return Err(LocalReply::address_forbidden(client_info.address));
    }
    if route.auth.is_empty() && route.forward_auth.is_none() {
        return Ok(());
    }
    if route.tls == TlsMode::Required && !client_info.is_secure {
        // Never prompt for a password over plain HTTP.
        return Err(LocalReply::redirect(true, host, head.uri.path(), head.uri.query()));
    }
    if route.auth.is_empty() {
        return Ok(());
    }
    match Box::pin(client.shared.authenticator.check(&route.auth, &head.headers)).await {
        AuthOutcome::Accepted => Ok(()),
        AuthOutcome::Rejected => Err(LocalReply::login_required(host)),
        AuthOutcome::QueueFull => Err(LocalReply::too_many_logins()),
    }
}

fn is_allowed(route: &Route, client_info: ClientInfo) -> bool {
    let is_listed = |address| table::networks_contain(&route.allow, address);
    route.allow.is_empty()
        || is_listed(client_info.address)
        || client_info.original_source.is_some_and(is_listed)
}

/// Returns whether this proxy serves `host` over plain HTTP only. Returns false behind another proxy, which may
/// terminate TLS for the host.
fn is_plain_http_only(table: &RoutingTable, host: &str, client_info: ClientInfo) -> bool {
    let routes = table.routes(host, false);
    !client_info.is_behind_proxy
        && !routes.is_empty()
        && routes.iter().all(|entry| entry.route.tls == TlsMode::Off)
}
