//! Lists that managers return page by page.

use cluster_pb::control::v1::{ListNodesRequest, ListServicesRequest, ListTasksRequest};
use cluster_pb::types::v1::{Node, Service, Task};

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
