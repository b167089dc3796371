//! Converts volume specs to and from protobuf. A second copy is a replica of the volume's data on another node.

use cluster_model::volume::backups::BackupRetention;
use cluster_model::volume::protection::ProtectionSpec;
use cluster_model::volume::{PartScope, VolumeSpec};
use cluster_pb::types::v1 as pb;

use super::{DecodeError, field_error};

pub fn from_pb(spec: pb::VolumeSpec) -> Result<VolumeSpec, DecodeError> {
    // `per` selects how the volume is divided into parts, which are its node-local instances.
    let per = match spec.per.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|problem: String| field_error("per", problem))?),
    };
    let pb::VolumeSpec { labels, options, size_bytes, protection, .. } = spec;
    let protection = protection_from_pb(protection.unwrap_or_default())?;
    Ok(VolumeSpec { labels, per, options, size_bytes, protection })
}

fn protection_from_pb(protection: pb::VolumeProtection) -> Result<ProtectionSpec, DecodeError> {
    if protection.copies > 2 {
        return Err(field_error("copies", "write 1 or 2"));
    }
    let retention =
        (!protection.backup_keep.is_empty()).then(|| protection.backup_keep.parse()).transpose();
    Ok(ProtectionSpec {
        second_copy: protection.copies == 2,
        max_loss_ms: protection.max_loss_ms,
        // With `copies == 1`, zero snapshots is the default, so it is normalized to `None`. If `copies` is unset, the
        // volume may still get a second copy. Zero is then not the default, so an explicit zero is kept.
        snapshots: protection.snapshots.filter(|count| *count > 0 || protection.copies != 1),
        backup_every_ms: protection.backup_every_ms,
        backup_keep: retention.map_err(|problem: String| field_error("backup_keep", problem))?,
        backup_command: protection.backup_command,
        restore_command: protection.restore_command,
        backup_stop: protection.backup_stop,
    })
}

fn protection_to_pb(protection: &ProtectionSpec) -> pb::VolumeProtection {
    pb::VolumeProtection {
        copies: 1 + u32::from(protection.second_copy),
        max_loss_ms: protection.max_loss_ms,
        snapshots: protection.snapshots,
        backup_every_ms: protection.backup_every_ms,
        backup_keep: protection.backup_keep.iter().map(BackupRetention::to_string).collect(),
        backup_command: protection.backup_command.clone(),
        restore_command: protection.restore_command.clone(),
        backup_stop: protection.backup_stop,
    }
}

pub fn to_pb(spec: &VolumeSpec) -> pb::VolumeSpec {
    pb::VolumeSpec {
        labels: spec.labels.clone(),
        per: spec.per.as_ref().map(PartScope::to_string).unwrap_or_default(),
        options: spec.options.clone(),
        size_bytes: spec.size_bytes,
        protection: (!spec.protection.is_unprotected()).then(|| protection_to_pb(&spec.protection)),
    }
}
