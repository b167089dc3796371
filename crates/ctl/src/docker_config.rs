//! Reads the registry logins that `docker login` stored on this host, either in Docker's `config.json` or in a
//! credential helper that the file names.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use base64::Engine as _;
use cluster_client::Error;
use cluster_pb::control::v1::Credentials;
use serde::Deserialize;

/// The key for Docker Hub in `config.json`.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";
/// The user name with which a credential helper marks its secret as an identity token.
const IDENTITY_TOKEN_USER: &str = "<token>";
const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// The message of a credential helper that has no login for a registry. Any other error is a failure.
const NOT_FOUND_MESSAGE: &str = "credentials not found";
const MESSAGE_CHARS_MAX: usize = 300;

/// Credential helpers that store the credentials given to `docker login`. Other helpers fetch new credentials on each
/// call, so their logins are treated as short-lived.
const KEYCHAIN_HELPERS: [&str; 5] = ["desktop", "osxkeychain", "pass", "secretservice", "wincred"];
/// Identifies Azure registries, whose identity tokens expire after 3 hours for all users.
const AZURE_HOST_PATTERN: &str = ".azurecr.";
/// The user names that the registries of Amazon, Google and Azure use with passwords that expire after a few hours.
const SHORT_LIVED_USERS: [&str; 3] =
    ["AWS", "oauth2accesstoken", "00000000-0000-0000-0000-000000000000"];

/// Docker's `config.json`. The fields are optional because Docker reads and writes `null` for empty values.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DockerConfig {
    auths: Option<BTreeMap<String, Option<AuthEntry>>>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthEntry {
    /// `user:password` in Base64.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

/// A registry login from Docker's configuration.
#[derive(Debug, PartialEq)]
pub struct DockerLogin {
    pub credentials: Credentials,
    /// Whether the credentials expire after a few hours.
    pub is_short_lived: bool,
}

/// Returns the warning for a login that expires after a few hours.
pub fn short_lived_warning(registry: &str) -> String {
    format!(
        "warning: this login for {registry} ends after some hours, and pulls will fail then: log in again \
         with a timer, or let workers fetch logins with --registry-helper (docs/reference/images.md)"
    )
}

/// Returns whether this user's passwords expire after a few hours.
pub fn is_short_lived_user(username: &str) -> bool {
    SHORT_LIVED_USERS.contains(&username)
}

/// Normalizes a registry name as users and Docker write it: `https://index.docker.io/v1/` becomes `docker.io`.
pub fn normalize_registry(text: &str) -> String {
    let text = text.trim().trim_start_matches("https://").trim_start_matches("http://");
    let text = text.trim_end_matches('/');
    let (host, path) = text.split_once('/').unwrap_or((text, ""));
    match (host, path) {
        // Docker Hub's login address differs from its name in image references.
        ("index.docker.io" | "registry-1.docker.io", "" | "v1" | "v2") => "docker.io".to_owned(),
        (host, "v1" | "v2") => host.to_owned(),
        _ => text.to_owned(),
    }
}

/// The output of a credential helper.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperCredentials {
    username: String,
    secret: String,
}

/// Returns Docker's login for a registry, if there is one. `registry` may be followed by a repository path.
pub fn load_login(registry: &str) -> Result<Option<DockerLogin>, Error> {
    let dir = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".docker"));
    let Some(path) = dir.or_else(home).map(|dir| dir.join("config.json")) else {
        return Ok(None);
    };
    let text = match File::open(&path)
        .and_then(|file| cluster_input::text::read(file, CONFIG_BYTES_MAX))
    {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(
                Error::refused(format!("reading {}", path.display())).cause(error.to_string())
            );
        }
    };
    let config: DockerConfig = serde_json::from_str(&text).map_err(|error| {
        Error::refused(format!("{} is not Docker's configuration", path.display()))
            .cause(error.to_string())
    })?;
    find_login(&config, registry, run_helper)
}

fn find_login(
    config: &DockerConfig,
    registry: &str,
    query_helper: impl Fn(&str, &str) -> Result<Option<HelperCredentials>, Error>,
) -> Result<Option<DockerLogin>, Error> {
    let host = registry.split('/').next().unwrap_or_default();
    let server = if host == "docker.io" { DOCKER_HUB_KEY } else { host };
    let helpers = config.cred_helpers.as_ref();
    let helper = helpers.and_then(|by_host| by_host.get(server).or_else(|| by_host.get(host)));
    let helper = helper.or(config.creds_store.as_ref()).map_or("", String::as_str);
    if !helper.is_empty()
        && let Some(HelperCredentials { username, secret }) = query_helper(helper, server)?
    {
        // Under WSL the helper is a Windows executable.
        let is_keychain = KEYCHAIN_HELPERS.contains(&helper.trim_end_matches(".exe"));
        let credentials = match username.as_str() {
            IDENTITY_TOKEN_USER => Credentials { identity_token: secret, ..Credentials::default() },
            _ => Credentials { username, password: secret, ..Credentials::default() },
        };
        let is_short_lived = !is_keychain || expires_soon(host, &credentials);
        return Ok(Some(DockerLogin { credentials, is_short_lived }));
    }
    let file_credentials = config.auths.as_ref().and_then(|auths| best_match(auths, registry));
    Ok(file_credentials.map(|credentials| {
        let is_short_lived = expires_soon(host, &credentials);
        DockerLogin { credentials, is_short_lived }
    }))
}

fn expires_soon(host: &str, credentials: &Credentials) -> bool {
    let is_token = !credentials.identity_token.is_empty();
    is_short_lived_user(&credentials.username) || (is_token && host.contains(AZURE_HOST_PATTERN))
}

/// Returns the credentials of the entry with the longest matching path. Podman also stores logins for paths within a
/// registry.
fn best_match(auths: &BTreeMap<String, Option<AuthEntry>>, registry: &str) -> Option<Credentials> {
    let matching = auths.iter().filter_map(|(name, entry)| {
        let name = normalize_registry(name);
        let rest = registry.strip_prefix(&name)?;
        let is_within = rest.is_empty() || rest.starts_with('/');
        is_within.then_some((name.len(), entry.as_ref()?.credentials()?))
    });
    matching.max_by_key(|(length, _)| *length).map(|(_, credentials)| credentials)
}

impl AuthEntry {
    /// Returns `None` if the entry has no secret, which is the case when a helper stores it.
    fn credentials(&self) -> Option<Credentials> {
        let or_empty = |field: &Option<String>| field.clone().unwrap_or_default();
        let decoded =
            base64::engine::general_purpose::STANDARD.decode(or_empty(&self.auth).trim()).ok();
        let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
        let (username, password) = match decoded.split_once(':') {
            Some((username, password)) => {
                (username.to_owned(), password.trim_matches('\0').to_owned())
            }
            None => (or_empty(&self.username), or_empty(&self.password)),
        };
        let mut credentials = Credentials { username, ..Credentials::default() };
        let secrets = [
            (&mut credentials.identity_token, or_empty(&self.identitytoken)),
            (&mut credentials.registry_token, or_empty(&self.registrytoken)),
            (&mut credentials.password, password),
        ];
        let (field, secret) = secrets.into_iter().find(|(_, secret)| !secret.is_empty())?;
        *field = secret;
        Some(credentials)
    }
}

/// Runs `docker-credential-NAME get`.
fn run_helper(name: &str, server: &str) -> Result<Option<HelperCredentials>, Error> {
    let executable = format!("docker-credential-{name}");
    let to_error = |error: std::io::Error| {
        Error::refused(format!("running {executable}, which Docker's configuration names"))
            .cause(error.to_string())
    };
    let mut helper = Command::new(&executable)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(to_error)?;
    if let Some(mut stdin) = helper.stdin.take() {
        // A helper that does not read its input may still print a login.
        let _ = stdin.write_all(server.as_bytes());
    }
    let output = helper.wait_with_output().map_err(to_error)?;
    parse_helper_output(&output).map_err(|problem| {
        Error::refused(format!("{executable}, which Docker's configuration names, gives no login"))
            .cause(problem)
    })
}

/// Parses a helper's output. Returns `None` if the helper has no login. Helpers print both errors and secrets to
/// stdout, so output that may contain a secret is not quoted in the error.
fn parse_helper_output(output: &Output) -> Result<Option<HelperCredentials>, String> {
    let text = String::from_utf8_lossy(&output.stdout);
    match output.status.success() {
        true => {
            let login: HelperCredentials = serde_json::from_str(&text)
                .map_err(|_| "it printed something other than a login".to_owned())?;
            Ok(Some(login).filter(|login| !login.secret.is_empty()))
        }
        false if text.contains(NOT_FOUND_MESSAGE) => Ok(None),
        false if text.trim().is_empty() || text.contains('{') => {
            Err(format!("it ended with {}", output.status))
        }
        false => Err(text.trim().chars().take(MESSAGE_CHARS_MAX).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> DockerConfig {
        serde_json::from_str(text).unwrap()
    }

    fn no_helper(_: &str, _: &str) -> Result<Option<HelperCredentials>, Error> {
        panic!("there is no helper")
    }

    #[test]
    fn logins_are_read_from_docker_config() {
        // `bWU6c2VjcmV0` is `me:secret` in Base64.
        let config = config(
            r#"{"auths": {"https://index.docker.io/v1/": {"auth": "bWU6c2VjcmV0"},
                          "https://ghcr.io": {"auth": "bWU6c2VjcmV0", "identitytoken": "token"},
                          "kept.example": {}},
                "HttpHeaders": {"User-Agent": "x"}}"#,
        );
        let find = |registry| find_login(&config, registry, no_helper).unwrap();
        let hub = find("docker.io/library/web").unwrap().credentials;
        assert_eq!((hub.username.as_str(), hub.password.as_str()), ("me", "secret"));
        let token = find("ghcr.io").unwrap().credentials;
        assert_eq!((token.identity_token.as_str(), token.password.as_str()), ("token", ""));
        assert_eq!(find("kept.example"), None);
        assert_eq!(find("quay.io"), None);
    }

    #[test]
    fn docker_hub_matches_all_of_its_names() {
        for name in
            ["https://index.docker.io/v1", "index.docker.io", "docker.io", "registry-1.docker.io"]
        {
            let config =
                config(&format!(r#"{{"auths": {{"{name}": {{"auth": "bWU6c2VjcmV0"}}}}}}"#));
            let hub = find_login(&config, "docker.io/library/web", no_helper).unwrap();
            assert_eq!(hub.unwrap().credentials.username, "me", "{name}");
        }
        let empty = config(r#"{"auths": null, "credHelpers": null, "credsStore": null}"#);
        assert_eq!(find_login(&empty, "docker.io", no_helper).unwrap(), None);
    }

    /// Podman writes entries with repository paths; see containers-auth.json(5).
    #[test]
    fn longest_matching_repository_path_wins() {
        let config = config(
            r#"{"auths": {"r.example/a": {"username": "alice", "password": "x"},
                          "r.example/b": {"username": "bob", "password": "x"},
                          "r.example/b/c": {"username": "carol", "password": "x"}}}"#,
        );
        for (registry, user) in [
            ("r.example/a/app", Some("alice")),
            ("r.example/b", Some("bob")),
            ("r.example/b/c", Some("carol")),
            ("r.example/bc", None),
            ("r.example/d", None),
            ("r.example", None),
        ] {
            let found = find_login(&config, registry, no_helper).unwrap();
            assert_eq!(
                found.map(|login| login.credentials.username).as_deref(),
                user,
                "{registry}"
            );
        }
    }

    #[test]
    fn per_registry_helper_overrides_default_store() {
        let config = config(r#"{"credsStore": "store", "credHelpers": {"ghcr.io": "own"}}"#);
        let query_helper = |helper: &str, server: &str| {
            let username = if helper == "own" { IDENTITY_TOKEN_USER } else { "me" }.to_owned();
            Ok(Some(HelperCredentials { username, secret: format!("{helper} for {server}") }))
        };
        let ghcr = find_login(&config, "ghcr.io/team/app", query_helper).unwrap().unwrap();
        assert_eq!(ghcr.credentials.identity_token, "own for ghcr.io");
        let hub = find_login(&config, "docker.io", query_helper).unwrap().unwrap();
        assert_eq!(hub.credentials.password, format!("store for {DOCKER_HUB_KEY}"));
    }

    /// The helpers of the project docker-credential-helpers print their errors to stdout.
    #[test]
    fn helper_failure_differs_from_missing_login() {
        use std::os::unix::process::ExitStatusExt as _;
        let parse = |code: i32, text: &str| {
            let status = std::process::ExitStatus::from_raw(code << 8);
            let output = Output { status, stdout: text.into(), stderr: Vec::new() };
            parse_helper_output(&output).map(|login| login.map(|login| login.secret))
        };
        let login = r#"{"ServerURL":"r.example","Username":"me","Secret":"s3cret"}"#;
        assert_eq!(parse(0, login), Ok(Some("s3cret".to_owned())));
        assert_eq!(parse(0, r#"{"Username":"","Secret":""}"#), Ok(None));
        assert_eq!(parse(1, "credentials not found in native keychain\n"), Ok(None));
        assert_eq!(parse(1, "the keychain is locked\n"), Err("the keychain is locked".to_owned()));
        for (code, text) in [(1, login), (1, ""), (0, "s3cret")] {
            let problem = parse(code, text).unwrap_err();
            assert!(problem.starts_with("it ") && !problem.contains("s3cret"), "{problem}");
        }
    }

    #[test]
    fn short_lived_logins_are_detected() {
        for (helper, username, is_short_lived) in [
            ("ecr-login", "AWS", true),
            ("gcloud", "_dcgcloud_token", true),
            ("osxkeychain", "me", false),
            // `aws ecr get-login-password | docker login --username AWS --password-stdin …`
            ("osxkeychain", "AWS", true),
            ("desktop.exe", "me", false),
        ] {
            let config = config(&format!(r#"{{"credsStore": "{helper}"}}"#));
            let query_helper = |_: &str, _: &str| {
                Ok(Some(HelperCredentials {
                    username: username.to_owned(),
                    secret: "x".to_owned(),
                }))
            };
            let login = find_login(&config, "r.example", query_helper).unwrap().unwrap();
            assert_eq!(login.is_short_lived, is_short_lived, "{helper}, {username}");
        }
        // `az acr login` saves an identity token in whichever store is configured.
        let config = config(r#"{"credsStore": "desktop"}"#);
        let query_helper = |_: &str, _: &str| {
            Ok(Some(HelperCredentials {
                username: IDENTITY_TOKEN_USER.to_owned(),
                secret: "x".to_owned(),
            }))
        };
        let find = |registry| find_login(&config, registry, query_helper).unwrap().unwrap();
        assert!(find("me.azurecr.io").is_short_lived && !find("r.example").is_short_lived);
    }

    #[test]
    fn registry_names_are_normalized() {
        for (input, expected) in [
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("https://ghcr.io", "ghcr.io"),
            ("http://localhost:5000/v2/", "localhost:5000"),
            ("registry.example.com/team/", "registry.example.com/team"),
        ] {
            assert_eq!(normalize_registry(input), expected, "{input}");
        }
    }
}
