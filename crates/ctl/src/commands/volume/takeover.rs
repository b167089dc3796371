//! `volume takeover VOLUME[/PART]`

use cluster_client::Error;
use cluster_input::duration;
use cluster_model::volume::copies::LEASE_OVER_MS;
use cluster_pb::control::v1::{SecondCopy, TakeOverVolumeRequest, Volume, VolumePart};
use cluster_wire::states::{CopyStatus, HasState};
use serde::Serialize;

use super::protection::ProtectionView;
use super::waiting::{self, Progress, Watch};
use super::{ASIDE_DAYS, measured, part, part_of};
use crate::commands::service::converge::Patience;
use crate::consent::Consent;
use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A second copy that is current takes over by itself when its home is down. This command is for one \
                  that is late, and for a home that you know is off. Parts that the same tasks use take over together."
)]
pub struct Args {
    /// Such as db/1; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// Take over with a copy that is late: what it lacks is missing afterwards
    #[arg(long)]
    accept_loss: bool,

    /// Do not wait until the old task has surely stopped: you vouch that nothing runs on the home
    #[arg(long)]
    home_is_off: bool,

    #[command(flatten)]
    consent: Consent,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    #[command(flatten)]
    patience: Patience,
}

#[derive(Serialize)]
struct TakeoverView {
    /// The one that was named, and those that the same tasks use.
    parts: Vec<String>,
    /// Their new home.
    node: String,
    /// False: nobody waited for the end.
    done: bool,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let (name, part) = part(&args.part);
    let volume = measured(&name, invocation).await?;
    let found = part_of(&volume, &part)?;
    let shown = format!("{name}/{}", found.name);
    let second = usable_copy(args, &shown, found)?;
    args.consent.ask(&mut invocation.printer, &costs(args, &shown, &volume, found, second))?;
    let request = TakeOverVolumeRequest {
        volume: name,
        part: found.name.clone(),
        accept_loss: args.accept_loss,
        home_is_off: args.home_is_off,
    };
    let ordered = client.take_over_volume(request).await?;
    let look = |_: &Volume, part: &VolumePart| progress(&shown, &ordered.node, part);
    let done = Watch::from(&args.patience).part(&shown, invocation, look).await?.is_some();
    let view = TakeoverView { parts: ordered.parts, node: ordered.node, done };
    match args.output {
        Format::Json => invocation.printer.json(&view)?,
        Format::Table => view.parts.iter().try_for_each(|part| invocation.printer.data(part))?,
    }
    if !done {
        return Ok(());
    }
    if !args.patience.is_quiet() {
        invocation.printer.say(&format!("{} is the home of {}", view.node, view.parts.join(", ")));
    }
    waiting::services(&volume.services, &args.patience, invocation).await
}

/// Nobody is asked to agree to what the managers would refuse.
fn usable_copy<'a>(
    args: &Args,
    shown: &str,
    part: &'a VolumePart,
) -> Result<&'a SecondCopy, Error> {
    // A late copy may also take over from a home whose disk has failed, which only the managers know.
    let is_late = part.second.as_ref().is_some_and(|second| second.is(CopyStatus::Late));
    if !(part.node_down || part.lost || is_late) {
        let error = Error::refused(format!("{}, the home of {shown}, is not down", part.node));
        return Err(
            error.hint(format!("`clusterctl volume move {shown} NODE` moves it and loses nothing"))
        );
    }
    let restore = format!("`clusterctl volume restore {shown}` brings back its newest backup");
    match &part.second {
        None => Err(Error::refused(format!("{shown} has no second copy")).hint(restore)),
        Some(second) if second.is(CopyStatus::Filling) => {
            let message = format!("the second copy of {shown} on {} is not whole", second.node);
            Err(Error::refused(message).hint(restore))
        }
        Some(second) if second.is(CopyStatus::Late) && !args.accept_loss && !second.takes_over => {
            let (node, how_old) = (&second.node, how_old(second));
            let message = format!("the second copy of {shown} on {node} is late: {how_old}");
            let hint = "--accept-loss goes on with the copy, without what was written since";
            Err(Error::refused(message).hint(hint))
        }
        Some(second) => Ok(second),
    }
}

fn how_old(second: &SecondCopy) -> String {
    second.age_ms.map_or("its age is unknown".to_owned(), |ms| {
        format!("it is {} old", duration::rounded(ms))
    })
}

fn costs(
    args: &Args,
    shown: &str,
    volume: &Volume,
    part: &VolumePart,
    second: &SecondCopy,
) -> Vec<String> {
    let (home, node) = (if part.lost { "its home" } else { &part.node }, &second.node);
    let lacks = match second.typed() {
        Some(CopyStatus::Current) => {
            let max_loss = duration::exact(ProtectionView::of(volume.spec.as_ref()).max_loss_ms);
            format!("It lacks at most the last {max_loss} before {home} lost contact.")
        }
        _ => format!("It is late: {}, and lacks all that was written since.", how_old(second)),
    };
    let mut costs = vec![format!("The second copy on {node} becomes {shown}. {lacks}")];
    if !part.lost {
        costs.push(format!(
            "If {home} returns, those writes are set aside there for {ASIDE_DAYS} days."
        ));
    }
    costs.push(match args.home_is_off {
        true => format!(
            "Nobody waits for {home}: if a task still runs there, two of them write at once."
        ),
        false => format!(
            "It waits until the task on {home} has surely stopped, which takes about {}.",
            duration::exact(LEASE_OVER_MS)
        ),
    });
    costs
}

fn progress(shown: &str, node: &str, part: &VolumePart) -> Result<Progress<()>, Error> {
    match &part.second {
        _ if part.node == node => Ok(Progress::Done(())),
        Some(second) if second.takes_over && second.node_down => {
            Ok(Progress::Held(format!("{shown}: {node}, which has its second copy, is down")))
        }
        Some(second) if second.takes_over => {
            Ok(Progress::At(format!("{shown}: {node} takes over")))
        }
        second => {
            let trouble = second.as_ref().map(|second| second.trouble.as_str());
            let why = match trouble.filter(|trouble| !trouble.is_empty()) {
                _ if !part.node_down && !part.lost => "that node is back",
                Some(trouble) => trouble,
                None => "the second copy cannot take over as it is now; try again",
            };
            Err(Error::refused(format!("{node} did not take {shown} over")).cause(why))
        }
    }
}
