//! The client of Cloudflare's API for DNS records, version 4.

use std::collections::VecDeque;
use std::time::Duration;

use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_model::State;
use cluster_model::ingress::dns::RECORD_TTL_S;
use cluster_planner::dns::records::{
    DnsRecord, RecordChange, RecordOptions, RecordTarget, owner_comment,
};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::leader::https;

const API_URL: &str = "https://api.cloudflare.com/client/v4";
const TIMEOUT: Duration = Duration::from_secs(20);
/// The limit of the free plan.
const MAX_BATCH_CHANGES: usize = 200;
/// Enough to find one bad host in a full batch.
const MAX_SPLITS: usize = 8;
const RECORDS_PER_PAGE: usize = 5000;
const MAX_PAGES: u32 = 100;
const MAX_RESPONSE_BYTES: usize = 32 << 20;
const MAX_ERROR_CHARS: usize = 300;

/// No error contains the token.
#[derive(Debug, thiserror::Error)]
pub enum CloudflareError {
    #[error("the secret `{0}` must hold only an API token of Cloudflare")]
    InvalidToken(String),
    #[error("the managers cannot reach Cloudflare: {0}")]
    Unreachable(String),
    #[error(
        "Cloudflare refuses the token ({0}); it needs the permission Zone, DNS, Edit for each zone"
    )]
    Forbidden(String),
    #[error("Cloudflare's rate limit is exceeded, which lasts for five minutes")]
    RateLimited,
    #[error("Cloudflare answers {0}")]
    Refused(String),
    #[error("Cloudflare rejects the request: {0}")]
    Invalid(String),
    #[error(
        "the token gives no access to an active zone {0} at Cloudflare; check its name, its name servers and the zones of the token"
    )]
    UnknownZone(String),
    #[error("the records change again after each update; stop any other program that writes them")]
    KeepsChanging,
}

#[derive(Deserialize)]
struct Envelope<T> {
    success: bool,
    #[serde(default)]
    errors: Vec<ErrorEntry>,
    result: Option<T>,
    result_info: Option<PageInfo>,
}

#[derive(Deserialize)]
struct ErrorEntry {
    code: u64,
    message: String,
    #[serde(default)]
    error_chain: Vec<ErrorEntry>,
}

#[derive(Deserialize)]
struct PageInfo {
    total_pages: Option<u32>,
}

#[derive(Deserialize)]
struct Zone {
    id: String,
    name: String,
}

#[derive(Deserialize)]
struct ListedRecord {
    id: String,
    name: String,
    #[serde(rename = "type")]
    kind: String,
    content: Option<String>,
    ttl: u32,
    proxied: Option<bool>,
    comment: Option<String>,
}

pub struct Cloudflare {
    client: reqwest::Client,
    url: String,
    token: String,
    comment: String,
}

impl Cloudflare {
    pub async fn new(state: &State) -> Result<Self, CloudflareError> {
        let settings = &state.ingress_settings().dns;
        let token = super::secret(state, &settings.secret)
            .and_then(|content| str::from_utf8(content.expose()).ok());
        let token = token
            .map(str::trim)
            .filter(|token| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()));
        let token =
            token.ok_or_else(|| CloudflareError::InvalidToken(settings.secret.clone()))?.to_owned();
        let url = if settings.api_url.is_empty() {
            API_URL
        } else {
            settings.api_url.trim_end_matches('/')
        };
        let client = https::client("", TIMEOUT).await.map_err(CloudflareError::Unreachable)?;
        Ok(Self { client, url: url.to_owned(), token, comment: owner_comment(state) })
    }

    /// Only an active zone counts, because resolvers see the records of no other.
    pub async fn zone_id(&self, name: &str) -> Result<String, CloudflareError> {
        let (zones, _): (Vec<Zone>, _) =
            self.call(&format!("zones?name={name}&status=active"), None).await?;
        let zone = zones.into_iter().find(|zone| zone.name == name);
        zone.map(|zone| zone.id).ok_or_else(|| CloudflareError::UnknownZone(name.to_owned()))
    }

    /// Lists the records of a zone that decide where a name leads.
    pub async fn records(
        &self,
        zone_id: &str,
        zone: &str,
    ) -> Result<Vec<DnsRecord>, CloudflareError> {
        let convert = |record: ListedRecord| {
            let (host, content) = (
                record.name.to_ascii_lowercase(),
                one_line(&record.content?.to_ascii_lowercase()).to_string(),
            );
            let target = match record.kind.as_str() {
                "A" | "AAAA" => RecordTarget::Address(content.parse().ok()?),
                "CNAME" => RecordTarget::Alias(content),
                "NS" if host != zone => RecordTarget::Delegation(content),
                _ => return None,
            };
            let options = RecordOptions {
                ttl: record.ttl,
                is_proxied: record.proxied == Some(true),
                comment: record.comment.unwrap_or_default(),
            };
            Some(DnsRecord { id: record.id, host, target, options })
        };
        Ok(self.list(zone_id, "").await?.into_iter().filter_map(convert).collect())
    }

    async fn list(
        &self,
        zone_id: &str,
        filter: &str,
    ) -> Result<Vec<ListedRecord>, CloudflareError> {
        let mut all = Vec::new();
        for page in 1..=MAX_PAGES {
            let path = format!(
                "zones/{zone_id}/dns_records?page={page}&per_page={RECORDS_PER_PAGE}{filter}"
            );
            let (records, pages): (Vec<ListedRecord>, _) = self.call(&path, None).await?;
            let is_last = records.is_empty() || pages.is_some_and(|pages| page >= pages);
            all.extend(records);
            if is_last {
                return Ok(all);
            }
        }
        Err(CloudflareError::Refused(format!("with more than {MAX_PAGES} pages of records")))
    }

    /// Applies the changes in as few batches as possible. A group is never split, and a batch is one transaction. A
    /// refused batch is halved, so that one bad record does not block the other hosts. The first refusal is returned at the end.
    pub async fn apply<'a>(
        &self,
        zone_id: &str,
        groups: impl Iterator<Item = &'a [RecordChange]>,
    ) -> Result<(), CloudflareError> {
        let (mut pending, mut first_refusal, mut splits) =
            (VecDeque::from(batches(groups)), None, 0);
        while let Some(mut batch) = pending.pop_front() {
            match self.send_batch(zone_id, encode_batch(&batch)).await {
                Err(CloudflareError::Invalid(_)) if batch.len() > 1 && splits < MAX_SPLITS => {
                    splits += 1;
                    let second_half = batch.split_off(batch.len() / 2);
                    pending.extend([batch, second_half]);
                }
                Err(CloudflareError::Invalid(reason)) => {
                    let hosts = batch
                        .concat()
                        .first()
                        .map(|change| change.record().host.clone())
                        .unwrap_or_default();
                    first_refusal.get_or_insert(format!(
                        "{reason}, for {hosts}{}",
                        if batch.len() > 1 { " or a later host" } else { "" }
                    ));
                }
                result => result?,
            }
        }
        first_refusal.map_or(Ok(()), |reason| Err(CloudflareError::Invalid(reason)))
    }

    /// Creates the TXT record of an ACME challenge unless it exists, or deletes it.
    pub async fn set_txt_record(
        &self,
        zone: &str,
        name: &str,
        value: &str,
        is_wanted: bool,
    ) -> Result<(), CloudflareError> {
        let (zone_id, name) = (self.zone_id(zone).await?, name.trim_end_matches('.'));
        let records = self.list(&zone_id, &format!("&type=TXT&name.exact={name}")).await?;
        let existing = records.iter().find(|record| {
            record.comment.as_ref() == Some(&self.comment)
                && record.content.as_deref().map(|text| text.trim_matches('"')) == Some(value)
        });
        let batch = match existing {
            None if is_wanted => {
                let content = format!("\"{value}\"");
                json!({"posts": [{"type": "TXT", "name": name, "content": content, "ttl": RECORD_TTL_S, "comment": self.comment}]})
            }
            Some(record) if !is_wanted => json!({"deletes": [{"id": record.id}]}),
            _ => return Ok(()),
        };
        self.send_batch(&zone_id, batch).await
    }

    async fn send_batch(&self, zone_id: &str, batch: Value) -> Result<(), CloudflareError> {
        self.call::<IgnoredAny>(&format!("zones/{zone_id}/dns_records/batch"), Some(batch))
            .await
            .map(drop)
    }

    /// Posts `body`, or else gets `path`. Returns the result and the number of its pages.
    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<Value>,
    ) -> Result<(T, Option<u32>), CloudflareError> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let mut request =
            self.client.request(method, format!("{}/{path}", self.url)).bearer_auth(&self.token);
        if let Some(body) = body {
            request = request.header(CONTENT_TYPE, "application/json").body(body.to_string());
        }
        let unreachable = |error: reqwest::Error| {
            CloudflareError::Unreachable(https::root_cause(&error.without_url()))
        };
        let response = request.send().await.map_err(unreachable)?;
        let status = response.status();
        let body = https::read_body(response, MAX_RESPONSE_BYTES).await.map_err(unreachable)?;
        parse_response(status, &body.unwrap_or_default())
    }
}

fn batches<'a>(groups: impl Iterator<Item = &'a [RecordChange]>) -> Vec<Vec<&'a [RecordChange]>> {
    let (mut batches, mut room) = (Vec::<Vec<_>>::new(), 0);
    for group in groups {
        match batches.last_mut().filter(|_| group.len() <= room) {
            Some(batch) => batch.push(group),
            None => {
                batches.push(vec![group]);
                room = MAX_BATCH_CHANGES;
            }
        }
        room = room.saturating_sub(group.len());
    }
    batches
}

fn encode_batch(groups: &[&[RecordChange]]) -> Value {
    let (mut posts, mut patches, mut deletes) = (Vec::new(), Vec::new(), Vec::new());
    for change in groups.iter().copied().flatten() {
        let DnsRecord { id, host, target, options } = change.record();
        let (kind, content) = target.parts();
        let mut record = json!({
            "type": kind, "name": host, "content": content,
            "ttl": options.ttl, "proxied": options.is_proxied, "comment": options.comment,
        });
        match change {
            RecordChange::Create(_) => posts.push(record),
            RecordChange::Update(_) => {
                record["id"] = json!(id);
                patches.push(record);
            }
            RecordChange::Delete(_) => deletes.push(json!({"id": id})),
        }
    }
    let lists = [("deletes", deletes), ("patches", patches), ("posts", posts)];
    lists.into_iter().filter(|(_, list)| !list.is_empty()).collect()
}

/// A response that cannot be parsed completely is an error, because a partial listing would look like missing records.
fn parse_response<T: DeserializeOwned>(
    status: StatusCode,
    body: &[u8],
) -> Result<(T, Option<u32>), CloudflareError> {
    if status.is_success()
        && let Ok(Envelope { success: true, result: Some(result), result_info, .. }) =
            serde_json::from_slice(body)
    {
        return Ok((result, result_info.and_then(|info| info.total_pages)));
    }
    let errors = serde_json::from_slice::<Envelope<IgnoredAny>>(body)
        .map(|envelope| envelope.errors)
        .unwrap_or_default();
    let text = errors.first().map(|error| error.error_chain.first().unwrap_or(error)).map_or_else(
        || format!("{status}, without a valid result"),
        |error| {
            truncate_with_ellipsis(
                &one_line(&format!("{}, error {}", error.message, error.code)),
                MAX_ERROR_CHARS,
            )
        },
    );
    Err(match status {
        StatusCode::TOO_MANY_REQUESTS => CloudflareError::RateLimited,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => CloudflareError::Forbidden(text),
        StatusCode::BAD_REQUEST => CloudflareError::Invalid(text),
        _ => CloudflareError::Refused(text),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_success_is_a_result() {
        let parse = |status, body: &str| {
            let result =
                parse_response::<Vec<Zone>>(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            result.map(|(zones, _)| zones.len()).map_err(|error| error.to_string())
        };
        assert_eq!(parse(200, r#"{"success": true, "result": []}"#), Ok(0));
        let refusal = r#"{"success": false, "result": null, "errors": [{"code": 9109, "message": "No\naccess"}]}"#;
        for (status, body, expected) in [
            (200, r#"{"success": true, "result": [{"id": 1}]}"#, "without a valid result"),
            (200, refusal, "error 9109"),
            (403, refusal, "refuses the token"),
            (429, "", "five minutes"),
            (502, "<html>", "502 Bad Gateway"),
        ] {
            let error = parse(status, body).unwrap_err();
            assert!(error.contains(expected) && !error.contains('\n'), "{error}");
        }
    }
}
