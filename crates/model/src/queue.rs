//! Changes of services that wait for other services: how `depends_on` is kept.
//!
//! A queued change is a whole write that has not happened yet, so the service stays exactly as it was (or absent) until
//! the planner finds the dependencies met. Nothing else in the cluster has to know of an order.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::service::{NewVolume, ServiceChange};
use crate::spec::ServiceSpec;

/// Changes in the queue of a cluster. Those that were given up make room for new ones.
pub const QUEUED_MAX: usize = 1_000;
/// Dependencies of one change.
pub const DEPENDENCIES_MAX: usize = 256;

/// At most one for each name of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueuedChange {
    /// Log index at which it was queued.
    pub version: u64,
    pub queued_at_ms: u64,
    pub change: ServiceChange,
    /// Created with the service, unless they exist by then.
    pub volumes: Vec<NewVolume>,
    pub after: Vec<Dependency>,
    /// The service's spec when the change was queued; none if it is to be created.
    pub base: Option<Arc<ServiceSpec>>,
    /// Why it was given up. It then stays only for users to read.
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

/// What another service has to reach first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// Its name: it may be queued itself, or replaced by a service with another id.
    pub service: String,
    pub condition: Condition,
    /// Otherwise the change is also made when the other service fails.
    pub is_required: bool,
    /// Log index of the write of that service, or of its queued change, that is meant. What failed before does not
    /// count. `apply` replaces 0 by the present.
    pub since: u64,
}

/// All but the first are Compose's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Condition {
    /// It has no queued change: for a service that takes over a port from it, or shares a volume with it.
    Written,
    /// The program of each slot has begun, whatever became of it.
    Started,
    Healthy,
    Completed,
}
