//! Authorization checks and the token server.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::profile::{AuthScheme, ErrorFormat, RegistryQuirk};
use crate::protocol::{RegistryState, lock};
use crate::request::{HttpRequest, HttpResponse};

pub(crate) struct IssuedToken {
    is_user: bool,
    /// Repository names, or the wildcards that some registries use for all repositories.
    scopes: BTreeSet<String>,
    is_expired: bool,
}

impl IssuedToken {
    /// Returns a user token that is valid for all repositories.
    pub(crate) fn unrestricted() -> Self {
        Self { is_user: true, scopes: BTreeSet::from(["*".to_owned()]), is_expired: false }
    }
}

/// The result of checking a request's Basic credentials.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallerIdentity {
    Anonymous,
    User,
    WrongLogin,
}

impl RegistryState {
    fn caller(&self, request: &HttpRequest) -> CallerIdentity {
        let (user, password) = self.profile.user;
        match request.authorization() {
            (scheme, _) if scheme != "basic" => CallerIdentity::Anonymous,
            (_, value) if value == STANDARD.encode(format!("{user}:{password}")) => {
                CallerIdentity::User
            }
            _ => CallerIdentity::WrongLogin,
        }
    }

    fn can_pull(&self, is_user: bool, repository: &str) -> bool {
        let is_visible = !(self.profile.hides_missing && repository.starts_with("missing/"));
        is_visible && (is_user || (self.profile.is_public && !repository.starts_with("private/")))
    }

    /// Returns an error response if the request is unauthorized or hits a simulated failure such as a rate limit.
    pub(crate) fn check_access(
        &self,
        request: &HttpRequest,
        repository: &str,
    ) -> Option<HttpResponse> {
        let throttled = || self.error(429, "TOOMANYREQUESTS", "too many requests");
        match self.profile.quirk {
            RegistryQuirk::NoHead if request.method == "HEAD" => {
                return Some(self.error(405, "UNSUPPORTED", "no HEAD").with_header("Allow", "GET"));
            }
            RegistryQuirk::RateLimited(after, times)
                if !repository.is_empty() && self.count_event("all") < times =>
            {
                return Some(throttled().with_header("Retry-After", after));
            }
            RegistryQuirk::RetryAfterDate
                if !repository.is_empty() && self.count_event("all") < 2 =>
            {
                let server_now = SystemTime::now() + Duration::from_secs(3600);
                let until = httpdate::fmt_http_date(server_now + Duration::from_secs(2));
                let throttled =
                    throttled().with_header("Date", httpdate::fmt_http_date(server_now));
                return Some(throttled.with_header("Retry-After", until));
            }
            RegistryQuirk::Flaky if !repository.is_empty() && self.count_event("all") < 2 => {
                return Some(HttpResponse::html(503, "503 Service Temporarily Unavailable"));
            }
            RegistryQuirk::PasswordExpires
                if request.authorization().1 == STANDARD.encode("AWS:expired") =>
            {
                let message = "Your authorization token has expired. Reauthenticate and try again.";
                return Some(HttpResponse::error(403, "DENIED", message));
            }
            _ => {}
        }
        let is_missing = repository.starts_with("missing/");
        let caller = self.caller(request);
        let is_authorized = match self.profile.auth {
            AuthScheme::Open => true,
            AuthScheme::Basic => match caller {
                CallerIdentity::Anonymous => {
                    !repository.is_empty() && self.can_pull(false, repository)
                }
                caller => caller == CallerIdentity::User,
            },
            AuthScheme::Bearer if self.has_quirk(RegistryQuirk::Harbor) && is_missing => false,
            AuthScheme::Bearer
                if self.has_quirk(RegistryQuirk::Harbor) && caller == CallerIdentity::User =>
            {
                true
            }
            AuthScheme::Bearer => self.has_valid_token(request, repository),
        };
        (!is_authorized).then(|| self.unauthorized(request, repository))
    }

    fn has_valid_token(&self, request: &HttpRequest, repository: &str) -> bool {
        let (scheme, value) = request.authorization();
        let digest = request.path().rsplit('/').next().unwrap_or_default();
        let expires = self.profile.token_expires && self.images().is_layer(digest);
        let mut tokens = lock(&self.tokens);
        let Some(token) = tokens.get_mut(value).filter(|_| scheme == "bearer") else {
            return false;
        };
        token.is_expired |= expires && self.count_event("layers") == 0;
        let has_scope = |scope: &str| token.scopes.contains(scope);
        let covers =
            repository.is_empty() || has_scope(repository) || has_scope("*") || has_scope("aws");
        !token.is_expired
            && covers
            && (repository.is_empty() || self.can_pull(token.is_user, repository))
    }

    fn unauthorized(&self, request: &HttpRequest, repository: &str) -> HttpResponse {
        let has_credentials = request.header("authorization").is_some();
        match self.profile.quirk {
            RegistryQuirk::HidesPrivate if repository.starts_with("private/") => {
                let message = "repository name not known to registry";
                return self.error(404, "NAME_UNKNOWN", message);
            }
            RegistryQuirk::BadRequestOnExpiredToken if has_credentials => {
                let message = "Your authorization token has expired. Reauthenticate and try again.";
                return self.error(400, "DENIED", message);
            }
            RegistryQuirk::Harbor if has_credentials && repository.starts_with("missing/") => {
                let response = self.error(401, "UNAUTHORIZED", "project missing not found");
                return response.with_header("WWW-Authenticate", "");
            }
            _ => {}
        }
        let challenges = match self.profile.retry_challenges {
            retry if has_credentials && !retry.is_empty() => retry,
            _ => self.profile.challenges,
        };
        let scope = match repository {
            "" => self.profile.root_scope.map(str::to_owned),
            name => self.profile.scope.map(|scope| scope.replace("NAME", name)),
        };
        let scope = scope.map_or_else(String::new, |scope| format!(r#",scope="{scope}""#));
        let response = match self.profile.error_format {
            ErrorFormat::Text => {
                HttpResponse::new(401, "text/plain; charset=utf-8", &b"Not Authorized\n"[..])
            }
            ErrorFormat::Html => HttpResponse::html(401, "401 Authorization Required"),
            ErrorFormat::Json => {
                HttpResponse::error(401, "UNAUTHORIZED", "authentication required")
            }
        };
        challenges.iter().fold(response, |response, text| {
            let text = text.replace("REALM", &self.realm()).replace("SCOPE", &scope);
            response.with_header("WWW-Authenticate", text)
        })
    }

    /// Handles a request to the token server.
    pub(crate) fn handle_token(&self, request: &HttpRequest) -> HttpResponse {
        let fixed = |(status, body)| HttpResponse::json(status, body);
        if request.method == "POST" {
            // Not all registries support the OAuth2 refresh token flow.
            let Some(identity) = self.profile.identity_token else {
                return HttpResponse::new(404, "text/plain", &b"404 page not found"[..]);
            };
            let is_valid = request.form("grant_type") == ["refresh_token"]
                && request.form("refresh_token") == [identity]
                && !request.form("service").is_empty();
            return if is_valid {
                self.issue_token(true, &request.form("scope"))
            } else {
                fixed(self.profile.wrong_login)
            };
        }
        let (caller, scopes) = (self.caller(request), request.query("scope"));
        let is_anonymous = caller == CallerIdentity::Anonymous;
        match self.profile.quirk {
            _ if caller == CallerIdentity::WrongLogin => fixed(self.profile.wrong_login),
            RegistryQuirk::NoAnonymousTokens if is_anonymous => fixed(self.profile.wrong_login),
            RegistryQuirk::TokenNeedsUserOrScope if is_anonymous && scopes.is_empty() => {
                fixed(self.profile.wrong_login)
            }
            RegistryQuirk::NoService if !request.query("service").is_empty() => {
                HttpResponse::new(400, "text/plain", &b"Unable to handle service"[..])
            }
            RegistryQuirk::TokenRateLimit if self.count_event("tokens") == 0 => {
                let throttled = HttpResponse::error(429, "TOOMANYREQUESTS", "too many requests");
                throttled.with_header("Retry-After", "1")
            }
            _ => self.issue_token(!is_anonymous, &scopes),
        }
    }

    fn issue_token(&self, is_user: bool, scopes: &[String]) -> HttpResponse {
        let scopes = scopes.iter().flat_map(|scope| scope.split(' '));
        let repository = |scope: &str| {
            let name =
                scope.strip_prefix("repository:").and_then(|rest| rest.strip_suffix(":pull"));
            name.unwrap_or(scope).to_owned()
        };
        let scopes: BTreeSet<String> = scopes.map(repository).collect();
        let is_allowed = |name: &String| name == "*" || self.can_pull(is_user, name);
        if let Some((status, body)) = self.profile.denied.filter(|_| !scopes.iter().any(is_allowed))
        {
            return HttpResponse::json(status, body);
        }
        let mut tokens = lock(&self.tokens);
        let token = format!("token-{}", tokens.len());
        tokens.insert(token.clone(), IssuedToken { is_user, scopes, is_expired: false });
        HttpResponse::json(200, &self.profile.token_body.replace("TOKEN", &token))
    }

    fn realm(&self) -> String {
        let host = match self.profile.quirk {
            RegistryQuirk::Gateway => &self.hosts[1],
            _ if self.profile.serves_tokens => &self.hosts[0],
            _ => &self.hosts[2],
        };
        format!("http://{host}{}", self.profile.token_path)
    }
}
