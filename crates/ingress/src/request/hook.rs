//! The deploy hook, a webhook that redeploys a service: `POST /.well-known/cluster/KEY?tag=TAG&wait=SECONDS`.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use ring::digest;
use subtle::ConstantTimeEq;

use super::headers::ClientInfo;
use crate::reply::{LocalReply, RequestRecord};
use crate::table::{RouteEntry, RoutingTable};
use crate::{DeployHookRequest, TlsMode};

pub const PATH_PREFIX: &str = "/.well-known/cluster/";
const MAX_WAIT_SECONDS: u64 = 3600;

/// Handles a deploy hook request. Such requests are never forwarded: an application that returns 200 for every path
/// would make a removed hook look like a successful deployment.
pub async fn handle(
    table: &RoutingTable,
    routes: &[Arc<RouteEntry>],
    head: &Parts,
    key: &str,
    client_info: ClientInfo,
    record: &mut RequestRecord,
) -> LocalReply {
    let hook_digest = |entry: &RouteEntry| {
        table.config.services.get(&entry.balancer.service_id)?.hook_digest.as_deref()
    };
    let key_digest = hex::encode(digest::digest(&digest::SHA256, key.as_bytes()));
    let key_matches = |entry: &&Arc<RouteEntry>| {
        hook_digest(entry)
            .is_some_and(|digest| digest.as_bytes().ct_eq(key_digest.as_bytes()).into())
    };
    let matching_routes: Vec<_> = routes.iter().filter(key_matches).collect();
    let Some(&entry) = matching_routes.first() else { return LocalReply::unknown_hook_key() };
    record.matched_route = Some(entry.clone());
    if !client_info.is_secure
        && matching_routes.iter().all(|entry| entry.route.tls == TlsMode::Required)
    {
        return LocalReply::hook_without_tls(&entry.service_name);
    }
    if !matching_routes.iter().any(|entry| super::is_allowed(&entry.route, client_info)) {
        return LocalReply::address_forbidden(client_info.address);
    }
    if head.method != Method::POST {
        let reply = LocalReply::bad_request("A deploy hook takes only POST: curl -X POST ADDRESS");
        let reply = reply.with_status(StatusCode::METHOD_NOT_ALLOWED);
        return reply.with_header(header::ALLOW, HeaderValue::from_static("POST"));
    }
    let (tag, wait) = match parse_query(head.uri.query().unwrap_or_default()) {
        Ok(parameters) => parameters,
        Err(problem) => return LocalReply::bad_request(problem),
    };
    let client = &record.client;
    client
        .activity
        .raise_idle_timeout(client.shared.limits.request_idle_timeout + wait.unwrap_or_default());
    let service_id = entry.balancer.service_id.clone();
    let request = DeployHookRequest { service_id, key: key.to_owned(), tag, wait };
    let response = client.shared.backends.deploy(request).await;
    let status = StatusCode::from_u16(response.status).ok().filter(|code| !code.is_informational());
    LocalReply::with_body(
        status.unwrap_or(StatusCode::BAD_GATEWAY),
        "application/json",
        response.json,
    )
}

/// Parses `tag` and `wait` from the query. A mistyped or empty parameter is rejected, because ignoring it would deploy
/// something that the caller did not intend.
pub fn parse_query(query: &str) -> Result<(Option<String>, Option<Duration>), &'static str> {
    let (mut tag, mut wait) = (None, None);
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=').unwrap_or((parameter, "")) {
            ("tag", value) if tag.is_none() => {
                let is_tag_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
                if !(1..=128).contains(&value.len())
                    || value.starts_with(['.', '-'])
                    || !value.bytes().all(is_tag_byte)
                {
                    return Err(
                        "`tag` must be an image's tag, such as 1.4.2: up to 128 letters, digits and _ . -",
                    );
                }
                tag = Some(value.to_owned());
            }
            ("wait", value) if wait.is_none() => {
                let seconds = value.parse().ok().filter(|secs| *secs <= MAX_WAIT_SECONDS);
                wait = Some(seconds.ok_or("`wait` must be a number of seconds, at most 3600.")?);
            }
            _ => {
                return Err(
                    "A deploy hook takes the parameters `tag` and `wait`, each at most once.",
                );
            }
        }
    }
    Ok((tag, wait.filter(|seconds| *seconds > 0).map(Duration::from_secs)))
}
