//! What protects a volume's data: `copies=2`, `backup-every=6h` and the like. Flags, `--mount` and `driver_opts` have
//! the same keys.

use cluster_model::volume::backups::Keep;
use cluster_pb::types::v1::VolumeProtection;

use super::duration::{milliseconds, or_off};
use super::mount::switch;
use super::{digits, shown};

pub const KEYS: [&str; 8] = [
    "copies",
    "max-loss",
    "snapshots",
    "backup-every",
    "backup-keep",
    "backup-command",
    "restore-command",
    "backup-stop",
];
const SNAPSHOTS_MAX: u32 = 10;

/// The keys that a user wrote. What is none stays as the volume has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProtectionChange {
    pub copies: Option<u32>,
    pub max_loss_ms: Option<u64>,
    pub snapshots: Option<u32>,
    pub backup_every_ms: Option<u64>,
    pub backup_keep: Option<String>,
    pub backup_command: Option<String>,
    pub restore_command: Option<String>,
    pub backup_stop: Option<bool>,
}

impl ProtectionChange {
    /// Compose's own keys have underscores, so people write them here too.
    pub fn has_key(key: &str) -> bool {
        KEYS.contains(&key.replace('_', "-").as_str())
    }

    /// Only a switch may lack its value.
    pub fn set(&mut self, key: &str, value: Option<&str>) -> Result<(), String> {
        let needed = || value.ok_or_else(|| format!("`{}` needs a value: {0}=…", shown(key)));
        match key.replace('_', "-").as_str() {
            "copies" => self.copies = Some(copies(needed()?)?),
            "max-loss" => self.max_loss_ms = Some(max_loss(needed()?)?),
            "snapshots" => self.snapshots = Some(snapshots(needed()?)?),
            "backup-every" => self.backup_every_ms = Some(or_off(needed()?)?),
            "backup-keep" => self.backup_keep = Some(backup_keep(needed()?)?),
            "backup-command" => self.backup_command = Some(needed()?.trim().to_owned()),
            "restore-command" => self.restore_command = Some(needed()?.trim().to_owned()),
            "backup-stop" => self.backup_stop = Some(switch("backup-stop", value)?),
            _ => return Err(format!("`{}` is unknown; use {}", shown(key), KEYS.join(", "))),
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// None if no key is written: managers of earlier releases take such a volume too.
    pub fn of_new_volume(&self) -> Option<VolumeProtection> {
        (!self.is_empty()).then(|| self.over(VolumeProtection::default()))
    }

    /// The cluster's default number of copies is for new volumes alone.
    pub fn of_existing_volume(&self, present: Option<&VolumeProtection>) -> VolumeProtection {
        let present = present.cloned().unwrap_or_default();
        self.over(VolumeProtection { copies: present.copies.max(1), ..present })
    }

    fn over(&self, base: VolumeProtection) -> VolumeProtection {
        let change = self.clone();
        VolumeProtection {
            copies: change.copies.unwrap_or(base.copies),
            max_loss_ms: change.max_loss_ms.unwrap_or(base.max_loss_ms),
            snapshots: change.snapshots.or(base.snapshots),
            backup_every_ms: change.backup_every_ms.unwrap_or(base.backup_every_ms),
            backup_keep: change.backup_keep.unwrap_or(base.backup_keep),
            backup_command: change.backup_command.unwrap_or(base.backup_command),
            restore_command: change.restore_command.unwrap_or(base.restore_command),
            backup_stop: change.backup_stop.unwrap_or(base.backup_stop),
        }
    }
}

pub fn copies(text: &str) -> Result<u32, String> {
    digits(text).filter(|count| [1, 2].contains(count)).ok_or_else(|| {
        format!(
            "`{}` is no number of copies; write 2 for a second copy on another node, or 1 for none",
            shown(text)
        )
    })
}

pub fn max_loss(text: &str) -> Result<u64, String> {
    match milliseconds(text)? {
        0 => Err("a second copy follows some seconds behind, so max-loss cannot be 0; write for example 10s. To \
                  lose nothing, use the database's own synchronous replication"
            .to_owned()),
        ms => Ok(ms),
    }
}

pub fn snapshots(text: &str) -> Result<u32, String> {
    let count = if text == "off" { Some(0) } else { digits(text) };
    count.filter(|count| *count <= SNAPSHOTS_MAX).ok_or_else(|| {
        format!("`{}` is no number of snapshots; write 1 to {SNAPSHOTS_MAX}, or off", shown(text))
    })
}

/// In the order that managers write it; empty stands for the default.
pub fn backup_keep(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Ok(String::new());
    }
    text.parse::<Keep>().map(String::from).map_err(|_| {
        format!(
            "`{}` does not say which backups stay; write for example 7d,4w: the last one of 7 days and of 4 weeks. \
             Units are h, d, w, m (months) and y; a bare number keeps the last ones",
            shown(text)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(keys: &[(&str, &str)]) -> Result<ProtectionChange, String> {
        let mut change = ProtectionChange::default();
        keys.iter().try_for_each(|(key, value)| change.set(key, Some(value)))?;
        Ok(change)
    }

    #[test]
    fn keys_that_are_not_written_stay() {
        let keys = [("copies", "2"), ("backup_keep", "4w,7d"), ("backup-command", "pg_dump")];
        let first = change(&keys).unwrap().of_new_volume().unwrap();
        assert_eq!((first.copies, first.backup_keep.as_str()), (2, "7d,4w"));
        let keys = [("backup-every", "6h"), ("backup-command", "")];
        let second = change(&keys).unwrap().of_existing_volume(Some(&first));
        let backup_command = String::new();
        assert_eq!(
            second,
            VolumeProtection { backup_every_ms: 21_600_000, backup_command, ..first }
        );
    }

    #[test]
    fn only_a_new_volume_leaves_its_copies_to_the_cluster() {
        assert_eq!(ProtectionChange::default().of_new_volume(), None);
        let daily = change(&[("backup-every", "1d")]).unwrap();
        assert_eq!(daily.of_new_volume().unwrap().copies, 0);
        assert_eq!(daily.of_existing_volume(None).copies, 1);
    }

    #[test]
    fn refusals_say_what_to_write() {
        for (key, value, advice) in [
            ("copies", "3", "write 2"),
            ("copies", "0", "1 for none"),
            ("max-loss", "0", "synchronous replication"),
            ("max-loss", "0s", "for example 10s"),
            ("snapshots", "11", "1 to 10, or off"),
            ("backup-every", "daily", "or off"),
            ("backup-keep", "7 days", "7d,4w"),
            ("backup-stop", "maybe", "true or false"),
        ] {
            let said = change(&[(key, value)]).unwrap_err();
            assert!(said.contains(advice), "{key}={value}: {said}");
        }
    }
}
