//! The digest of a worker's assignments. A worker sends it when it reconnects, so that the manager need not send
//! unchanged assignments again.

use std::borrow::Borrow;

use cluster_model::spec::{DisconnectPolicy, TransportProtocol};
use cluster_model::{DesiredState, Service, ServiceId, Task, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use sha2::{Digest as _, Sha256};

use crate::DecodeError;
use crate::dispatch::parse_desired_state;
use crate::spec::field_error;

/// The mutable fields of a task's assignment. All other fields are fixed for the lifetime of the task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignmentState {
    pub service: ServiceId,
    pub revision: u32,
    pub desired: DesiredState,
    /// The Raft index at which the task was removed from load balancing, or 0 if it never served.
    pub withdrawn_at_index: u64,
    pub target_ports: Vec<u16>,
    /// The delay of the `StopAfter` disconnect policy, or 0 with any other policy.
    pub stop_after_ms: u64,
}

impl AssignmentState {
    /// Computes the state to send to a worker.
    pub fn new(service: &Service, task: &Task) -> Self {
        let mut target_ports: Vec<u16> = published_tcp_targets(service).collect();
        let mut route_ports = service.route_ports();
        route_ports.retain(|port| !target_ports.contains(port));
        target_ports.extend(route_ports);
        // A task that the managers consider terminated must be stopped: a node that was declared down may still run it.
        let is_terminal = task.status.state.is_terminal();
        Self {
            service: task.service,
            revision: task.revision,
            desired: if is_terminal {
                task.desired.max(DesiredState::Shutdown)
            } else {
                task.desired
            },
            withdrawn_at_index: task.withdrawn_index,
            target_ports,
            stop_after_ms: match service.spec.disconnect {
                DisconnectPolicy::StopAfter { after_ms } => after_ms,
                DisconnectPolicy::Replace | DisconnectPolicy::Wait => 0,
            },
        }
    }

    /// Decodes the state from an assignment that the worker received.
    pub fn from_pb(assignment: &pb::Assignment) -> Result<Self, DecodeError> {
        let ports = assignment.target_ports.iter().map(|port| u16::try_from(*port));
        Ok(Self {
            service: assignment
                .service_id
                .parse()
                .map_err(|error| field_error("service_id", error))?,
            revision: assignment.revision,
            desired: parse_desired_state(&assignment.desired_state)?,
            withdrawn_at_index: assignment.withdrawn,
            target_ports: ports
                .collect::<Result<_, _>>()
                .map_err(|error| field_error("target_ports", error))?,
            stop_after_ms: assignment.stop_after_ms,
        })
    }
}

/// Returns the published container ports on which a task is expected to listen. UDP ports are excluded, because there
/// is no way to check whether a program receives datagrams.
pub fn published_tcp_targets(service: &Service) -> impl Iterator<Item = u16> {
    let tcp_ports = service.ports.iter().filter(|port| port.protocol == TransportProtocol::Tcp);
    tcp_ports.map(|port| port.target)
}

/// Returns a deterministic SHA-256 digest of the assignments. `tasks` must be sorted by id and free of duplicates.
pub fn digest(tasks: impl IntoIterator<Item = (TaskId, impl Borrow<AssignmentState>)>) -> Vec<u8> {
    let mut hasher = Sha256::new();
    for (task, state) in tasks {
        let state = state.borrow();
        let desired = state.desired.to_string();
        let numbers = [
            task.0,
            state.service.0,
            state.revision.into(),
            state.withdrawn_at_index,
            state.stop_after_ms,
        ];
        for number in
            numbers.into_iter().chain([desired.len() as u64, state.target_ports.len() as u64])
        {
            hasher.update(number.to_le_bytes());
        }
        hasher.update(desired);
        for port in &state.target_ports {
            hasher.update(port.to_le_bytes());
        }
    }
    hasher.finalize().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> AssignmentState {
        AssignmentState {
            service: ServiceId(1),
            revision: 2,
            desired: DesiredState::Running,
            withdrawn_at_index: 3,
            target_ports: vec![80],
            stop_after_ms: 4,
        }
    }

    #[test]
    fn digest_changes_with_every_field() {
        let changes: [fn(&mut AssignmentState); 6] = [
            |state| state.service = ServiceId(9),
            |state| state.revision = 9,
            |state| state.desired = DesiredState::Shutdown,
            |state| state.withdrawn_at_index = 9,
            |state| state.target_ports.push(443),
            |state| state.stop_after_ms = 9,
        ];
        let digest_of = |state: &AssignmentState| digest([(TaskId(1), state)]);
        for change in changes {
            let mut changed = sample();
            change(&mut changed);
            assert_ne!(digest_of(&changed), digest_of(&sample()), "{changed:?}");
        }
        assert_ne!(digest([(TaskId(2), &sample())]), digest_of(&sample()));
        assert_ne!(digest([(TaskId(1), &sample()), (TaskId(2), &sample())]), digest_of(&sample()));
        assert_eq!(digest_of(&sample()), digest_of(&sample()));
    }
}
