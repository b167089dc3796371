//! Maps a request's method and path to its handler.

use futures::future::BoxFuture;
use http::Method;
use percent_encoding::percent_decode_str;

use crate::access::AccessScope;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::Reply;

pub struct ApiRoute {
    pub method: Method,
    /// Path pattern with at most one `{}`, which matches a name. As in Docker, names may contain slashes, so several
    /// patterns can match one path. The longest pattern wins.
    pub path: &'static str,
    pub required_scope: AccessScope,
    pub handler: fn(RequestContext) -> BoxFuture<'static, Result<Reply, DockerError>>,
}

/// Defines `ROUTES` from lines such as `GET "/nodes/{}" Discover => inspect;`, where `inspect` takes a
/// [`RequestContext`].
macro_rules! routes {
    ($($method:ident $path:literal $scope:ident => $handler:expr;)*) => {
        pub const ROUTES: &[$crate::route::ApiRoute] = &[$($crate::route::ApiRoute {
            method: ::http::Method::$method,
            path: $path,
            required_scope: $crate::access::AccessScope::$scope,
            handler: |call| Box::pin($handler(call)),
        }),*];
    };
}
pub(crate) use routes;

/// The minor version of API 1.x that this server reports. All responses have the format of this version.
pub const API_VERSION: u32 = 51;
/// The oldest supported minor version, which some clients pin.
pub const MIN_API_VERSION: u32 = 24;

/// Strips the optional `/v1.N` prefix, and returns the minor version and the rest of the path.
pub fn split_version(path: &str) -> Result<(u32, &str), DockerError> {
    let versioned = path.strip_prefix("/v").and_then(|rest| {
        let (version, rest) = rest.split_at(rest.find('/')?);
        let (major, minor) = version.split_once('.')?;
        Some((major.parse::<u32>().ok()?, minor.parse::<u32>().ok()?, rest))
    });
    match versioned {
        None => Ok((API_VERSION, path)),
        Some((major, minor, _)) if (major, minor) < (1, MIN_API_VERSION) => {
            Err(DockerError::invalid(format!(
                "client version {major}.{minor} is too old. Minimum supported API version is \
                 1.{MIN_API_VERSION}; upgrade the client"
            )))
        }
        Some((1, minor, rest)) => Ok((minor, rest)),
        Some((_, _, rest)) => Ok((API_VERSION, rest)),
    }
}

/// Returns the matching route, and the decoded name that matched its `{}`.
pub fn find<'a>(
    routes: impl Iterator<Item = &'a ApiRoute>,
    method: &Method,
    path: &str,
) -> Option<(&'a ApiRoute, String)> {
    // Dockerode and other clients send a trailing slash, as in `/networks/`.
    let path = path.strip_suffix('/').unwrap_or(path);
    let routes = routes.filter(|route| route.method == method);
    let matching = routes.filter_map(|route| Some((route, match_pattern(route.path, path)?)));
    let (route, name) = matching.min_by_key(|(_, name)| name.len())?;
    Some((route, percent_decode_str(name).decode_utf8_lossy().into_owned()))
}

fn match_pattern<'a>(pattern: &str, path: &'a str) -> Option<&'a str> {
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

    async fn noop_handler(_: RequestContext) -> Result<Reply, DockerError> {
        Ok(crate::reply::empty(http::StatusCode::OK))
    }

    routes! {
        GET "/images/json" Discover => noop_handler;
        GET "/images/{}" Discover => noop_handler;
        GET "/images/{}/json" Discover => noop_handler;
    }

    #[test]
    fn names_may_contain_slashes_and_longest_pattern_wins() {
        let found =
            |path| find(ROUTES.iter(), &Method::GET, path).map(|(route, name)| (route.path, name));
        assert_eq!(found("/images/json/"), Some(("/images/json", String::new())));
        assert_eq!(found("/images/a/b%2Fc:1/json"), Some(("/images/{}/json", "a/b/c:1".into())));
        assert_eq!(found("/images/"), None);
        assert!(find(ROUTES.iter(), &Method::POST, "/images/json").is_none());
    }

    #[test]
    fn api_version_is_optional_and_has_no_upper_bound() {
        assert_eq!(split_version("/version"), Ok((API_VERSION, "/version")));
        assert_eq!(split_version("/volumes/a.b/c"), Ok((API_VERSION, "/volumes/a.b/c")));
        assert_eq!(split_version("/v1.24/info"), Ok((24, "/info")));
        assert_eq!(split_version("/v1.99/info"), Ok((99, "/info")));
        assert!(split_version("/v1.23/info").unwrap_err().message.contains("too old"));
    }
}
