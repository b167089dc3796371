//! The table of profiles: first real registries, then individual quirks that real registries have.
//!
//! Its strings use placeholders: `REALM` is the URL of the token server, `SCOPE` is the parameter with the requested
//! permissions, `NAME` is a repository, and `TOKEN` is a token.

use crate::profile::LoginKind::{Anonymous, ExpiredPassword, IdentityToken, User, WrongPassword};
use crate::profile::PullOutcome::{Failed, NotFound, Pulled, RateLimited, Unauthorized};
use crate::profile::{
    AuthScheme, CaseSpec, ErrorFormat, FixedResponse, RegistryProfile, RegistryQuirk,
};

const UNAUTHORIZED: FixedResponse =
    (401, r#"{"errors":[{"code":"UNAUTHORIZED","message":"incorrect username or password"}]}"#);
const DENIED: FixedResponse = (
    403,
    r#"{"errors":[{"code":"DENIED","message":"requested access to the resource is denied"}]}"#,
);

const ANONYMOUS_CASES: &[CaseSpec] = &[("library/app:1", Anonymous, Pulled)];
const LOGIN_CASES: &[CaseSpec] = &[("library/app:1", User, Pulled)];
const TOKEN_CASES: &[CaseSpec] = &[
    ("library/app:1", Anonymous, Pulled),
    ("private/app:1", User, Pulled),
    ("private/app:1", Anonymous, Unauthorized),
    ("private/app:1", WrongPassword, Unauthorized),
];

/// `registry:2` with its default configuration.
const OPEN: RegistryProfile = RegistryProfile {
    name: "",
    auth: AuthScheme::Open,
    user: crate::DEFAULT_LOGIN,
    identity_token: None,
    is_public: true,
    hides_missing: false,
    challenges: &[],
    retry_challenges: &[],
    scope: Some("repository:NAME:pull"),
    root_scope: None,
    token_path: "/token",
    serves_tokens: false,
    token_body: r#"{"token":"TOKEN"}"#,
    wrong_login: UNAUTHORIZED,
    denied: None,
    token_expires: false,
    redirect: 0,
    error_format: ErrorFormat::Json,
    mirror: None,
    quirk: RegistryQuirk::None,
    cases: ANONYMOUS_CASES,
};

const BASIC: RegistryProfile = RegistryProfile {
    auth: AuthScheme::Basic,
    is_public: false,
    challenges: &[r#"Basic realm="Registry Realm""#],
    cases: &[
        ("library/app:1", User, Pulled),
        ("library/app:1", Anonymous, Unauthorized),
        ("library/app:1", WrongPassword, Unauthorized),
    ],
    ..OPEN
};

const TOKENS: RegistryProfile = RegistryProfile {
    auth: AuthScheme::Bearer,
    challenges: &[r#"Bearer realm="REALM",service="registry.example"SCOPE"#],
    cases: TOKEN_CASES,
    ..OPEN
};

/// Docker Hub returns the token in two fields and redirects blobs to separate storage.
const HUB: RegistryProfile = RegistryProfile {
    name: "hub",
    challenges: &[r#"Bearer realm="REALM",service="registry.docker.io"SCOPE"#],
    retry_challenges: &[
        r#"Bearer realm="REALM",service="registry.docker.io"SCOPE,error="insufficient_scope""#,
    ],
    token_body: r#"{"token":"TOKEN","access_token":"TOKEN","expires_in":300,"issued_at":"2026-01-01T00:00:00.1Z"}"#,
    identity_token: Some("hub-refresh-token"),
    hides_missing: true,
    redirect: 307,
    cases: &[
        TOKEN_CASES[0],
        TOKEN_CASES[1],
        TOKEN_CASES[2],
        TOKEN_CASES[3],
        ("private/app:1", IdentityToken, Pulled),
        ("library/app:none", Anonymous, NotFound),
        ("missing/app:1", Anonymous, Unauthorized),
        ("library/app:list", Anonymous, Pulled),
        ("library/app:single", Anonymous, Pulled),
        ("library/app:docker", Anonymous, Pulled),
        ("library/app:zstd", Anonymous, Pulled),
        ("library/app:gone@1", Anonymous, Pulled),
    ],
    ..TOKENS
};

const FORMAT_CASES: &[CaseSpec] = &[
    ("library/app:1", Anonymous, Pulled),
    ("library/app:none", Anonymous, NotFound),
    ("missing/app:1", Anonymous, NotFound),
    ("library/app:list", Anonymous, Pulled),
    ("library/app:single", Anonymous, Pulled),
    ("library/app:docker", Anonymous, Pulled),
    ("library/app:zstd", Anonymous, Pulled),
];

pub const PROFILES: &[RegistryProfile] = &[
    HUB,
    // Docker Hub after the pull limit is reached. It sends no `Retry-After`.
    RegistryProfile {
        name: "hub-limit",
        quirk: RegistryQuirk::ManifestRateLimit,
        cases: &[("library/app:1", Anonymous, RateLimited)],
        ..HUB
    },
    // GitHub issues no token for forbidden repositories. At /v2/ the scope is a placeholder.
    RegistryProfile {
        name: "ghcr",
        challenges: &[r#"Bearer realm="REALM",service="ghcr.io"SCOPE"#],
        root_scope: Some("repository:user/image:pull"),
        serves_tokens: true,
        wrong_login: DENIED,
        denied: Some(DENIED),
        redirect: 307,
        ..TOKENS
    },
    // The token server is below /v2/.
    RegistryProfile {
        name: "quay",
        challenges: &[r#"Bearer realm="REALM",service="quay.io"SCOPE"#],
        token_path: "/v2/auth",
        serves_tokens: true,
        redirect: 302,
        quirk: RegistryQuirk::TokenNeedsUserOrScope,
        ..TOKENS
    },
    // Amazon's private registry, whose passwords are valid for 12 hours.
    RegistryProfile {
        name: "ecr",
        user: ("AWS", "a-password-of-12-hours"),
        challenges: &[r#"Basic realm="https://ecr.example/",service="ecr.amazonaws.com""#],
        redirect: 307,
        error_format: ErrorFormat::Text,
        quirk: RegistryQuirk::PasswordExpires,
        cases: &[
            ("library/app:1", User, Pulled),
            ("library/app:1", Anonymous, Unauthorized),
            ("library/app:1", WrongPassword, Unauthorized),
            ("library/app:1", ExpiredPassword, Unauthorized),
        ],
        ..BASIC
    },
    // Amazon's public gallery.
    RegistryProfile {
        name: "ecr-public",
        challenges: &[r#"Bearer realm="REALM",service="public.ecr.aws"SCOPE"#],
        scope: Some("aws"),
        root_scope: Some("aws"),
        token_path: "/token/",
        serves_tokens: true,
        token_expires: true,
        redirect: 307,
        quirk: RegistryQuirk::BadRequestOnExpiredToken,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    // Google: the password may be a JSON file of several lines.
    RegistryProfile {
        name: "gar",
        user: (
            "_json_key",
            "{\n  \"type\": \"service_account\",\n  \"private_key\": \"-----BEGIN\\nlion\\n\"\n}",
        ),
        challenges: &[r#"Bearer realm="REALM",service="gcr.io"SCOPE"#],
        token_path: "/v2/token",
        serves_tokens: true,
        denied: Some((
            403,
            r#"{"errors":[{"code":"DENIED","message":"Unauthenticated request. Unauthenticated requests do not have permission \"artifactregistry.repositories.downloadArtifacts\""}]}"#,
        )),
        redirect: 302,
        ..TOKENS
    },
    // Azure: the password is a refresh token, which Docker stores as an identity token.
    RegistryProfile {
        name: "acr",
        user: ("00000000-0000-0000-0000-000000000000", "acr-refresh-token"),
        identity_token: Some("acr-refresh-token"),
        challenges: &[r#"Bearer realm="REALM",service="zoo.azurecr.io"SCOPE"#],
        token_path: "/oauth2/token",
        serves_tokens: true,
        token_body: r#"{"access_token":"TOKEN"}"#,
        redirect: 307,
        cases: &[
            TOKEN_CASES[0],
            TOKEN_CASES[1],
            TOKEN_CASES[2],
            TOKEN_CASES[3],
            ("private/app:1", IdentityToken, Pulled),
        ],
        ..TOKENS
    },
    RegistryProfile {
        name: "gitlab",
        challenges: &[r#"Bearer realm="REALM",service="container_registry"SCOPE"#],
        retry_challenges: &[
            r#"Bearer realm="REALM",service="container_registry"SCOPE,error="invalid_token""#,
        ],
        token_path: "/jwt/auth",
        wrong_login: (403, r#"{"errors":[{"code":"DENIED","message":"access forbidden"}]}"#),
        ..TOKENS
    },
    // Harbor returns an empty `access_token` next to the token, and a Basic challenge for an expired token.
    RegistryProfile {
        name: "harbor",
        challenges: &[r#"Bearer realm="REALM",service="harbor-registry"SCOPE"#],
        retry_challenges: &[r#"Basic realm="harbor""#],
        token_path: "/service/token",
        serves_tokens: true,
        token_body: r#"{"token":"TOKEN","access_token":"","expires_in":1800,"issued_at":"2026-01-01T00:00:00Z"}"#,
        wrong_login: (401, ""),
        token_expires: true,
        quirk: RegistryQuirk::Harbor,
        cases: &[
            TOKEN_CASES[0],
            TOKEN_CASES[1],
            TOKEN_CASES[2],
            TOKEN_CASES[3],
            ("missing/app:1", User, Unauthorized),
        ],
        ..TOKENS
    },
    RegistryProfile {
        name: "nexus",
        challenges: &[r#"BASIC realm="Sonatype Nexus Repository Manager""#],
        ..BASIC
    },
    // Nexus with anonymous pulls: the `service` parameter is a URL.
    RegistryProfile {
        name: "nexus-token",
        challenges: &[r#"Bearer realm="REALM",service="REALM"SCOPE"#],
        scope: Some("repository:*:pull"),
        token_path: "/v2/token",
        serves_tokens: true,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "artifactory",
        challenges: &[r#"Bearer realm="REALM",service="artifactory.example:443"SCOPE"#],
        token_path: "/artifactory/api/docker/docker-hub/v2/token",
        serves_tokens: true,
        ..TOKENS
    },
    // Gitea and Forgejo: the second challenge has no parameters.
    RegistryProfile {
        name: "gitea",
        challenges: &[r#"Bearer realm="REALM",service="container_registry"SCOPE"#, "Basic"],
        retry_challenges: &[r#"Basic realm="Gitea Package API""#],
        scope: Some("*"),
        root_scope: Some("*"),
        token_path: "/v2/token",
        serves_tokens: true,
        ..TOKENS
    },
    // DigitalOcean: an API token serves as both user name and password.
    RegistryProfile {
        name: "do",
        user: ("dop_v1_zoo", "dop_v1_zoo"),
        is_public: false,
        challenges: &[r#"Bearer realm="REALM",service="registry.digitalocean.com"SCOPE"#],
        token_path: "/v2/registry/auth",
        wrong_login: (401, r#"{"id": "Unauthorized", "message": "Unable to authenticate you" }"#),
        quirk: RegistryQuirk::NoAnonymousTokens,
        cases: &[TOKEN_CASES[1], TOKEN_CASES[2], TOKEN_CASES[3]],
        ..TOKENS
    },
    RegistryProfile { name: "distribution2", cases: FORMAT_CASES, ..OPEN },
    // `registry:3` with a password file and storage that uses signed URLs.
    RegistryProfile {
        name: "distribution3",
        challenges: &[r#"Basic realm="basic-realm""#],
        redirect: 307,
        ..BASIC
    },
    // The token server docker_auth.
    RegistryProfile {
        name: "docker-auth",
        token_body: r#"{"access_token":"TOKEN","token":"TOKEN"}"#,
        ..TOKENS
    },
    RegistryProfile {
        name: "zot",
        is_public: true,
        challenges: &[r#"Basic realm="Authorization Required""#],
        quirk: RegistryQuirk::OpenRoot,
        cases: TOKEN_CASES,
        ..BASIC
    },
    RegistryProfile { name: "zot-token", root_scope: Some(""), ..TOKENS },
    RegistryProfile { name: "basic-nginx", error_format: ErrorFormat::Html, ..BASIC },
    RegistryProfile {
        name: "k8s-redirect",
        redirect: 307,
        quirk: RegistryQuirk::RedirectsManifests,
        ..OPEN
    },
    // Microsoft.
    RegistryProfile { name: "mcr", redirect: 307, ..OPEN },
    // An alias for another registry, as lscr.io was.
    RegistryProfile {
        name: "gateway",
        quirk: RegistryQuirk::Gateway,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "mirror",
        mirror: Some(""),
        quirk: RegistryQuirk::Cache,
        cases: &[("library/app:1", Anonymous, Pulled), ("other/app:1", Anonymous, NotFound)],
        ..OPEN
    },
    // A mirror under a path prefix, as in Artifactory.
    RegistryProfile {
        name: "mirror-path",
        mirror: Some("/artifactory/api/docker/docker-hub"),
        quirk: RegistryQuirk::Cache,
        cases: &[("library/app:1", Anonymous, Pulled), ("other/app:1", Anonymous, NotFound)],
        ..OPEN
    },
    RegistryProfile {
        name: "mirror-dead",
        mirror: Some(""),
        quirk: RegistryQuirk::BadGateway,
        cases: &[("library/app:1", Anonymous, Failed)],
        ..OPEN
    },
    // Individual quirks.
    RegistryProfile {
        name: "quirk-token-expires",
        token_expires: true,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile { name: "quirk-busy", quirk: RegistryQuirk::RateLimited("1", 2), ..OPEN },
    RegistryProfile { name: "quirk-busy-date", quirk: RegistryQuirk::RetryAfterDate, ..OPEN },
    RegistryProfile {
        name: "quirk-busy-long",
        quirk: RegistryQuirk::RateLimited("3600", usize::MAX),
        cases: &[("library/app:1", Anonymous, RateLimited)],
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-token-busy",
        quirk: RegistryQuirk::TokenRateLimit,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile { name: "quirk-flaky", quirk: RegistryQuirk::Flaky, ..OPEN },
    RegistryProfile { name: "quirk-signed", redirect: 307, cases: LOGIN_CASES, ..BASIC },
    RegistryProfile {
        name: "quirk-storage-dead",
        quirk: RegistryQuirk::StorageUnreachable,
        cases: &[("library/app:1", Anonymous, Failed)],
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-storage-forbidden",
        redirect: 307,
        quirk: RegistryQuirk::StorageForbidden,
        cases: &[("library/app:1", Anonymous, Failed)],
        ..OPEN
    },
    RegistryProfile { name: "quirk-no-digest", quirk: RegistryQuirk::NoDigest, ..OPEN },
    RegistryProfile { name: "quirk-no-head", quirk: RegistryQuirk::NoHead, ..OPEN },
    RegistryProfile { name: "quirk-charset", quirk: RegistryQuirk::Charset, ..OPEN },
    RegistryProfile { name: "quirk-chunked", quirk: RegistryQuirk::Chunked, ..OPEN },
    RegistryProfile { name: "quirk-cut", quirk: RegistryQuirk::Disconnect, ..OPEN },
    RegistryProfile {
        name: "quirk-cut-no-range",
        quirk: RegistryQuirk::DisconnectIgnoresRange,
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-cut-refuses-range",
        quirk: RegistryQuirk::DisconnectRejectsRange,
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-cut-other-range",
        quirk: RegistryQuirk::DisconnectEarlierRange,
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-cut-untold-range",
        quirk: RegistryQuirk::DisconnectNoContentRange,
        ..OPEN
    },
    RegistryProfile { name: "quirk-cut-often", quirk: RegistryQuirk::DisconnectRepeatedly, ..OPEN },
    RegistryProfile { name: "quirk-slow", quirk: RegistryQuirk::Slow, ..OPEN },
    RegistryProfile {
        name: "quirk-layer-gone",
        quirk: RegistryQuirk::LayerMissing,
        cases: &[("library/app:1", Anonymous, Failed)],
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-lower-case",
        challenges: &[r#"bearer realm="REALM",service="registry.example"SCOPE"#],
        quirk: RegistryQuirk::LowercaseHeaders,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-many-headers",
        challenges: &["Negotiate", r#"Basic realm="x""#, TOKENS.challenges[0]],
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-many-schemes",
        challenges: &[
            r#"Negotiate, Bearer realm="REALM",service="registry.example"SCOPE, Basic realm="x""#,
        ],
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-blanks",
        challenges: &[r#"Bearer   realm="REALM" , service="registry.example" SCOPE"#],
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-realm-utf8",
        challenges: &[r#"Basic realm="Geschützter Bereich""#],
        cases: LOGIN_CASES,
        ..BASIC
    },
    RegistryProfile {
        name: "quirk-scope-many",
        scope: Some("repository:NAME:pull repository:library/base:pull"),
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile { name: "quirk-scope-missing", scope: None, ..TOKENS },
    RegistryProfile { name: "quirk-scope-empty", scope: Some(""), root_scope: Some(""), ..TOKENS },
    RegistryProfile {
        name: "quirk-no-service",
        challenges: &[r#"Bearer realm="REALM"SCOPE"#],
        quirk: RegistryQuirk::NoService,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-relative",
        quirk: RegistryQuirk::RelativeRedirect,
        cases: LOGIN_CASES,
        ..BASIC
    },
    RegistryProfile {
        name: "quirk-more-fields",
        token_body: r#"{"access_token":"TOKEN","token":"TOKEN","expires_in":60,"extra":{"a":[1]},"refresh_token":"refresh","identitytoken":"x","scope":"","token_type":"Bearer"}"#,
        cases: ANONYMOUS_CASES,
        ..TOKENS
    },
    RegistryProfile {
        name: "quirk-html-errors",
        error_format: ErrorFormat::Html,
        cases: &[("library/app:1", Anonymous, Pulled), ("library/app:none", Anonymous, NotFound)],
        ..OPEN
    },
    RegistryProfile {
        name: "quirk-hidden",
        quirk: RegistryQuirk::HidesPrivate,
        cases: &[
            ("library/app:1", Anonymous, Pulled),
            ("private/app:1", User, Pulled),
            ("private/app:1", Anonymous, NotFound),
        ],
        ..TOKENS
    },
    RegistryProfile { name: "quirk-ipv6", quirk: RegistryQuirk::Ipv6, ..OPEN },
];
