//! Logins that `docker login` stored on this machine: in Docker's `config.json`, or with a credential
//! helper that it names.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use base64::Engine as _;
use cluster_client::Error;
use cluster_pb::control::v1::Credentials;
use serde::Deserialize;

/// Docker Hub's name in the file.
const HUB: &str = "https://index.docker.io/v1/";
/// As user name: the secret is an identity token.
const TOKEN_USER: &str = "<token>";
const BYTES_MAX: u64 = 4 << 20;
/// How helpers say that they know no login; anything else is a failure.
const NO_LOGIN: &str = "credentials not found";
const MESSAGE_CHARS_MAX: usize = 300;

/// Helpers that keep what `docker login` was given. Others fetch something new each time.
const KEYCHAINS: [&str; 5] = ["desktop", "osxkeychain", "pass", "secretservice", "wincred"];
/// Azure has tokens of 3 hours for all who log in.
const AZURE: &str = ".azurecr.";
/// Users whose passwords end after some hours: of Amazon, Google and Azure.
const FLEETING: [&str; 3] = ["AWS", "oauth2accesstoken", "00000000-0000-0000-0000-000000000000"];

/// Docker reads and writes `null` for what is empty.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    auths: Option<BTreeMap<String, Option<Entry>>>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    /// `user:password` in Base64.
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

/// A login as Docker has it.
#[derive(Debug, PartialEq)]
pub struct Login {
    pub credentials: Credentials,
    /// Good for some hours alone.
    pub is_fleeting: bool,
}

/// What to say about one that is.
pub fn warn_fleeting(registry: &str) -> String {
    format!(
        "warning: this login for {registry} ends after some hours, and pulls will fail then: log in again \
         with a timer, or let workers fetch logins with --registry-helper (docs/images.md)"
    )
}

/// Whether passwords of this user end after some hours.
pub fn is_fleeting(username: &str) -> bool {
    FLEETING.contains(&username)
}

/// A registry as people and Docker write it: `https://index.docker.io/v1/` is `docker.io`.
pub fn registry_name(text: &str) -> String {
    let text = text.trim().trim_start_matches("https://").trim_start_matches("http://");
    let text = text.trim_end_matches('/');
    let (host, path) = text.split_once('/').unwrap_or((text, ""));
    match (host, path) {
        // Its address for logins is not the one for images.
        ("index.docker.io" | "registry-1.docker.io", "" | "v1" | "v2") => "docker.io".to_owned(),
        (host, "v1" | "v2") => host.to_owned(),
        _ => text.to_owned(),
    }
}

/// What a credential helper says.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Helped {
    username: String,
    secret: String,
}

/// The login for a registry, if Docker has one. `registry` may go on with the path of a repository.
pub fn credentials(registry: &str) -> Result<Option<Login>, Error> {
    let folder = std::env::var_os("DOCKER_CONFIG").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".docker"));
    let Some(path) = folder.or_else(home).map(|folder| folder.join("config.json")) else {
        return Ok(None);
    };
    let text = match File::open(&path).and_then(|file| cluster_input::text::read(file, BYTES_MAX)) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(
                Error::refused(format!("reading {}", path.display())).cause(error.to_string())
            );
        }
    };
    let config: Config = serde_json::from_str(&text).map_err(|error| {
        Error::refused(format!("{} is not Docker's configuration", path.display()))
            .cause(error.to_string())
    })?;
    find(&config, registry, ask_helper)
}

fn find(
    config: &Config,
    registry: &str,
    ask: impl Fn(&str, &str) -> Result<Option<Helped>, Error>,
) -> Result<Option<Login>, Error> {
    let host = registry.split('/').next().unwrap_or_default();
    let server = if host == "docker.io" { HUB } else { host };
    let helpers = config.cred_helpers.as_ref();
    let helper = helpers.and_then(|known| known.get(server).or_else(|| known.get(host)));
    let helper = helper.or(config.creds_store.as_ref()).map_or("", String::as_str);
    if !helper.is_empty()
        && let Some(Helped { username, secret }) = ask(helper, server)?
    {
        // In WSL it is a program of Windows.
        let is_kept = KEYCHAINS.contains(&helper.trim_end_matches(".exe"));
        let credentials = match username.as_str() {
            TOKEN_USER => Credentials { identity_token: secret, ..Credentials::default() },
            _ => Credentials { username, password: secret, ..Credentials::default() },
        };
        let is_fleeting = !is_kept || ends_soon(host, &credentials);
        return Ok(Some(Login { credentials, is_fleeting }));
    }
    let entry = config.auths.as_ref().and_then(|auths| entry(auths, registry));
    Ok(entry.map(|credentials| {
        let is_fleeting = ends_soon(host, &credentials);
        Login { credentials, is_fleeting }
    }))
}

fn ends_soon(host: &str, credentials: &Credentials) -> bool {
    let is_token = !credentials.identity_token.is_empty();
    is_fleeting(&credentials.username) || (is_token && host.contains(AZURE))
}

/// Podman keeps logins for parts of a registry, too: the longest path that fits counts.
fn entry(auths: &BTreeMap<String, Option<Entry>>, registry: &str) -> Option<Credentials> {
    let fitting = auths.iter().filter_map(|(name, entry)| {
        let name = registry_name(name);
        let rest = registry.strip_prefix(&name)?;
        let is_within = rest.is_empty() || rest.starts_with('/');
        Some((name.len(), entry.as_ref()?.credentials()?)).filter(|_| is_within)
    });
    fitting.max_by_key(|(length, _)| *length).map(|(_, credentials)| credentials)
}

impl Entry {
    /// None of an entry whose secret a helper keeps.
    fn credentials(&self) -> Option<Credentials> {
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let decoded =
            base64::engine::general_purpose::STANDARD.decode(text(&self.auth).trim()).ok();
        let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
        let (username, password) = match decoded.split_once(':') {
            Some((username, password)) => {
                (username.to_owned(), password.trim_matches('\0').to_owned())
            }
            None => (text(&self.username), text(&self.password)),
        };
        let mut credentials = Credentials { username, ..Credentials::default() };
        let secrets = [
            (&mut credentials.identity_token, text(&self.identitytoken)),
            (&mut credentials.registry_token, text(&self.registrytoken)),
            (&mut credentials.password, password),
        ];
        let (place, secret) = secrets.into_iter().find(|(_, secret)| !secret.is_empty())?;
        *place = secret;
        Some(credentials)
    }
}

/// Runs `docker-credential-NAME get`.
fn ask_helper(name: &str, server: &str) -> Result<Option<Helped>, Error> {
    let program = format!("docker-credential-{name}");
    let failed = |error: std::io::Error| {
        Error::refused(format!("running {program}, which Docker's configuration names"))
            .cause(error.to_string())
    };
    let mut helper = Command::new(&program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(failed)?;
    if let Some(mut stdin) = helper.stdin.take() {
        // A helper that does not read its input may still print a login.
        let _ = stdin.write_all(server.as_bytes());
    }
    let answer = helper.wait_with_output().map_err(failed)?;
    answer_of(&answer).map_err(|problem| {
        Error::refused(format!("{program}, which Docker's configuration names, gives no login"))
            .cause(problem)
    })
}

/// None: it knows no login, as it says in these words. Other errors are on standard output, too, where a secret would
/// be as well.
fn answer_of(answer: &Output) -> Result<Option<Helped>, String> {
    let text = String::from_utf8_lossy(&answer.stdout);
    match answer.status.success() {
        true => {
            let helped: Helped = serde_json::from_str(&text)
                .map_err(|_| "it says something else than a login".to_owned())?;
            Ok(Some(helped).filter(|helped| !helped.secret.is_empty()))
        }
        false if text.contains(NO_LOGIN) => Ok(None),
        false if text.trim().is_empty() || text.contains('{') => {
            Err(format!("it ended with {}", answer.status))
        }
        false => Err(text.trim().chars().take(MESSAGE_CHARS_MAX).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Config {
        serde_json::from_str(text).unwrap()
    }

    fn no_helper(_: &str, _: &str) -> Result<Option<Helped>, Error> {
        panic!("there is no helper")
    }

    #[test]
    fn logins_are_read_as_docker_writes_them() {
        // me:secret
        let config = config(
            r#"{"auths": {"https://index.docker.io/v1/": {"auth": "bWU6c2VjcmV0"},
                          "https://ghcr.io": {"auth": "bWU6c2VjcmV0", "identitytoken": "token"},
                          "kept.example": {}},
                "HttpHeaders": {"User-Agent": "x"}}"#,
        );
        let find = |registry| find(&config, registry, no_helper).unwrap();
        let hub = find("docker.io/library/web").unwrap().credentials;
        assert_eq!((hub.username.as_str(), hub.password.as_str()), ("me", "secret"));
        let token = find("ghcr.io").unwrap().credentials;
        assert_eq!((token.identity_token.as_str(), token.password.as_str()), ("token", ""));
        assert_eq!(find("kept.example"), None);
        assert_eq!(find("quay.io"), None);
    }

    #[test]
    fn docker_hub_is_known_by_all_of_its_names() {
        for name in
            ["https://index.docker.io/v1", "index.docker.io", "docker.io", "registry-1.docker.io"]
        {
            let config =
                config(&format!(r#"{{"auths": {{"{name}": {{"auth": "bWU6c2VjcmV0"}}}}}}"#));
            let hub = find(&config, "docker.io/library/web", no_helper).unwrap();
            assert_eq!(hub.unwrap().credentials.username, "me", "{name}");
        }
        let empty = config(r#"{"auths": null, "credHelpers": null, "credsStore": null}"#);
        assert_eq!(find(&empty, "docker.io", no_helper).unwrap(), None);
    }

    /// As Podman writes them: containers-auth.json(5).
    #[test]
    fn a_login_for_a_part_of_a_registry_is_for_that_part() {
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
            let found = find(&config, registry, no_helper).unwrap();
            assert_eq!(
                found.map(|login| login.credentials.username).as_deref(),
                user,
                "{registry}"
            );
        }
    }

    #[test]
    fn helpers_are_asked_first() {
        let config = config(r#"{"credsStore": "store", "credHelpers": {"ghcr.io": "own"}}"#);
        let ask = |helper: &str, server: &str| {
            let username = if helper == "own" { TOKEN_USER } else { "me" }.to_owned();
            Ok(Some(Helped { username, secret: format!("{helper} for {server}") }))
        };
        let own = find(&config, "ghcr.io/team/app", ask).unwrap().unwrap();
        assert_eq!(own.credentials.identity_token, "own for ghcr.io");
        let hub = find(&config, "docker.io", ask).unwrap().unwrap();
        assert_eq!(hub.credentials.password, format!("store for {HUB}"));
    }

    /// As docker-credential-helpers has it: what went wrong is on standard output.
    #[test]
    fn a_helper_that_fails_is_not_one_without_a_login() {
        use std::os::unix::process::ExitStatusExt as _;
        let says = |code: i32, text: &str| {
            let status = std::process::ExitStatus::from_raw(code << 8);
            let answer = Output { status, stdout: text.into(), stderr: Vec::new() };
            answer_of(&answer).map(|helped| helped.map(|helped| helped.secret))
        };
        let login = r#"{"ServerURL":"r.example","Username":"me","Secret":"s3cret"}"#;
        assert_eq!(says(0, login), Ok(Some("s3cret".to_owned())));
        assert_eq!(says(0, r#"{"Username":"","Secret":""}"#), Ok(None));
        assert_eq!(says(1, "credentials not found in native keychain\n"), Ok(None));
        assert_eq!(says(1, "the keychain is locked\n"), Err("the keychain is locked".to_owned()));
        for (code, text) in [(1, login), (1, ""), (0, "s3cret")] {
            let problem = says(code, text).unwrap_err();
            assert!(problem.starts_with("it ") && !problem.contains("s3cret"), "{problem}");
        }
    }

    #[test]
    fn logins_that_end_after_hours_are_known() {
        for (helper, username, is_fleeting) in [
            ("ecr-login", "AWS", true),
            ("gcloud", "_dcgcloud_token", true),
            ("osxkeychain", "me", false),
            // `aws ecr get-login-password | docker login --username AWS --password-stdin …`
            ("osxkeychain", "AWS", true),
            ("desktop.exe", "me", false),
        ] {
            let config = config(&format!(r#"{{"credsStore": "{helper}"}}"#));
            let ask = |_: &str, _: &str| {
                Ok(Some(Helped { username: username.to_owned(), secret: "x".to_owned() }))
            };
            let login = find(&config, "r.example", ask).unwrap().unwrap();
            assert_eq!(login.is_fleeting, is_fleeting, "{helper}, {username}");
        }
        // `az acr login` leaves an identity token, in whichever store is used.
        let config = config(r#"{"credsStore": "desktop"}"#);
        let ask = |_: &str, _: &str| {
            Ok(Some(Helped { username: TOKEN_USER.to_owned(), secret: "x".to_owned() }))
        };
        let find = |registry| find(&config, registry, ask).unwrap().unwrap();
        assert!(find("me.azurecr.io").is_fleeting && !find("r.example").is_fleeting);
    }

    #[test]
    fn registries_are_known_by_their_host_and_path() {
        for (typed, meant) in [
            ("https://index.docker.io/v1/", "docker.io"),
            ("docker.io", "docker.io"),
            ("https://ghcr.io", "ghcr.io"),
            ("http://localhost:5000/v2/", "localhost:5000"),
            ("registry.example.com/team/", "registry.example.com/team"),
        ] {
            assert_eq!(registry_name(typed), meant, "{typed}");
        }
    }
}
