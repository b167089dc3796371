//! One registry or mirror endpoint. Sends requests with authentication, timeouts and retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderValue, RANGE, WWW_AUTHENTICATE};
use reqwest::redirect::Policy;
use reqwest::{Client, Method, StatusCode, Url};
use rustls::pki_types::ServerName;

use super::auth::{AuthenticatorMap, HostAuthenticator, is_bearer};
use super::challenge::AuthChallenge;
use super::failure::RequestFailure;
use super::options::{RegistryCredentials, RegistryOptions, is_loopback, split_host};
use super::rate_limit::RateLimits;
use super::resolver::HappyEyeballsResolver;
use super::response::{RegistryResponse, RequestTimeouts};
use super::tls;
use crate::manifest::{
    DOCKER_MANIFEST_LIST_TYPE, DOCKER_MANIFEST_TYPE, OCI_INDEX_TYPE, OCI_MANIFEST_TYPE,
};

/// Maximum number of attempts after transient failures.
const MAX_ATTEMPTS: u32 = 3;
/// Maximum number of attempts when the registry sends `Retry-After`.
const MAX_RETRY_AFTER_ATTEMPTS: u32 = 6;
const BASE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Longest `Retry-After` that a request waits for. With a longer one, the request fails and the caller decides when to
/// retry.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of re-authentications for one request: one to drop an expired token and one to fetch a new token.
const MAX_AUTH_RENEWALS: u32 = 2;
const MAX_REDIRECTS: u32 = 10;

pub(super) struct RegistryEndpoint {
    client: Client,
    /// Base URL of the API: `https://HOST[:PORT][/PATH]/v2/`.
    pub(super) url: Url,
    authenticators: AuthenticatorMap,
    /// The URL and credentials under which this endpoint's rate limit is recorded.
    rate_limit_key: (String, Option<RegistryCredentials>),
    rate_limits: Arc<RateLimits>,
    manifest_timeouts: RequestTimeouts,
    blob_timeouts: RequestTimeouts,
}

/// A registry API request that can be sent to any endpoint.
pub(super) struct RegistryRequest {
    pub(super) method: Method,
    /// Path relative to `/v2/`, optionally with a query.
    pub(super) path: String,
    /// Whether the request is for a manifest or a list of tags, rather than a blob.
    pub(super) is_manifest: bool,
    /// Offset of the first requested byte of a blob. The response may start at offset 0 instead.
    pub(super) offset: u64,
}

/// The URL and TLS settings of an endpoint.
pub(super) struct EndpointAddress<'a> {
    /// URL in the form `https://HOST[:PORT][/PATH]`.
    pub(super) url: String,
    /// `HOST[:PORT]`, which names the endpoint's directory in `certs.d`.
    pub(super) host_port: &'a str,
    pub(super) skip_verify: bool,
}

impl RegistryEndpoint {
    pub(super) async fn new(
        target: EndpointAddress<'_>,
        repository: &str,
        auth: Option<RegistryCredentials>,
        options: &RegistryOptions,
        rate_limits: &Arc<RateLimits>,
    ) -> Result<Self, RequestFailure> {
        let (host_port, cert_dirs) = (target.host_port.to_owned(), options.cert_dirs.clone());
        let is_plain_http = target.url.starts_with("http:");
        let skip_verify = target.skip_verify || is_plain_http;
        // Loading the system's certificates blocks.
        let tls = tokio::task::spawn_blocking(move || {
            tls::client_config(&host_port, &cert_dirs, skip_verify)
        })
        .await;
        let unreachable_error = |reason: String| RequestFailure::Unreachable { reason };
        let tls = tls
            .map_err(|e| unreachable_error(e.to_string()))?
            .map_err(|e| unreachable_error(e.to_string()))?;
        let authority = target.url.split_once("://").map_or(target.url.as_str(), |(_, rest)| rest);
        let authority = authority.split('/').next().unwrap_or_default();
        let (host, port) = split_host(authority);
        let port = port.unwrap_or(if is_plain_http { 80 } else { 443 });
        let unresolvable_error = |reason: &str| {
            unreachable_error(format!("the name `{host}` cannot be resolved: {reason}"))
        };
        if ServerName::try_from(host).is_err() {
            return Err(unresolvable_error("it is no name that a host can have"));
        }
        let url = Url::parse(&format!("{}/v2/", target.url))
            .map_err(|e| unresolvable_error(&e.to_string()))?;
        let mut client = Client::builder()
            .tls_backend_preconfigured(tls)
            .dns_resolver(HappyEyeballsResolver { host: host.to_owned(), port })
            .connect_timeout(options.connect_timeout)
            // Redirects are followed manually, so that each host gets only its own credentials and errors name the host
            // that failed.
            .redirect(Policy::none())
            .user_agent(concat!("cluster-image/", env!("CARGO_PKG_VERSION")));
        if is_loopback(authority) {
            // A proxy cannot reach a loopback address.
            client = client.no_proxy();
        }
        let client = client.build().map_err(|e| unreachable_error(e.to_string()))?;
        let idle = options.read_timeout;
        Ok(Self {
            client,
            rate_limit_key: (target.url, auth.clone()),
            authenticators: AuthenticatorMap::new(&url, auth, repository, skip_verify),
            url,
            rate_limits: Arc::clone(rate_limits),
            manifest_timeouts: RequestTimeouts { headers: options.connect_timeout + idle, idle },
            blob_timeouts: RequestTimeouts { headers: options.blob_timeout, idle },
        })
    }

    /// Checks that the server speaks the protocol (HTTP or HTTPS) that this endpoint's URL names.
    pub(super) async fn probe(&self) -> Result<(), RequestFailure> {
        let response = self.get_api_root().await?;
        // A redirect to HTTPS rules out plain HTTP, because the credentials would not follow the redirect.
        let redirects_to_tls = response.redirect_url().is_some_and(|to| to.scheme() == "https");
        // Many servers that expect TLS respond to plain HTTP with 400.
        match response.status() {
            StatusCode::BAD_REQUEST => Err(RequestFailure::from_response(response).await),
            _ if redirects_to_tls && self.url.scheme() == "http" => {
                Err(RequestFailure::from_response(response).await)
            }
            _ => Ok(()),
        }
    }

    async fn get_api_root(&self) -> Result<RegistryResponse, RequestFailure> {
        let request = self.client.get(self.url.clone());
        RegistryResponse::send(
            request,
            self.authenticators.remote_host(&self.url),
            self.manifest_timeouts,
        )
        .await
    }

    pub(super) async fn send_with_retries(
        &self,
        request: &RegistryRequest,
    ) -> Result<RegistryResponse, RequestFailure> {
        if let Some((response, remaining)) =
            self.rate_limits.active_limit(&self.rate_limit_key, Instant::now())
        {
            return Err(RequestFailure::Transient { response, retry_after: Some(remaining) });
        }
        let mut attempts = 0;
        loop {
            let failure = match self.attempt(request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            let RequestFailure::Transient { response, retry_after } = &failure else {
                return Err(failure);
            };
            attempts += 1;
            let delay = match retry_after {
                Some(requested) if *requested > MAX_RETRY_DELAY => {
                    self.rate_limits.record(
                        &self.rate_limit_key,
                        response,
                        *requested,
                        Instant::now(),
                    );
                    return Err(failure);
                }
                Some(requested) if attempts < MAX_RETRY_AFTER_ATTEMPTS => *requested,
                None if attempts < MAX_ATTEMPTS => BASE_RETRY_DELAY * 2u32.pow(attempts),
                _ => return Err(failure),
            };
            tracing::debug!(registry = %self.url, %response, ?delay, "retrying the request");
            tokio::time::sleep(delay).await;
        }
    }

    /// Makes one attempt at a request, following redirects and authenticating as needed.
    async fn attempt(&self, request: &RegistryRequest) -> Result<RegistryResponse, RequestFailure> {
        let mut url = self.url.clone();
        let (path, query) = request
            .path
            .split_once('?')
            .map_or((request.path.as_str(), None), |(path, query)| (path, Some(query)));
        url.set_path(&format!("{}{path}", self.url.path()));
        url.set_query(query);
        let (mut redirects, mut renewals, mut tried_root_login) = (0, 0, false);
        let mut offset = request.offset;
        loop {
            let authenticator = self.authenticators.for_url(&url);
            let sent_header = authenticator.auth_header().await;
            let response = self.send(request, offset, &url, sent_header.as_ref()).await?;
            // After a wrong or unsatisfiable range, request the whole blob instead (RFC 9110, 15.5.17).
            let is_wrong_range = match response.status() {
                StatusCode::PARTIAL_CONTENT => response.body_offset() != Some(offset),
                status => status == StatusCode::RANGE_NOT_SATISFIABLE,
            };
            if offset > 0 && is_wrong_range {
                offset = 0;
                continue;
            }
            if response.status().is_success() {
                return Ok(response);
            }
            if let Some(redirect_url) = response.redirect_url() {
                redirects += 1;
                if redirects > MAX_REDIRECTS {
                    let remote = self.authenticators.remote_host(&url);
                    return Err(remote.failure("sends from one address to the next without end"));
                }
                if redirect_url.origin() != url.origin() {
                    renewals = 0;
                }
                url = redirect_url;
                continue;
            }
            // A token that was just fetched for this request cannot have expired.
            let may_be_expired = renewals == 0 || sent_header.is_none();
            let should_retry = match response.status().as_u16() {
                401 if may_be_expired && renewals < MAX_AUTH_RENEWALS => {
                    renewals += 1;
                    self.renew_auth(
                        &authenticator,
                        &AuthChallenge::from_headers(response.headers()),
                        sent_header.as_ref(),
                    )
                    .await?
                }
                // Amazon ECR Public reports an expired token with 400.
                400 if may_be_expired && sent_header.as_ref().is_some_and(is_bearer) => {
                    renewals += 1;
                    self.renew_auth(&authenticator, &[], sent_header.as_ref()).await?
                }
                // Some registries answer anonymous requests for a private repository with 403 or 404 and no challenge.
                // Log in with the challenge from `/v2/`, and retry.
                403 | 404 if !tried_root_login && authenticator.has_unsent_credentials().await => {
                    tried_root_login = true;
                    self.authenticate_via_root(&authenticator).await?
                }
                _ => false,
            };
            if !should_retry {
                return Err(classify_failure(request, response).await);
            }
        }
    }

    async fn renew_auth(
        &self,
        authenticator: &HostAuthenticator,
        challenges: &[AuthChallenge],
        sent_header: Option<&HeaderValue>,
    ) -> Result<bool, RequestFailure> {
        authenticator.renew(&self.client, self.manifest_timeouts, challenges, sent_header).await
    }

    /// Authenticates with the challenge from `/v2/`, but ignores the challenge's scope, which is not specific to the
    /// repository. Returns `false` if `/v2/` sends no challenge.
    async fn authenticate_via_root(
        &self,
        authenticator: &HostAuthenticator,
    ) -> Result<bool, RequestFailure> {
        let root = self.get_api_root().await?;
        if !root.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(false);
        }
        let mut challenges = AuthChallenge::from_headers(root.headers());
        challenges.iter_mut().for_each(|challenge| challenge.remove_param("scope"));
        self.renew_auth(authenticator, &challenges, None).await
    }

    async fn send(
        &self,
        request: &RegistryRequest,
        offset: u64,
        url: &Url,
        authorization: Option<&HeaderValue>,
    ) -> Result<RegistryResponse, RequestFailure> {
        let mut builder = self.client.request(request.method.clone(), url.clone());
        if request.is_manifest {
            for media_type in
                [OCI_MANIFEST_TYPE, OCI_INDEX_TYPE, DOCKER_MANIFEST_TYPE, DOCKER_MANIFEST_LIST_TYPE]
            {
                builder = builder.header(ACCEPT, media_type);
            }
        }
        if offset > 0 {
            builder = builder.header(RANGE, format!("bytes={offset}-"));
        }
        if let Some(authorization) = authorization {
            builder = builder.header(AUTHORIZATION, authorization);
        }
        let timeouts =
            if request.is_manifest { self.manifest_timeouts } else { self.blob_timeouts };
        RegistryResponse::send(builder, self.authenticators.remote_host(url), timeouts).await
    }
}

/// Classifies an error response. An error from external blob storage does not mean that the image is missing or the
/// credentials are wrong, because the registry itself redirected the request there.
async fn classify_failure(request: &RegistryRequest, response: RegistryResponse) -> RequestFailure {
    let is_external_storage = !request.is_manifest && response.external_host().is_some();
    match RequestFailure::from_response(response).await {
        RequestFailure::Unauthorized(detail)
        | RequestFailure::NotFound(detail)
        | RequestFailure::Other { response: detail, .. }
            if is_external_storage =>
        {
            RequestFailure::ExternalHostFailed { reason: detail.to_string() }
        }
        failure => failure,
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Reverse proxies commonly send this redirect on port 80.
    #[tokio::test]
    async fn redirect_to_https_fails_the_plain_http_probe() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name = listener.local_addr().unwrap().to_string();
        let proxy = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _request = stream.read(&mut [0; 1024]).unwrap();
            let response = "HTTP/1.1 301 Moved Permanently\r\nLocation: https://r.example/v2/\r\n\
                          Content-Length: 0\r\n\r\n";
            stream.write_all(response.as_bytes()).unwrap();
        });
        let target =
            EndpointAddress { url: format!("http://{name}"), host_port: &name, skip_verify: true };
        let options = RegistryOptions::default();
        let plain = RegistryEndpoint::new(target, "web", None, &options, &Arc::default()).await;
        assert!(plain.unwrap().probe().await.is_err());
        proxy.join().unwrap();
    }
}
