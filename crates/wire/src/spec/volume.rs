//! What users ask a volume to be.

use cluster_model::volume::backups::Keep;
use cluster_model::volume::protection::Protection;
use cluster_model::volume::{Per, VolumeSpec};
use cluster_pb::types::v1 as pb;

use super::{DecodeError, refuse};

pub fn from_pb(spec: pb::VolumeSpec) -> Result<VolumeSpec, DecodeError> {
    let per = match spec.per.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|problem: String| refuse("per", problem))?),
    };
    let pb::VolumeSpec { labels, options, size_bytes, protection, .. } = spec;
    let protection = protection_from_pb(protection.unwrap_or_default())?;
    Ok(VolumeSpec { labels, per, options, size_bytes, protection })
}

fn protection_from_pb(asked: pb::VolumeProtection) -> Result<Protection, DecodeError> {
    if asked.copies > 2 {
        return Err(refuse("copies", "write 1 or 2"));
    }
    let keep = (!asked.backup_keep.is_empty()).then(|| asked.backup_keep.parse()).transpose();
    Ok(Protection {
        second_copy: asked.copies == 2,
        max_loss_ms: asked.max_loss_ms,
        // A single copy has none anyway. Without a number of copies, it may yet get two.
        snapshots: asked.snapshots.filter(|kept| *kept > 0 || asked.copies != 1),
        backup_every_ms: asked.backup_every_ms,
        backup_keep: keep.map_err(|problem: String| refuse("backup_keep", problem))?,
        backup_command: asked.backup_command,
        restore_command: asked.restore_command,
        backup_stop: asked.backup_stop,
    })
}

fn protection_to_pb(kept: &Protection) -> pb::VolumeProtection {
    pb::VolumeProtection {
        copies: 1 + u32::from(kept.second_copy),
        max_loss_ms: kept.max_loss_ms,
        snapshots: kept.snapshots,
        backup_every_ms: kept.backup_every_ms,
        backup_keep: kept.backup_keep.iter().map(Keep::to_string).collect(),
        backup_command: kept.backup_command.clone(),
        restore_command: kept.restore_command.clone(),
        backup_stop: kept.backup_stop,
    }
}

pub fn to_pb(spec: &VolumeSpec) -> pb::VolumeSpec {
    pb::VolumeSpec {
        labels: spec.labels.clone(),
        per: spec.per.as_ref().map(Per::to_string).unwrap_or_default(),
        options: spec.options.clone(),
        size_bytes: spec.size_bytes,
        protection: (!spec.protection.is_none()).then(|| protection_to_pb(&spec.protection)),
    }
}
