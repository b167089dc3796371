//! `volume update VOLUME`

use std::time::{Duration, Instant};

use cluster_client::Error;
use cluster_pb::control::v1::{UpdateVolumeRequest, Volume, VolumePart};
use cluster_values::amount::bytes;
use cluster_values::label::{Label, label};
use cluster_wire::states::{CopyStatus, HasState};

use super::protection::{self, Costs, ProtectionView};
use super::waiting::{self, Progress, Watch};
use super::{find, growing, measured};
use crate::commands::service::converge::Patience;
use crate::consent::Consent;
use crate::invocation::Invocation;

/// Until the leader has planned, it seems that no node fits.
const PLACING: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Snapshots and second copies need btrfs. A part that is stored otherwise is converted: it is copied on \
                  its node while its task runs, and the task stops for the last changes. The command says what that \
                  costs and asks first. It waits until the parts are converted and their second copies are current; \
                  Ctrl-C detaches."
)]
pub struct Args {
    #[arg(value_name = "VOLUME")]
    name: String,

    /// Add a label, or change it
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<Label>,

    /// New, larger size of each part of a volume that has a size, or gets one with snapshots or a second copy; its
    /// tasks keep running
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    size: Option<u64>,

    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    protection: protection::Flags,

    #[command(flatten)]
    patience: Patience,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let change = args.protection.change();
    let reshapes = change.copies.is_some() || change.snapshots.is_some();
    let found = match reshapes {
        true => measured(&args.name, invocation).await?,
        false => find(&args.name, false, invocation).await?,
    };
    let mut spec = found.spec.clone().unwrap_or_default();
    for key in &args.label_rm {
        if spec.labels.remove(key).is_none() {
            return Err(Error::usage(format!("--label-rm: the volume has no label `{key}`")));
        }
    }
    spec.labels.extend(args.label_add.iter().cloned());
    spec.size_bytes = args.size.unwrap_or(spec.size_bytes);
    spec.protection =
        (!change.is_empty()).then(|| change.of_existing_volume(spec.protection.as_ref()));
    let mut client = invocation.client()?;
    if !change.is_empty() {
        let costs = Costs::of(&found, &spec);
        let consent = Consent { yes: args.consent.yes || !costs.needs_consent };
        consent.ask(&mut invocation.printer, &costs.lines)?;
    }
    let needs_btrfs = ProtectionView::of(Some(&spec)).needs_btrfs();
    client.update_volume(UpdateVolumeRequest { name: args.name.clone(), spec: Some(spec) }).await?;
    invocation.printer.data(&args.name)?;
    if reshapes && needs_btrfs {
        let watch = Watch::from(&args.patience);
        let mut lacks_since = None;
        let look = |volume: &Volume| match protected(&found, volume)? {
            Progress::Done(lacking)
                if !lacking.is_empty()
                    && lacks_since.get_or_insert_with(Instant::now).elapsed()
                        < PLACING.min(watch.held_max) =>
            {
                Ok(Progress::At(format!("{}: looks for a node for its second copy", volume.name)))
            }
            progress => Ok(progress),
        };
        let Some(lacking) = watch.volume(&args.name, invocation, look).await? else {
            return Ok(());
        };
        lacking.iter().for_each(|line| invocation.printer.say(&format!("warning: {line}")));
        if found.parts.iter().any(|part| !protection::is_btrfs(part) && part.tasks > 0) {
            waiting::services(&found.services, &args.patience, invocation).await?;
        }
    }
    if args.size.is_some() {
        growing::report(&args.name, invocation).await?;
    }
    Ok(())
}

/// Done when no part waits for btrfs any more. `before` is the volume before it asked for that.
pub fn converted(before: &Volume, volume: &Volume) -> Result<Progress<()>, Error> {
    let mut waiting = volume.parts.iter().filter(|part| part.converting);
    let is_told_first = |part: &&VolumePart| part.closed || !part.trouble.is_empty();
    let Some(part) = waiting.clone().find(is_told_first).or_else(|| waiting.next()) else {
        return Ok(Progress::Done(()));
    };
    let shown = format!("{}/{}", volume.name, part.name);
    if !part.trouble.is_empty() {
        // It may be of an earlier move or try, and the next try is still to come.
        if before.parts.iter().any(|old| old.name == part.name && old.trouble == part.trouble) {
            return Ok(Progress::Held(format!(
                "{shown}: waits for another try after: {}",
                part.trouble
            )));
        }
        let hint = format!(
            "its data stays as it is, and the managers try again; `clusterctl volume update --copies 1 --snapshots off \
             {}` ends that",
            volume.name
        );
        let failed = Error::refused(format!("{shown} is not converted to btrfs yet"));
        return Err(failed.cause(part.trouble.clone()).hint(hint));
    }
    Ok(match (part.node_down, part.closed, part.tasks) {
        (true, ..) => Progress::Held(format!("{shown}: its node {} is down", part.node)),
        (_, false, _) => Progress::At(format!("{shown}: is being converted to btrfs")),
        (_, true, 0) => Progress::At(format!("{shown}: the last changes follow")),
        (_, true, _) => Progress::At(format!("{shown}: its tasks stop")),
    })
}

/// Done when each second copy is current. Returns those for which there is no node: they come when there is one.
fn protected(before: &Volume, volume: &Volume) -> Result<Progress<Vec<String>>, Error> {
    match converted(before, volume)? {
        Progress::At(stage) => return Ok(Progress::At(stage)),
        Progress::Held(why) => return Ok(Progress::Held(why)),
        Progress::Done(()) => {}
    }
    let mut lacking = Vec::new();
    let has_copies = ProtectionView::of(volume.spec.as_ref()).copies > 1;
    for part in volume.parts.iter().filter(|_| has_copies) {
        let shown = format!("{}/{}", volume.name, part.name);
        let Some(second) = &part.second else {
            if part.lacks_second.is_empty() {
                return Ok(Progress::Held(format!("{shown}: waits for its second copy")));
            }
            let remedy = cluster_wire::warnings::for_missing_copy(&volume.name, part);
            lacking.push(format!("{shown} has no second copy: {}; {remedy}", part.lacks_second));
            continue;
        };
        let copy = format!("{shown}: its second copy on {}", second.node);
        return Ok(match second.trouble.as_str() {
            _ if second.is(CopyStatus::Current) => continue,
            _ if second.node_down || part.node_down => {
                Progress::Held(format!("{copy} waits for a node that is down"))
            }
            "" => Progress::At(format!("{copy} is being filled")),
            trouble => {
                let remedy = cluster_wire::warnings::for_stalled_copy(&second.node);
                Progress::Held(format!("{copy} gets no data: {trouble}; {remedy}"))
            }
        });
    }
    Ok(Progress::Done(lacking))
}
