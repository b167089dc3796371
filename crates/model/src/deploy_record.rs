//! The service label that records which `stack deploy` last changed a service's tasks. `stack rollback` uses it to find
//! the services that the latest deploy changed.

use std::collections::BTreeMap;

use crate::{RolloutKind, Service};

pub const DEPLOY_LABEL: &str = "cluster.deploy";

/// The value of [`DEPLOY_LABEL`], stored as `STARTED_MS:REVISION`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeployRecord {
    /// The cluster's time at the start of the deploy, which identifies the deploy.
    pub started_ms: u64,
    /// The revision that the service ran before the deploy, or 0 if the deploy created the service.
    pub previous_revision: u32,
}

impl DeployRecord {
    /// Returns the record of a deploy that is about to change `service`. If an earlier update has not completed, the
    /// revision to return to is the one before that update.
    pub fn for_update(started_ms: u64, service: &Service) -> Self {
        let rollout = service.rollout.as_ref();
        let unfinished = rollout
            .filter(|rollout| rollout.kind == RolloutKind::Update && !rollout.state.is_over());
        Self {
            started_ms,
            previous_revision: unfinished.map_or(service.revision, |rollout| rollout.from),
        }
    }

    pub fn from_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        let (started_ms, revision) = labels.get(DEPLOY_LABEL)?.split_once(':')?;
        Some(Self {
            started_ms: started_ms.parse().ok()?,
            previous_revision: revision.parse().ok()?,
        })
    }

    pub fn write_to(self, labels: &mut BTreeMap<String, String>) {
        labels.insert(
            DEPLOY_LABEL.to_owned(),
            format!("{}:{}", self.started_ms, self.previous_revision),
        );
    }
}
