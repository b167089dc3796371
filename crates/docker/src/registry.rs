//! Registry endpoints: resolves tags to digests, and handles the credentials that clients send.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use cluster_input::image_name;
use cluster_input::quote::excerpt;
use cluster_model::registry::repository;
use cluster_pb::control::v1 as pb;
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::context::RequestContext;
use crate::error::DockerError;
use crate::lenient;
use crate::reply::{self, Reply};
use crate::route::routes;

routes! {
    // This route requires the scope `manage`, because it makes workers contact any host and uses the cluster's registry
    // logins. Clients call it only to create or update a service.
    GET "/distribution/{}/json" Manage => distribution;
    POST "/auth" Manage => auth;
}

const AUTH_HEADER: &str = "x-registry-auth";

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuthConfig {
    username: String,
    password: String,
    /// `USER:PASSWORD` in base64.
    auth: String,
    serveraddress: String,
    identitytoken: String,
    registrytoken: String,
}

/// Decodes base64 with either alphabet and optional padding, because clients differ in both.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD
        .decode(text.trim().trim_end_matches('=').replace('-', "+").replace('_', "/"))
        .ok()
}

/// Extracts the registry name from a server address such as `https://index.docker.io/v1/`.
fn registry_from_address(address: &str) -> String {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.split('/').next().unwrap_or_default().to_ascii_lowercase() {
        host if ["index.docker.io", "registry-1.docker.io"].contains(&host.as_str()) => {
            image_name::DEFAULT_REGISTRY.to_owned()
        }
        host => host,
    }
}

impl AuthConfig {
    /// Returns `None` if there is no password or token. Clients send an auth header without either when they are not
    /// logged in.
    fn into_credentials(self) -> Option<pb::Credentials> {
        let Self { mut username, mut password, .. } = self;
        let user_and_password =
            decode_base64(&self.auth).and_then(|bytes| String::from_utf8(bytes).ok());
        if let Some((user, secret)) = user_and_password
            .as_ref()
            .and_then(|text| text.split_once(':'))
            .filter(|_| password.is_empty())
        {
            (username, password) = (user.to_owned(), secret.to_owned());
        }
        let mut credentials = pb::Credentials { username, ..Default::default() };
        if !self.registrytoken.is_empty() {
            credentials.registry_token = self.registrytoken;
        } else if !self.identitytoken.is_empty() {
            credentials.identity_token = self.identitytoken;
        } else if !password.is_empty() {
            credentials.password = password;
        } else {
            return None;
        }
        Some(credentials)
    }
}

/// Extracts the credentials for `image` from the auth header. Returns `None` if they are for another registry or, as in
/// Docker, if the header is malformed.
fn credentials_for(header: Option<&str>, image: &str) -> Option<pb::Credentials> {
    let login: AuthConfig =
        lenient::from_value(&serde_json::from_slice(&decode_base64(header?)?).ok()?).ok()?;
    let registry = image_name::parse(image).ok()?.registry;
    let is_same_registry = login.serveraddress.is_empty()
        || registry_from_address(&login.serveraddress).eq_ignore_ascii_case(&registry);
    login.into_credentials().filter(|_| is_same_registry)
}

/// Stores the credentials from the request's auth header. As with `clusterctl --with-registry-auth`, they apply only to
/// the repository of `image` and do not replace a registry-wide login.
pub async fn store_login(ctx: &RequestContext, image: &str) -> Result<(), DockerError> {
    if let credentials @ Some(_) = credentials_for(ctx.header(AUTH_HEADER), image) {
        ctx.control
            .set_login(pb::SetLoginRequest { registry: repository(image), credentials })
            .await?;
    }
    Ok(())
}

/// Resolves an image's tag to a digest, which the client then pins in the service spec. This also works for an image
/// that was loaded from an archive, because the workers store it under the same digest.
async fn distribution(ctx: RequestContext) -> Result<Reply, DockerError> {
    let image = ctx.name.clone();
    if let Err(reason) = image_name::parse(&image) {
        return Err(DockerError::invalid(format!(
            "invalid reference format: `{}`: {reason}",
            excerpt(&image)
        )));
    }
    let credentials = credentials_for(ctx.header(AUTH_HEADER), &image);
    let resolved =
        ctx.control.resolve_image(pb::ResolveImageRequest { image, credentials }).await?;
    if !resolved.error.is_empty() {
        return Err(DockerError::new(
            StatusCode::NOT_FOUND,
            format!("No such image: {}: {}", ctx.name, resolved.error),
        ));
    }
    // Platforms are omitted: clients would turn them into constraints, and each worker selects its own platform.
    Ok(reply::ok(json!({ "Descriptor": { "digest": resolved.digest }, "Platforms": [] })))
}

/// Accepts any login that has a password or token, without storing or verifying it: only a pull could verify it. The
/// request must succeed, because only then does `docker login` save the credentials on the client, where
/// `--with-registry-auth` reads them.
async fn auth(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    if ctx.body::<AuthConfig>().await?.into_credentials().is_none() {
        return Err(DockerError::new(
            StatusCode::UNAUTHORIZED,
            "the login has no password and no token",
        ));
    }
    let status = "Login Succeeded (the registry sees it only with the first pull)";
    Ok(reply::ok(json!({ "Status": status, "IdentityToken": "" })))
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE};
    use serde_json::Value;

    use super::*;

    fn parse_login(login: Value, image: &str) -> Option<pb::Credentials> {
        credentials_for(Some(&URL_SAFE.encode(login.to_string())), image)
    }

    #[test]
    fn login_requires_secret_and_matching_registry() {
        let login_for = |address: &str| json!({ "Username": "me", "password": "???>>>", "ServerAddress": address });
        let expected = pb::Credentials {
            username: "me".into(),
            password: "???>>>".into(),
            ..Default::default()
        };
        for (login, image, is_accepted) in [
            (login_for("https://index.docker.io/v1/"), "web:1", true),
            (login_for("registry.test:5000"), "registry.test:5000/team/web", true),
            (login_for(""), "registry.test/web", true),
            (json!({ "auth": STANDARD.encode("me:???>>>") }), "web", true),
            (login_for("registry.test"), "registry.test:5000/web", false),
            (login_for("https://index.docker.io/v1/"), "registry.test/web", false),
            (
                json!({ "username": "me", "serveraddress": "registry.test" }),
                "registry.test/web",
                false,
            ),
            (json!({}), "web", false),
            (Value::Null, "web", false),
        ] {
            assert_eq!(
                parse_login(login.clone(), image),
                is_accepted.then(|| expected.clone()),
                "{login}"
            );
        }
        assert_eq!(
            [Some(""), Some("!"), None].map(|header| credentials_for(header, "web")),
            [None, None, None]
        );
    }

    #[test]
    fn token_takes_precedence_over_password() {
        let credentials =
            parse_login(json!({ "password": "old", "identitytoken": "new" }), "web").unwrap();
        assert_eq!(
            (credentials.password.as_str(), credentials.identity_token.as_str()),
            ("", "new")
        );
    }
}
