//! The registry client for a single pull or digest lookup.
//!
//! For Docker Hub images, mirrors are tried first. An insecure registry is tried with TLS and then, if it does not
//! support TLS, with plain HTTP. The endpoint that served the first request also receives the later ones; when it
//! fails, the client fails over to the next endpoint.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
use reqwest::Method;

use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::manifest::Descriptor;
use crate::reference::ImageReference;

mod auth;
pub(crate) mod challenge;
pub mod credential_helper;
mod endpoint;
mod failure;
pub mod options;
pub(crate) mod rate_limit;
pub mod repository;
mod resolver;
mod response;
pub(crate) mod tls;

use endpoint::{EndpointAddress, RegistryEndpoint, RegistryRequest};
use failure::RequestFailure;
use options::{RegistryCredentials, RegistryOptions, is_loopback, split_host};
use rate_limit::RateLimits;
use repository::ResolvedDigest;
use response::RegistryResponse;

const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_URL: &str = "https://registry-1.docker.io";
/// Delay before plain HTTP is probed in parallel with TLS. An HTTP server may never reject a TLS handshake, because it
/// treats the handshake as an incomplete request.
const TLS_HEAD_START: Duration = Duration::from_secs(1);

pub(crate) struct RegistryClient {
    reference: ImageReference,
    /// The mirrors, followed by the upstream registry.
    endpoints: Vec<RegistryEndpoint>,
    /// Index of the first endpoint that has not failed.
    current_endpoint: AtomicUsize,
    /// Name of the credential helper, if it was queried and returned no credentials.
    helper_without_login: Option<String>,
}

/// A blob download in progress.
pub(crate) struct BlobStream {
    response: RegistryResponse,
    /// Offset in the blob at which the response body starts.
    pub(crate) offset: u64,
}

impl RegistryClient {
    pub(crate) async fn connect(
        reference: &ImageReference,
        options: &RegistryOptions,
        auth: Option<RegistryCredentials>,
        rate_limits: &Arc<RateLimits>,
    ) -> Result<Self> {
        if reference.is_built() {
            return Err(ImageError::BuiltImageUnavailable { reference: reference.to_string() });
        }
        let mut client = Self {
            reference: reference.clone(),
            endpoints: Vec::new(),
            current_endpoint: AtomicUsize::new(0),
            helper_without_login: None,
        };
        let mirrors =
            if reference.registry() == DOCKER_HUB { options.mirrors.as_slice() } else { &[] };
        for mirror in mirrors {
            let host_port = mirror.host();
            let skip_verify = is_insecure(host_port, options).await;
            let address = EndpointAddress { url: mirror.url.clone(), host_port, skip_verify };
            // The credentials are for the upstream registry and are never sent to mirrors.
            match RegistryEndpoint::new(address, reference.repository(), None, options, rate_limits)
                .await
            {
                Ok(endpoint) => client.endpoints.push(endpoint),
                Err(failure) => {
                    tracing::warn!(mirror = mirror.url, error = ?failure, "skipping unusable mirror");
                }
            }
        }
        let registry_host = reference.registry();
        let auth = match options
            .credential_helpers
            .iter()
            .find(|helper| helper.serves_registry(registry_host))
        {
            Some(helper) => {
                let reference = reference.to_string();
                let credentials = helper.credentials().await;
                let auth = credentials
                    .map_err(|reason| ImageError::CredentialHelperFailed { reference, reason })?
                    .or(auth);
                client.helper_without_login = auth.is_none().then(|| helper.program().to_owned());
                auth
            }
            None => auth,
        };
        let upstream = connect_upstream(reference, options, auth, rate_limits).await;
        let upstream = upstream.map_err(|failure| client.to_error("connecting", failure))?;
        client.endpoints.push(upstream);
        Ok(client)
    }

    /// Fetches the manifest or index with this digest from the repository, or by default the one that the reference
    /// names.
    pub(crate) async fn fetch_manifest(
        &self,
        digest: Option<&Digest>,
        max_bytes: u64,
    ) -> Result<Vec<u8>> {
        let action = "fetching the manifest";
        let mut response =
            self.send_with_failover(action, &self.manifest_request(Method::GET, digest)).await?;
        self.read_document(action, "the manifest", &mut response, max_bytes).await
    }

    async fn read_document(
        &self,
        action: &'static str,
        subject: &str,
        response: &mut RegistryResponse,
        max_bytes: u64,
    ) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        loop {
            let chunk =
                response.next_chunk().await.map_err(|failure| self.to_error(action, failure));
            let Some(chunk) = chunk? else { return Ok(bytes) };
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > max_bytes {
                return Err(ImageError::TooLarge {
                    subject: format!("{subject} of `{}`", self.reference),
                    limit: max_bytes,
                    unit: "bytes",
                });
            }
        }
    }

    /// Returns the digest that the reference currently resolves to.
    pub(crate) async fn resolve_digest(&self, max_bytes: u64) -> Result<ResolvedDigest> {
        let head = self
            .send_with_failover("resolving the name", &self.manifest_request(Method::HEAD, None))
            .await;
        // Try HEAD first, because Docker Hub does not count it against its rate limit. Fall back to GET if the response
        // has no digest header, or is an error: only a GET response has a body with the error's details.
        let header = match &head {
            Ok(response) => response.headers().get("docker-content-digest"),
            Err(
                ImageError::NotInRegistry { .. }
                | ImageError::Unauthorized { .. }
                | ImageError::CredentialHelperFailed { .. }
                | ImageError::Registry { .. },
            ) => None,
            Err(error) => return Err(error.clone()),
        };
        match header.and_then(|digest| digest.to_str().ok()?.parse().ok()) {
            Some(digest) => Ok(ResolvedDigest { digest, used_get: false }),
            None => {
                let digest = Digest::sha256(&self.fetch_manifest(None, max_bytes).await?);
                Ok(ResolvedDigest { digest, used_get: true })
            }
        }
    }

    pub(crate) async fn open_blob(
        &self,
        descriptor: &Descriptor,
        offset: u64,
    ) -> Result<BlobStream> {
        let path = format!("{}/blobs/{}", self.reference.repository(), descriptor.digest);
        let request = RegistryRequest { method: Method::GET, path, is_manifest: false, offset };
        let response = self.send_with_failover("downloading a blob", &request).await;
        let response = response.map_err(|error| match error {
            // The manifest exists, so only this blob is missing.
            ImageError::NotInRegistry { reference, registry } => {
                let digest = descriptor.digest.to_string();
                ImageError::BlobNotInRegistry { reference, registry, digest }
            }
            error => error,
        })?;
        let offset = response.body_offset().unwrap_or_default();
        Ok(BlobStream { response, offset })
    }

    /// Returns the next chunk of a blob, or `None` at its end.
    pub(crate) async fn next_chunk(&self, blob: &mut BlobStream) -> Result<Option<bytes::Bytes>> {
        let chunk = blob.response.next_chunk().await;
        chunk.map_err(|failure| self.to_error("downloading a blob", failure))
    }

    pub(crate) fn describe_blob(&self, descriptor: &Descriptor) -> String {
        format!("blob {} of `{}`", descriptor.digest, self.reference)
    }

    fn manifest_request(&self, method: Method, digest: Option<&Digest>) -> RegistryRequest {
        let digest = digest.or(self.reference.digest()).map(Digest::as_str);
        let tag_or_digest = digest.or(self.reference.tag()).unwrap_or("latest");
        let path = format!("{}/manifests/{tag_or_digest}", self.reference.repository());
        RegistryRequest { method, path, is_manifest: true, offset: 0 }
    }

    async fn send_with_failover(
        &self,
        action: &'static str,
        request: &RegistryRequest,
    ) -> Result<RegistryResponse> {
        let mut index = self.current_endpoint.load(Ordering::Relaxed);
        loop {
            let failure = match self.endpoints[index].send_with_retries(request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            if index + 1 == self.endpoints.len() {
                return Err(self.to_error(action, failure));
            }
            tracing::info!(mirror = %self.endpoints[index].url, error = ?failure, "mirror failed; trying the next endpoint");
            index += 1;
            self.current_endpoint.fetch_max(index, Ordering::Relaxed);
        }
    }

    fn to_error(&self, action: &'static str, failure: RequestFailure) -> ImageError {
        let mut reference = self.reference.to_string();
        // Users know the image by its tag, so omit the digest. Keep the digest if the image was not found, because the
        // tag may still exist and point to other content.
        if self.reference.tag().is_some() && !matches!(failure, RequestFailure::NotFound(_)) {
            reference.truncate(reference.find('@').unwrap_or(reference.len()));
        }
        let registry = self.reference.registry().to_owned();
        match failure {
            RequestFailure::Unreachable { reason } => {
                ImageError::RegistryUnreachable { reference, registry, reason }
            }
            RequestFailure::ExternalHostFailed { reason } => {
                ImageError::ExternalHostFailed { reference, registry, reason }
            }
            RequestFailure::NotFound(_) => ImageError::NotInRegistry { reference, registry },
            RequestFailure::Unauthorized(response) => match &self.helper_without_login {
                // Report a retryable helper failure instead of `Unauthorized`: Amazon's helper returns no credentials
                // after any error, even when its service is only busy.
                Some(helper) => {
                    let reason = format!("`{registry}` wants a login, and `{helper}` gives none");
                    ImageError::CredentialHelperFailed { reference, reason }
                }
                None => ImageError::Unauthorized {
                    reference,
                    registry,
                    source: Some(Arc::new(response)),
                },
            },
            RequestFailure::Transient { response: error_response, retry_after }
                if retry_after.is_some() || error_response.is_rate_limit() =>
            {
                let when = retry_after.map_or_else(|| "later".to_owned(), format_delay);
                ImageError::RegistryThrottled {
                    reference,
                    registry,
                    when,
                    source: Arc::new(error_response),
                }
            }
            RequestFailure::Transient { response: error_response, .. }
            | RequestFailure::Other { response: error_response, .. }
                if error_response.external_host.is_some() =>
            {
                ImageError::ExternalHostFailed {
                    reference,
                    registry,
                    reason: error_response.to_string(),
                }
            }
            RequestFailure::Transient { response: error_response, .. } => {
                let source = Arc::new(error_response);
                ImageError::Registry { reference, registry, action, permanent: false, source }
            }
            RequestFailure::Other { response: error_response, permanent } => {
                let source = Arc::new(error_response);
                ImageError::Registry { reference, registry, action, permanent, source }
            }
        }
    }
}

/// Formats a retry delay for an error message.
fn format_delay(delay: Duration) -> String {
    match delay.as_secs() {
        seconds @ 0..=90 => format!("in {} s", seconds.max(1)),
        seconds => format!("in {} minutes", seconds.div_ceil(60)),
    }
}

async fn connect_upstream(
    reference: &ImageReference,
    options: &RegistryOptions,
    auth: Option<RegistryCredentials>,
    rate_limits: &Arc<RateLimits>,
) -> Result<RegistryEndpoint, RequestFailure> {
    let name = reference.registry();
    let repository = reference.repository();
    let url =
        if name == DOCKER_HUB { DOCKER_HUB_URL.to_owned() } else { format!("https://{name}") };
    if !is_insecure(name, options).await {
        let address = EndpointAddress { url, host_port: name, skip_verify: false };
        return RegistryEndpoint::new(address, repository, auth, options, rate_limits).await;
    }
    let tls_address = EndpointAddress { url, host_port: name, skip_verify: true };
    let secure =
        RegistryEndpoint::new(tls_address, repository, auth.clone(), options, rate_limits).await?;
    let plain_address =
        EndpointAddress { url: format!("http://{name}"), host_port: name, skip_verify: true };
    let plain =
        RegistryEndpoint::new(plain_address, repository, auth, options, rate_limits).await?;
    Ok(if detect_tls(&secure, &plain).await? { secure } else { plain })
}

/// Returns whether the registry serves TLS rather than plain HTTP, or an error if it serves neither.
async fn detect_tls(
    secure: &RegistryEndpoint,
    plain: &RegistryEndpoint,
) -> Result<bool, RequestFailure> {
    let with_tls = pin!(secure.probe());
    // Probe TLS and plain HTTP concurrently, so that a slow TLS registry is not delayed by an unresponsive plain HTTP
    // port.
    let without_tls = pin!(async {
        tokio::time::sleep(TLS_HEAD_START).await;
        plain.probe().await
    });
    match select(with_tls, without_tls).await {
        Either::Left((Ok(()), _)) => Ok(true),
        Either::Left((Err(failure), _)) => match plain.probe().await {
            Ok(()) => Ok(false),
            Err(_) => Err(failure),
        },
        Either::Right((Ok(()), _)) => Ok(false),
        Either::Right((Err(_), with_tls)) => with_tls.await.map(|()| true),
    }
}

async fn is_insecure(registry: &str, options: &RegistryOptions) -> bool {
    if is_loopback(registry) || options.insecure_registries.iter().any(|i| i.matches_host(registry))
    {
        return true;
    }
    let in_insecure_cidr =
        |ip: IpAddr| options.insecure_registries.iter().any(|insecure| insecure.contains_ip(ip));
    let (host, port) = split_host(registry);
    if let Ok(ip) = host.parse() {
        return in_insecure_cidr(ip);
    }
    // Only CIDR entries require a DNS lookup.
    if options
        .insecure_registries
        .iter()
        .all(|insecure| matches!(insecure, options::InsecureRegistry::Host(_)))
    {
        return false;
    }
    let addresses = tokio::net::lookup_host((host, port.unwrap_or(443))).await;
    addresses.is_ok_and(|mut addresses| addresses.any(|address| in_insecure_cidr(address.ip())))
}
