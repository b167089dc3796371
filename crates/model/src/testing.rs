//! What tests of several crates begin with.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::apply::apply;
use crate::cluster::{Cluster, Secret};
use crate::command::{Command, ServiceChange};
use crate::id::{ClusterId, ServiceId};
use crate::spec::{Mode, ServiceSpec};
use crate::state::State;

/// A service as users write it first: a name, an image, some replicas.
pub fn service(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        mode: Mode::Replicated { replicas },
        ..ServiceSpec::default()
    };
    spec.task.container.image = "web:1".into();
    spec.task.container.stop_grace_period_ms = 10_000;
    spec
}

/// Queues the creation of a service in an empty state.
pub fn queue_service(state: &mut State, spec: ServiceSpec) {
    let change = ServiceChange::Create { id: ServiceId(1), spec: Arc::new(spec) };
    let command = Command::QueueChange { change, volumes: Vec::new(), after: Vec::new(), at_ms: 1 };
    apply(state, 1, &command).reply.expect("the change is valid");
}

/// A cluster as founded, with no managers and nothing in its secrets.
pub fn cluster(id: u64) -> Cluster {
    Cluster {
        id: ClusterId(id),
        name: "test".into(),
        version: 0,
        created_at_ms: 0,
        ca_certificate: String::new(),
        ca_key: Secret::new(String::new()),
        worker_token: Secret::new(String::new()),
        manager_token: Secret::new(String::new()),
        heartbeat_period_ms: 1000,
        lease_ms: 3000,
        managers: BTreeMap::new(),
        strategy: Default::default(),
        upkeep: Default::default(),
    }
}
