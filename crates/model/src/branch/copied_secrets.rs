//! Recognizes the origin's passwords in a branch, where they arrive when a deploy reads production's `.env`.

use crate::secrets::{FileContent, FileKind};
use crate::spec::{ServiceSpec, stack_label};
use crate::state::State;

/// Shorter values are switches and numbers, such as `true`.
const PASSWORD_BYTES_MIN: usize = 6;

/// Returns the password in a variable: the one of a URL, or the whole value if the name suggests a password.
fn password((name, value): &(String, String)) -> Option<&str> {
    let in_url = || {
        let authority = value.split_once("://")?.1.split('/').next()?;
        Some(authority.rsplit_once('@')?.0.split_once(':')?.1)
    };
    let is_password_word = |word: &str| {
        ["PASS", "SECRET", "TOKEN"].iter().any(|part| word.contains(part)) || word.ends_with("KEY")
    };
    // A path names the file of a secret, and an address names a service.
    let is_password = name.to_ascii_uppercase().split('_').any(is_password_word)
        && !value.starts_with('/')
        && !value.contains("://");
    let password = in_url().or(is_password.then_some(value.as_str()));
    password.filter(|password| password.len() >= PASSWORD_BYTES_MIN)
}

/// Returns the names of the spec's variables that contain a password of the origin's variables.
pub(super) fn variables<'a>(state: &State, origin: &str, spec: &'a ServiceSpec) -> Vec<&'a str> {
    let services = state.services().filter(|service| service.stack_name() == Some(origin));
    let variables = services.flat_map(|service| &service.spec.task.container.env);
    let passwords = Vec::from_iter(variables.filter_map(password));
    let own = spec.task.container.env.iter();
    own.filter(|variable| password(variable).is_some_and(|own| passwords.contains(&own)))
        .map(|(name, _)| name.as_str())
        .collect()
}

pub(super) fn is_secret_of(state: &State, origin: &str, content: &FileContent) -> bool {
    state.files().any(|(kind, _, file)| {
        kind == FileKind::Secret
            && stack_label(&file.labels) == Some(origin)
            && file.contents.get(&file.newest_version()) == Some(content)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_found_by_name_and_in_urls() {
        for (name, value, expected) in [
            ("POSTGRES_PASSWORD", "hunter22", Some("hunter22")),
            ("apikey", "hunter22", Some("hunter22")),
            ("DATABASE_URL", "postgres://shop:hunter22@db/shop", Some("hunter22")),
            ("DATABASE_URL", "postgres://shop@db:543210/a:b@c", None),
            ("POSTGRES_PASSWORD_FILE", "/run/secrets/db", None),
            ("TOKEN_URL", "https://login.example.com/token", None),
            ("KEYCLOAK_REALM", "customers", None),
            ("USE_TOKENS", "true", None),
        ] {
            assert_eq!(password(&(name.into(), value.into())), expected, "{name}={value}");
        }
    }
}
