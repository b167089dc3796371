//! Pulls from every kind of mock registry (Docker Hub, GHCR, Harbor and others). Each kind defines its own test cases,
//! which specify the image, the credentials and the expected outcome.

use std::error::Error as _;
use std::time::Duration;

use cluster_image::{
    Image, ImageError, ImageReference, PullPolicy, RegistryCredentials, RegistryMirror,
    RegistryOptions,
};
use cluster_registries::{MockRegistry, PROFILES, PullCase, PullLogin, PullOutcome, STATIC_TOKEN};
use futures::StreamExt;

use crate::fixture::{TestStore, reference};

const CONCURRENT_CASES: usize = 12;
/// Delay before a mock pull-through cache serves a layer. It exceeds every timeout in [`options`] except the blob
/// timeout.
const CACHE_DELAY: Duration = Duration::from_secs(4);

fn options() -> RegistryOptions {
    RegistryOptions {
        connect_timeout: Duration::from_secs(1),
        read_timeout: Duration::from_secs(2),
        blob_timeout: Duration::from_secs(60),
        ..RegistryOptions::default()
    }
}

fn to_credentials(login: &PullLogin) -> Option<RegistryCredentials> {
    match login.clone() {
        PullLogin::Anonymous => None,
        PullLogin::Password { username, password } => {
            Some(RegistryCredentials::Basic { username, password })
        }
        PullLogin::IdentityToken(token) => Some(RegistryCredentials::IdentityToken(token)),
    }
}

async fn pull(
    fixture: &TestStore,
    name: &ImageReference,
    options: &RegistryOptions,
    auth: Option<RegistryCredentials>,
) -> Result<Image, ImageError> {
    fixture.store.ensure_image(name, PullPolicy::Missing, options, auth, None).await
}

fn to_outcome(pulled: &Result<Image, ImageError>) -> PullOutcome {
    match pulled {
        Ok(_) => PullOutcome::Pulled,
        Err(ImageError::Unauthorized { .. }) => PullOutcome::Unauthorized,
        Err(ImageError::NotInRegistry { .. }) => PullOutcome::NotFound,
        Err(ImageError::RegistryThrottled { .. }) => PullOutcome::RateLimited,
        Err(_) => PullOutcome::Failed,
    }
}

/// Returns the phrases that the error message must contain: the host that failed, and the remedy.
fn expected_phrases(kind: &str, outcome: PullOutcome) -> &'static [&'static str] {
    match (kind, outcome) {
        ("quirk-storage-dead", _) => &["`127.0.0.4:", "let this node reach"],
        ("quirk-storage-forbidden", _) => &["`127.0.0.2:", "blocked by your administrator"],
        ("quirk-layer-gone", _) => &["has lost sha256:", "push the image there again"],
        ("quirk-busy-long", _) => &["in 60 minutes"],
        ("hub-limit", _) => &["log in", "reached your pull rate limit"],
        ("ghcr", PullOutcome::Unauthorized) => {
            &["denied: requested access to the resource is denied"]
        }
        ("do", PullOutcome::Unauthorized) => &["`127.0.0.3:", "Unable to authenticate you"],
        (_, PullOutcome::Unauthorized) => &["`127.0.0.1:", "check the name", "`registry login`"],
        (_, PullOutcome::NotFound) => &["`127.0.0.1:", "check the name and tag"],
        _ => &[],
    }
}

fn error_chain(error: &ImageError) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Runs one case and returns a description of any unexpected result.
async fn check_case(registry: &MockRegistry, kind: &str, case: PullCase) -> Result<(), String> {
    let fixture = TestStore::new();
    let pulled =
        pull(&fixture, &reference(&case.image), &options(), to_credentials(&case.login)).await;
    if to_outcome(&pulled) != case.outcome {
        return Err(format!(
            "not {:?} but {:?}",
            case.outcome,
            pulled.as_ref().map_err(error_chain)
        ));
    }
    let message = pulled.err().as_ref().map(error_chain).unwrap_or_default();
    let is_expired =
        matches!(&case.login, PullLogin::Password { password, .. } if password == "expired");
    let expiry_phrase = is_expired.then_some(&"Your authorization token has expired");
    let mut phrases = expected_phrases(kind, case.outcome).iter().chain(expiry_phrase);
    if let Some(missing) = phrases.find(|phrase| !message.contains(**phrase)) {
        return Err(format!("`{message}` does not contain `{missing}`"));
    }
    match registry.credential_leaks() {
        leaks if leaks.is_empty() => Ok(()),
        leaks => Err(format!("credentials leaked to blob storage: {leaks:?}")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_registry_kind_yields_its_expected_outcome() {
    let cases = PROFILES.iter().flat_map(|kind| (0..kind.case_count()).map(|n| (kind.name, n)));
    let runs = futures::stream::iter(cases).map(|(kind, n)| {
        tokio::spawn(async move {
            // Each case gets its own registry, because some kinds keep state between requests.
            let registry = MockRegistry::start(kind);
            registry.set_layer_delay(CACHE_DELAY);
            let case = registry.cases().swap_remove(n);
            let name = format!("{kind}: {} as {:?}", case.image, case.login);
            let result = match case.mirror {
                None => check_case(&registry, kind, case).await,
                Some(_) => check_mirror(&registry, case).await,
            };
            result.map_err(|failure| format!("{name}: {failure}"))
        })
    });
    let results: Vec<_> = runs.buffer_unordered(CONCURRENT_CASES).collect().await;
    let failures: Vec<String> = results.into_iter().filter_map(|c| c.unwrap().err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Checks that a Docker Hub image comes from the first mirror that has it, and that no mirror receives the credentials.
async fn check_mirror(registry: &MockRegistry, case: PullCase) -> Result<(), String> {
    let fallback = MockRegistry::start("distribution2");
    let mirror = |url: &str| url.parse::<RegistryMirror>().unwrap();
    let first = mirror(&case.mirror.unwrap_or_default());
    let second = mirror(&format!("http://{}", fallback.address));
    let options = RegistryOptions { mirrors: vec![first, second], ..options() };
    let (_, path) = case.image.split_once('/').unwrap();
    let name = reference(&format!("docker.io/{path}"));
    let credentials = RegistryCredentials::RegistryToken("secret".to_owned());
    let fixture = TestStore::new();
    let digest = fixture.store.resolve_digest(&name, &options, Some(credentials.clone())).await;
    let pulled = pull(&fixture, &name, &options, Some(credentials)).await;
    digest.and(pulled).map_err(|error| error_chain(&error))?;
    let expected_source = if case.outcome == PullOutcome::Pulled { registry } else { &fallback };
    if [registry, &fallback].iter().any(|source| {
        let served_blobs = !source.requests("/blobs/").is_empty();
        served_blobs != (source.address == expected_source.address)
    }) {
        return Err("the layers came from the wrong mirror".to_owned());
    }
    let requests = [registry.requests(""), fallback.requests("")].concat();
    match requests.iter().find(|request| request.header("authorization").is_some()) {
        Some(request) => Err(format!("a mirror received the credentials: {request:?}")),
        None => Ok(()),
    }
}

#[tokio::test]
async fn rate_limited_registry_receives_no_further_requests() {
    let (registry, fixture) = (MockRegistry::start("quirk-busy-long"), TestStore::new());
    let name = reference(&format!("{}/library/app:1", registry.address));
    for _ in 0..3 {
        let resolved = fixture.store.resolve_digest(&name, &options(), None).await;
        assert!(matches!(resolved, Err(ImageError::RegistryThrottled { .. })), "{resolved:?}");
        let pulled = pull(&fixture, &name, &options(), None).await;
        assert_eq!(to_outcome(&pulled), PullOutcome::RateLimited);
    }
    assert_eq!(registry.requests("/v2/library/").len(), 1);
}

/// Concurrent layer downloads share one token.
#[tokio::test]
async fn tokens_are_reused_across_requests() {
    for (kind, token_requests) in [("hub", 1), ("quirk-token-expires", 2), ("harbor", 2)] {
        let (registry, fixture) = (MockRegistry::start(kind), TestStore::new());
        let name = reference(&format!("{}/library/app:1", registry.address));
        pull(&fixture, &name, &options(), None).await.unwrap();
        assert_eq!(registry.requests("/token?").len(), token_requests, "{kind}");
    }
}

#[tokio::test]
async fn registry_token_is_sent_unchanged() {
    let (registry, fixture) = (MockRegistry::start("hub"), TestStore::new());
    let name = reference(&format!("{}/private/app:1", registry.address));
    let token = |text: &str| Some(RegistryCredentials::RegistryToken(text.to_owned()));
    let refused = pull(&fixture, &name, &options(), token("other")).await;
    assert_eq!(to_outcome(&refused), PullOutcome::Unauthorized);
    pull(&fixture, &name, &options(), token(STATIC_TOKEN)).await.unwrap();
    assert_eq!(registry.requests("/token?").len(), 0);
}
