//! Idempotent requests, which are retried until they succeed or time out.

use std::time::{Duration, Instant};

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;

use super::{ChaosClient, Control, RequestError, VersionedObject, classify_error};
use crate::error::{ChaosError, Result};
use crate::history::{OpOutcome, RejectionReason};

const RETRY_DELAY: Duration = Duration::from_millis(200);

impl ChaosClient {
    /// Like [`ChaosClient::read`], but retries until a manager responds.
    pub async fn read_with_retry(
        &mut self,
        name: &str,
        timeout: Duration,
    ) -> Result<Option<VersionedObject<types::Service>>> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.read(name).await {
                Ok(read) => return Ok(read),
                Err(error) if Instant::now() > deadline => {
                    let reason = format!("{error:?}");
                    return Err(ChaosError::Request { operation: "reading a service", reason });
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    pub async fn list_services(&mut self, timeout: Duration) -> Result<Vec<types::Service>> {
        let response = self.retry(timeout, "listing the services", async |client| {
            let request = pb::ListServicesRequest::default();
            client
                .send_once(request, async |mut control: Control, request| {
                    control.list_services(request).await
                })
                .await
        });
        Ok(response.await?.services)
    }

    /// Returns the names of the workers.
    pub async fn worker_names(&mut self, timeout: Duration) -> Result<Vec<String>> {
        let response = self.retry(timeout, "listing the nodes", async |client| {
            let request = pb::ListNodesRequest::default();
            client
                .send_once(request, async |mut control: Control, request| {
                    control.list_nodes(request).await
                })
                .await
        });
        let workers = response.await?.nodes.into_iter().filter(|node| node.role == "worker");
        Ok(workers.map(|node| node.name).collect())
    }

    async fn get_cluster(&mut self, timeout: Duration) -> Result<pb::GetClusterResponse> {
        self.retry(timeout, "reading the cluster status", async |client| {
            let request = pb::GetClusterRequest::default();
            client
                .send_once(request, async |mut control: Control, request| {
                    control.get_cluster(request).await
                })
                .await
        })
        .await
    }

    pub async fn leader(&mut self, timeout: Duration) -> Result<String> {
        let info = self.get_cluster(timeout).await?;
        let leader = info.managers.into_iter().find(|manager| manager.leader);
        leader.map(|leader| leader.name).ok_or_else(|| ChaosError::Request {
            operation: "looking up the leader",
            reason: "there is no leader".to_owned(),
        })
    }

    pub async fn voters(&mut self, timeout: Duration) -> Result<Vec<String>> {
        let managers = self.get_cluster(timeout).await?.managers;
        Ok(managers
            .into_iter()
            .filter(|manager| manager.voter)
            .map(|manager| manager.name)
            .collect())
    }

    pub async fn remove_node(&mut self, name: &str, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            let request = pb::RemoveNodeRequest { node: name.to_owned(), force: true };
            let response =
                Box::pin(self.send_once(request, async |mut control: Control, request| {
                    control.remove_node(request).await
                }))
                .await;
            match response {
                Ok(_) => return Ok(()),
                // An earlier attempt may have removed the node.
                Err(error)
                    if classify_error(&error) == OpOutcome::Rejected(RejectionReason::NotFound) =>
                {
                    return Ok(());
                }
                Err(error) if Instant::now() > deadline => {
                    let reason = format!("{error:?}");
                    return Err(ChaosError::Request { operation: "removing a node", reason });
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Retries `send` until it succeeds or `timeout` expires. The request must be idempotent.
    pub async fn retry<T>(
        &mut self,
        timeout: Duration,
        operation: &'static str,
        mut send: impl AsyncFnMut(&mut Self) -> Result<T, RequestError>,
    ) -> Result<T> {
        let deadline = Instant::now() + timeout;
        loop {
            match send(self).await {
                Ok(response) => return Ok(response),
                Err(error) if Instant::now() > deadline => {
                    return Err(ChaosError::Request { operation, reason: format!("{error:?}") });
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}
