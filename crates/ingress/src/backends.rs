//! The interface through which the proxy connects to tasks and triggers deployments.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream to a task or a client.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Cluster operations that the embedding process provides to the proxy.
#[async_trait]
pub trait ProxyBackends: Send + Sync + 'static {
    /// Connects to a task. Returns only after the task has accepted the connection, so an error means that no data was
    /// sent. The connection may be reused for requests of other clients.
    async fn connect(
        &self,
        task_id: &str,
        port: u16,
        client_address: SocketAddr,
    ) -> io::Result<Box<dyn ByteStream>>;

    /// Runs a deploy hook: a webhook that redeploys a service. The proxy calls this only if the request's key matches
    /// the key digest that is configured for the service.
    async fn deploy(&self, request: DeployHookRequest) -> DeployHookResponse;
}

/// A request to a service's deploy hook.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployHookRequest {
    pub service_id: String,
    pub key: String,
    /// The image tag to deploy. With `None`, the current tag is resolved again.
    pub tag: Option<String>,
    /// Maximum time that the caller waits for the rollout to finish.
    pub wait: Option<Duration>,
}

/// The HTTP response for the caller of a deploy hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeployHookResponse {
    pub status: u16,
    pub json: String,
}
