//! The rollout that a wait watches: whose it is, and what its states mean for the wait.

use cluster_pb::types::v1 as pb;
use cluster_wire::states::{HasState, RolloutKind, RolloutState};

use super::ProgressVerdict;

const ROLLED_BACK: &str = "the service is as it was before the change, except for settings such as replicas, routes and published ports";

/// The service before the change that is waited for.
#[derive(Clone, Debug, Default)]
pub struct Before {
    /// Its revision; none when it did not exist.
    pub revision: Option<u32>,
    /// Its rollout: the same one seen afterwards is not the change's doing.
    pub rollout: Option<pb::Rollout>,
    /// The change is itself a rollback.
    pub going_back: bool,
    /// Its tasks have to stay up as if they were new, although they ran before.
    pub in_doubt: bool,
}

#[derive(Debug)]
pub(super) struct Moving {
    before: Before,
    now: Option<pb::Rollout>,
    /// The service's name.
    name: String,
    /// Why the managers gave the update up.
    gave_up: Option<String>,
}

impl Moving {
    pub fn new(before: Before) -> Self {
        Self { before, now: None, name: String::new(), gave_up: None }
    }

    pub fn observe(&mut self, service: &pb::Service) {
        self.now.clone_from(&service.rollout);
        self.name = service.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default();
        if let Some(rollout) = self.now.as_ref().filter(|rollout| rollout.is(RolloutKind::Rollback))
            && self.is_new()
            && !self.before.going_back
            && self.gave_up.is_none()
        {
            self.gave_up = Some(rollout.message.clone());
        }
    }

    /// It began with or after the change that is waited for.
    fn is_new(&self) -> bool {
        let identity = |rollout: &pb::Rollout| {
            (rollout.kind.clone(), rollout.from, rollout.to, rollout.started_at_ms)
        };
        self.now.as_ref().map(identity) != self.before.rollout.as_ref().map(identity)
    }

    /// Slots move, or will without a user's word.
    pub fn is_active(&self) -> bool {
        self.now.as_ref().is_some_and(|rollout| rollout.is(RolloutState::Running))
    }

    /// How the wait ends because of the rollout, if it does.
    pub fn verdict(&self) -> Option<ProgressVerdict> {
        let rollout = self.now.as_ref()?;
        let pb::Rollout { kind, to, message, .. } = rollout;
        let reason = match (rollout.typed(), &self.gave_up) {
            (Some(RolloutState::AwaitingPromotion), _) => return Some(ProgressVerdict::Awaiting),
            (Some(RolloutState::Completed), Some(why)) => {
                format!("the update failed and was rolled back to revision {to}: {why}")
            }
            (Some(RolloutState::Paused), Some(why)) => {
                format!("the update failed ({why}) and the rollback is paused: {message}")
            }
            (Some(RolloutState::Paused), None) => {
                format!("the {kind} to revision {to} is paused: {message}")
            }
            (Some(RolloutState::PausedByUser), _) => {
                format!("the {kind} to revision {to} is paused by a user; --resume continues it")
            }
            _ => return None,
        };
        // A repeated command joins a rollout that is under way, and shares its failure.
        let was_running =
            self.before.rollout.as_ref().is_some_and(|it| it.is(RolloutState::Running));
        Some(match self.is_new() || (was_running && rollout.is(RolloutState::Paused)) {
            true => {
                let ways_on = match rollout.typed() {
                    Some(RolloutState::Completed) => ROLLED_BACK.to_owned(),
                    _ => self.ways_on(rollout),
                };
                ProgressVerdict::Failing { reason, ways_on: Some(ways_on) }
            }
            // It was so before, and the change asked for nothing else.
            false => ProgressVerdict::StillPaused {
                reason: format!("{reason}; {}", self.ways_on(rollout)),
            },
        })
    }

    fn ways_on(&self, rollout: &pb::Rollout) -> String {
        let name = &self.name;
        let on = format!("`clusterctl service update --resume {name}` continues it");
        match rollout.typed() {
            Some(RolloutKind::Rollback) => on,
            _ => format!("{on}, `clusterctl service rollback {name}` rolls back"),
        }
    }

    /// For people; empty when there is nothing to tell.
    pub fn describe(&self) -> String {
        let Some(rollout) = &self.now else { return String::new() };
        match (rollout.typed(), &self.gave_up) {
            // Why is told in the end.
            (Some(RolloutState::Running), Some(_)) => {
                format!("the update failed; rolling back to revision {}", rollout.to)
            }
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_fails_with_a_rollout_that_was_already_running() {
        let rollout = |state: &str| Some(pb::Rollout { state: state.into(), ..Default::default() });
        let verdict = |before| {
            let mut moving = Moving::new(Before { rollout: rollout(before), ..Before::default() });
            moving.observe(&pb::Service { rollout: rollout("paused"), ..Default::default() });
            moving.verdict()
        };
        assert!(matches!(verdict("running"), Some(ProgressVerdict::Failing { .. })));
        assert!(matches!(verdict("paused"), Some(ProgressVerdict::StillPaused { .. })));
    }
}
