//! `volume restore VOLUME[/PART][~NUMBER]`
//!
//! *Flow.* `source` finds the data to restore, `impact` describes the effects, and the user confirms. Only then is the
//! request sent. It names exactly the confirmed data, so a backup that was created in the meantime is not used instead.
//!
//! *Set-aside* data was replaced by a restore, rollback or takeover, and is kept for a limited time.

mod all_parts;
mod backup_set;
mod cancel;
mod impact;
mod source;

use clap::builder::NonEmptyStringValueParser;
use cluster_client::Error;
use cluster_pb::control::v1::{RestoreVolumeRequest, Volume, VolumePart};
use cluster_wire::Code;
use serde::Serialize;

use self::source::{RestoreSource, RestoreTarget};
use super::view::SetAsideView;
use super::watch::{self, OperationProgress, StartedOperation, VolumeWatcher};
use super::{backup_list, fetch_volumes, split_part_name};
use crate::commands::service::converge::WaitArgs;
use crate::confirmation::ConfirmArgs;
use crate::invocation::Invocation;
use crate::local_time::{TimeArg, UserTimeZone, parse_time};
use crate::output::OutputFormat;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --at, --backup or --snapshot, the newest backup is restored. The command shows the impact \
                  and asks first. Current data is set aside for 7 days under a name such as db/1~7; `volume restore \
                  db/1~7` brings it back. Other volumes keep their data unless you add --together. Ctrl-C detaches."
)]
pub struct VolumeRestoreArgs {
    /// Such as db/1, or db/1~7 for set-aside data; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// The last backup at or before this time: '2026-12-01 14:00' (your local time), 2026-12-01T13:00Z, or 3h (ago)
    #[arg(long, value_name = "TIME", value_parser = parse_time, group = "source")]
    at: Option<TimeArg>,

    /// The backup with this id or id prefix, as listed by `volume backups`
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new(), group = "source")]
    backup: Option<String>,

    /// The snapshot with this number, as listed by `volume inspect`
    #[arg(long, value_name = "NUMBER", group = "source")]
    snapshot: Option<u64>,

    /// Restore into a new volume of this name; the part stays as it is
    #[arg(long = "as", value_name = "VOLUME", value_parser = NonEmptyStringValueParser::new())]
    as_volume: Option<String>,

    /// Also restore the volumes that were backed up or set aside with it, so that all are from the same point in time
    #[arg(long, conflicts_with_all = ["snapshot", "as_volume", "cancel"])]
    together: bool,

    /// Restore the parts of all replicas, which stop until all are restored. A database that replicates its own data needs this
    #[arg(long, conflicts_with_all = ["backup", "snapshot", "as_volume", "node", "home_is_off", "restore_command"])]
    all_parts: bool,

    /// Node to restore a backup to, which becomes the primary (default: the primary, or any suitable node if it is gone)
    #[arg(long, conflicts_with = "snapshot")]
    node: Option<String>,

    /// Restore although the primary is down: you confirm that nothing runs there
    #[arg(long)]
    home_is_off: bool,

    /// Command that restores a dump from its standard input, in the task (default: the volume's restore command)
    #[arg(long, value_name = "COMMAND", conflicts_with = "snapshot")]
    restore_command: Option<String>,

    /// Cancel the restore that is in progress, and keep the part's current data
    #[arg(long, conflicts_with_all = ["source", "as_volume", "node", "home_is_off", "restore_command"])]
    cancel: bool,

    #[command(flatten)]
    confirm_args: ConfirmArgs,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Default, Serialize)]
struct RestoreView {
    /// The part that receives the data.
    part: String,
    /// False if the command did not wait for the restore; `node` and `set_aside` are then null.
    done: bool,
    /// The part's home after the restore.
    node: Option<String>,
    /// The name under which the previous data was set aside; null if it was not kept.
    set_aside: Option<String>,
    /// The other members of the part's backup set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partners: Vec<RestoreView>,
}

pub async fn run(args: &VolumeRestoreArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (part_arg, set_aside_number) = source::parse_part_arg(args)?;
    if args.cancel {
        let part = all_parts::part_to_cancel(args, part_arg, invocation).await?;
        return cancel::run(&part, args.output, invocation).await;
    }
    let mut client = invocation.client()?;
    let volumes = fetch_volumes(false, false, invocation).await?;
    let (full_name, source, members) =
        Box::pin(find_sources(args, part_arg, set_aside_number, &volumes, invocation)).await?;
    let target = RestoreTarget::lookup(full_name, &volumes);
    let now_ms = invocation.clock.now_ms();
    let mut impact = impact::describe(args, &target, &source, now_ms)?;
    impact.extend(backup_set::describe_impact(args, &target, &source, &members, &volumes, now_ms)?);
    // A restore into a new volume stops no tasks and replaces no data, so it needs no confirmation.
    let confirmation = ConfirmArgs { yes: args.confirm_args.yes || args.as_volume.is_some() };
    confirmation.confirm(&mut invocation.printer, &impact)?;
    let (volume, part) = split_part_name(&target.full_name);
    let request = RestoreVolumeRequest {
        volume,
        part,
        source: Some(source.to_pb()),
        as_volume: args.as_volume.clone().unwrap_or_default(),
        node: args.node.clone().unwrap_or_default(),
        home_is_off: args.home_is_off,
        restore_command: args.restore_command.clone().unwrap_or_default(),
        partners: members.iter().map(backup_set::BackupSetMember::to_request).collect(),
    };
    let response = client.restore_volume(request).await.map_err(|error| {
        match target.volume.filter(|_| target.part.is_some_and(|part| part.restoring)) {
            Some(volume) if error.code == Some(Code::NotNow) => {
                error.hint(watch::still_running_hint(&volume.name))
            }
            _ => error,
        }
    })?;
    let check_progress = |operation: StartedOperation, full_name: &str, part: &VolumePart| {
        let has_ended =
            operation.matching_outcome(part.restored.as_ref(), part.restoring).is_some();
        restore_progress(operation, full_name, part).map_err(|error| match &source {
            RestoreSource::Backup(_) if has_ended && error.hint.is_none() && !args.all_parts => {
                let hint = backup_list::older_backup_hint(&target.full_name);
                error.hint(format!("if the backup is damaged, {hint}"))
            }
            _ => error,
        })
    };
    let operation =
        StartedOperation { operation_id: response.ticket, at_ms: invocation.clock.now_ms() };
    let check =
        |volume: &Volume, part: &VolumePart| match check_progress(operation, &response.part, part)?
        {
            OperationProgress::InProgress(_) if source.is_dump() && part.tasks == 0 => {
                let cause =
                    if volume.services.is_empty() { "; no service uses the volume" } else { "" };
                Ok(OperationProgress::Blocked(format!(
                    "{}: waits for a task to read the dump{cause}",
                    response.part
                )))
            }
            progress => Ok(progress),
        };
    let mut watcher = VolumeWatcher::from(&args.wait);
    // Do not wait if a dump is restored into a new volume: a task must read the dump, and the user can create its
    // service only after this command has returned.
    watcher.detach |= source.is_dump() && args.as_volume.is_some();
    let restored_part = watcher.wait_for_part(&response.part, invocation, check).await?;
    let mut view = report_outcome(args, response.part, target.part, restored_part, invocation);
    let mut is_attached = view.done;
    for (offset, member) in (1..).zip(&members) {
        // The members of a set get consecutive operation ids.
        let operation = StartedOperation {
            operation_id: operation.operation_id.wrapping_add(offset),
            ..operation
        };
        let check =
            |_: &Volume, part: &VolumePart| check_progress(operation, &member.full_name, part);
        watcher.detach = !is_attached;
        let restored_part =
            Box::pin(watcher.wait_for_part(&member.full_name, invocation, check)).await?;
        is_attached = restored_part.is_some();
        let old_part = RestoreTarget::lookup(member.full_name.clone(), &volumes).part;
        view.partners.push(report_outcome(
            args,
            member.full_name.clone(),
            old_part,
            restored_part,
            invocation,
        ));
    }
    match args.output {
        OutputFormat::Json => invocation.printer.json(&view)?,
        OutputFormat::Table => invocation.printer.print_line(&view.part)?,
    }
    match target.volume.filter(|_| is_attached && args.as_volume.is_none()) {
        Some(volume) => {
            let services = backup_set::affected_services(volume, &members, &volumes);
            watch::wait_for_services(&services, &args.wait, invocation).await
        }
        None => Ok(()),
    }
}

async fn find_sources(
    args: &VolumeRestoreArgs,
    part_arg: &str,
    set_aside_number: Option<u64>,
    volumes: &[Volume],
    invocation: &mut Invocation,
) -> Result<(String, RestoreSource, Vec<backup_set::BackupSetMember>), Error> {
    if args.all_parts {
        return all_parts::find(args, part_arg, set_aside_number, volumes, invocation).await;
    }
    let found = RestoreSource::find(args, part_arg, set_aside_number, volumes, invocation).await;
    found.map_err(|error| super::suggest_all_parts(error, &args.part, volumes))
}

/// Reports the result for one part. `restored_part` is `None` if the command did not wait for the restore.
fn report_outcome(
    args: &VolumeRestoreArgs,
    part: String,
    old_part: Option<&VolumePart>,
    restored_part: Option<VolumePart>,
    invocation: &mut Invocation,
) -> RestoreView {
    let view = RestoreView { part, ..RestoreView::default() };
    let Some(restored_part) = restored_part else { return view };
    let old_set_aside = old_part.map(|part| part.set_aside.as_slice()).unwrap_or_default();
    let mut entries = restored_part.set_aside.into_iter();
    let aside = entries.find(|aside| old_set_aside.iter().all(|old| old.number != aside.number));
    let aside = aside.map(|aside| SetAsideView::new(&view.part, aside));
    if !args.wait.is_quiet() {
        invocation.printer.message(&success_message(
            &view.part,
            &restored_part.node,
            aside.as_ref(),
        ));
    }
    let set_aside = aside.map(|aside| aside.name);
    RestoreView { done: true, node: Some(restored_part.node), set_aside, ..view }
}

fn success_message(full_name: &str, node: &str, aside: Option<&SetAsideView>) -> String {
    let aside_note = aside.map(|aside| {
        let until = UserTimeZone::local_or_utc().format(aside.until_ms);
        format!("; its former data is kept as {} until {until}", aside.name)
    });
    format!("{full_name} is restored on {node}{}", aside_note.unwrap_or_default())
}

/// Returns the progress of a restore or rollback. `Done` carries the part's final state.
pub fn restore_progress(
    operation: StartedOperation,
    full_name: &str,
    part: &VolumePart,
) -> Result<OperationProgress<VolumePart>, Error> {
    // `part.restored` is the outcome of the part's last restore or rollback.
    match operation.matching_outcome(part.restored.as_ref(), part.restoring) {
        Some(outcome) if outcome.error.is_empty() => Ok(OperationProgress::Done(part.clone())),
        Some(outcome) => {
            let error =
                Error::refused(format!("{full_name} is not restored")).cause(outcome.error.clone());
            Err(match part.restoring {
                true if part.is_partly_loaded => error.hint(format!(
                    "it gets no connections while the managers try again; {}",
                    cluster_wire::warnings::partial_dump_remedy(full_name, part)
                )),
                true => error.hint("it has no other data, so the managers try again"),
                false if part.rollback_remedy.is_empty() => error,
                false => error.hint(format!("its tasks wait; {}", part.rollback_remedy)),
            })
        }
        None if !part.restoring => {
            Err(Error::refused(format!("the restore of {full_name} was called off")))
        }
        // The tasks of a `closed` part must stop.
        None if part.closed && part.tasks > 0 => {
            Ok(OperationProgress::InProgress(format!("{full_name}: its tasks stop")))
        }
        None => Ok(OperationProgress::InProgress(format!("{full_name}: is being restored"))),
    }
}
