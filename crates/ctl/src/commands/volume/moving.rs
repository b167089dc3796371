//! `volume move VOLUME[/PART] NODE`

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_pb::control::v1::{MoveVolumeRequest, VolumePart};

use super::{find, part, waiting};
use crate::commands::service::converge::Patience;
use crate::invocation::Invocation;

const PERIOD: Duration = Duration::from_millis(300);
/// Managers may be restarted meanwhile.
const ABSENCE: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The task keeps running while its data is copied. Then it stops, the last changes \
                  follow, and it starts on the other node. If anything fails, it starts again \
                  where it was."
)]
pub struct Args {
    /// Such as db/1; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// Name or id of the node
    #[arg(required_unless_present = "cancel", conflicts_with = "cancel")]
    node: Option<String>,

    /// Cancel a move that is in progress, and leave the data where it is
    #[arg(long)]
    cancel: bool,

    #[command(flatten)]
    patience: Patience,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let (volume, part) = part(&args.part);
    let node = args.node.clone().unwrap_or_default();
    let request = MoveVolumeRequest { volume: volume.clone(), part, node };
    let moved = invocation.client()?.move_volume(request).await?.part;
    if args.patience.is_detached() || args.cancel {
        return invocation.printer.data(&moved);
    }
    let services = tokio::select! {
        services = arrive(&volume, &moved, &args.patience, invocation) => services?,
        _ = tokio::signal::ctrl_c() => {
            let cancel = format!("`clusterctl volume move --cancel {moved}` ends it");
            invocation.printer.say(&format!("detached; the move continues: {cancel}"));
            return invocation.printer.data(&moved);
        }
    };
    invocation.printer.data(&moved)?;
    waiting::services(&services, &args.patience, invocation).await
}

/// Returns when the data is there, with the services that use it.
async fn arrive(
    volume: &str,
    moved: &str,
    patience: &Patience,
    invocation: &mut Invocation,
) -> Result<Vec<String>, Error> {
    let name = moved.split_once('/').map_or("", |(_, name)| name);
    let mut reported = None;
    let mut target = String::new();
    let mut progress_at = Instant::now();
    loop {
        let known = match find(volume, false, invocation).await {
            // The move does not need them all the time either.
            Err(error) if error.exit == Exit::Unreachable && progress_at.elapsed() < ABSENCE => {
                tokio::time::sleep(PERIOD).await;
                continue;
            }
            known => known?,
        };
        progress_at = Instant::now();
        let Some(part) = known.parts.iter().find(|part| part.name == name) else {
            return Err(Error::refused(format!("the data of {moved} was given up meanwhile")));
        };
        if !part.trouble.is_empty() {
            let stayed = Error::refused(format!("{moved} stays on {}", part.node));
            return Err(stayed.cause(part.trouble.clone()));
        }
        if part.moves_to.is_empty() {
            return match target.is_empty() || target == part.node {
                true => Ok(known.services),
                false => Err(Error::refused(format!(
                    "{moved} stays on {}: somebody cancelled the move",
                    part.node
                ))),
            };
        }
        target.clone_from(&part.moves_to);
        let stage = stage(part);
        if reported != Some(stage) && !patience.is_quiet() {
            invocation.printer.say(&format!("{moved}: {stage}"));
            reported = Some(stage);
        }
        tokio::time::sleep(PERIOD).await;
    }
}

fn stage(part: &VolumePart) -> &'static str {
    match (part.closed, part.tasks) {
        (false, _) => "is being copied, its tasks go on",
        (true, 0) => "the last changes follow",
        (true, _) => "its tasks stop",
    }
}
