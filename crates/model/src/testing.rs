//! Fixtures and helpers that the tests of several crates share.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ClusterVersion;
use crate::apply::apply;
use crate::cluster::{Cluster, Secret};
use crate::command::ServiceWrite;
use crate::command::{Command, ServiceChange, StatusReport};
use crate::id::{ClusterId, ServiceId};
use crate::spec::{ServiceMode, ServiceSpec};
use crate::state::State;

/// Returns a minimal service spec with a name, an image and a number of replicas.
pub fn service(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        mode: ServiceMode::Replicated { replicas },
        ..ServiceSpec::default()
    };
    spec.task.container.image = "web:1".into();
    spec.task.container.stop_grace_period_ms = 10_000;
    spec
}

/// Queues the creation of a service in an empty state.
pub fn queue_service(state: &mut State, spec: ServiceSpec) {
    let change = ServiceChange::Create { id: ServiceId(1), spec: Arc::new(spec) };
    let command =
        Command::from(ServiceWrite { after: Some(Vec::new()), ..ServiceWrite::new(change, 1) });
    apply(state, 1, &command).reply.expect("the change is valid");
}

/// Encodes a state in the newest format and decodes it again.
pub fn round_trip(state: &State) -> State {
    let mut bytes = Vec::new();
    crate::format::encode_state_as_json(state, &mut bytes).expect("the state can be encoded");
    crate::format::decode_state(&mut bytes.as_slice()).expect("the state can be decoded")
}

/// Derives the conditions of a report from its message and error, as a manager does for a worker of release 0.3.0.
pub fn with_conditions(report: StatusReport) -> StatusReport {
    let conditions =
        crate::legacy::messages::conditions(report.message.as_deref(), report.error.as_deref());
    StatusReport { conditions, ..report }
}

/// Returns the oldest release that can read all of the state, or 0.4.0 if it needs the format with field names.
pub fn min_reader_version(state: &State) -> ClusterVersion {
    match crate::legacy::state::encode(state).map(|bytes| bytes[0]) {
        Some(..=4) => ClusterVersion::V0_2,
        Some(_) => ClusterVersion::V0_3,
        None => ClusterVersion::V0_4,
    }
}

/// Returns a newly bootstrapped cluster, with no managers and empty secrets.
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
        maintenance: Default::default(),
        pause_allowance_ms: None,
        rebalances: false,
    }
}
