//! Typed access to the states that the API sends as strings. A state that a later release added is parsed as `None`.

pub use cluster_model::node::{NodeAvailability, NodeState};
pub use cluster_model::security::CaPhase;
pub use cluster_model::{DesiredState, JobOutcome, ObservedState, RolloutKind, RolloutState};
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;

/// An enum whose variants have stable names in the API.
pub trait StateName: Copy + PartialEq {
    fn name(self) -> &'static str;
    fn from_name(name: &str) -> Option<Self>;
}

/// An object with a string field that holds an `S`. The type selects the field: `task.is(DesiredState::Running)` reads
/// `desired_state`, and `task.is(ObservedState::Running)` reads `observed_state`.
pub trait HasState<S: StateName> {
    /// Parses the field. Returns `None` for an unknown name.
    fn typed(&self) -> Option<S>;

    fn is(&self, state: S) -> bool {
        self.typed() == Some(state)
    }

    fn is_any(&self, states: &[S]) -> bool {
        self.typed().is_some_and(|state| states.contains(&state))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    Manager,
    Worker,
}

/// The state of a volume's second copy (its replica on another node), without the data that the model attaches to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyStatus {
    /// The initial synchronization is not complete.
    Filling,
    Current,
    /// The copy lags behind its source.
    Late,
}

/// The values of a node's `manager_status` that clients act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManagerStatus {
    Leader,
    Unreachable,
}

macro_rules! names {
    ($($state:ident: $($variant:ident = $name:literal),*;)*) => {$(
        impl StateName for $state {
            fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            fn from_name(name: &str) -> Option<Self> {
                match name { $($name => Some(Self::$variant),)* _ => None }
            }
        }
    )*};
}

names! {
    DesiredState: Ready = "ready", Running = "running", Complete = "complete", Shutdown = "shutdown", Remove = "remove";
    ObservedState: New = "new", Pending = "pending", Assigned = "assigned", Accepted = "accepted", Preparing = "preparing",
        Ready = "ready", Starting = "starting", Running = "running", Complete = "complete", Shutdown = "shutdown",
        Failed = "failed", Rejected = "rejected", Lost = "lost";
    RolloutKind: Update = "update", Rollback = "rollback";
    RolloutState: Running = "running", AwaitingPromotion = "awaiting-promotion", PausedByUser = "paused-by-user",
        Paused = "paused", Completed = "completed";
    JobOutcome: Unfinished = "unfinished", Succeeded = "succeeded", Failed = "failed", TimedOut = "timed-out";
    NodeState: Unknown = "unknown", Ready = "ready", Down = "down";
    NodeRole: Manager = "manager", Worker = "worker";
    ManagerStatus: Leader = "leader", Unreachable = "unreachable";
    NodeAvailability: Active = "active", Pause = "pause", Drain = "drain";
    CopyStatus: Filling = "filling", Current = "current", Late = "late";
    CaPhase: Reissue = "reissue", Retire = "retire";
}

/// Implements [`HasState`] for string fields: `Object { field: Enum }`.
#[macro_export]
macro_rules! state_fields {
    ($($object:ty { $($field:ident: $state:ident),* })*) => {$($(
        impl $crate::states::HasState<$crate::states::$state> for $object {
            fn typed(&self) -> Option<$crate::states::$state> {
                $crate::states::StateName::from_name(&self.$field)
            }
        }
    )*)*};
}

state_fields! {
    pb::Task { desired_state: DesiredState, observed_state: ObservedState }
    pb::Rollout { kind: RolloutKind, state: RolloutState }
    pb::JobRun { outcome: JobOutcome }
    pb::Node { state: NodeState, role: NodeRole, availability: NodeAvailability }
    control::SecondCopy { state: CopyStatus }
    control::CaRotation { phase: CaPhase }
}

/// Whether the task is in a terminal state.
pub fn is_terminal(task: &pb::Task) -> bool {
    task.typed().is_some_and(ObservedState::is_terminal)
}

/// Whether a failure or a user has paused the rollout.
pub fn is_paused(rollout: &pb::Rollout) -> bool {
    rollout.is_any(&[RolloutState::Paused, RolloutState::PausedByUser])
}

#[cfg(test)]
mod tests {
    use cluster_model::volume::copies::CopyState;

    use super::*;

    #[test]
    fn api_names_match_model_display() {
        for name in "new pending assigned accepted preparing ready starting running complete shutdown failed rejected lost".split(' ') {
            assert_eq!(ObservedState::from_name(name).unwrap().to_string(), name);
        }
        for name in ["ready", "running", "complete", "shutdown", "remove"] {
            assert_eq!(DesiredState::from_name(name).unwrap().to_string(), name);
        }
        for phase in [CaPhase::Reissue, CaPhase::Retire] {
            assert_eq!(phase.name(), phase.as_str());
        }
        assert_eq!(CopyStatus::Filling.name(), CopyState::Filling.to_string());
        assert_eq!(CopyStatus::Current.name(), CopyState::Current.to_string());
        assert_eq!(CopyStatus::Late.name(), CopyState::Late { as_of_ms: None }.to_string());
    }

    #[test]
    fn state_type_selects_field_and_unknown_name_never_matches() {
        let (desired_state, observed_state) = ("running".into(), "hibernating".into());
        let task = pb::Task { desired_state, observed_state, ..Default::default() };
        assert!(
            task.is(DesiredState::Running)
                && !task.is(ObservedState::Running)
                && !is_terminal(&task)
        );
    }
}
