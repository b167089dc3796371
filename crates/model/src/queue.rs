//! Service changes that wait for other services. This implements Compose's `depends_on`.
//!
//! A queued change is a complete create or update request that has not been applied yet, so the service stays unchanged
//! (or absent) until the planner finds that the dependencies are met. No other component needs to know about the
//! ordering.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::service::{NewVolume, ServiceChange};
use crate::spec::ServiceSpec;

/// Maximum number of queued changes in a cluster. Failed changes are evicted to make space for new changes.
pub const QUEUED_MAX: usize = 1_000;
/// Maximum number of dependencies of one change.
pub const DEPENDENCIES_MAX: usize = 256;

/// A service change that waits for its dependencies. There is at most one for each service name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueuedChange {
    /// The log index at which the change was queued.
    pub version: u64,
    pub queued_at_ms: u64,
    pub change: ServiceChange,
    /// Volumes that are created together with the service, unless they exist by then.
    pub volumes: Vec<NewVolume>,
    /// The dependencies that must be met before the change is applied.
    pub after: Vec<ServiceDependency>,
    /// The service's spec at the time when the change was queued. `None` if the change creates the service.
    pub base: Option<Arc<ServiceSpec>>,
    /// The reason why the change was abandoned. A failed change is kept only so that users can inspect it.
    pub failure: Option<Arc<str>>,
}

impl QueuedChange {
    pub fn name(&self) -> &str {
        &self.change.spec().name
    }

    pub fn is_waiting(&self) -> bool {
        self.failure.is_none()
    }
}

/// A condition that another service must meet before a queued change is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceDependency {
    /// The name of the other service. An id would not work, because that service may still be queued, or may be
    /// replaced.
    pub service: String,
    pub condition: DependencyCondition,
    /// If `false`, the change is also applied when the other service fails.
    pub is_required: bool,
    /// The log index at which the other service was written, or its change was queued. Failures of the other service
    /// before this index are ignored. If a command passes 0, `apply` stores the index of the other service's queued
    /// change if one is waiting, and otherwise the command's own index.
    pub since: u64,
}

/// The condition of a dependency. All variants except `Written` come from Compose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DependencyCondition {
    /// The other service's own change has been applied and is no longer queued. A service waits for this in order to
    /// take over a port of the other service, or to share a volume with it.
    Written,
    /// The container of each slot has started, regardless of its later state.
    Started,
    Healthy,
    Completed,
}
