//! Registries: what a tag leads to, and the logins that clients send along.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use cluster_input::image_name;
use cluster_input::quote::shown;
use cluster_model::registry::repository;
use cluster_pb::control::v1 as pb;
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::call::Call;
use crate::error::Error;
use crate::lenient;
use crate::reply::{self, Reply};
use crate::route::routes;

routes! {
    // It makes workers call any host, and uses the cluster's logins. Clients need it only to write a service.
    GET "/distribution/{}/json" Manage => distribution;
    POST "/auth" Manage => auth;
}

const HEADER: &str = "x-registry-auth";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    username: String,
    password: String,
    /// `USER:PASSWORD` in base64.
    auth: String,
    serveraddress: String,
    identitytoken: String,
    registrytoken: String,
}

/// Clients differ in alphabet and padding.
fn decode(text: &str) -> Option<Vec<u8>> {
    STANDARD_NO_PAD
        .decode(text.trim().trim_end_matches('=').replace('-', "+").replace('_', "/"))
        .ok()
}

/// The registry of an address such as `https://index.docker.io/v1/`.
fn registry_at(address: &str) -> String {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.split('/').next().unwrap_or_default().to_ascii_lowercase() {
        host if ["index.docker.io", "registry-1.docker.io"].contains(&host.as_str()) => {
            image_name::DEFAULT_REGISTRY.to_owned()
        }
        host => host,
    }
}

impl Login {
    /// None without a secret: clients send such a header whenever they have no login.
    fn credentials(self) -> Option<pb::Credentials> {
        let Self { mut username, mut password, .. } = self;
        let pair = decode(&self.auth).and_then(|bytes| String::from_utf8(bytes).ok());
        if let Some((user, secret)) =
            pair.as_ref().and_then(|it| it.split_once(':')).filter(|_| password.is_empty())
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

/// None also for a header that cannot be read, as in Docker, and for a login of another registry.
fn credentials_for(header: Option<&str>, image: &str) -> Option<pb::Credentials> {
    let login: Login = lenient::read(&serde_json::from_slice(&decode(header?)?).ok()?).ok()?;
    let registry = image_name::parse(image).ok()?.registry;
    let is_for_it = login.serveraddress.is_empty()
        || registry_at(&login.serveraddress).eq_ignore_ascii_case(&registry);
    login.credentials().filter(|_| is_for_it)
}

/// As with `clusterctl --with-registry-auth`, the login is for this repository alone, so it replaces none of the
/// registry's.
pub async fn store_login(call: &Call, image: &str) -> Result<(), Error> {
    if let credentials @ Some(_) = credentials_for(call.header(HEADER), image) {
        call.control
            .set_login(pb::SetLoginRequest { registry: repository(image), credentials })
            .await?;
    }
    Ok(())
}

/// An image that was loaded from an archive has that digest on the workers, so it runs when a client pins it.
async fn distribution(call: Call) -> Result<Reply, Error> {
    let image = call.name.clone();
    if let Err(why) = image_name::parse(&image) {
        return Err(Error::invalid(format!(
            "invalid reference format: `{}`: {why}",
            shown(&image)
        )));
    }
    let credentials = credentials_for(call.header(HEADER), &image);
    let found = call.control.resolve_image(pb::ResolveImageRequest { image, credentials }).await?;
    if !found.error.is_empty() {
        return Err(Error::new(
            StatusCode::NOT_FOUND,
            format!("No such image: {}: {}", call.name, found.error),
        ));
    }
    // Without platforms: a client would make constraints of them, and our workers choose their own.
    Ok(reply::ok(json!({ "Descriptor": { "digest": found.digest }, "Platforms": [] })))
}

/// `docker login` keeps a login on the client's machine only if this succeeds, and `--with-registry-auth` needs it
/// there. Nothing is stored here, and only a pull could check it.
async fn auth(mut call: Call) -> Result<Reply, Error> {
    if call.body::<Login>().await?.credentials().is_none() {
        return Err(Error::new(StatusCode::UNAUTHORIZED, "the login has no password and no token"));
    }
    let status = "Login Succeeded (the registry sees it only with the first pull)";
    Ok(reply::ok(json!({ "Status": status, "IdentityToken": "" })))
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE};
    use serde_json::Value;

    use super::*;

    fn read(login: Value, image: &str) -> Option<pb::Credentials> {
        credentials_for(Some(&URL_SAFE.encode(login.to_string())), image)
    }

    #[test]
    fn a_login_counts_only_with_a_secret_and_for_its_own_registry() {
        let at = |address: &str| json!({ "Username": "me", "password": "???>>>", "ServerAddress": address });
        let mine = pb::Credentials {
            username: "me".into(),
            password: "???>>>".into(),
            ..Default::default()
        };
        for (login, image, counts) in [
            (at("https://index.docker.io/v1/"), "web:1", true),
            (at("registry.test:5000"), "registry.test:5000/team/web", true),
            (at(""), "registry.test/web", true),
            (json!({ "auth": STANDARD.encode("me:???>>>") }), "web", true),
            (at("registry.test"), "registry.test:5000/web", false),
            (at("https://index.docker.io/v1/"), "registry.test/web", false),
            (
                json!({ "username": "me", "serveraddress": "registry.test" }),
                "registry.test/web",
                false,
            ),
            (json!({}), "web", false),
            (Value::Null, "web", false),
        ] {
            assert_eq!(read(login.clone(), image), counts.then(|| mine.clone()), "{login}");
        }
        assert_eq!(
            [Some(""), Some("!"), None].map(|header| credentials_for(header, "web")),
            [None, None, None]
        );
    }

    #[test]
    fn a_token_comes_before_a_password() {
        let read = read(json!({ "password": "old", "identitytoken": "new" }), "web").unwrap();
        assert_eq!((read.password.as_str(), read.identity_token.as_str()), ("", "new"));
    }
}
