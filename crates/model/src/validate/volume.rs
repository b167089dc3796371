//! Validation of volume specs and backup settings.

use std::ops::RangeInclusive;

use super::{ValidationError, check_text, excerpt, invalid, labels, name};
use crate::volume::protection::{BTRFS_SIZE_MIN, DataSettings};
use crate::volume::{PartScope, VolumeSpec};

/// The options of Docker's `local` driver.
const DRIVER_OPTIONS: [&str; 3] = ["type", "o", "device"];

/// Minimum size of a volume. The file system needs some space for its own metadata.
pub const VOLUME_SIZE_MIN: u64 = 16 << 20;

/// The allowed range of `max_loss`, the maximum replication lag. Changes are replicated three times within that
/// interval.
const MAX_LOSS_RANGE_MS: RangeInclusive<u64> = 3_000..=24 * 60 * 60 * 1000;
const BACKUP_INTERVAL_RANGE_MS: RangeInclusive<u64> = 5_000..=366 * 24 * 60 * 60 * 1000;
const SNAPSHOTS_MAX: u32 = 10;

/// Runs all checks of a volume that involve no other object.
pub fn volume(volume_name: &str, spec: &VolumeSpec) -> Result<(), ValidationError> {
    name("name", volume_name)?;
    labels("labels", spec.labels.iter())?;
    for (key, value) in &spec.options {
        let field = format!("options.{}", excerpt(key));
        if !DRIVER_OPTIONS.contains(&key.as_str()) {
            return invalid(
                field,
                "is unknown; use type, o and device, as for Docker's local driver",
            );
        }
        check_text(&field, value)?;
    }
    let is_set = |key: &str| spec.options.get(key).is_some_and(|value| !value.is_empty());
    if spec.size_bytes > 0 && (spec.size_bytes < VOLUME_SIZE_MIN || spec.is_external()) {
        let problem = "is at least 16M, and not for what is mounted from elsewhere";
        return invalid("size", problem);
    }
    if spec.is_external() {
        for key in ["type", "device"] {
            if !is_set(key) {
                let example = "type=nfs, o=addr=10.0.0.9,rw, device=:/export/data";
                return invalid(
                    format!("options.{key}"),
                    format!("is missing; write for example {example}"),
                );
            }
        }
        if spec.per.is_some() {
            return invalid(
                "per",
                "is not for what is mounted from elsewhere: all tasks see the same data",
            );
        }
    }
    check_protection(spec)
}

fn check_protection(spec: &VolumeSpec) -> Result<(), ValidationError> {
    let protection = &spec.protection;
    if protection.is_unprotected() {
        return Ok(());
    }
    let field = match protection {
        _ if protection.second_copy => "copies",
        _ if protection.snapshots_kept() > 0 => "snapshots",
        _ => "backup",
    };
    if spec.is_external() {
        return invalid(field, "is not for what is mounted from elsewhere; protect the data there");
    }
    let is_backed_up = protection.backup_every_ms > 0;
    if spec.per == Some(PartScope::Node) && (protection.needs_btrfs() || is_backed_up) {
        return invalid(field, "is not for data that each node has for itself (per=node)");
    }
    if protection.needs_btrfs() && spec.size_bytes < BTRFS_SIZE_MIN {
        return invalid("size", "is at least 128M with copies or snapshots");
    }
    if !MAX_LOSS_RANGE_MS.contains(&protection.max_loss_ms()) {
        return invalid("max_loss", "is between 3s and 24h");
    }
    if protection.snapshots_kept() > SNAPSHOTS_MAX {
        return invalid("snapshots", format!("is at most {SNAPSHOTS_MAX}"));
    }
    if is_backed_up && !BACKUP_INTERVAL_RANGE_MS.contains(&protection.backup_every_ms) {
        return invalid("backup_every", "is between 5s and a year");
    }
    check_text("backup_command", &protection.backup_command)?;
    check_text("restore_command", &protection.restore_command)?;
    if protection.backup_stop && !protection.backup_command.is_empty() {
        return invalid(
            "backup_stop",
            "a backup command needs the task to run; choose one of them",
        );
    }
    Ok(())
}

pub fn data_settings(settings: &DataSettings) -> Result<(), ValidationError> {
    let target = settings.backup_to.as_str();
    check_text("backup_to", target)?;
    let (scheme, rest) = target.split_once(':').unwrap_or_default();
    // Strip the `//` of a URL and any nested scheme, as in `s3:https://`.
    let location = rest.split_once("//").map_or(rest, |(_, location)| location);
    let (server, path) = location.split_once('/').unwrap_or((location, ""));
    let has_password = server.split_once('@').is_some_and(|(user, _)| user.contains(':'));
    let is_valid_target = match scheme {
        _ if target.is_empty() || target.starts_with('/') => true,
        "s3" => !server.is_empty() && !path.trim_matches('/').is_empty(),
        "sftp" => !location.starts_with('-') && (server.contains(':') || rest.starts_with("//")),
        _ => false,
    };
    if has_password {
        return invalid(
            "backup_to",
            "has a password; give it in the secret of --backup-credentials",
        );
    }
    if !is_valid_target || target.contains(char::is_control) {
        let forms = "write s3:https://HOST/BUCKET, sftp:USER@HOST:/DIRECTORY or an absolute path";
        return invalid(
            "backup_to",
            format!("`{}` is no place for backups; {forms}", excerpt(target)),
        );
    }
    if scheme == "s3" && settings.backup_credentials.is_empty() {
        let problem =
            "S3 needs a secret with the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…";
        return invalid("backup_credentials", problem);
    }
    Ok(())
}
