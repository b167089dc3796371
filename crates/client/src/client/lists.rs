//! Fetches complete lists from the paginated RPCs, and checks which features the current manager supports.

use cluster_model::ClusterVersion;
use cluster_pb::control::v1::{
    GetDataSettingsRequest, ListBranchesRequest, ListBranchesResponse, ListNodesRequest,
    ListQueuedChangesRequest, ListRoutesRequest, ListRoutesResponse, ListServicesRequest,
    ListTasksRequest, QueuedChange,
};
use cluster_pb::types::v1::{Node, Service, Task};
use cluster_wire::Code;

use super::Client;
use crate::error::Error;

impl Client {
    /// Returns all services. With `stale`, the manager reads its local state without contacting the leader.
    pub async fn all_services(&mut self, stale: bool) -> Result<Vec<Service>, Error> {
        let (mut services, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.list_services(ListServicesRequest { stale, after, limit: 0 }).await?;
            services.extend(page.services);
            if page.next.is_empty() {
                return Ok(services);
            }
            after = page.next;
        }
    }

    /// Returns the queued service changes: changes that wait for the services they depend on to become ready, and
    /// abandoned changes. Managers before 0.3.0 have no such queue.
    pub async fn queued_changes(&mut self, stale: bool) -> Result<Vec<QueuedChange>, Error> {
        if !self.queues_changes() {
            return Ok(Vec::new());
        }
        match self.list_queued_changes(ListQueuedChangesRequest { stale }).await {
            Err(error) if error.code == Some(Code::OlderManager) => Ok(Vec::new()),
            result => Ok(result?.changes),
        }
    }

    /// Returns whether the current manager has at least this feature version, or has not reported its version yet.
    fn may_support(&self, version: ClusterVersion) -> bool {
        self.manager_version.is_none_or(|manager| manager >= version)
    }

    /// Returns false if the current manager is known to be older than 0.3.0. Such a manager supports neither queued
    /// service changes, nor dependencies, nor roles.
    pub fn queues_changes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// Returns false if the current manager is known to be too old for routes.
    pub fn knows_routes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// Returns false if the current manager is known to be too old for volume replication, snapshots and backups.
    pub fn protects_volumes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// Returns false if the current manager is known to be too old for `ListWarnings`.
    pub fn lists_warnings(&self) -> bool {
        self.may_support(ClusterVersion::V0_4)
    }

    /// Returns false if the current manager is known to be too old for `GetHistory`, for `WatchRequest.changes`, and for
    /// forecasts of rollbacks, rollout actions and volume moves.
    pub fn supports_console(&self) -> bool {
        self.may_support(ClusterVersion::V0_4)
    }

    /// Returns false if the current manager is known to be too old for `UpdatePolicy.verify` and `UpdateServiceRequest.wake`.
    pub fn verifies_updates(&self) -> bool {
        self.may_support(ClusterVersion::V0_5)
    }

    /// Returns false if the current manager is known to be too old for `GetStack` and `RecordDeploy`.
    pub fn records_deploys(&self) -> bool {
        self.may_support(ClusterVersion::V0_5)
    }

    /// Lists the branches of a stack, or of all stacks if `origin` is empty. A manager of an earlier release has none.
    pub async fn branches(
        &mut self,
        origin: &str,
        stale: bool,
    ) -> Result<ListBranchesResponse, Error> {
        let request = ListBranchesRequest { origin: origin.to_owned(), stale };
        if !self.knows_branches() {
            return Ok(ListBranchesResponse::default());
        }
        match self.list_branches(request).await {
            Err(_) if !self.knows_branches() => Ok(ListBranchesResponse::default()),
            result => result,
        }
    }

    /// Returns false if the current manager is known to be too old for branches.
    pub fn knows_branches(&self) -> bool {
        self.may_support(ClusterVersion::V0_5)
    }

    /// Returns false if the current manager is known to be too old to serve the Docker API.
    pub fn serves_docker(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// Fails if the managers are too old for volume replication, snapshots and backups. Commands call this before they
    /// prompt, so that the user does not confirm an unsupported operation.
    pub async fn refuse_unless_protects_volumes(&mut self) -> Result<(), Error> {
        self.get_data_settings(GetDataSettingsRequest { stale: true }).await.map(drop).map_err(|error| {
            let message = "the managers are of an earlier release, which has no second copies, snapshots or backups";
            match error.code {
                Some(Code::OlderManager) => Error { message: message.to_owned(), ..error },
                _ => error,
            }
        })
    }

    /// Returns all routes of a service, merged into one page. An empty name selects all services.
    pub async fn all_routes(
        &mut self,
        service: &str,
        stale: bool,
    ) -> Result<ListRoutesResponse, Error> {
        self.all_pages_of_routes(ListRoutesRequest {
            service: service.to_owned(),
            stale,
            ..Default::default()
        })
        .await
    }

    /// Like [`Self::all_routes`], with the further options of a request.
    pub async fn all_pages_of_routes(
        &mut self,
        request: ListRoutesRequest,
    ) -> Result<ListRoutesResponse, Error> {
        let page_request = |after| ListRoutesRequest { after, ..request.clone() };
        let mut all = self.list_routes(page_request(String::new())).await?;
        while !all.next.is_empty() {
            let next_page = self.list_routes(page_request(all.next)).await?;
            all.routes.extend(next_page.routes);
            all.next = next_page.next;
        }
        Ok(all)
    }

    /// Returns all nodes. For `stale`, see [`Self::all_services`].
    pub async fn all_nodes(&mut self, stale: bool) -> Result<Vec<Node>, Error> {
        let (mut nodes, mut after) = (Vec::new(), String::new());
        loop {
            let page = self.list_nodes(ListNodesRequest { stale, after, limit: 0 }).await?;
            nodes.extend(page.nodes);
            if page.next.is_empty() {
                return Ok(nodes);
            }
            after = page.next;
        }
    }

    /// Returns all tasks of a service on a node. An empty name selects all services or all nodes, respectively.
    pub async fn all_tasks(
        &mut self,
        service: &str,
        node: &str,
        stale: bool,
    ) -> Result<Vec<Task>, Error> {
        let (mut tasks, mut after) = (Vec::new(), String::new());
        loop {
            let (service, node) = (service.to_owned(), node.to_owned());
            let page = self
                .list_tasks(ListTasksRequest {
                    await_endpoints: false,
                    service,
                    node,
                    stale,
                    after,
                    limit: 0,
                })
                .await?;
            tasks.extend(page.tasks);
            if page.next.is_empty() {
                return Ok(tasks);
            }
            after = page.next;
        }
    }
}
