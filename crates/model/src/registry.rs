//! Credentials for registries. They are the cluster's: workers get those of the images they pull.

use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::validate::Invalid;

/// Logins that a cluster keeps at most.
pub const LOGINS_MAX: usize = 1024;
const SCOPE_MAX: usize = 512;
const SECRET_MAX: usize = 64 * 1024;

/// One login.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// Log index of its last change.
    pub version: u64,
    pub changed_at_ms: u64,
    pub credentials: Credentials,
}

/// What a registry, or its token server, wants to see.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credentials {
    Password {
        username: String,
        password: Secret,
    },
    /// An OAuth refresh token, which Docker calls identity token.
    IdentityToken {
        username: String,
        token: Secret,
    },
    /// A bearer token, used as it is.
    RegistryToken {
        token: Secret,
    },
}

impl Credentials {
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

/// Checks a login before it is stored. The scope is `HOST[:PORT][/PATH]`.
pub fn check(scope: &str, credentials: &Credentials) -> Result<(), Invalid> {
    let refuse =
        |field: &str, problem: &str| Err(Invalid { field: field.into(), problem: problem.into() });
    let plain = |c: char| c.is_ascii_alphanumeric() || ".-_:/[]".contains(c);
    if scope.is_empty() || scope.len() > SCOPE_MAX || !scope.chars().all(plain) {
        return refuse("registry", "is not HOST[:PORT][/PATH]; write for example ghcr.io");
    }
    let secret = credentials.secret().expose();
    if secret.is_empty() || secret.len() > SECRET_MAX {
        return refuse("password", "is empty or longer than 64 KiB");
    }
    if credentials.username().len() > SCOPE_MAX {
        return refuse("username", "is longer than 512 bytes");
    }
    Ok(())
}

/// The repository that an image's name means, as Docker reads it: `web:1` is
/// `docker.io/library/web`.
pub fn repository(image: &str) -> String {
    let name = image.split('@').next().unwrap_or_default();
    // A tag comes after the last slash; a port does not.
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

/// The credentials for a repository such as `ghcr.io/team/app`: those with the longest scope that is
/// the repository or a folder above it.
pub fn for_repository<'a, T>(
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
    fn the_longest_scope_wins() {
        let logins = ["ghcr.io", "ghcr.io/team", "ghcr.io/tea", "docker.io"];
        let of = |repository| {
            for_repository(logins.iter().map(|scope| (*scope, ())), repository)
                .map(|(scope, ())| scope)
        };
        assert_eq!(of("ghcr.io/team/app"), Some("ghcr.io/team"));
        assert_eq!(of("ghcr.io/teams/app"), Some("ghcr.io"));
        assert_eq!(of("ghcr.io/team"), Some("ghcr.io/team"));
        assert_eq!(of("quay.io/team/app"), None);
    }

    #[test]
    fn names_mean_what_docker_takes_them_for() {
        for (image, meant) in [
            ("web", "docker.io/library/web"),
            ("web:1", "docker.io/library/web"),
            ("team/web:1@sha256:00", "docker.io/team/web"),
            ("index.docker.io/team/web", "docker.io/team/web"),
            ("localhost:5000/web", "localhost:5000/web"),
            ("localhost/web:1", "localhost/web"),
            ("ghcr.io/team/web:1", "ghcr.io/team/web"),
        ] {
            assert_eq!(repository(image), meant, "{image}");
        }
    }

    #[test]
    fn a_login_needs_a_registry_and_a_secret() {
        let login = |password: &str| Credentials::Password {
            username: "me".into(),
            password: Secret::new(password.into()),
        };
        assert!(check("localhost:5000", &login("x")).is_ok());
        assert_eq!(check("https://ghcr.io?", &login("x")).unwrap_err().field, "registry");
        assert_eq!(check("ghcr.io", &login("")).unwrap_err().field, "password");
    }
}
