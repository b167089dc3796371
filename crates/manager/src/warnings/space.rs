//! Warnings about disks and volumes that are almost full, and about volumes that cannot grow or move.

use cluster_model::State;
use cluster_model::alerts::{Warning, WarningKind as Kind};
use cluster_pb::control::v1 as pb;
use cluster_wire::warnings::about_part;

use super::last_known;

const WARN_PERCENT: u128 = 90;
/// An open alert lasts until the use is below this, so that it does not flap around the threshold.
const CLEAR_PERCENT: u128 = 85;

/// Describes the use if it is worth a warning.
fn excessive_use(used: u64, size: u64, is_open: bool) -> Option<String> {
    let percent = (u128::from(used) * 100).checked_div(size.into())?;
    let threshold = if is_open { CLEAR_PERCENT } else { WARN_PERCENT };
    let free = size.saturating_sub(used) >> 20;
    (percent >= threshold).then(|| format!("is {percent} % full, with {free} MiB free"))
}

pub(super) fn of_disk(
    state: &State,
    kind: Kind,
    name: &str,
    disk: Option<pb::DiskSpace>,
) -> Option<Warning> {
    let open = last_known(state, kind, name);
    let Some(pb::DiskSpace { free_bytes, size_bytes }) = disk else { return open };
    let how = excessive_use(size_bytes.saturating_sub(free_bytes), size_bytes, open.is_some())?;
    let text =
        format!("the data disk of {} {how}; free some space or enlarge it", kind.object(name));
    Some(Warning::new(kind, name, text))
}

pub(super) fn of_volume(state: &State, volume: &pb::Volume) -> Vec<Warning> {
    let (name, mut found) = (&volume.name, Vec::new());
    let is_open = last_known(state, Kind::VolumeAlmostFull, name).is_some();
    for part in &volume.parts {
        let mut warn = |kind, text: String| found.push(about_part(volume, part, kind, &text));
        if let Some(how) =
            part.used_bytes.and_then(|used| excessive_use(used, part.size_bytes, is_open))
        {
            let advice = format!("`clusterctl volume update {name} --size SIZE` enlarges it");
            warn(Kind::VolumeAlmostFull, format!("{how}; {advice}"));
        }
        if !part.lacks_room.is_empty() {
            warn(Kind::VolumeNotResized, format!("has not grown yet: {}", part.lacks_room));
        }
        if !part.trouble.is_empty() && !part.converting {
            let what = if part.incoming { "import" } else { "move" };
            warn(Kind::VolumeMoveFailed, format!("its {what} failed: {}", part.trouble));
        }
    }
    // An idle part may not be mounted, and then is never measured.
    let is_unknown =
        |part: &pb::VolumePart| part.used_bytes.is_none() && (part.tasks > 0 || part.node_down);
    if volume.parts.iter().any(is_unknown) {
        for kind in [Kind::VolumeAlmostFull, Kind::VolumeNotResized] {
            let open =
                last_known(state, kind, name).filter(|_| found.iter().all(|it| it.kind != kind));
            found.extend(open.map(|it| Warning { services: volume.services.clone(), ..it }));
        }
    }
    found
}
