//! Which handler answers a method and a path.

use futures::future::BoxFuture;
use http::Method;
use percent_encoding::percent_decode_str;

use crate::access::Scope;
use crate::call::Call;
use crate::error::Error;
use crate::reply::Reply;

pub struct Route {
    pub method: Method,
    /// With at most one `{}`, for a name. As in Docker, a name may hold slashes, so the longest pattern wins.
    pub path: &'static str,
    pub needs: Scope,
    pub handler: fn(Call) -> BoxFuture<'static, Result<Reply, Error>>,
}

/// Defines `ROUTES` from lines such as `GET "/nodes/{}" Discover => inspect;`, where `inspect` takes a [`Call`].
macro_rules! routes {
    ($($method:ident $path:literal $scope:ident => $handler:expr;)*) => {
        pub const ROUTES: &[$crate::route::Route] = &[$($crate::route::Route {
            method: ::http::Method::$method,
            path: $path,
            needs: $crate::access::Scope::$scope,
            handler: |call| Box::pin($handler(call)),
        }),*];
    };
}
pub(crate) use routes;

/// The minor number of API 1: what we report, and the shape of all answers.
pub const VERSION: u32 = 51;
/// Some programs pin it.
pub const OLDEST_VERSION: u32 = 24;

/// Takes the optional `/v1.N` off a path.
pub fn version(path: &str) -> Result<(u32, &str), Error> {
    let numbered = path.strip_prefix("/v").and_then(|rest| {
        let (number, rest) = rest.split_at(rest.find('/')?);
        let (major, minor) = number.split_once('.')?;
        Some((major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?, rest))
    });
    match numbered {
        None => Ok((VERSION, path)),
        Some((major, minor, _)) if (major, minor) < (1, OLDEST_VERSION) => {
            Err(Error::invalid(format!(
                "client version {major}.{minor} is too old. Minimum supported API version is \
                 1.{OLDEST_VERSION}; upgrade the client"
            )))
        }
        Some((1, minor, rest)) => Ok((minor, rest)),
        Some((_, _, rest)) => Ok((VERSION, rest)),
    }
}

/// The route, and the name in the path.
pub fn find<'a>(
    routes: impl Iterator<Item = &'a Route>,
    method: &Method,
    path: &str,
) -> Option<(&'a Route, String)> {
    // Dockerode and others write `/networks/`.
    let path = path.strip_suffix('/').unwrap_or(path);
    let routes = routes.filter(|route| route.method == method);
    let fitting = routes.filter_map(|route| Some((route, name_in(route.path, path)?)));
    let (route, name) = fitting.min_by_key(|(_, name)| name.len())?;
    Some((route, percent_decode_str(name).decode_utf8_lossy().into_owned()))
}

fn name_in<'a>(pattern: &str, path: &'a str) -> Option<&'a str> {
    match pattern.split_once("{}") {
        None => (pattern == path).then_some(""),
        Some((before, after)) => {
            path.strip_prefix(before)?.strip_suffix(after).filter(|name| !name.is_empty())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn nothing(_: Call) -> Result<Reply, Error> {
        Ok(crate::reply::empty(http::StatusCode::OK))
    }

    routes! {
        GET "/images/json" Discover => nothing;
        GET "/images/{}" Discover => nothing;
        GET "/images/{}/json" Discover => nothing;
    }

    #[test]
    fn names_may_hold_slashes_and_the_longest_pattern_wins() {
        let found =
            |path| find(ROUTES.iter(), &Method::GET, path).map(|(it, name)| (it.path, name));
        assert_eq!(found("/images/json/"), Some(("/images/json", String::new())));
        assert_eq!(found("/images/a/b%2Fc:1/json"), Some(("/images/{}/json", "a/b/c:1".into())));
        assert_eq!(found("/images/"), None);
        assert!(find(ROUTES.iter(), &Method::POST, "/images/json").is_none());
    }

    #[test]
    fn the_version_is_optional_and_has_no_upper_bound() {
        assert_eq!(version("/version"), Ok((VERSION, "/version")));
        assert_eq!(version("/volumes/a.b/c"), Ok((VERSION, "/volumes/a.b/c")));
        assert_eq!(version("/v1.24/info"), Ok((24, "/info")));
        assert_eq!(version("/v1.99/info"), Ok((99, "/info")));
        assert!(version("/v1.23/info").unwrap_err().message.contains("too old"));
    }
}
