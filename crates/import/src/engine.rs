//! A client for the Docker Engine API. It uses HTTP/1.1 with one connection per request.
//!
//! A [`DockerReader`] can only send `GET` requests, so code that holds one cannot modify Docker. A [`DockerClient`] can
//! also write. Callers pass paths without a version prefix. Both clients use the daemon's own API version, so that no
//! field is lost when a spec is read and posted back.

mod endpoint;
mod error;

use std::fmt::Write as _;
use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

pub use endpoint::DockerEndpoint;
pub use error::EngineError;

/// Maximum size of a buffered response. It is large enough for the task list of a Swarm with thousands of services.
const MAX_RESPONSE_MIB: usize = 256;
const MAX_ERROR_MESSAGE_CHARS: usize = 1000;

/// A read-only Docker Engine API client.
#[derive(Clone, Debug)]
pub struct DockerReader {
    host: DockerEndpoint,
    /// The API version prefix of each path, such as `/v1.41`.
    version_prefix: String,
    /// The timeout for the response headers, and for each chunk of the body.
    timeout: Duration,
}

/// A Docker Engine API client that can read and write.
#[derive(Clone, Debug)]
pub struct DockerClient(DockerReader);

/// A streaming response body.
pub struct ResponseBody {
    body: Incoming,
    /// The request's method and path, for error messages.
    request: String,
    timeout: Duration,
}

/// The raw connection after `101 UPGRADED`. It implements tokio's `AsyncRead` and `AsyncWrite`, and has no timeout.
pub type UpgradedStream = TokioIo<Upgraded>;

impl DockerReader {
    pub async fn open(host: DockerEndpoint, timeout: Duration) -> Result<Self, EngineError> {
        let mut reader = Self { host, version_prefix: String::new(), timeout };
        if let Some(version) = reader.get("/version").await?["ApiVersion"].as_str() {
            reader.version_prefix = format!("/v{}", percent_encode(version));
        }
        Ok(reader)
    }

    pub fn host(&self) -> &DockerEndpoint {
        &self.host
    }

    /// Returns a copy of the client with a different timeout, for slow requests.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a copy of the client that uses API version `1.{minor}`, or `None` if the daemon's version is not newer
    /// than that.
    pub(crate) fn with_older_api(&self, minor: u32) -> Option<Self> {
        let daemon_minor: u32 = self.version_prefix.strip_prefix("/v1.")?.parse().ok()?;
        (daemon_minor > minor)
            .then(|| Self { version_prefix: format!("/v1.{minor}"), ..self.clone() })
    }

    pub async fn get(&self, path: &str) -> Result<Value, EngineError> {
        self.download(path).await?.json().await
    }

    /// Gets an object, and returns `None` if Docker responds with 404.
    pub async fn get_optional(&self, path: &str) -> Result<Option<Value>, EngineError> {
        match self.get(path).await {
            Err(error) if error.status() == Some(404) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Sends a `GET` request and streams the response, for bodies of any size such as that of `/images/get`.
    pub async fn download(&self, path: &str) -> Result<ResponseBody, EngineError> {
        self.send_checked(Method::GET, path, None).await
    }

    async fn send_checked(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
    ) -> Result<ResponseBody, EngineError> {
        let request = request_label(&method, path);
        let response = self.send(method, path, body, false).await?;
        let status = response.status();
        let response_body =
            ResponseBody { body: response.into_body(), request, timeout: self.timeout };
        // Status 304 means that the container was already started or stopped.
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(response_body);
        }
        Err(response_body.into_status_error(status).await)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
        is_upgrade: bool,
    ) -> Result<Response<Incoming>, EngineError> {
        let label = request_label(&method, path);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.version_prefix))
            .header(header::HOST, "docker");
        if is_upgrade {
            request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp");
        }
        if let Some((content_type, _)) = &body {
            request = request.header(header::CONTENT_TYPE, *content_type);
        }
        let body = Full::new(body.map(|(_, bytes)| bytes).unwrap_or_default());
        let request = request.body(body).map_err(|error| connection_error(&label, error))?;
        let exchange = async {
            let connect_error =
                |source| EngineError::Connect { host: self.host.to_string(), source };
            let sender = match &self.host {
                DockerEndpoint::Unix(path) => {
                    handshake(UnixStream::connect(path).await.map_err(connect_error)?).await
                }
                DockerEndpoint::Tcp(address) => {
                    handshake(TcpStream::connect(address).await.map_err(connect_error)?).await
                }
            };
            let mut sender = sender.map_err(|error| connection_error(&label, error))?;
            sender.send_request(request).await.map_err(|error| connection_error(&label, error))
        };
        let result = tokio::time::timeout(self.timeout, exchange).await;
        result.map_err(|_| EngineError::Timeout { request: label.clone(), waited: self.timeout })?
    }
}

impl DockerClient {
    pub async fn open(host: DockerEndpoint, timeout: Duration) -> Result<Self, EngineError> {
        DockerReader::open(host, timeout).await.map(Self)
    }

    /// Returns a copy of the client with a different timeout, for slow requests.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self(self.0.with_timeout(timeout))
    }

    /// Posts JSON. A `body` of `Value::Null` sends no body, and an empty response is returned as `Value::Null`.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, EngineError> {
        self.0.send_checked(Method::POST, path, json_body(body)).await?.json().await
    }

    pub async fn delete(&self, path: &str) -> Result<(), EngineError> {
        self.0.send_checked(Method::DELETE, path, None).await?.bytes().await.map(drop)
    }

    /// Posts a tar archive. Docker reports later failures inside the response body, which has status 200.
    pub async fn post_tar(&self, path: &str, archive: Vec<u8>) -> Result<Vec<u8>, EngineError> {
        let body = Some(("application/x-tar", archive.into()));
        self.0.send_checked(Method::POST, path, body).await?.bytes().await
    }

    /// Posts JSON and hijacks the connection, as `/exec/ID/start` requires.
    pub async fn upgrade(&self, path: &str, body: &Value) -> Result<UpgradedStream, EngineError> {
        let request = request_label(&Method::POST, path);
        let response = self.0.send(Method::POST, path, json_body(body), true).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let response_body =
                ResponseBody { body: response.into_body(), request, timeout: self.0.timeout };
            return Err(response_body.into_status_error(status).await);
        }
        hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(|error| connection_error(&request, error))
    }
}

impl Deref for DockerClient {
    type Target = DockerReader;

    fn deref(&self) -> &DockerReader {
        &self.0
    }
}

impl ResponseBody {
    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, EngineError> {
        let frame = tokio::time::timeout(self.timeout, self.body.frame()).await;
        let timeout_error =
            |_| EngineError::Timeout { request: self.request.clone(), waited: self.timeout };
        let frame = frame
            .map_err(timeout_error)?
            .transpose()
            .map_err(|error| connection_error(&self.request, error))?;
        // A frame without data holds trailers, which mark the end of the body.
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    async fn bytes(&mut self) -> Result<Vec<u8>, EngineError> {
        let mut buffer = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            if buffer.len() + chunk.len() > MAX_RESPONSE_MIB << 20 {
                let request = self.request.clone();
                return Err(EngineError::ResponseTooLarge { request, mebibytes: MAX_RESPONSE_MIB });
            }
            buffer.extend_from_slice(&chunk);
        }
        Ok(buffer)
    }

    async fn json(mut self) -> Result<Value, EngineError> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes)
            .map_err(|source| EngineError::InvalidJson { request: self.request, source })
    }

    async fn into_status_error(mut self, status: StatusCode) -> EngineError {
        let bytes = self.bytes().await.unwrap_or_default();
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let message = json["message"].as_str().unwrap_or(&text).trim();
        let message = message.chars().take(MAX_ERROR_MESSAGE_CHARS).collect();
        EngineError::Api { request: self.request, status: status.as_u16(), message }
    }
}

/// Percent-encodes a name or value for use in a URL path or query.
pub fn percent_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut buffer, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~/:@".contains(&byte) {
            buffer.push(char::from(byte));
        } else {
            let _ = write!(buffer, "%{byte:02X}");
        }
        buffer
    })
}

/// The content type and the bytes of a request body, if there is one.
type RequestBody = Option<(&'static str, Bytes)>;

fn json_body(body: &Value) -> RequestBody {
    (!body.is_null()).then(|| ("application/json", body.to_string().into()))
}

fn request_label(method: &Method, path: &str) -> String {
    format!("{method} {}", path.split_once('?').map_or(path, |(path, _)| path))
}

fn connection_error(
    request: &str,
    error: impl std::error::Error + Send + Sync + 'static,
) -> EngineError {
    EngineError::Connection { request: request.to_owned(), source: Box::new(error) }
}

async fn handshake(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Full<Bytes>>, hyper::Error> {
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // This task exits when the response has been read or dropped. Its errors reach the reader of the response.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}
