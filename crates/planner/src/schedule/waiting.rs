//! Why a task has no node, in one of a few words that metrics can count by. The state has only the scheduler's
//! sentence, so they are told from that.

use cluster_model::Task;

use super::words::HELD;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wait {
    /// The task before it could not start.
    Backoff,
    Volume,
    Resources,
    /// Constraints, ports, or the most tasks a node.
    Placement,
    /// None is up and takes tasks.
    Nodes,
    Other,
}

/// The first that fits counts: where some nodes break a constraint and the others lack room, room is what helps.
const PHRASES: [(Wait, &[&str]); 5] = [
    (Wait::Backoff, &[HELD]),
    (Wait::Volume, &["data of volume ", "its volume", "its data", "for data that"]),
    (Wait::Resources, &[" insufficient ", " room", "no free address"]),
    (Wait::Placement, &["meet constraint", " port ", "allowed per node"]),
    (Wait::Nodes, &[" down", " drained", " paused", "heard from", "trouble of", "no workers"]),
];

impl Wait {
    pub const ALL: [Wait; 6] =
        [Wait::Backoff, Wait::Volume, Wait::Resources, Wait::Placement, Wait::Nodes, Wait::Other];

    /// Of a task without a node.
    pub fn of(task: &Task) -> Self {
        Self::told_by(task.status.details.message.as_deref().unwrap_or_default())
    }

    fn told_by(message: &str) -> Self {
        let fits = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        PHRASES.iter().find(|(_, phrases)| fits(phrases)).map_or(Wait::Other, |(wait, _)| *wait)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Wait::Backoff => "backoff",
            Wait::Volume => "volume",
            Wait::Resources => "resources",
            Wait::Placement => "placement",
            Wait::Nodes => "nodes",
            Wait::Other => "other",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_model::fit::{Obstacle, Seeker};
    use cluster_model::testing::service;
    use cluster_model::{Command, ServiceId, State, apply};

    use super::*;
    use crate::schedule::Tally;
    use crate::{Ids, Scope};

    /// Fails when the scheduler's words change and the phrases do not.
    #[test]
    fn the_schedulers_sentences_are_told_apart() {
        let (mut state, spec) = (State::default(), Arc::new(service("web", 1)));
        apply(&mut state, 1, &Command::CreateService { id: ServiceId(1), spec, at_ms: 1 });
        let changes = crate::plan(&state, Scope::All, 2, &mut Ids::new(1)).changes;
        apply(&mut state, 2, &Command::Plan { at_ms: 2, changes });
        let task = state.tasks().next().unwrap();
        assert_eq!(Wait::of(task), Wait::Nodes);

        let spec = state.service(task.service).unwrap().task_spec(task.revision).unwrap();
        let tally = Tally::of(&state, Seeker { service: task.service, spec, task }, &[]);
        use Obstacle::*;
        for (wait, obstacles) in [
            (Wait::Volume, &[Volume, VolumeMoves, VolumeRoom, NoBtrfs, RollbackFailed][..]),
            (Wait::Resources, &[Cpu, Memory, Generic(0), Promised, NetworkFull]),
            (
                Wait::Placement,
                &[Constraint(0), MaxPerNode, HostPort(80.into()), Published(80.into())],
            ),
            (Wait::Nodes, &[Down, Drained, Paused, Unknown, Unhealthy]),
            (Wait::Other, &[Older, NoRouter, NoEncryption]),
        ] {
            for text in obstacles.iter().map(|obstacle| tally.part(*obstacle, 2)) {
                assert_eq!(Wait::told_by(&text), wait, "{text}");
            }
        }
    }
}
