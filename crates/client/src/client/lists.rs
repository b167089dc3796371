//! Lists that managers return page by page.

use cluster_model::ClusterVersion;
use cluster_pb::control::v1::{
    GetDataSettingsRequest, ListNodesRequest, ListQueuedChangesRequest, ListRoutesRequest,
    ListRoutesResponse, ListServicesRequest, ListTasksRequest, QueuedChange,
};
use cluster_pb::types::v1::{Node, Service, Task};
use cluster_wire::Code;

use super::Client;
use crate::error::Error;

impl Client {
    /// All services. With `stale`, the manager reads its own state without asking the leader.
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

    /// Changes of services that wait for other services, or were given up. Managers before 0.3.0 have none.
    pub async fn queued_changes(&mut self, stale: bool) -> Result<Vec<QueuedChange>, Error> {
        if !self.queues_changes() {
            return Ok(Vec::new());
        }
        match self.list_queued_changes(ListQueuedChangesRequest { stale }).await {
            Err(error) if error.code == Some(Code::OlderManager) => Ok(Vec::new()),
            listed => Ok(listed?.changes),
        }
    }

    fn may_support(&self, version: ClusterVersion) -> bool {
        self.manager_version.is_none_or(|manager| manager >= version)
    }

    /// False if the manager in use has responded as one before 0.3.0, which knows neither dependencies nor roles.
    pub fn queues_changes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// False if the manager in use has responded as one of a release without routes.
    pub fn knows_routes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// False if the manager in use has responded as one of a release without second copies, snapshots and backups.
    pub fn protects_volumes(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// False if the manager in use has responded as one of a release without `ListWarnings`.
    pub fn lists_warnings(&self) -> bool {
        self.may_support(ClusterVersion::V0_4)
    }

    /// False if the manager in use has responded as one of a release without Docker's API.
    pub fn serves_docker(&self) -> bool {
        self.may_support(ClusterVersion::V0_3)
    }

    /// For commands that would otherwise ask a user to agree to what such managers cannot do.
    pub async fn refuse_unless_protects_volumes(&mut self) -> Result<(), Error> {
        self.get_data_settings(GetDataSettingsRequest { stale: true }).await.map(drop).map_err(|error| {
            let message = "the managers are of an earlier release, which has no second copies, snapshots or backups";
            match error.code {
                Some(Code::OlderManager) => Error { message: message.to_owned(), ..error },
                _ => error,
            }
        })
    }

    /// All routes of a service, as one page. An empty name stands for all services.
    pub async fn all_routes(
        &mut self,
        service: &str,
        stale: bool,
    ) -> Result<ListRoutesResponse, Error> {
        let page =
            |after| ListRoutesRequest { service: service.to_owned(), stale, after, limit: 0 };
        let mut all = self.list_routes(page(String::new())).await?;
        while !all.next.is_empty() {
            let more = self.list_routes(page(all.next)).await?;
            all.routes.extend(more.routes);
            all.next = more.next;
        }
        Ok(all)
    }

    /// All nodes; `stale` as in [`Self::all_services`].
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

    /// All tasks of a service on a node. An empty name stands for all services, or for all nodes.
    pub async fn all_tasks(
        &mut self,
        service: &str,
        node: &str,
        stale: bool,
    ) -> Result<Vec<Task>, Error> {
        let (mut tasks, mut after) = (Vec::new(), String::new());
        loop {
            let (service, node) = (service.to_owned(), node.to_owned());
            let page =
                self.list_tasks(ListTasksRequest { service, node, stale, after, limit: 0 }).await?;
            tasks.extend(page.tasks);
            if page.next.is_empty() {
                return Ok(tasks);
            }
            after = page.next;
        }
    }
}
