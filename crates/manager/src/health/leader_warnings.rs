//! The warnings that the leader's loops keep in memory. A new leader inherits those that have an open alert, because its
//! loops need some time to meet the same failure, and the alert would be reported as resolved meanwhile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_model::State;
use cluster_model::alerts::{ClusterWarning, WarningKind as Kind};

/// Time in which a loop repeats its attempts often enough to raise its warning again.
const INHERITANCE_PERIOD: Duration = Duration::from_secs(5 * 60);

const KINDS: [Kind; 10] = [
    Kind::ReleasesDiffer,
    Kind::ManagerNotReplaced,
    Kind::ImageCopyMissing,
    Kind::ImageBackupFailed,
    Kind::BackupPasswords,
    Kind::BackupStateKey,
    Kind::BackupSecondWriter,
    Kind::BackupTargetLocal,
    Kind::BackupTargetNotShared,
    Kind::StateBackupOverdue,
];

struct Entry {
    text: String,
    /// Set for an inherited warning: the time before which it cannot end.
    kept_until: Option<Instant>,
    is_cleared: bool,
}

#[derive(Default)]
pub struct LeaderWarnings(BTreeMap<Kind, Entry>);

impl LeaderWarnings {
    pub fn inherit(state: &State, now: Instant) -> Self {
        let entry = |kind| {
            let text = state.monitoring().alerts.open_warning(kind, "")?.text.clone();
            Some((
                kind,
                Entry { text, kept_until: Some(now + INHERITANCE_PERIOD), is_cleared: false },
            ))
        };
        Self(KINDS.into_iter().filter_map(entry).collect())
    }

    /// Returns whether the warning has changed.
    pub fn set(&mut self, kind: Kind, text: Option<String>) -> bool {
        debug_assert!(KINDS.contains(&kind), "a new leader would not inherit {kind:?}");
        let Some(text) = text else {
            return self
                .0
                .get_mut(&kind)
                .is_some_and(|entry| !std::mem::replace(&mut entry.is_cleared, true));
        };
        let previous =
            self.0.insert(kind, Entry { text: text.clone(), kept_until: None, is_cleared: false });
        previous.is_none_or(|previous| previous.is_cleared || previous.text != text)
    }

    pub fn list(&self, now: Instant) -> Vec<ClusterWarning> {
        let is_active = |entry: &Entry| !entry.is_cleared || entry.kept_until > Some(now);
        let active = self.0.iter().filter(|(_, entry)| is_active(entry));
        active.map(|(kind, entry)| ClusterWarning::new(*kind, "", &entry.text)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_warning_ends_only_after_its_loop_had_time_to_check() {
        let (kind, start) = (Kind::ImageCopyMissing, Instant::now());
        let end = start + INHERITANCE_PERIOD;
        let inherited = || {
            let entry = Entry { text: "old".into(), kept_until: Some(end), is_cleared: false };
            LeaderWarnings([(kind, entry)].into())
        };
        let counts = |warnings: &LeaderWarnings| [start, end].map(|now| warnings.list(now).len());
        let mut warnings = inherited();
        assert_eq!(counts(&warnings), [1, 1], "the loop has not checked yet");
        warnings.set(kind, None);
        assert_eq!(counts(&warnings), [1, 0]);

        let mut warnings = inherited();
        assert!(warnings.set(kind, Some("new".into())));
        assert!(!warnings.set(kind, Some("new".into())));
        warnings.set(kind, None);
        assert_eq!(counts(&warnings), [0, 0], "this leader saw the failure end");
    }
}
