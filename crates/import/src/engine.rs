//! A client of Docker's Engine API: HTTP/1.1, one connection for each request.
//!
//! A [`Reader`] can only `GET`, so code that holds one changes nothing. An [`Engine`] can also write. Paths are given
//! without a version; both speak the daemon's own, so that specs are read and posted back with all their fields.

mod error;
mod host;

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

pub use error::Error;
pub use host::Host;

/// The tasks of a Swarm with thousands of services fit.
const ANSWER_MEBIBYTES_MAX: usize = 256;
const MESSAGE_CHARS_MAX: usize = 1000;

/// Docker, for reading.
#[derive(Clone, Debug)]
pub struct Reader {
    host: Host,
    /// Such as `/v1.41`.
    prefix: String,
    /// For the head of an answer, and for each part of its body.
    patience: Duration,
}

/// Docker, for reading and writing.
#[derive(Clone, Debug)]
pub struct Engine(Reader);

/// The body of an answer, as it arrives.
pub struct Download {
    body: Incoming,
    request: String,
    patience: Duration,
}

/// The raw connection after `101 UPGRADED`; it has tokio's `AsyncRead` and `AsyncWrite`, and no time limit.
pub type Stream = TokioIo<Upgraded>;

impl Reader {
    pub async fn open(host: Host, patience: Duration) -> Result<Self, Error> {
        let mut reader = Self { host, prefix: String::new(), patience };
        if let Some(version) = reader.get("/version").await?["ApiVersion"].as_str() {
            reader.prefix = format!("/v{}", escaped(version));
        }
        Ok(reader)
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The same with another time limit, for requests that take long.
    pub fn waiting(&self, patience: Duration) -> Self {
        Self { patience, ..self.clone() }
    }

    /// The same in an earlier version of the API, if Docker's own is a later one.
    pub(crate) fn down_to(&self, minor: u32) -> Option<Self> {
        let own: u32 = self.prefix.strip_prefix("/v1.")?.parse().ok()?;
        (own > minor).then(|| Self { prefix: format!("/v1.{minor}"), ..self.clone() })
    }

    pub async fn get(&self, path: &str) -> Result<Value, Error> {
        self.download(path).await?.json().await
    }

    /// `None` if Docker has no such object.
    pub async fn find(&self, path: &str) -> Result<Option<Value>, Error> {
        match self.get(path).await {
            Err(error) if error.status() == Some(404) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// For bodies of any size, such as that of `/images/get`.
    pub async fn download(&self, path: &str) -> Result<Download, Error> {
        self.ask(Method::GET, path, None).await
    }

    async fn ask(&self, method: Method, path: &str, body: Body) -> Result<Download, Error> {
        let request = named(&method, path);
        let response = self.send(method, path, body, false).await?;
        let status = response.status();
        let download = Download { body: response.into_body(), request, patience: self.patience };
        // 304: the container was started or stopped already.
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(download);
        }
        Err(download.refusal(status).await)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Body,
        upgrades: bool,
    ) -> Result<Response<Incoming>, Error> {
        let name = named(&method, path);
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.prefix))
            .header(header::HOST, "docker");
        if upgrades {
            request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp");
        }
        if let Some((kind, _)) = &body {
            request = request.header(header::CONTENT_TYPE, *kind);
        }
        let body = Full::new(body.map(|(_, bytes)| bytes).unwrap_or_default());
        let request = request.body(body).map_err(|error| broken(&name, error))?;
        let exchange = async {
            let unreachable = |source| Error::Connect { host: self.host.to_string(), source };
            let sender = match &self.host {
                Host::Unix(path) => {
                    shake(UnixStream::connect(path).await.map_err(unreachable)?).await
                }
                Host::Tcp(address) => {
                    shake(TcpStream::connect(address).await.map_err(unreachable)?).await
                }
            };
            let mut sender = sender.map_err(|error| broken(&name, error))?;
            sender.send_request(request).await.map_err(|error| broken(&name, error))
        };
        let answer = tokio::time::timeout(self.patience, exchange).await;
        answer.map_err(|_| Error::Silent { request: name.clone(), waited: self.patience })?
    }
}

impl Engine {
    pub async fn open(host: Host, patience: Duration) -> Result<Self, Error> {
        Reader::open(host, patience).await.map(Self)
    }

    /// The same with another time limit, for requests that take long.
    pub fn waiting(&self, patience: Duration) -> Self {
        Self(self.0.waiting(patience))
    }

    /// `Value::Null` sends no body, and stands for an empty answer.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, Error> {
        self.0.ask(Method::POST, path, json_body(body)).await?.json().await
    }

    pub async fn delete(&self, path: &str) -> Result<(), Error> {
        self.0.ask(Method::DELETE, path, None).await?.bytes().await.map(drop)
    }

    /// Posts an archive. Docker reports later failures inside the answer, which it sends with status 200.
    pub async fn post_tar(&self, path: &str, archive: Vec<u8>) -> Result<Vec<u8>, Error> {
        let body = Some(("application/x-tar", archive.into()));
        self.0.ask(Method::POST, path, body).await?.bytes().await
    }

    /// Posts, and takes the connection over, as `/exec/ID/start` wants it.
    pub async fn upgrade(&self, path: &str, body: &Value) -> Result<Stream, Error> {
        let request = named(&Method::POST, path);
        let response = self.0.send(Method::POST, path, json_body(body), true).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let download =
                Download { body: response.into_body(), request, patience: self.0.patience };
            return Err(download.refusal(status).await);
        }
        hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(|error| broken(&request, error))
    }
}

impl Deref for Engine {
    type Target = Reader;

    fn deref(&self) -> &Reader {
        &self.0
    }
}

impl Download {
    /// The next part; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let frame = tokio::time::timeout(self.patience, self.body.frame()).await;
        let silent = |_| Error::Silent { request: self.request.clone(), waited: self.patience };
        let frame =
            frame.map_err(silent)?.transpose().map_err(|error| broken(&self.request, error))?;
        // What is not data is trailers, and they come last.
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    async fn bytes(&mut self) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        while let Some(part) = self.next().await? {
            if all.len() + part.len() > ANSWER_MEBIBYTES_MAX << 20 {
                let request = self.request.clone();
                return Err(Error::Large { request, mebibytes: ANSWER_MEBIBYTES_MAX });
            }
            all.extend_from_slice(&part);
        }
        Ok(all)
    }

    async fn json(mut self) -> Result<Value, Error> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes)
            .map_err(|source| Error::Unreadable { request: self.request, source })
    }

    async fn refusal(mut self, status: StatusCode) -> Error {
        let bytes = self.bytes().await.unwrap_or_default();
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let message = json["message"].as_str().unwrap_or(&text).trim();
        let message = message.chars().take(MESSAGE_CHARS_MAX).collect();
        Error::Refused { request: self.request, status: status.as_u16(), message }
    }
}

/// A name or a value, fit for a path or a query.
pub fn escaped(text: &str) -> String {
    text.bytes().fold(String::new(), |mut all, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~/:@".contains(&byte) {
            all.push(char::from(byte));
        } else {
            let _ = write!(all, "%{byte:02X}");
        }
        all
    })
}

/// Its content type and its bytes.
type Body = Option<(&'static str, Bytes)>;

fn json_body(body: &Value) -> Body {
    (!body.is_null()).then(|| ("application/json", body.to_string().into()))
}

fn named(method: &Method, path: &str) -> String {
    format!("{method} {}", path.split_once('?').map_or(path, |(path, _)| path))
}

fn broken(request: &str, error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Broken { request: request.to_owned(), source: Box::new(error) }
}

async fn shake(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Full<Bytes>>, hyper::Error> {
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // It ends when the answer was read or dropped, and its errors reach whoever reads that.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}
