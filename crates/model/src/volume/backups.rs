//! Backups of a part. The state has the newest one and what is under way; the list of all is in the repository.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Outcome, PartAt};
use crate::id::{NodeId, TaskId};
use crate::is_default;

/// Each check reads one of so many parts of a repository.
pub const CHECK_SUBSETS: u32 = 20;
/// So many of the last backups stay, unless the user names a number.
const NEWEST_KEPT: u32 = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Backups {
    /// When the first one was due; 0: none was yet.
    #[serde(skip_serializing_if = "is_default")]
    pub since_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub run: Option<Run>,
    /// The newest good one.
    #[serde(skip_serializing_if = "is_default")]
    pub last: Option<Backup>,
    /// How the last try ended.
    #[serde(skip_serializing_if = "is_default")]
    pub backed_up: Option<Outcome>,
    /// How the last check or trial restore ended.
    #[serde(skip_serializing_if = "is_default")]
    pub checked: Option<Outcome>,
    /// That was a trial restore.
    #[serde(skip_serializing_if = "is_default")]
    pub verified: bool,
    /// So many checks went well: the next one reads the next subset.
    #[serde(skip_serializing_if = "is_default")]
    pub checks: u32,
}

/// Work on a part's repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    pub ticket: u64,
    pub work: Work,
    /// The home, or the node of the second copy.
    pub node: NodeId,
    pub begun_at_ms: u64,
    /// Makes the dump.
    #[serde(default, skip_serializing_if = "is_default")]
    pub task: Option<TaskId>,
    /// The part is closed meanwhile.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stops: bool,
    /// All members of its backup set, this part included. It is empty if the part is backed up alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set: Vec<PartAt>,
    /// Tasks will be stopped for this backup or its set, but not before the node has opened the repositories.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_repository: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    Backup,
    /// Reads a subset of the repository.
    Check,
    /// Restores the newest backup into a scratch folder.
    Verify,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backup {
    /// Of restic's snapshot.
    pub id: String,
    pub at_ms: u64,
    pub bytes: u64,
    pub method: Method,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    /// The output of a command in the task.
    Dump,
    /// Files of one moment, as after a power cut.
    Snapshot,
    /// Files that no task had meanwhile.
    Stopped,
    /// Files that a task may have changed meanwhile.
    InUse,
}

/// How many backups stay: the last ones, and the last one of so many hours, days and so on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Keep {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

impl Run {
    /// The ticket under which the node opens the repository. It differs from that of the backup, so that a repeated
    /// report of the first step cannot end the second.
    pub fn opening_ticket(&self) -> u64 {
        !self.ticket
    }

    /// Whether no task may have the part at present.
    pub fn closes_part(&self) -> bool {
        self.stops && !self.awaits_repository
    }
}

impl Backups {
    pub(crate) fn end_run(&mut self, error: Option<String>, at_ms: u64) {
        let Some(Run { ticket, work, .. }) = self.run.take() else { return };
        self.checks += u32::from(work == Work::Check && error.is_none());
        let outcome = Some(Outcome { ticket, at_ms, error });
        match work {
            Work::Backup => self.backed_up = outcome,
            Work::Check | Work::Verify => {
                (self.checked, self.verified) = (outcome, work == Work::Verify);
            }
        }
    }
}

impl Keep {
    pub const USUAL: Keep =
        Keep { last: 0, hourly: 24, daily: 7, weekly: 4, monthly: 0, yearly: 0 };

    /// Rules by time alone would let a backup of damaged data push out the good one from minutes before.
    pub fn with_newest(self) -> Self {
        Self { last: if self.last == 0 { NEWEST_KEPT } else { self.last }, ..self }
    }

    fn counts(&mut self) -> [(&'static str, &mut u32); 6] {
        let Keep { last, hourly, daily, weekly, monthly, yearly } = self;
        [("", last), ("h", hourly), ("d", daily), ("w", weekly), ("m", monthly), ("y", yearly)]
    }
}

impl FromStr for Keep {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut keep = Keep::default();
        for item in text.split(',').map(str::trim) {
            let wrong = || {
                format!(
                    "`{item}` is no count of backups; write for example 7d,4w with the units h, d, w, m \
                     (months) and y, each once, or a number for the last ones"
                )
            };
            let digits = item.find(|c: char| !c.is_ascii_digit()).unwrap_or(item.len());
            let (count, unit) = item.split_at(digits);
            let count: u16 = count.parse().ok().filter(|count| *count > 0).ok_or_else(wrong)?;
            let free = keep.counts().into_iter().find(|(name, kept)| *name == unit && **kept == 0);
            *free.ok_or_else(wrong)?.1 = count.into();
        }
        Ok(keep)
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut keep = *self;
        let given = keep.counts().into_iter().filter(|(_, count)| **count > 0);
        let items: Vec<String> = given.map(|(unit, count)| format!("{count}{unit}")).collect();
        f.write_str(&items.join(","))
    }
}

impl From<Keep> for String {
    fn from(keep: Keep) -> Self {
        keep.to_string()
    }
}

impl TryFrom<String> for Keep {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl Method {
    pub const fn name(self) -> &'static str {
        match self {
            Method::Dump => "dump",
            Method::Snapshot => "snapshot",
            Method::Stopped => "stopped",
            Method::InUse => "in-use",
        }
    }
}

impl FromStr for Method {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Method::Dump, Method::Snapshot, Method::Stopped, Method::InUse];
        let found = all.into_iter().find(|method| method.name() == text);
        found.ok_or_else(|| format!("`{text}` is unknown; use dump, snapshot, stopped or in-use"))
    }
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Work::Backup => "backup",
            Work::Check => "check",
            Work::Verify => "verify",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_read_with_their_units_and_written_in_one_order() {
        let keep: Keep = "4w, 7d,3".parse().unwrap();
        assert_eq!(keep, Keep { last: 3, daily: 7, weekly: 4, ..Keep::default() });
        assert_eq!(keep.to_string(), "3,7d,4w");
        // With nothing to keep, restic would keep everything or nothing, by its release.
        for wrong in ["", "0d", "d", "7x", "7d,8d", "7d,", "-1", "99999999999d"] {
            wrong.parse::<Keep>().expect_err(wrong);
        }
    }
}
