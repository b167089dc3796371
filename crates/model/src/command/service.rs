//! The command that creates, updates or replaces a service.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Command;
use crate::id::{ServiceId, TaskId};
use crate::ingress::RoutingSpec;
use crate::queue::ServiceDependency;
use crate::secrets::{FileContent, FileKind};
use crate::spec::ServiceSpec;
use crate::volume::VolumeSpec;

/// A change of a service together with the objects that it needs. `apply` writes all of it or nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceWrite {
    pub change: ServiceChange,
    /// Volumes that are created unless they exist.
    pub volumes: Vec<NewVolume>,
    /// New versions of the service's secrets and configs. A queued change cannot have any.
    pub contents: Vec<NewContent>,
    /// `None` leaves the routes unchanged.
    pub routing: Option<RoutingSpec>,
    /// Queues the change until these dependencies are met, and replaces an earlier queued change of the service. `None`
    /// applies it at once.
    pub after: Option<Vec<ServiceDependency>>,
    pub at_ms: u64,
}

impl ServiceWrite {
    pub fn new(change: ServiceChange, at_ms: u64) -> Self {
        Self {
            change,
            volumes: Vec::new(),
            contents: Vec::new(),
            routing: None,
            after: None,
            at_ms,
        }
    }
}

impl From<ServiceWrite> for Command {
    fn from(write: ServiceWrite) -> Self {
        Command::WriteService(Box::new(write))
    }
}

impl Command {
    pub fn create_service(id: ServiceId, spec: Arc<ServiceSpec>, at_ms: u64) -> Self {
        ServiceWrite::new(ServiceChange::Create { id, spec }, at_ms).into()
    }

    pub fn update_service(id: ServiceId, version: u64, spec: Arc<ServiceSpec>, at_ms: u64) -> Self {
        ServiceWrite::new(
            ServiceChange::Update { id, version, spec, remove_first: Vec::new() },
            at_ms,
        )
        .into()
    }
}

/// A volume that a service needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    pub name: String,
    #[serde(with = "crate::format::embedded_json")]
    pub spec: VolumeSpec,
}

/// The next version of a secret or config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewContent {
    pub kind: FileKind,
    pub name: String,
    pub content: FileContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ServiceChange {
    Create {
        id: ServiceId,
        spec: Arc<ServiceSpec>,
    },
    /// `version` is the service's version as the user read it.
    Update {
        id: ServiceId,
        version: u64,
        spec: Arc<ServiceSpec>,
        /// The tasks whose slots are removed first if this update scales the service down.
        #[serde(rename = "give_up")]
        remove_first: Vec<TaskId>,
    },
    /// Removes the service `old` and creates a new service, which may have the same name. `version` is the version of
    /// `old` that the user read.
    Replace {
        old: ServiceId,
        version: u64,
        id: ServiceId,
        spec: Arc<ServiceSpec>,
    },
}

impl ServiceChange {
    /// Returns the id that the service has after the change.
    pub fn id(&self) -> ServiceId {
        let (Self::Create { id, .. } | Self::Update { id, .. } | Self::Replace { id, .. }) = self;
        *id
    }

    pub fn spec(&self) -> &Arc<ServiceSpec> {
        let (Self::Create { spec, .. } | Self::Update { spec, .. } | Self::Replace { spec, .. }) =
            self;
        spec
    }

    pub fn spec_mut(&mut self) -> &mut Arc<ServiceSpec> {
        let (Self::Create { spec, .. } | Self::Update { spec, .. } | Self::Replace { spec, .. }) =
            self;
        spec
    }
}
