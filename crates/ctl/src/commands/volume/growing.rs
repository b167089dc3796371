//! What became of more room for a volume.

use std::time::{Duration, Instant};

use cluster_client::Error;
use cluster_pb::control::v1::{Volume, VolumePart};

use super::all;
use crate::invocation::Invocation;
use crate::text::bytes;

const PERIOD: Duration = Duration::from_millis(300);
/// Nodes receive the change at once, and grow the parts that can grow.
const PATIENCE: Duration = Duration::from_secs(2);

/// Says which parts do not have it yet.
pub async fn report(name: &str, invocation: &mut Invocation) -> Result<(), Error> {
    let begun = Instant::now();
    loop {
        let known = all(false, true, invocation).await?;
        let Some(volume) = known.into_iter().find(|volume| volume.name == name) else {
            return Ok(());
        };
        let late: Vec<&VolumePart> =
            volume.parts.iter().filter(|part| !part.lacks_room.is_empty()).collect();
        if !late.is_empty() && begun.elapsed() < PATIENCE {
            tokio::time::sleep(PERIOD).await;
            continue;
        }
        for part in late {
            invocation.printer.say(&late_part(&volume, part));
        }
        return Ok(());
    }
}

fn late_part(volume: &Volume, part: &VolumePart) -> String {
    let VolumePart { name, node, size_bytes, lacks_room, .. } = part;
    let help = match volume.services.as_slice() {
        [service] if part.tasks > 0 => {
            format!(", as during `clusterctl service restart {service}`")
        }
        _ => String::new(),
    };
    format!(
        "{}/{name} on {node} has {} for now: {lacks_room}{help}",
        volume.name,
        bytes(*size_bytes)
    )
}
