//! The context of one request: everything that its handler needs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::access::CallerRights;
use crate::containers::container::TaskContainer;
use crate::control::Control;
use crate::error::DockerError;
use crate::filters::QueryFilters;
use crate::lenient;
use crate::mirror::ClusterSnapshot;
use crate::shared::EngineState;

/// Maximum size of a request body. It leaves space for the largest Swarm config object after base64 encoding.
const MAX_BODY_BYTES: usize = 2 << 20;
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(30);

pub struct RequestContext {
    pub engine: Arc<EngineState>,
    /// Client for the cluster API that acts on behalf of the caller.
    pub control: Arc<dyn Control>,
    pub rights: CallerRights,
    /// Minor version of the Docker API that the client uses.
    pub api_version: u32,
    /// The object name or ID that matched `{}` in the route's path.
    pub name: String,
    pub request: Request<Incoming>,
}

impl RequestContext {
    /// Returns the current snapshot of the cluster's objects.
    pub async fn objects(&self) -> Result<Arc<ClusterSnapshot>, DockerError> {
        self.engine.mirror.objects().await
    }

    /// Returns a copy of `objects` that includes the image configurations of these containers.
    pub async fn with_image_configs(
        &self,
        objects: &ClusterSnapshot,
        containers: Vec<TaskContainer<'_>>,
    ) -> ClusterSnapshot {
        self.engine.image_configs.attach(&*self.control, objects, containers).await
    }

    /// Returns a query parameter. An empty value counts as absent.
    pub fn query_param(&self, name: &str) -> Option<String> {
        let query = self.request.uri().query().unwrap_or_default();
        let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name)?;
        Some(value.into_owned()).filter(|value| !value.is_empty())
    }

    /// Parses a boolean query parameter. As in Docker, every value is true except a few, such as `0` and `false`.
    pub fn bool_param(&self, name: &str) -> Option<bool> {
        let value = self.query_param(name)?.trim().to_lowercase();
        Some(!matches!(value.as_str(), "" | "0" | "no" | "false" | "none"))
    }

    pub fn is_flag_set(&self, name: &str) -> bool {
        self.bool_param(name).unwrap_or(false)
    }

    /// Parses a timestamp parameter such as `since` into nanoseconds since the Unix epoch.
    pub fn timestamp_param(&self, name: &str) -> Result<Option<u64>, DockerError> {
        let parse = |text: String| {
            crate::time::parse_unix_nanos(&text).ok_or_else(|| {
                DockerError::invalid(format!("invalid {name} '{text}': give seconds since 1970"))
            })
        };
        self.query_param(name).map(parse).transpose()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name)?.to_str().ok()
    }

    /// Returns the `version` parameter: the version of the object on which the client based its update.
    pub fn object_version(&self) -> Result<u64, DockerError> {
        let version = self.query_param("version").unwrap_or_default();
        version.parse().map_err(|_| {
            DockerError::invalid(format!(
                "invalid version '{version}': send Version.Index as it was read"
            ))
        })
    }

    pub fn filters(&self, supported: &[&str]) -> Result<QueryFilters, DockerError> {
        QueryFilters::parse(self.query_param("filters").as_deref(), supported)
    }

    /// Reads the body as untyped JSON. An empty body or `null` becomes an empty object.
    pub async fn json(&mut self) -> Result<Value, DockerError> {
        let body = self.body_bytes().await?;
        let body = if body.trim_ascii().is_empty() { b"null" } else { &body[..] };
        match serde_json::from_slice(body) {
            Ok(Value::Null) => Ok(Value::Object(serde_json::Map::new())),
            Ok(value) => Ok(value),
            Err(error) => Err(DockerError::invalid(format!("invalid JSON: {error}"))),
        }
    }

    pub async fn body<T: DeserializeOwned>(&mut self) -> Result<T, DockerError> {
        lenient::from_value(&self.json().await?)
    }

    /// Reads and discards the body, for at most `BODY_READ_TIMEOUT`.
    pub async fn drain_body(&mut self) {
        let drain = async { while let Some(Ok(_)) = self.request.body_mut().frame().await {} };
        let _ = tokio::time::timeout(BODY_READ_TIMEOUT, drain).await;
    }

    async fn body_bytes(&mut self) -> Result<Bytes, DockerError> {
        let body = Limited::new(self.request.body_mut(), MAX_BODY_BYTES).collect();
        match tokio::time::timeout(BODY_READ_TIMEOUT, body).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                let message = format!("the request has more than {} MiB", MAX_BODY_BYTES >> 20);
                Err(DockerError::new(StatusCode::PAYLOAD_TOO_LARGE, message))
            }
            Ok(Err(error)) => Err(DockerError::invalid(format!("reading the request: {error}"))),
            Err(_) => {
                Err(DockerError::new(StatusCode::REQUEST_TIMEOUT, "the request's body did not end"))
            }
        }
    }
}
