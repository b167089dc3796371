//! Docker credential helpers, which provide short-lived registry credentials. Each pull runs `docker-credential-NAME
//! get` with the registry on standard input.

use std::process::{Output, Stdio};
use std::str::FromStr;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::options::RegistryCredentials;

/// Time limit for one run. A helper queries its cloud provider's own service, which responds promptly or not at all.
const HELPER_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_MESSAGE_CHARS: usize = 300;
/// The server URL by which helpers identify Docker Hub.
const DOCKER_HUB_SERVER_URL: &str = "https://index.docker.io/v1/";
/// The user name that marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";
/// The message with which a helper reports that it has no credentials. Any other message is a failure.
const NO_CREDENTIALS_MESSAGE: &str = "credentials not found";

/// A credential helper and the registry that it serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CredentialHelper {
    registry: String,
    program: String,
}

impl FromStr for CredentialHelper {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const USAGE: &str = "use HOST[:PORT]=NAME; the program is docker-credential-NAME";
        let (registry, name) = text.split_once('=').ok_or(USAGE)?;
        let is_valid = |text: &str| !text.is_empty() && !text.contains(['/', ' ', '\t']);
        if is_valid(registry) && is_valid(name) {
            Ok(Self {
                registry: registry.to_owned(),
                program: format!(
                    "docker-credential-{}",
                    name.trim_start_matches("docker-credential-")
                ),
            })
        } else {
            Err(USAGE)
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

impl CredentialHelper {
    pub(super) fn serves_registry(&self, registry: &str) -> bool {
        self.registry == registry
    }

    pub(super) fn program(&self) -> &str {
        &self.program
    }

    /// Runs the helper and returns its credentials, or `None` if it has none. Error messages never contain a secret.
    pub(super) async fn credentials(&self) -> Result<Option<RegistryCredentials>, String> {
        let to_message = |problem: String| format!("`{}` {problem}", self.program);
        let output = tokio::time::timeout(HELPER_TIMEOUT, self.run()).await;
        let output = output.map_err(|_| to_message("does not answer in time".to_owned()))?;
        let output = output.map_err(|error| to_message(format!("cannot be run: {error}")))?;
        parse_output(&output).map_err(to_message)
    }

    async fn run(&self) -> std::io::Result<Output> {
        let mut helper = Command::new(&self.program)
            .arg("get")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Docker also passes stderr through. Some helpers explain only there why they have no credentials.
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = helper.stdin.take() {
            let server = if self.registry == super::DOCKER_HUB {
                DOCKER_HUB_SERVER_URL
            } else {
                &self.registry
            };
            // Ignore write errors: a helper that does not read its input reports the reason itself.
            let _ = stdin.write_all(format!("{server}\n").as_bytes()).await;
        }
        helper.wait_with_output().await
    }
}

fn parse_output(output: &Output) -> Result<Option<RegistryCredentials>, String> {
    if !output.status.success() {
        // Helpers print both errors and credentials to standard output. Text that may be JSON could contain a secret,
        // so the error message omits it.
        let text = String::from_utf8_lossy(&output.stdout);
        let text: String = text.trim().chars().take(MAX_MESSAGE_CHARS).collect();
        return match text.contains(NO_CREDENTIALS_MESSAGE) {
            true => Ok(None),
            false if text.is_empty() || text.contains('{') => {
                Err(format!("ended with {}", output.status))
            }
            false => Err(format!("says: {text}")),
        };
    }
    let parsed = serde_json::from_slice(&output.stdout);
    let HelperOutput { username, secret } =
        parsed.map_err(|_| "gives something else than a login")?;
    Ok(match username.as_str() {
        // Docker also treats an empty secret as anonymous access.
        _ if secret.is_empty() => None,
        TOKEN_USER => Some(RegistryCredentials::IdentityToken(secret)),
        _ => Some(RegistryCredentials::Basic { username, password: secret }),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::*;
    use crate::{ImageStore, PullPolicy, RegistryOptions};

    const NOT_FOUND: &str = "echo credentials not found in native keychain; exit 1";

    #[test]
    fn helper_flag_is_parsed_and_validated() {
        let helper: CredentialHelper =
            "1.dkr.ecr.eu-west-1.amazonaws.com=ecr-login".parse().unwrap();
        assert_eq!(helper.program, "docker-credential-ecr-login");
        assert!(
            helper.serves_registry("1.dkr.ecr.eu-west-1.amazonaws.com")
                && !helper.serves_registry("ecr")
        );
        for bad in ["ecr-login", "r.example=", "=x", "r.example=/bin/x", "https://r.example=x"] {
            assert!(bad.parse::<CredentialHelper>().is_err(), "{bad}");
        }
    }

    fn script_helper(dir: &Path, registry: &str, script: &str) -> CredentialHelper {
        let (program, temp_path) = (dir.join("helper"), dir.join("partial"));
        std::fs::write(&temp_path, format!("#!/bin/sh\nread server\n{script}\n")).unwrap();
        std::fs::set_permissions(&temp_path, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::rename(&temp_path, &program).unwrap();
        CredentialHelper { registry: registry.to_owned(), program: program.display().to_string() }
    }

    /// Covers the protocol of docker-credential-helpers.
    #[tokio::test]
    async fn helper_output_is_parsed_without_leaking_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let run_script =
            async |script: &str| script_helper(dir.path(), "r.example", script).credentials().await;
        let basic_result = run_script(
            r#"echo "{\"ServerURL\":\"$server\",\"Username\":\"AWS\",\"Secret\":\"$server\"}""#,
        );
        let basic = RegistryCredentials::Basic {
            username: "AWS".to_owned(),
            password: "r.example".to_owned(),
        };
        assert!(basic_result.await == Ok(Some(basic)));
        let token_result = run_script(r#"echo '{"Username":"<token>","Secret":"s"}'"#).await;
        assert!(token_result == Ok(Some(RegistryCredentials::IdentityToken("s".to_owned()))));
        for none in [NOT_FOUND, r#"echo '{"Username":"","Secret":""}'"#] {
            assert!(run_script(none).await == Ok(None), "{none}");
        }
        for (script, expected) in [
            ("echo no role; exit 1", "says: no role"),
            (r#"echo '{"Secret":"s3cret"}'; exit 1"#, "ended with"),
            ("echo s3cret", "something else than a login"),
        ] {
            let error = run_script(script).await.unwrap_err();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }

    /// amazon-ecr-credential-helper reports "not found" after any error; see its ecr-login/ecr.go.
    #[tokio::test]
    async fn missing_credentials_error_names_the_helper() {
        let dir = tempfile::tempdir().unwrap();
        let registry = cluster_registries::MockRegistry::start("ecr");
        let credential_helpers = vec![script_helper(dir.path(), &registry.address, NOT_FOUND)];
        let options = RegistryOptions { credential_helpers, ..RegistryOptions::default() };
        let store = ImageStore::open(&dir.path().join("images")).unwrap();
        let reference = format!("{}/library/app:1", registry.address).parse().unwrap();
        let pulled =
            store.ensure_image(&reference, PullPolicy::Missing, &options, None, None).await;
        let error = pulled.unwrap_err();
        assert!(!error.is_permanent());
        assert!(error.to_string().contains("helper` gives none"), "{error}");
    }
}
