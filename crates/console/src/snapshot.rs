//! The latest known state of a cluster, from which all of its pages are rendered.
//!
//! A snapshot has no tasks, because a cluster may have a million. Pages request the tasks that they show.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use cluster_client::{Client, Error};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1::{ContainerSpec, Node, Service};
use cluster_values::stack::STACK_LABEL;

use crate::permissions::Caller;
use crate::summaries::Summaries;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Connection {
    /// The first connection or a failover is in progress.
    #[default]
    Connecting,
    Live,
    /// A manager responds, but it has had no leader since this time.
    NoLeader {
        since_ms: u64,
    },
    Failed(Error),
}

/// Cloning is cheap, because the large fields are shared.
#[derive(Clone, Default)]
pub struct Snapshot {
    pub connection: Connection,
    /// A client that is connected to the manager in use.
    pub client: Option<Client>,
    /// Counts the connections, so that streams can move to the manager in use.
    pub connection_number: u64,
    /// The lists of objects, or `None` before the first response.
    pub objects: Option<Arc<ClusterObjects>>,
    /// The warnings, or `None` before the first response.
    pub warnings: Option<Arc<Result<Vec<pb::Warning>, Error>>>,
    /// The latest usage of services and workers, keyed by id.
    pub usage: Arc<HashMap<String, pb::InUse>>,
    /// The disk usage of volumes, keyed by `VOLUME/PART`.
    pub used_bytes: Arc<HashMap<String, u64>>,
    /// For each `VOLUME/PART` with a second copy: the copy's node, and the time before which it has all writes.
    pub copied_until: Arc<HashMap<String, (String, u64)>>,
    /// The retained events, oldest first.
    pub events: Arc<VecDeque<Arc<pb::ClusterEvent>>>,
    /// Sentences about the first troubles, which need further requests.
    pub summaries: Arc<Summaries>,
    pub has_read_events: bool,
    pub events_error: Option<Error>,
}

#[derive(Default)]
pub struct ClusterObjects {
    pub cluster: pb::GetClusterResponse,
    /// Services and workers are sorted by name.
    pub services: Vec<Service>,
    pub workers: Vec<Node>,
    pub queued_changes: Vec<pb::QueuedChange>,
    pub routes: Vec<pb::RouteStatus>,
    pub volumes: Vec<pb::Volume>,
    pub data_settings: pb::GetDataSettingsResponse,
    pub alerts: Vec<pb::Trouble>,
    pub proposals: Vec<pb::Proposal>,
    pub branches: Vec<pb::Branch>,
    pub caller: Caller,
    /// The lists that could not be read and are therefore empty, each with its error.
    pub errors: Vec<(&'static str, Error)>,
}

impl ClusterObjects {
    pub fn service(&self, name: &str) -> Option<&Service> {
        let index = self.services.binary_search_by(|service| service.name().cmp(name)).ok()?;
        self.services.get(index)
    }

    pub fn branch(&self, stack: &str) -> Option<&pb::Branch> {
        self.branches.iter().find(|branch| branch.stack == stack)
    }

    pub fn worker(&self, name: &str) -> Option<&Node> {
        self.workers
            .get(self.workers.binary_search_by(|worker| worker.name.as_str().cmp(name)).ok()?)
    }
}

/// Accessors for the fields of a service that are nested in optional messages.
pub trait ServiceExt {
    fn name(&self) -> &str;
    /// Returns the stack's name, or an empty string.
    fn stack(&self) -> &str;
    fn container(&self) -> Option<&ContainerSpec>;

    fn image(&self) -> &str {
        self.container().map_or("", |container| &container.image)
    }
}

impl ServiceExt for Service {
    fn name(&self) -> &str {
        self.spec.as_ref().map_or("", |spec| &spec.name)
    }

    fn stack(&self) -> &str {
        self.spec.as_ref().and_then(|spec| spec.labels.get(STACK_LABEL)).map_or("", String::as_str)
    }

    fn container(&self) -> Option<&ContainerSpec> {
        self.spec.as_ref()?.task.as_ref()?.container.as_ref()
    }
}

/// Returns the name of a part, which is one node-local instance of a volume, as `VOLUME/PART`.
pub fn part_name(volume: &pb::Volume, part: &pb::VolumePart) -> String {
    format!("{}/{}", volume.name, part.name)
}
