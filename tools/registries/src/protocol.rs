//! Request handlers of the registry and its storage, driven by the registry's profile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::images::{ImageCatalog, digest};
use crate::profile::{ErrorFormat, RegistryProfile, RegistryQuirk};
use crate::request::{HostRole, HttpRequest, HttpResponse, StubResponse};
use crate::tokens::IssuedToken;

/// Default delay before a slow cache serves a large layer. Tests can shorten it.
const DEFAULT_LAYER_DELAY: Duration = Duration::from_secs(40);

/// The state of one registry, its storage and its token server.
pub(crate) struct RegistryState {
    pub(crate) profile: &'static RegistryProfile,
    /// `HOST:PORT` of the registry, the storage and the token server, in this order.
    pub(crate) hosts: [String; 3],
    images: Mutex<ImageCatalog>,
    stubs: Mutex<BTreeMap<String, StubResponse>>,
    pub(crate) tokens: Mutex<BTreeMap<String, IssuedToken>>,
    /// Event counters, for quirks that apply only to the first few requests.
    counts: Mutex<BTreeMap<&'static str, usize>>,
    requests: Mutex<Vec<HttpRequest>>,
    layer_delay: Mutex<Duration>,
    is_closed: AtomicBool,
}

pub(crate) fn lock<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RegistryState {
    pub(crate) fn new(
        profile: &'static RegistryProfile,
        images: ImageCatalog,
        hosts: [String; 3],
    ) -> Self {
        Self {
            profile,
            hosts,
            images: Mutex::new(images),
            stubs: Mutex::default(),
            tokens: Mutex::new(BTreeMap::from([(
                crate::STATIC_TOKEN.to_owned(),
                IssuedToken::unrestricted(),
            )])),
            counts: Mutex::default(),
            requests: Mutex::default(),
            layer_delay: Mutex::new(DEFAULT_LAYER_DELAY),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Stops responding to requests.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(crate) fn images(&self) -> MutexGuard<'_, ImageCatalog> {
        lock(&self.images)
    }

    pub(crate) fn stubs(&self) -> MutexGuard<'_, BTreeMap<String, StubResponse>> {
        lock(&self.stubs)
    }

    pub(crate) fn requests(&self) -> MutexGuard<'_, Vec<HttpRequest>> {
        lock(&self.requests)
    }

    pub(crate) fn layer_delay(&self) -> MutexGuard<'_, Duration> {
        lock(&self.layer_delay)
    }

    pub(crate) fn has_quirk(&self, quirk: RegistryQuirk) -> bool {
        self.profile.quirk == quirk
    }

    /// Counts an event and returns the number of its earlier occurrences.
    pub(crate) fn count_event(&self, event: &'static str) -> usize {
        let mut counts = lock(&self.counts);
        let count = counts.entry(event).or_default();
        *count += 1;
        *count - 1
    }

    pub(crate) fn handle(&self, request: &HttpRequest) -> HttpResponse {
        self.requests().push(request.clone());
        let stub = self.stubs().get(&request.target).cloned();
        if let Some(stub) = stub.filter(|_| request.role == HostRole::Registry) {
            return match stub {
                StubResponse::Body(body) => {
                    HttpResponse::new(200, "application/octet-stream", body)
                }
                StubResponse::Status(status, text) => {
                    HttpResponse::new(status, "text/plain", text.as_bytes())
                }
                StubResponse::Hang => HttpResponse { hang: true, ..HttpResponse::json(200, "") },
            };
        }
        let mut response = self.dispatch(request);
        response.chunked = self.has_quirk(RegistryQuirk::Chunked);
        if self.has_quirk(RegistryQuirk::LowercaseHeaders) {
            response.headers.iter_mut().for_each(|(name, _)| name.make_ascii_lowercase());
        }
        response
    }

    fn dispatch(&self, request: &HttpRequest) -> HttpResponse {
        let path = request.path();
        let is_token_path = self.profile.serves_tokens && path == self.profile.token_path;
        match (self.profile.quirk, request.role) {
            (RegistryQuirk::Gateway, HostRole::Registry) => {
                return HttpResponse::redirect(307, self.storage_url(path));
            }
            (RegistryQuirk::Gateway, HostRole::Storage) if path == self.profile.token_path => {
                return self.handle_token(request);
            }
            (RegistryQuirk::Gateway, HostRole::Storage) => {}
            (_, HostRole::Storage) => return self.handle_storage(request),
            _ if request.role == HostRole::TokenServer || is_token_path => {
                return self.handle_token(request);
            }
            (RegistryQuirk::BadGateway, _) => return HttpResponse::html(502, "502 Bad Gateway"),
            _ => {}
        }
        if !matches!(request.method.as_str(), "GET" | "HEAD") {
            return self.error(405, "UNSUPPORTED", "The operation is unsupported.");
        }
        let Some(path) = path.strip_prefix(self.profile.mirror.unwrap_or_default()) else {
            return HttpResponse::html(404, "404 Not Found");
        };
        if matches!(path, "/v2" | "/v2/") {
            return self.handle_root(request);
        }
        let parts = path.strip_prefix("/v2/").and_then(|path| {
            let (rest, name) = path.rsplit_once('/')?;
            let (repository, resource) = rest.rsplit_once('/')?;
            Some((repository, resource, name))
        });
        let Some((repository, resource, name)) = parts else {
            return HttpResponse::html(404, "404 Not Found");
        };
        if let Some(rejection) = self.check_access(request, repository) {
            return rejection;
        }
        match resource {
            _ if repository.starts_with("missing/") => {
                self.error(404, "NAME_UNKNOWN", "repository name not known to registry")
            }
            "manifests" => self.handle_manifest(request, repository, name),
            "blobs" => self.handle_blob(request, repository, name),
            _ => HttpResponse::html(404, "404 Not Found"),
        }
    }

    fn handle_root(&self, request: &HttpRequest) -> HttpResponse {
        let ok = HttpResponse::json(200, "{}");
        if self.has_quirk(RegistryQuirk::OpenRoot) {
            return ok.with_header("WWW-Authenticate", "basic realm=Authorization Required");
        }
        self.check_access(request, "").unwrap_or(ok)
    }

    pub(crate) fn error(&self, status: u16, code: &str, message: &str) -> HttpResponse {
        match self.profile.error_format {
            ErrorFormat::Html => HttpResponse::html(status, &format!("{status} Error")),
            ErrorFormat::Json | ErrorFormat::Text => HttpResponse::error(status, code, message),
        }
    }

    // Manifest and blob handlers.

    fn handle_manifest(&self, request: &HttpRequest, repository: &str, name: &str) -> HttpResponse {
        match self.profile.quirk {
            RegistryQuirk::ManifestRateLimit if request.method == "GET" => {
                let message = "You have reached your pull rate limit. You may increase the limit by \
                             authenticating and upgrading";
                return self.error(429, "TOOMANYREQUESTS", message);
            }
            RegistryQuirk::RedirectsManifests if request.role == HostRole::Registry => {
                let path = format!("/v2/k8s-artifacts-prod/images/{repository}/manifests/{name}");
                return HttpResponse::redirect(307, self.storage_url(&path));
            }
            _ => {}
        }
        let unknown = || self.error(404, "MANIFEST_UNKNOWN", "manifest unknown");
        let is_cached = !self.has_quirk(RegistryQuirk::Cache) || repository.starts_with("library/");
        let found = self.images().manifest(repository, name).filter(|_| is_cached);
        let Some((media_type, manifest)) = found else { return unknown() };
        let accepts = |(name, value): &(String, String)| {
            name == "accept" && (value.contains(&media_type) || value.contains("*/*"))
        };
        if !request.headers.iter().any(accepts) {
            return unknown();
        }
        let content_type = if self.has_quirk(RegistryQuirk::Charset) {
            format!("{media_type}; charset=utf-8")
        } else {
            media_type
        };
        let digest = digest(&manifest);
        let response = HttpResponse::new(200, &content_type, manifest);
        if self.has_quirk(RegistryQuirk::NoDigest) {
            response
        } else {
            response.with_header("Docker-Content-Digest", digest)
        }
    }

    fn handle_blob(&self, request: &HttpRequest, repository: &str, name: &str) -> HttpResponse {
        let unknown = || self.error(404, "BLOB_UNKNOWN", "blob unknown to registry");
        let (is_layer, is_large) = {
            let images = self.images();
            (images.is_layer(name), images.is_large(name))
        };
        match self.profile.quirk {
            RegistryQuirk::LayerMissing if is_layer => return unknown(),
            RegistryQuirk::Slow if is_large => {
                let layer_delay = *self.layer_delay();
                std::thread::sleep(layer_delay);
            }
            RegistryQuirk::RelativeRedirect if !repository.starts_with("cache/") => {
                return HttpResponse::redirect(307, format!("/v2/cache/{repository}/blobs/{name}"));
            }
            RegistryQuirk::StorageUnreachable => {
                let unreachable = self.hosts[0].replacen("127.0.0.1", "127.0.0.4", 1);
                return HttpResponse::redirect(307, format!("http://{unreachable}/bucket/{name}"));
            }
            _ => {}
        }
        let Some(blob) = self.images().blob(name) else { return unknown() };
        match self.profile.redirect {
            0 => self.serve_blob(request, name, &blob),
            status => {
                let path = format!("/bucket/{name}?X-Amz-Signature={}", signature(name));
                HttpResponse::redirect(status, self.storage_url(&path))
            }
        }
    }

    fn serve_blob(&self, request: &HttpRequest, name: &str, blob: &[u8]) -> HttpResponse {
        let media_type = "application/octet-stream";
        let offset = request.header("range").and_then(|range| range.strip_prefix("bytes="));
        let offset = offset.and_then(|range| range.split('-').next()?.parse::<usize>().ok());
        let offset = match self.profile.quirk {
            RegistryQuirk::DisconnectIgnoresRange => None,
            RegistryQuirk::DisconnectEarlierRange => offset.map(|offset| offset / 2),
            _ => offset,
        };
        let mut response = match offset {
            Some(_) if self.has_quirk(RegistryQuirk::DisconnectNoContentRange) => {
                HttpResponse::new(206, media_type, blob)
            }
            Some(offset)
                if offset >= blob.len()
                    || self.has_quirk(RegistryQuirk::DisconnectRejectsRange) =>
            {
                return HttpResponse::new(416, media_type, &b""[..])
                    .with_header("Content-Range", format!("bytes */{}", blob.len()));
            }
            Some(offset) => {
                let range = format!("bytes {offset}-{}/{}", blob.len() - 1, blob.len());
                HttpResponse::new(206, media_type, &blob[offset..])
                    .with_header("Content-Range", range)
            }
            None => HttpResponse::new(200, media_type, blob),
        };
        let disconnects = matches!(
            self.profile.quirk,
            RegistryQuirk::Disconnect
                | RegistryQuirk::DisconnectIgnoresRange
                | RegistryQuirk::DisconnectRejectsRange
                | RegistryQuirk::DisconnectEarlierRange
                | RegistryQuirk::DisconnectNoContentRange
        );
        if disconnects && self.images().is_large(name) && self.count_event("large") == 0 {
            response.truncate_at = Some(blob.len() / 2);
        }
        if self.has_quirk(RegistryQuirk::DisconnectRepeatedly) && self.images().is_large(name) {
            response.truncate_at = Some(response.body.len().min(blob.len() / 5));
        }
        response
    }

    /// Serves a signed URL, and rejects requests that also have an `Authorization` header.
    fn handle_storage(&self, request: &HttpRequest) -> HttpResponse {
        let path = request.path();
        if self.has_quirk(RegistryQuirk::RedirectsManifests)
            && let Some((_, name)) = path.split_once("/manifests/")
        {
            return self.handle_manifest(request, "", name);
        }
        if self.has_quirk(RegistryQuirk::StorageForbidden) {
            return HttpResponse::html(403, "This address is blocked by your administrator");
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        if request.header("authorization").is_some() {
            return HttpResponse::xml(400, "InvalidArgument", "Only one auth mechanism allowed");
        }
        let blob = self.images().blob(name);
        match blob.filter(|_| request.query("X-Amz-Signature") == [signature(name)]) {
            Some(blob) => self.serve_blob(request, name, &blob),
            None => {
                HttpResponse::xml(403, "SignatureDoesNotMatch", "The signature does not match.")
            }
        }
    }

    fn storage_url(&self, path: &str) -> String {
        format!("http://{}{path}", self.hosts[1])
    }
}

fn signature(name: &str) -> String {
    digest(format!("signed {name}").as_bytes())[7..39].to_owned()
}
