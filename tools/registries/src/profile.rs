//! Types that describe the behaviour of a registry and the expected results of pulling from it.

/// The expected result of a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullOutcome {
    /// The client has the image.
    Pulled,
    /// The client reports that the login is missing or wrong, or that the repository does not exist.
    Unauthorized,
    /// The client reports that the image does not exist.
    NotFound,
    /// The client reports a rate limit and does not keep retrying.
    RateLimited,
    /// The client reports another error and names the host that failed.
    Failed,
}

/// The credentials with which a test case pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginKind {
    Anonymous,
    User,
    IdentityToken,
    /// The valid user name with a wrong password.
    WrongPassword,
    /// A password that expired some hours ago.
    ExpiredPassword,
}

pub(crate) type CaseSpec = (&'static str, LoginKind, PullOutcome);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthScheme {
    Open,
    /// Every request carries the user name and password.
    Basic,
    /// Requests carry a bearer token for their repository.
    Bearer,
}

/// The format of error response bodies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorFormat {
    Json,
    Text,
    Html,
}

/// A constant response: status and body.
pub(crate) type FixedResponse = (u16, &'static str);

/// A behaviour that is specific to one registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegistryQuirk {
    None,
    /// Returns 429 for a GET of a manifest. HEAD is not rate-limited.
    ManifestRateLimit,
    /// Returns 403 for an expired password.
    PasswordExpires,
    /// Returns 400 without a challenge for an expired token.
    BadRequestOnExpiredToken,
    /// Accepts passwords as well as tokens, and returns an empty challenge for an unknown project.
    Harbor,
    /// `/v2/` allows anonymous access but still returns a challenge.
    OpenRoot,
    /// Rejects a token request that has neither a user nor a scope.
    TokenNeedsUserOrScope,
    /// Rejects anonymous token requests.
    NoAnonymousTokens,
    /// Redirects manifest requests to another registry, with a different path.
    RedirectsManifests,
    /// Redirects all requests to another registry, which requires its own token.
    Gateway,
    /// A pull-through cache, which returns 404 for repositories that it may not fetch.
    Cache,
    /// Returns 502 for all requests.
    BadGateway,
    /// Returns 429 with the given `Retry-After` value, for the given number of requests.
    RateLimited(&'static str, usize),
    /// Returns 429 with a date in `Retry-After`, from a clock that is one hour ahead.
    RetryAfterDate,
    /// The token server returns 429 once.
    TokenRateLimit,
    /// Returns 503 for the first two requests.
    Flaky,
    StorageUnreachable,
    /// A firewall returns 403 in place of the storage.
    StorageForbidden,
    NoDigest,
    NoHead,
    Charset,
    Chunked,
    /// The connection breaks once, in the middle of a layer.
    Disconnect,
    /// Like `Disconnect`, and `Range` is ignored.
    DisconnectIgnoresRange,
    /// Like `Disconnect`, and a `Range` request gets status 416.
    DisconnectRejectsRange,
    /// Like `Disconnect`, and the returned range starts earlier than requested.
    DisconnectEarlierRange,
    /// Like `Disconnect`, and a `Range` request gets status 206 with the whole blob and no `Content-Range`.
    DisconnectNoContentRange,
    /// Every connection breaks after at most a fifth of a large layer.
    DisconnectRepeatedly,
    /// Delays the response for a large layer.
    Slow,
    LayerMissing,
    LowercaseHeaders,
    /// Rejects a token request with a `service` parameter, even an empty one.
    NoService,
    /// Redirects with a `Location` that has no host.
    RelativeRedirect,
    /// Returns 404 for private images if the request has no login.
    HidesPrivate,
    Ipv6,
}

/// The behaviour of a real registry, or of a generic registry with a single quirk.
pub struct RegistryProfile {
    pub name: &'static str,
    pub(crate) auth: AuthScheme,
    pub(crate) user: (&'static str, &'static str),
    pub(crate) identity_token: Option<&'static str>,
    /// Whether anonymous clients may pull repositories outside `private/`.
    pub(crate) is_public: bool,
    /// Whether missing repositories get the same response as forbidden ones.
    pub(crate) hides_missing: bool,
    /// `WWW-Authenticate` headers.
    pub(crate) challenges: &'static [&'static str],
    /// Challenges for requests whose credentials were rejected. If empty, `challenges` is used.
    pub(crate) retry_challenges: &'static [&'static str],
    /// The scope in challenges, or `None` to omit it.
    pub(crate) scope: Option<&'static str>,
    /// The scope in challenges for `/v2/`, where no repository is known.
    pub(crate) root_scope: Option<&'static str>,
    /// Path of the token endpoint. It is on the registry's own host if `serves_tokens` is set.
    pub(crate) token_path: &'static str,
    pub(crate) serves_tokens: bool,
    pub(crate) token_body: &'static str,
    pub(crate) wrong_login: FixedResponse,
    /// The token server's response for forbidden repositories. If `None`, it still issues a token.
    pub(crate) denied: Option<FixedResponse>,
    /// Whether the first token expires when the first layer is requested.
    pub(crate) token_expires: bool,
    /// Status with which blob requests are redirected to the storage, or 0 to serve them directly.
    pub(crate) redirect: u16,
    pub(crate) error_format: ErrorFormat,
    /// Path prefix under which the registry mirrors Docker Hub.
    pub(crate) mirror: Option<&'static str>,
    pub(crate) quirk: RegistryQuirk,
    pub(crate) cases: &'static [CaseSpec],
}

impl RegistryProfile {
    /// Returns the number of test cases of this profile.
    pub fn case_count(&self) -> usize {
        self.cases.len()
    }

    pub(crate) fn find(name: &str) -> &'static Self {
        let found = crate::PROFILES.iter().find(|profile| profile.name == name);
        found.unwrap_or_else(|| panic!("unknown registry profile {name}"))
    }
}
