//! `volume restore VOLUME[/PART][~NUMBER]`
//!
//! *Flow.* `earlier` finds the data that the user means, `costs` says what will happen, and the user agrees. Only then
//! the managers are asked, for exactly that data: a backup that was made meanwhile does not take its place.

mod cancel;
mod costs;
mod earlier;
mod set;

use clap::builder::NonEmptyStringValueParser;
use cluster_client::Error;
use cluster_pb::control::v1::{RestoreVolumeRequest, Volume, VolumePart};
use cluster_wire::Code;
use serde::Serialize;

use self::earlier::{Earlier, Target};
use super::view::AsideView;
use super::waiting::{self, Begun, Progress, Watch};
use super::{all, backups, part};
use crate::commands::service::converge::Patience;
use crate::consent::Consent;
use crate::invocation::Invocation;
use crate::local_time::{Time, Zone, time};
use crate::output::Format;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --at, --backup or --snapshot it takes the newest backup. It first says what that costs, and \
                  asks. What the part holds is set aside for 7 days under a name such as db/1~7, and `volume restore \
                  db/1~7` brings it back. Other volumes keep their data unless you add --together. Ctrl-C detaches."
)]
pub struct Args {
    /// Such as db/1, or db/1~7 for what was set aside; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// The last backup at or before this time: '2026-12-01 14:00' (your local time), 2026-12-01T13:00Z, or 3h (ago)
    #[arg(long, value_name = "TIME", value_parser = time, group = "source")]
    at: Option<Time>,

    /// The backup with this id, or the start of it, as `volume backups` shows them
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new(), group = "source")]
    backup: Option<String>,

    /// The snapshot with this number, as `volume inspect` shows them
    #[arg(long, value_name = "NUMBER", group = "source")]
    snapshot: Option<u64>,

    /// Restore into a new volume of this name; the part stays as it is
    #[arg(long = "as", value_name = "VOLUME", value_parser = NonEmptyStringValueParser::new())]
    as_volume: Option<String>,

    /// Also restore the volumes that were backed up or set aside with it, so that all have the data of one moment
    #[arg(long, conflicts_with_all = ["snapshot", "as_volume", "cancel"])]
    together: bool,

    /// The node that gets a backup and is the home afterwards (default: the home, or any node that fits if it is gone)
    #[arg(long, conflicts_with = "snapshot")]
    node: Option<String>,

    /// Restore although the home is down: you vouch that nothing runs there
    #[arg(long)]
    home_is_off: bool,

    /// Command that reads a dump from its input, in the task (default: the volume's own)
    #[arg(long, value_name = "COMMAND", conflicts_with = "snapshot")]
    restore_command: Option<String>,

    /// Cancel the restore that is in progress, and go on with the data that the part has
    #[arg(long, conflicts_with_all = ["source", "as_volume", "node", "home_is_off", "restore_command"])]
    cancel: bool,

    #[command(flatten)]
    consent: Consent,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    #[command(flatten)]
    patience: Patience,
}

#[derive(Default, Serialize)]
struct RestoreView {
    /// Gets the data.
    part: String,
    /// False: nobody waited for the end, so the rest is null.
    done: bool,
    /// Its home.
    node: Option<String>,
    /// The name of what it held before; null: that is not kept.
    set_aside: Option<String>,
    /// The other members of its backup set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partners: Vec<RestoreView>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let (named, aside) = earlier::parted(args)?;
    if args.cancel {
        return cancel::run(named, args.output, invocation).await;
    }
    let mut client = invocation.client()?;
    let volumes = all(false, false, invocation).await?;
    let (shown, earlier, members) = Earlier::find(args, named, aside, &volumes, invocation).await?;
    let target = Target::of(shown, &volumes);
    let now_ms = invocation.clock.now_ms();
    let mut costs = costs::of(args, &target, &earlier, now_ms)?;
    costs.extend(set::costs(args, &target, &earlier, &members, &volumes, now_ms)?);
    // A new volume stops nobody and replaces nothing.
    let consent = Consent { yes: args.consent.yes || args.as_volume.is_some() };
    consent.ask(&mut invocation.printer, &costs)?;
    let (volume, part) = part(&target.shown);
    let request = RestoreVolumeRequest {
        volume,
        part,
        source: Some(earlier.source()),
        as_volume: args.as_volume.clone().unwrap_or_default(),
        node: args.node.clone().unwrap_or_default(),
        home_is_off: args.home_is_off,
        restore_command: args.restore_command.clone().unwrap_or_default(),
        partners: members.iter().map(set::Member::to_request).collect(),
    };
    let taken = client.restore_volume(request).await.map_err(|error| {
        match target.volume.filter(|_| target.part.is_some_and(|part| part.restoring)) {
            Some(volume) if error.code == Some(Code::NotNow) => {
                error.hint(waiting::goes_on(&volume.name))
            }
            _ => error,
        }
    })?;
    let follow = |begun: Begun, shown: &str, part: &VolumePart| {
        let has_ended = begun.outcome(part.restored.as_ref(), part.restoring).is_some();
        progress(begun, shown, part).map_err(|error| match &earlier {
            Earlier::Backup(_) if has_ended && error.hint.is_none() => {
                let hint = backups::older_backup_hint(&target.shown);
                error.hint(format!("if the backup is damaged, {hint}"))
            }
            _ => error,
        })
    };
    let begun = Begun { ticket: taken.ticket, at_ms: invocation.clock.now_ms() };
    let look = |volume: &Volume, part: &VolumePart| match follow(begun, &taken.part, part)? {
        Progress::At(_) if earlier.is_dump() && part.tasks == 0 => {
            let none = if volume.services.is_empty() { "; no service uses the volume" } else { "" };
            Ok(Progress::Held(format!("{}: waits for a task to read the dump{none}", taken.part)))
        }
        progress => Ok(progress),
    };
    let mut watch = Watch::from(&args.patience);
    // The service that reads it can only be made after this command.
    watch.detach |= earlier.is_dump() && args.as_volume.is_some();
    let restored = watch.part(&taken.part, invocation, look).await?;
    let mut view = outcome(args, taken.part, target.part, restored, invocation);
    let mut is_waiting = view.done;
    for (place, member) in (1..).zip(&members) {
        let begun = Begun { ticket: begun.ticket.wrapping_add(place), ..begun };
        let look = |_: &Volume, part: &VolumePart| follow(begun, &member.shown, part);
        watch.detach = !is_waiting;
        let restored = Box::pin(watch.part(&member.shown, invocation, look)).await?;
        is_waiting = restored.is_some();
        let before = Target::of(member.shown.clone(), &volumes).part;
        view.partners.push(outcome(args, member.shown.clone(), before, restored, invocation));
    }
    match args.output {
        Format::Json => invocation.printer.json(&view)?,
        Format::Table => invocation.printer.data(&view.part)?,
    }
    match target.volume.filter(|_| is_waiting && args.as_volume.is_none()) {
        Some(volume) => {
            let services = set::services(volume, &members, &volumes);
            waiting::services(&services, &args.patience, invocation).await
        }
        None => Ok(()),
    }
}

/// Reports the result for one part. `restored` is `None` if the command did not wait for the restore.
fn outcome(
    args: &Args,
    part: String,
    before: Option<&VolumePart>,
    restored: Option<VolumePart>,
    invocation: &mut Invocation,
) -> RestoreView {
    let view = RestoreView { part, ..RestoreView::default() };
    let Some(restored) = restored else { return view };
    let before = before.map(|part| part.set_aside.as_slice()).unwrap_or_default();
    let mut asides = restored.set_aside.into_iter();
    let aside = asides.find(|aside| before.iter().all(|old| old.number != aside.number));
    let aside = aside.map(|aside| AsideView::of(&view.part, aside));
    if !args.patience.is_quiet() {
        invocation.printer.say(&ending(&view.part, &restored.node, aside.as_ref()));
    }
    let set_aside = aside.map(|aside| aside.name);
    RestoreView { done: true, node: Some(restored.node), set_aside, ..view }
}

fn ending(shown: &str, node: &str, aside: Option<&AsideView>) -> String {
    let kept = aside.map(|aside| {
        let until = Zone::local_or_utc().show(aside.until_ms);
        format!("; what it held is kept as {} until {until}", aside.name)
    });
    format!("{shown} is restored on {node}{}", kept.unwrap_or_default())
}

/// Of a restore or a rollback. Done with the part as it is then.
pub fn progress(
    begun: Begun,
    shown: &str,
    part: &VolumePart,
) -> Result<Progress<VolumePart>, Error> {
    match begun.outcome(part.restored.as_ref(), part.restoring) {
        Some(ended) if ended.error.is_empty() => Ok(Progress::Done(part.clone())),
        Some(ended) => {
            let failed =
                Error::refused(format!("{shown} is not restored")).cause(ended.error.clone());
            Err(match part.restoring {
                true => failed.hint("it has no other data, so the managers try again"),
                false if part.rollback_remedy.is_empty() => failed,
                false => failed.hint(format!("its tasks wait; {}", part.rollback_remedy)),
            })
        }
        None if !part.restoring => {
            Err(Error::refused(format!("the restore of {shown} was called off")))
        }
        None if part.closed && part.tasks > 0 => {
            Ok(Progress::At(format!("{shown}: its tasks stop")))
        }
        None => Ok(Progress::At(format!("{shown}: is being restored"))),
    }
}
