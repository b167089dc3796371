//! Registry credentials. They are stored in the cluster state, and workers receive the credentials for the images that
//! they pull.

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::validate::ValidationError;

/// Maximum number of logins in a cluster.
pub const LOGINS_MAX: usize = 1024;
const SCOPE_BYTES_MAX: usize = 512;
const SECRET_BYTES_MAX: usize = 64 * 1024;

/// The stored credentials for one scope: a registry host with an optional repository path, such as `ghcr.io/team`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredLogin {
    /// The log index of the last change.
    pub version: u64,
    pub changed_at_ms: u64,
    pub credentials: LoginCredentials,
}

/// The credentials that are sent to a registry or its token server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginCredentials {
    Password {
        username: String,
        password: Secret,
    },
    /// An OAuth refresh token, which Docker calls an identity token.
    IdentityToken {
        username: String,
        token: Secret,
    },
    /// A bearer token that is sent unchanged.
    RegistryToken {
        token: Secret,
    },
}

impl LoginCredentials {
    pub fn username(&self) -> &str {
        match self {
            Self::Password { username, .. } | Self::IdentityToken { username, .. } => username,
            Self::RegistryToken { .. } => "",
        }
    }

    fn secret(&self) -> &Secret {
        match self {
            Self::Password { password: secret, .. }
            | Self::IdentityToken { token: secret, .. }
            | Self::RegistryToken { token: secret } => secret,
        }
    }
}

/// Validates a login before it is stored. The scope is `HOST[:PORT][/PATH]`.
pub fn check(scope: &str, credentials: &LoginCredentials) -> Result<(), ValidationError> {
    let invalid = |field: &str, problem: &str| {
        Err(ValidationError { field: field.into(), problem: problem.into() })
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:/[]".contains(c);
    if scope.is_empty() || scope.len() > SCOPE_BYTES_MAX || !scope.chars().all(is_allowed) {
        return invalid("registry", "is not HOST[:PORT][/PATH]; write for example ghcr.io");
    }
    let secret = credentials.secret().expose();
    if secret.is_empty() || secret.len() > SECRET_BYTES_MAX {
        return invalid("password", "is empty or longer than 64 KiB");
    }
    if credentials.username().len() > SCOPE_BYTES_MAX {
        return invalid("username", "is longer than 512 bytes");
    }
    Ok(())
}

/// Returns the fully qualified repository of an image name, following Docker's rules: `web:1` becomes
/// `docker.io/library/web`.
pub fn repository(image: &str) -> String {
    let name = image.split('@').next().unwrap_or_default();
    // A colon after the last slash starts a tag. An earlier colon starts a port.
    let name = match name.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => name,
    };
    match name.split_once('/') {
        Some(("index.docker.io", path)) => format!("docker.io/{path}"),
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => name.to_owned(),
        Some(_) => format!("docker.io/{name}"),
        None => format!("docker.io/library/{name}"),
    }
}

/// Returns the login for a repository such as `ghcr.io/team/app`. A scope matches if it equals the repository or is a
/// parent path of it. The longest matching scope wins.
pub fn login_for_repository<'a, T>(
    logins: impl Iterator<Item = (&'a str, T)>,
    repository: &str,
) -> Option<(&'a str, T)> {
    let covers = |scope: &str| {
        let rest = repository.strip_prefix(scope);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    logins.filter(|(scope, _)| covers(scope)).max_by_key(|(scope, _)| scope.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_scope_wins() {
        let logins = ["ghcr.io", "ghcr.io/team", "ghcr.io/tea", "docker.io"];
        let scope_for = |repository| {
            login_for_repository(logins.iter().map(|scope| (*scope, ())), repository)
                .map(|(scope, ())| scope)
        };
        assert_eq!(scope_for("ghcr.io/team/app"), Some("ghcr.io/team"));
        assert_eq!(scope_for("ghcr.io/teams/app"), Some("ghcr.io"));
        assert_eq!(scope_for("ghcr.io/team"), Some("ghcr.io/team"));
        assert_eq!(scope_for("quay.io/team/app"), None);
    }

    #[test]
    fn image_names_are_normalized_like_docker() {
        for (image, expected) in [
            ("web", "docker.io/library/web"),
            ("web:1", "docker.io/library/web"),
            ("team/web:1@sha256:00", "docker.io/team/web"),
            ("index.docker.io/team/web", "docker.io/team/web"),
            ("localhost:5000/web", "localhost:5000/web"),
            ("localhost/web:1", "localhost/web"),
            ("ghcr.io/team/web:1", "ghcr.io/team/web"),
        ] {
            assert_eq!(repository(image), expected, "{image}");
        }
    }

    #[test]
    fn login_requires_registry_and_secret() {
        let login = |password: &str| LoginCredentials::Password {
            username: "me".into(),
            password: Secret::new(password.into()),
        };
        assert!(check("localhost:5000", &login("x")).is_ok());
        assert_eq!(check("https://ghcr.io?", &login("x")).unwrap_err().field, "registry");
        assert_eq!(check("ghcr.io", &login("")).unwrap_err().field, "password");
    }
}
