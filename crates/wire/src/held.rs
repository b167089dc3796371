//! What a worker says it holds when it comes back, so that it receives only what it lacks.

use std::borrow::Borrow;

use cluster_model::ClusterVersion;
use cluster_model::spec::{Disconnect, Protocol};
use cluster_model::{Desired, Service, ServiceId, Task, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use sha2::{Digest as _, Sha256};

use crate::DecodeError;
use crate::dispatch::desired_from_str;
use crate::spec::refuse;

/// What may change in the assignment of a task. The rest stays as long as the task does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldTask {
    pub service: ServiceId,
    pub revision: u32,
    pub desired: Desired,
    pub withdrawn: u64,
    pub target_ports: Vec<u16>,
    pub stop_after_ms: u64,
}

impl HeldTask {
    /// As a worker that understands so much has to see the task.
    pub fn of(service: &Service, task: &Task, understands: ClusterVersion) -> Self {
        let mut target_ports: Vec<u16> = published_targets(service).collect();
        if understands >= ClusterVersion::V0_3 {
            let mut of_routes = service.route_ports();
            of_routes.retain(|port| !target_ports.contains(port));
            target_ports.extend(of_routes);
        }
        // What is over for the managers must not run: a node that was given up may still run it.
        let over = task.status.state.is_terminal();
        Self {
            service: task.service,
            revision: task.revision,
            desired: if over { task.desired.max(Desired::Shutdown) } else { task.desired },
            withdrawn: task.withdrawn,
            target_ports,
            stop_after_ms: match service.spec.disconnect {
                Disconnect::StopAfter { after_ms } => after_ms,
                Disconnect::Replace | Disconnect::Wait => 0,
            },
        }
    }

    /// As the worker received it.
    pub fn from_pb(assignment: &pb::Assignment) -> Result<Self, DecodeError> {
        let ports = assignment.target_ports.iter().map(|port| u16::try_from(*port));
        Ok(Self {
            service: assignment.service_id.parse().map_err(|error| refuse("service_id", error))?,
            revision: assignment.revision,
            desired: desired_from_str(&assignment.desired_state)?,
            withdrawn: assignment.withdrawn,
            target_ports: ports
                .collect::<Result<_, _>>()
                .map_err(|error| refuse("target_ports", error))?,
            stop_after_ms: assignment.stop_after_ms,
        })
    }
}

/// Ports of containers that shall have a listener. Whether a program receives datagrams cannot be seen.
pub fn published_targets(service: &Service) -> impl Iterator<Item = u16> {
    let streams = service.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    streams.map(|port| port.target)
}

/// SHA-256 of them, the same wherever they are equal. They come by id, each once.
pub fn digest(all: impl IntoIterator<Item = (TaskId, impl Borrow<HeldTask>)>) -> Vec<u8> {
    let mut hasher = Sha256::new();
    for (task, held) in all {
        let held = held.borrow();
        let desired = held.desired.to_string();
        let sizes =
            [task.0, held.service.0, held.revision.into(), held.withdrawn, held.stop_after_ms];
        for number in
            sizes.into_iter().chain([desired.len() as u64, held.target_ports.len() as u64])
        {
            hasher.update(number.to_le_bytes());
        }
        hasher.update(desired);
        for port in &held.target_ports {
            hasher.update(port.to_le_bytes());
        }
    }
    hasher.finalize().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> HeldTask {
        HeldTask {
            service: ServiceId(1),
            revision: 2,
            desired: Desired::Running,
            withdrawn: 3,
            target_ports: vec![80],
            stop_after_ms: 4,
        }
    }

    #[test]
    fn whatever_changes_shows() {
        let changes: [fn(&mut HeldTask); 6] = [
            |held| held.service = ServiceId(9),
            |held| held.revision = 9,
            |held| held.desired = Desired::Shutdown,
            |held| held.withdrawn = 9,
            |held| held.target_ports.push(443),
            |held| held.stop_after_ms = 9,
        ];
        let of = |held: &HeldTask| digest([(TaskId(1), held)]);
        for change in changes {
            let mut changed = held();
            change(&mut changed);
            assert_ne!(of(&changed), of(&held()), "{changed:?}");
        }
        assert_ne!(digest([(TaskId(2), &held())]), of(&held()));
        assert_ne!(digest([(TaskId(1), &held()), (TaskId(2), &held())]), of(&held()));
        assert_eq!(of(&held()), of(&held()));
    }
}
