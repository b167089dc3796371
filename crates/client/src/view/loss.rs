//! The data that would be lost if the node of a volume's part failed now. A part is one node-local instance of a volume.

use cluster_pb::control::v1::{PartBackups, VolumePart};
use cluster_wire::states::{CopyStatus, HasState};
use serde::Serialize;

/// The source from which a part would be recovered, and the age of that source. Snapshots do not count, because they
/// are on the same node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum LossView {
    /// The writes of the last `age_ms` are lost.
    SecondCopy {
        age_ms: u64,
    },
    /// The writes since the last successful backup are lost.
    Backup {
        age_ms: u64,
    },
    /// The age of the second copy is unknown, or the backups may be on the same node.
    Unknown,
    Everything,
}

impl LossView {
    pub fn new(part: &VolumePart, now_ms: u64) -> Self {
        let usable_copy =
            part.second.as_ref().filter(|copy| !copy.node_down && !copy.is(CopyStatus::Filling));
        if let Some(copy) = usable_copy {
            return copy.age_ms.map_or(Self::Unknown, |age_ms| Self::SecondCopy { age_ms });
        }
        match &part.backups {
            Some(PartBackups { last: Some(_), may_be_on_node: true, .. }) => Self::Unknown,
            Some(PartBackups { last: Some(backup), .. }) => {
                Self::Backup { age_ms: now_ms.saturating_sub(backup.at_ms) }
            }
            _ => Self::Everything,
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{Backup, SecondCopy, VolumeSnapshot};

    use super::*;

    fn part(state: &str, age_ms: Option<u64>, node_down: bool) -> VolumePart {
        let last = Some(Backup { at_ms: 1_000, ..Default::default() });
        VolumePart {
            second: Some(SecondCopy {
                state: state.into(),
                age_ms,
                node_down,
                ..Default::default()
            }),
            backups: Some(PartBackups { last, ..Default::default() }),
            ..Default::default()
        }
    }

    fn loss(part: &VolumePart) -> LossView {
        LossView::new(part, 61_000)
    }

    #[test]
    fn only_a_complete_copy_on_a_running_node_counts() {
        assert_eq!(loss(&part("current", Some(8), false)), LossView::SecondCopy { age_ms: 8 });
        assert_eq!(loss(&part("late", Some(8), false)), LossView::SecondCopy { age_ms: 8 });
        assert_eq!(loss(&part("filling", Some(8), false)), LossView::Backup { age_ms: 60_000 });
        assert_eq!(loss(&part("current", Some(8), true)), LossView::Backup { age_ms: 60_000 });
    }

    #[test]
    fn unknown_ages_and_snapshots_are_never_safe() {
        assert_eq!(loss(&part("current", None, false)), LossView::Unknown);
        let mut on_node = part("filling", None, false);
        on_node.backups.iter_mut().for_each(|backups| backups.may_be_on_node = true);
        assert_eq!(loss(&on_node), LossView::Unknown);
        let snapshots = vec![VolumeSnapshot::default()];
        assert_eq!(loss(&VolumePart { snapshots, ..Default::default() }), LossView::Everything);
    }
}
