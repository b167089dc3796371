//! Warnings about disks and volumes that are almost full, and about volumes that cannot grow or move.

use cluster_client::describe::format_bytes;
use cluster_model::alerts::{ClusterWarning, WarningKind as Kind};
use cluster_model::{ServiceId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::UsageSum;
use cluster_wire::warnings::part_warning;

use super::carry_over_warning;

const WARN_PERCENT: u128 = 90;
/// An open alert lasts until the usage falls below this percentage, so that it does not flap around the threshold.
const CLEAR_PERCENT: u128 = 85;

/// Describes the usage if it has reached the warning threshold.
fn describe_high_usage(used: u64, size: u64, has_open_alert: bool) -> Option<String> {
    let percent = (u128::from(used) * 100).checked_div(size.into())?;
    let threshold = if has_open_alert { CLEAR_PERCENT } else { WARN_PERCENT };
    let free = size.saturating_sub(used) >> 20;
    (percent >= threshold).then(|| format!("is {percent} % full, with {free} MiB free"))
}

pub(super) fn disk_warning(
    state: &State,
    kind: Kind,
    name: &str,
    disk: Option<pb::DiskSpace>,
    services: &[UsageSum],
) -> Option<ClusterWarning> {
    let open_warning = carry_over_warning(state, kind, name);
    let Some(pb::DiskSpace { free_bytes, size_bytes }) = disk else { return open_warning };
    let usage = describe_high_usage(
        size_bytes.saturating_sub(free_bytes),
        size_bytes,
        open_warning.is_some(),
    )?;
    let sizes = services.iter().filter_map(|sum| Some((sum.in_use?.disk_bytes, sum.id)));
    let largest =
        sizes.max().filter(|(bytes, _)| *bytes >= size_bytes / 100).and_then(|(bytes, id)| {
            let service = &state.service(ServiceId(id))?.spec.name;
            Some(format!(
                "; service {service} has written {} there outside of volumes",
                format_bytes(bytes)
            ))
        });
    let (object, largest) = (kind.object(name), largest.unwrap_or_default());
    let text = format!("the data disk of {object} {usage}{largest}; free some space or enlarge it");
    Some(ClusterWarning::new(kind, name, text))
}

/// Describes set-aside data that takes space from the task, because the image could not grow by it.
fn describe_set_aside_without_room(volume: &str, part: &pb::VolumePart) -> Option<String> {
    let aside = part.set_aside.iter().find(|aside| aside.node == part.node)?;
    let kept_bytes = part.image_used_bytes.saturating_sub(part.used_bytes?);
    let is_short = part.missing_reserve_bytes > 0
        && part.image_bytes.saturating_sub(kept_bytes) <= part.size_bytes;
    is_short.then(|| {
        format!(
            "shares its size with set-aside data, because its node has no room to grow it; `clusterctl volume rm \
             {volume}/{}~{}` deletes that data",
            part.name, aside.number
        )
    })
}

pub(super) fn volume_warnings(state: &State, volume: &pb::Volume) -> Vec<ClusterWarning> {
    let (name, mut warnings) = (&volume.name, Vec::new());
    let has_open_alert = carry_over_warning(state, Kind::VolumeAlmostFull, name).is_some();
    for part in &volume.parts {
        let mut warn = |kind, text: String| warnings.push(part_warning(volume, part, kind, &text));
        if let Some(usage) = part
            .used_bytes
            .and_then(|used| describe_high_usage(used, part.size_bytes, has_open_alert))
        {
            let advice = format!("`clusterctl volume update {name} --size SIZE` enlarges it");
            warn(Kind::VolumeAlmostFull, format!("{usage}; {advice}"));
        }
        // `lacks_room` is the reason why a resize is pending, and `trouble` is the error of the last move or import.
        if !part.lacks_room.is_empty() {
            warn(Kind::VolumeNotResized, format!("has not grown yet: {}", part.lacks_room));
        } else if let Some(text) = describe_set_aside_without_room(name, part) {
            warn(Kind::VolumeNotResized, text);
        }
        if !part.trouble.is_empty() && !part.converting {
            let operation = if part.incoming { "import" } else { "move" };
            warn(Kind::VolumeMoveFailed, format!("its {operation} failed: {}", part.trouble));
        }
    }
    // An idle part (node-local instance of a volume) may be unmounted and is then never measured, so its missing
    // measurement does not keep an alert open.
    let is_unmeasured =
        |part: &pb::VolumePart| part.used_bytes.is_none() && (part.tasks > 0 || part.node_down);
    if volume.parts.iter().any(is_unmeasured) {
        for kind in [Kind::VolumeAlmostFull, Kind::VolumeNotResized] {
            let open_warning = carry_over_warning(state, kind, name)
                .filter(|_| warnings.iter().all(|warning| warning.kind != kind));
            warnings.extend(
                open_warning
                    .map(|warning| ClusterWarning { services: volume.services.clone(), ..warning }),
            );
        }
    }
    warnings
}
