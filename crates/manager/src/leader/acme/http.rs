//! The HTTPS client for the ACME server. It limits time and response size, and honours `HTTPS_PROXY` and `NO_PROXY`.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use cluster_daemon::lock;
use http::header::{RETRY_AFTER, USER_AGENT};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};

use super::dns_challenge::PersistentOffer;
use super::error::problem_detail;
use crate::leader::https::{client_builder, load_roots, parse_retry_after, read_body, root_cause};

const USER_AGENT_VALUE: &str =
    concat!("cluster-manager/", env!("CARGO_PKG_VERSION"), " instant-acme");
/// This is long because some CAs sign the certificate before they respond to the finalize request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const MAX_RESPONSE_BYTES: usize = 256 * 1024;
/// The value that is assumed for a response without `Retry-After`.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(12 * 3600);

/// The server sent no usable response, or reported that it is unavailable.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnreachableError(pub String);

/// The parts of a response that the ACME library does not expose.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseInfo {
    pub status: StatusCode,
    pub retry_after: Option<Duration>,
}

/// The HTTP client of one job. Clones share the record of the last response.
#[derive(Clone)]
pub struct AcmeHttpClient {
    client: reqwest::Client,
    last_response: Arc<Mutex<ResponseInfo>>,
    persistent_offer: Arc<Mutex<PersistentOffer>>,
}

/// Builds a client that trusts the system's CAs and the CAs in `ca_pem`. This function blocks.
pub fn build_client(ca_pem: &str) -> anyhow::Result<reqwest::Client> {
    Ok(client_builder(load_roots(ca_pem)?)?
        .user_agent(USER_AGENT_VALUE)
        .https_only(true)
        .timeout(REQUEST_TIMEOUT)
        .build()?)
}

impl AcmeHttpClient {
    pub fn new(client: reqwest::Client) -> Self {
        Self { client, last_response: Arc::default(), persistent_offer: Arc::default() }
    }

    pub fn persistent_offer(&self) -> PersistentOffer {
        lock(&self.persistent_offer).clone()
    }

    pub fn last_response(&self) -> ResponseInfo {
        *lock(&self.last_response)
    }

    async fn exchange(
        self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, UnreachableError> {
        let to_unreachable = |error: reqwest::Error| UnreachableError(root_cause(&error));
        *lock(&self.last_response) = ResponseInfo::default();
        let (mut head, request_body) = request.into_parts();
        let Ok(request_body) = request_body.collect().await;
        head.headers.remove(USER_AGENT);
        let is_post = head.method == Method::POST;
        let request = self.client.request(head.method, head.uri.to_string()).headers(head.headers);
        let response =
            request.body(request_body.to_bytes()).send().await.map_err(to_unreachable)?;
        let (status, mut headers) = (response.status(), response.headers().clone());
        let retry_after =
            headers.get(RETRY_AFTER).and_then(|value| parse_retry_after(value, SystemTime::now()));
        *lock(&self.last_response) = ResponseInfo { status, retry_after };
        // `instant_acme` requires `Retry-After` on renewal information, and adds its value to the current time
        // unchecked.
        headers.insert(RETRY_AFTER, retry_after.unwrap_or(RETRY_AFTER_DEFAULT).as_secs().into());
        let mut body = read_body(response, MAX_RESPONSE_BYTES).await.map_err(to_unreachable)?;
        if status.is_redirection() {
            return Err(UnreachableError(format!("it redirects ({status}); give the final URL")));
        }
        let problem = body.as_ref().and_then(|bytes| serde_json::from_slice::<Problem>(bytes).ok());
        // `instant_acme` parses no problem document for directory and nonce requests, so a CA that is down for
        // maintenance would look like a wrong URL.
        if !is_post && (status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS) {
            let reason = problem
                .map(|document| format!(": {}", problem_detail(&document)))
                .unwrap_or_default();
            return Err(UnreachableError(format!("HTTP {status}{reason}")));
        }
        // Proxies and load balancers send their errors as HTML.
        if !status.is_success() && problem.is_none() {
            body =
                Some(serde_json::json!({ "detail": format!("HTTP {status}") }).to_string().into());
        }
        let body =
            body.ok_or_else(|| UnreachableError("its answer is larger than 256 KiB".into()))?;
        lock(&self.persistent_offer).read_response(&body);
        let (mut parts, ()) = Response::new(()).into_parts();
        (parts.status, parts.headers) = (status, headers);
        Ok(BytesResponse { parts, body: Box::new(Bytes::from(body)) })
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let exchange = self.clone().exchange(request);
        Box::pin(async move { exchange.await.map_err(|error| Error::Other(Box::new(error))) })
    }
}
