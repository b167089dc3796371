//! `volume move VOLUME[/PART] NODE`

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_pb::control::v1::{MoveVolumeRequest, MoveVolumeResponse, VolumePart};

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
                  where it was. The task's other volumes move along, and --cancel ends their moves too."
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
    let request = MoveVolumeRequest { volume, part, node };
    let MoveVolumeResponse { part: moved, companions, home } =
        invocation.client()?.move_volume(request).await?;
    // A cancellation can come after the arrival. Managers of 0.3.0 name no home.
    if args.cancel && !home.is_empty() && !args.patience.is_quiet() {
        invocation.printer.say(&format!("{moved} is on {home}"));
    }
    if args.patience.is_detached() || args.cancel {
        return invocation.printer.data(&moved);
    }
    let services = tokio::select! {
        services = wait_for_all(&moved, &companions, &args.patience, invocation) => services?,
        _ = tokio::signal::ctrl_c() => {
            let cancel = format!("`clusterctl volume move --cancel {moved}` ends it");
            invocation.printer.say(&format!("detached; the move continues: {cancel}"));
            return invocation.printer.data(&moved);
        }
    };
    invocation.printer.data(&moved)?;
    waiting::services(&services, &args.patience, invocation).await
}

/// Waits until the part and its companions are on one node, and returns the services that use them.
async fn wait_for_all(
    moved: &str,
    companions: &[String],
    patience: &Patience,
    invocation: &mut Invocation,
) -> Result<Vec<String>, Error> {
    let mut target = String::new();
    let mut services = arrive(moved, &mut target, patience, invocation).await?;
    for companion in companions {
        services.extend(arrive(companion, &mut target, patience, invocation).await?);
    }
    services.sort();
    services.dedup();
    Ok(services)
}

/// Waits until the part is on `target`, and returns the services that use it. An empty `target` is filled in.
async fn arrive(
    moved: &str,
    target: &mut String,
    patience: &Patience,
    invocation: &mut Invocation,
) -> Result<Vec<String>, Error> {
    let (volume, name) = part(moved);
    let mut reported = None;
    let mut progress_at = Instant::now();
    loop {
        let known = match find(&volume, false, invocation).await {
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
        if target.is_empty() {
            target.clone_from(if part.moves_to.is_empty() { &part.node } else { &part.moves_to });
        }
        if part.moves_to.is_empty() {
            return match *target == part.node {
                true => Ok(known.services),
                false => Err(Error::refused(format!(
                    "{moved} stays on {}: somebody cancelled the move",
                    part.node
                ))),
            };
        }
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
