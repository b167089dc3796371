//! Volumes.

use std::ops::RangeInclusive;

use super::{Invalid, invalid, labels, name, shown, text};
use crate::volume::protection::{BTRFS_SIZE_MIN, DataSettings};
use crate::volume::{Per, VolumeSpec};

/// Of Docker's `local` driver.
const OPTIONS: [&str; 3] = ["type", "o", "device"];

/// The least size of a volume: a file system needs some for itself.
pub const VOLUME_SIZE_MIN: u64 = 16 << 20;

/// Differences are sent three times as often.
const MAX_LOSS_MS: RangeInclusive<u64> = 3_000..=24 * 60 * 60 * 1000;
const BACKUP_EVERY_MS: RangeInclusive<u64> = 5_000..=366 * 24 * 60 * 60 * 1000;
const SNAPSHOTS_MAX: u32 = 10;

/// Checks all of a volume that needs no other object.
pub fn volume(volume: &str, spec: &VolumeSpec) -> Result<(), Invalid> {
    name("name", volume)?;
    labels("labels", spec.labels.iter())?;
    for (key, value) in &spec.options {
        let field = format!("options.{}", shown(key));
        if !OPTIONS.contains(&key.as_str()) {
            return invalid(
                field,
                "is unknown; use type, o and device, as for Docker's local driver",
            );
        }
        text(&field, value)?;
    }
    let given = |key: &str| spec.options.get(key).is_some_and(|value| !value.is_empty());
    if spec.size_bytes > 0 && (spec.size_bytes < VOLUME_SIZE_MIN || spec.is_mounted()) {
        let problem = "is at least 16M, and not for what is mounted from elsewhere";
        return invalid("size", problem);
    }
    if spec.is_mounted() {
        for key in ["type", "device"] {
            if !given(key) {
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
    protection(spec)
}

fn protection(spec: &VolumeSpec) -> Result<(), Invalid> {
    let asked = &spec.protection;
    if asked.is_none() {
        return Ok(());
    }
    let field = match asked {
        _ if asked.second_copy => "copies",
        _ if asked.snapshots_kept() > 0 => "snapshots",
        _ => "backup",
    };
    if spec.is_mounted() {
        return invalid(field, "is not for what is mounted from elsewhere; protect the data there");
    }
    let is_backed_up = asked.backup_every_ms > 0;
    if spec.per == Some(Per::Node) && (asked.needs_btrfs() || is_backed_up) {
        return invalid(field, "is not for data that each node has for itself (per=node)");
    }
    if asked.needs_btrfs() && spec.size_bytes < BTRFS_SIZE_MIN {
        return invalid("size", "is at least 128M with copies or snapshots");
    }
    if !MAX_LOSS_MS.contains(&asked.max_loss_ms()) {
        return invalid("max_loss", "is between 3s and 24h");
    }
    if asked.snapshots_kept() > SNAPSHOTS_MAX {
        return invalid("snapshots", format!("is at most {SNAPSHOTS_MAX}"));
    }
    if is_backed_up && !BACKUP_EVERY_MS.contains(&asked.backup_every_ms) {
        return invalid("backup_every", "is between 5s and a year");
    }
    text("backup_command", &asked.backup_command)?;
    text("restore_command", &asked.restore_command)?;
    if asked.backup_stop && !asked.backup_command.is_empty() {
        return invalid(
            "backup_stop",
            "a backup command needs the task to run; choose one of them",
        );
    }
    Ok(())
}

pub fn data_settings(settings: &DataSettings) -> Result<(), Invalid> {
    let target = settings.backup_to.as_str();
    text("backup_to", target)?;
    let (scheme, rest) = target.split_once(':').unwrap_or_default();
    // Without the slashes of a URL, and its own scheme.
    let place = rest.split_once("//").map_or(rest, |(_, place)| place);
    let (server, path) = place.split_once('/').unwrap_or((place, ""));
    let has_password = server.split_once('@').is_some_and(|(user, _)| user.contains(':'));
    let is_whole = match scheme {
        _ if target.is_empty() || target.starts_with('/') => true,
        "s3" => !server.is_empty() && !path.trim_matches('/').is_empty(),
        "sftp" => !place.starts_with('-') && (server.contains(':') || rest.starts_with("//")),
        _ => false,
    };
    if has_password {
        return invalid(
            "backup_to",
            "has a password; give it in the secret of --backup-credentials",
        );
    }
    if !is_whole || target.contains(char::is_control) {
        let forms = "write s3:https://HOST/BUCKET, sftp:USER@HOST:/FOLDER or an absolute path";
        return invalid(
            "backup_to",
            format!("`{}` is no place for backups; {forms}", shown(target)),
        );
    }
    if scheme == "s3" && settings.backup_credentials.is_empty() {
        let problem =
            "S3 needs a secret with the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…";
        return invalid("backup_credentials", problem);
    }
    Ok(())
}
