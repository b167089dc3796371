//! One request, with all that its handler needs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::access::Rights;
use crate::containers::container::Container;
use crate::control::Control;
use crate::error::Error;
use crate::filters::Filters;
use crate::lenient;
use crate::mirror::Objects;
use crate::shared::Shared;

/// A config of the largest size, in base64, fits.
const BODY_BYTES_MAX: usize = 2 << 20;
const BODY_WITHIN: Duration = Duration::from_secs(30);

pub struct Call {
    pub engine: Arc<Shared>,
    /// Acts in the caller's name.
    pub control: Arc<dyn Control>,
    pub rights: Rights,
    /// The minor number of the API that the client speaks.
    pub version: u32,
    /// What stands for `{}` in the route.
    pub name: String,
    pub request: Request<Incoming>,
}

impl Call {
    pub async fn objects(&self) -> Result<Arc<Objects>, Error> {
        self.engine.mirror.objects().await
    }

    /// Returns a copy of `objects` in which these containers have the settings of their images.
    pub async fn with_images(&self, objects: &Objects, containers: Vec<Container<'_>>) -> Objects {
        self.engine.image_configs.attach(&*self.control, objects, containers).await
    }

    /// A parameter of the query; an empty one counts as absent.
    pub fn parameter(&self, name: &str) -> Option<String> {
        let query = self.request.uri().query().unwrap_or_default();
        let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name)?;
        Some(value.into_owned()).filter(|value| !value.is_empty())
    }

    /// As in Docker, all is true but a few words.
    pub fn switch(&self, name: &str) -> Option<bool> {
        let value = self.parameter(name)?.trim().to_lowercase();
        Some(!matches!(value.as_str(), "" | "0" | "no" | "false" | "none"))
    }

    pub fn is_set(&self, name: &str) -> bool {
        self.switch(name).unwrap_or(false)
    }

    /// A parameter such as `since`, in nanoseconds since 1970.
    pub fn moment_nanos(&self, name: &str) -> Result<Option<u64>, Error> {
        let read = |text: String| {
            crate::time::read_nanos(&text).ok_or_else(|| {
                Error::invalid(format!("invalid {name} '{text}': give seconds since 1970"))
            })
        };
        self.parameter(name).map(read).transpose()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.request.headers().get(name)?.to_str().ok()
    }

    /// The version of the object that an update was made from.
    pub fn read_version(&self) -> Result<u64, Error> {
        let version = self.parameter("version").unwrap_or_default();
        version.parse().map_err(|_| {
            Error::invalid(format!(
                "invalid version '{version}': send Version.Index as it was read"
            ))
        })
    }

    pub fn filters(&self, known: &[&str]) -> Result<Filters, Error> {
        Filters::parse(self.parameter("filters").as_deref(), known)
    }

    /// The body as it was sent; none, or `null`, is an empty object.
    pub async fn json(&mut self) -> Result<Value, Error> {
        let body = self.bytes().await?;
        let body = if body.trim_ascii().is_empty() { b"null" } else { &body[..] };
        match serde_json::from_slice(body) {
            Ok(Value::Null) => Ok(Value::Object(serde_json::Map::new())),
            Ok(value) => Ok(value),
            Err(error) => Err(Error::invalid(format!("invalid JSON: {error}"))),
        }
    }

    pub async fn body<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        lenient::read(&self.json().await?)
    }

    /// Reads the body without keeping it, for as long as a body may take.
    pub async fn skip_body(&mut self) {
        let all = async { while let Some(Ok(_)) = self.request.body_mut().frame().await {} };
        let _ = tokio::time::timeout(BODY_WITHIN, all).await;
    }

    async fn bytes(&mut self) -> Result<Bytes, Error> {
        let body = Limited::new(self.request.body_mut(), BODY_BYTES_MAX).collect();
        match tokio::time::timeout(BODY_WITHIN, body).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                let message = format!("the request has more than {} MiB", BODY_BYTES_MAX >> 20);
                Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, message))
            }
            Ok(Err(error)) => Err(Error::invalid(format!("reading the request: {error}"))),
            Err(_) => {
                Err(Error::new(StatusCode::REQUEST_TIMEOUT, "the request's body did not end"))
            }
        }
    }
}
