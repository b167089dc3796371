//! `volume backup|verify VOLUME[/PART]`
//!
//! A *backup set* consists of parts that were backed up together; the other parts of a set are called *partners*.

use std::time::Duration;

use cluster_client::{Client, Error, Exit};
use cluster_input::duration;
use cluster_input::quote::one_line;
use cluster_model::alerts::WarningKind;
use cluster_model::ingress::WAKE_TIMEOUT;
use cluster_model::volume::backups::BackupMethod;
use cluster_pb::control::v1::{BackUpVolumeRequest, ListManagersRequest, Volume, VolumePart};
use cluster_values::scaling::can_sleep;
use serde::Serialize;

use super::protection::{ProtectionView, is_backing_up, is_btrfs};
use super::view::BackupView;
use super::watch::{OperationProgress, StartedOperation, VolumeWaitArgs, VolumeWatcher};
use super::{fetch_volumes, select_part, split_part_name};
use crate::compat::Release;
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::text::format_bytes;

/// Restore throughput of restic, measured on two busy cores.
const RESTORE_BYTES_PER_SEC: u64 = 16_000_000;

#[derive(Debug, clap::Args)]
pub struct VolumeBackupArgs {
    /// Such as db/1; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// Do this for the parts of all replicas, one after the other. The JSON output is then a list
    #[arg(long)]
    all_parts: bool,

    #[command(flatten)]
    wait: VolumeWaitArgs,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BackupOperation {
    Backup,
    Verify,
}

#[derive(Serialize)]
struct BackupRunView {
    part: String,
    /// False if the command did not wait for completion.
    done: bool,
    /// The backup that was created or verified.
    backup: Option<BackupView>,
}

/// Returns whether the managers may have to wake a service before the volume's backup command can run.
pub(super) async fn may_wake_service(client: &mut Client, volume: &Volume) -> Result<bool, Error> {
    if ProtectionView::from_spec(volume.spec.as_ref()).backup_command.is_none() {
        return Ok(false);
    }
    let services = client.all_services(false).await?;
    Ok(services.iter().any(|service| {
        can_sleep(service) && service.spec.iter().any(|spec| volume.services.contains(&spec.name))
    }))
}

/// Backs up `VOLUME/PART` as `volume backup` does, without its output on stdout.
pub async fn back_up_now(part: String, invocation: &mut Invocation) -> Result<(), Error> {
    let (volume, name) = split_part_name(&part);
    let request = BackUpVolumeRequest { volume, part: name, verify: false, alone: false };
    let wait = VolumeWaitArgs { detach: false, quiet: false, output: OutputFormat::Table };
    let (args, timeout) = (
        VolumeBackupArgs { part, all_parts: false, wait },
        invocation.global.timeout.saturating_add(WAKE_TIMEOUT),
    );
    let view =
        start_and_wait(BackupOperation::Backup, &request, timeout, &args, invocation).await?;
    view.done
        .then_some(())
        .ok_or_else(|| Error::refused(format!("the backup of {} has not finished", view.part)))
}

pub async fn run(
    operation: BackupOperation,
    args: &VolumeBackupArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let views = if args.all_parts {
        Box::pin(run_for_all_parts(operation, args, invocation)).await?
    } else {
        vec![Box::pin(run_for_part(operation, args, invocation)).await?]
    };
    Box::pin(warn_about_local_target(invocation)).await?;
    match args.wait.output {
        OutputFormat::Json if args.all_parts => invocation.printer.json(&views),
        OutputFormat::Json => invocation.printer.json(&views[0]),
        OutputFormat::Table => {
            views.iter().try_for_each(|view| invocation.printer.print_line(&view.part))
        }
    }
}

/// Continues after a part has failed, so that one dead server does not leave the other parts without a backup.
async fn run_for_all_parts(
    operation: BackupOperation,
    args: &VolumeBackupArgs,
    invocation: &mut Invocation,
) -> Result<Vec<BackupRunView>, Error> {
    let names = super::all_part_names(&args.part, &fetch_volumes(false, false, invocation).await?)?;
    let (mut views, mut unfinished) = (Vec::new(), Vec::new());
    let mut names = names.into_iter();
    for part in names.by_ref() {
        let part_args = VolumeBackupArgs { part, ..*args };
        match Box::pin(run_for_part(operation, &part_args, invocation)).await {
            Ok(view) if view.done || args.wait.detach => views.push(view),
            Ok(_) => {
                unfinished.push(format!("{} was interrupted", part_args.part));
                break;
            }
            Err(error) if error.exit == Exit::Refused => {
                let reason = [vec![error.message], error.causes].concat();
                unfinished.push(one_line(&reason.join(": ")));
            }
            Err(error) => return Err(error),
        }
    }
    unfinished.extend(names.map(|name| format!("{name} was not started")));
    if unfinished.is_empty() {
        return Ok(views);
    }
    let error = Error::refused(format!("not all parts of {} are done", args.part));
    Err(unfinished.into_iter().fold(error, Error::cause))
}

async fn run_for_part(
    operation: BackupOperation,
    args: &VolumeBackupArgs,
    invocation: &mut Invocation,
) -> Result<BackupRunView, Error> {
    let (volume, part) = split_part_name(&args.part);
    let volumes = fetch_volumes(false, false, invocation).await?;
    let found = volumes.iter().find(|candidate| candidate.name == volume);
    // An unknown name is ignored here, because the managers report it.
    let selected = found.and_then(|volume| Some((volume, select_part(volume, &part).ok()?)));
    let notice = selected.and_then(|(volume, part)| impact_notice(operation, volume, part));
    notice.iter().for_each(|line| invocation.printer.message(line));
    let mut client = invocation.client()?;
    let mut timeout = invocation.global.timeout;
    if let Some(found) = found.filter(|_| operation == BackupOperation::Backup)
        && may_wake_service(&mut client, found).await?
    {
        timeout = timeout.saturating_add(WAKE_TIMEOUT);
    }
    // 0.3.0 had no sets, so its scripts ask only for a backup of the named part.
    let alone = invocation.global.compat.expects(Release::V0_3);
    let verify = operation == BackupOperation::Verify;
    let request = BackUpVolumeRequest { volume, part, verify, alone };
    // The managers answer a request with the backup that is already running, if there is one.
    let mut joins_earlier = operation == BackupOperation::Backup
        && selected.is_some_and(|(_, part)| is_backing_up(part));
    if joins_earlier {
        let consequence = if args.wait.detach {
            "but --detach starts no other"
        } else {
            "so a new one follows it"
        };
        invocation.printer.message(&format!(
            "warning: a backup of {} is already running and may lack the latest writes, {consequence}",
            args.part
        ));
    }
    let view = loop {
        let result = Box::pin(start_and_wait(operation, &request, timeout, args, invocation)).await;
        if !std::mem::take(&mut joins_earlier) {
            break result.map_err(|error| super::suggest_all_parts(error, &args.part, &volumes))?;
        }
        // An error with a code is the failure of a request, and not the outcome of the earlier backup.
        let has_failed = |error: &Error| error.exit == Exit::Refused && error.code.is_none();
        if !result.as_ref().map_or_else(has_failed, |view| view.done) {
            if !args.wait.detach {
                invocation.printer.message("warning: no new backup was started");
            }
            break result?;
        }
    };
    if let Some(backup) = view.backup.as_ref().filter(|_| !args.wait.quiet) {
        let status = match (operation, backup.method.parse()) {
            (BackupOperation::Verify, Ok(BackupMethod::Dump)) => {
                "is intact; the restore command, which its restore needs, was not tried"
            }
            (BackupOperation::Verify, _) => "can be restored",
            _ => "was created",
        };
        let (id, details) = (backup.short_id(), backup.summary());
        invocation.printer.message(&format!("{}: backup {id} ({details}) {status}", view.part));
    }
    Ok(view)
}

/// Starts the operation, and waits for it and for those of the part's partners.
async fn start_and_wait(
    operation: BackupOperation,
    request: &BackUpVolumeRequest,
    timeout: Duration,
    args: &VolumeBackupArgs,
    invocation: &mut Invocation,
) -> Result<BackupRunView, Error> {
    let response =
        invocation.client()?.with_timeout(timeout).back_up_volume(request.clone()).await?;
    let started =
        StartedOperation { operation_id: response.ticket, at_ms: invocation.clock.now_ms() };
    let name = response.part;
    if !response.partners.is_empty() && !args.wait.quiet {
        let partners = response.partners.join(", ");
        invocation.printer.message(&format!("{name} is backed up together with {partners}."));
    }
    let check = |_: &Volume, part: &VolumePart| backup_progress(operation, started, &name, part);
    let outcome = VolumeWatcher::from(args.wait).wait_for_part(&name, invocation, check).await?;
    let mut done = outcome.is_some();
    for partner in &response.partners {
        let check = |_: &Volume, part: &VolumePart| {
            let started = partner_operation(started, response.partners.len(), part);
            backup_progress(operation, started, partner, part)
        };
        let watcher = VolumeWatcher::from(args.wait);
        if !done {
            break;
        }
        match Box::pin(watcher.wait_for_part(partner, invocation, check)).await {
            Ok(outcome) => done = outcome.is_some(),
            Err(error) if request.alone && error.exit == Exit::Refused => {
                let reason =
                    [error.message].into_iter().chain(error.causes).collect::<Vec<_>>().join(": ");
                invocation.printer.message(&format!("warning: {}", one_line(&reason)));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(BackupRunView { part: name, done, backup: outcome.flatten().filter(|_| done) })
}

/// Prints the leader's warnings about the backup target. A backup succeeds even if the target is a network share that
/// is not mounted, so the user would not notice otherwise.
async fn warn_about_local_target(invocation: &mut Invocation) -> Result<(), Error> {
    use WarningKind::{BackupTargetLocal, BackupTargetNotShared};
    // A failure of this request must not fail the backup.
    let managers = invocation.client()?.list_managers(ListManagersRequest::default()).await;
    for warning in managers.unwrap_or_default().leader_warnings {
        if let Some(BackupTargetLocal | BackupTargetNotShared) =
            WarningKind::from_name(&warning.kind)
        {
            invocation.printer.message(&format!("warning: {}", warning.text));
        }
    }
    Ok(())
}

/// Returns the backup operation of another part in the same backup set. The parts of a set get consecutive operation ids, but
/// their order is unknown if the backup was already running. So the operation id of the partner's last backup attempt is used
/// if it differs from `own.operation_id` by at most `partner_count`.
fn partner_operation(
    own: StartedOperation,
    partner_count: usize,
    part: &VolumePart,
) -> StartedOperation {
    let last_outcome = part.backups.as_ref().and_then(|backups| backups.backed_up.as_ref());
    let is_in_set =
        |operation_id: &u64| operation_id.abs_diff(own.operation_id) <= partner_count as u64;
    let operation_id = last_outcome.map(|last| last.ticket).filter(is_in_set);
    StartedOperation { operation_id: operation_id.unwrap_or(own.operation_id), ..own }
}

fn impact_notice(operation: BackupOperation, volume: &Volume, part: &VolumePart) -> Option<String> {
    let name = format!("{}/{}", volume.name, part.name);
    if operation == BackupOperation::Verify {
        let size = part.backups.as_ref()?.last.as_ref().map(|last| last.bytes)?;
        return (size > 0).then(|| {
            let (space, time) = (format_bytes(size), format_restore_time(size));
            format!(
                "The newest backup of {name} is restored into a scratch directory: {space}, {time}."
            )
        });
    }
    let protection = ProtectionView::from_spec(volume.spec.as_ref());
    if part.tasks == 0 || is_btrfs(part) || protection.backup_command.is_some() {
        return None;
    }
    Some(if protection.backup_stop {
        format!("The tasks of {name} stop while its files are read.")
    } else {
        format!(
            "warning: the files of {name} are read while in use, and may not fit together; `clusterctl volume \
             update` with --snapshots, --backup-command or --backup-stop avoids that"
        )
    })
}

fn backup_progress(
    operation: BackupOperation,
    started: StartedOperation,
    name: &str,
    part: &VolumePart,
) -> Result<OperationProgress<Option<BackupView>>, Error> {
    let backups = part.backups.clone().unwrap_or_default();
    let (last_outcome, operation_name) = match operation {
        BackupOperation::Backup => (&backups.backed_up, "backup"),
        BackupOperation::Verify => (&backups.checked, "trial restore"),
    };
    match started.matching_outcome(last_outcome.as_ref(), !backups.running.is_empty()) {
        Some(outcome) if outcome.error.is_empty() => {
            Ok(OperationProgress::Done(backups.last.map(Into::into)))
        }
        Some(outcome) => Err(Error::refused(format!("the {operation_name} of {name} failed"))
            .cause(outcome.error.clone())),
        None if backups.running.is_empty() => {
            Err(Error::refused(format!("the {operation_name} of {name} was called off"))
                .hint("try again"))
        }
        None => {
            Ok(OperationProgress::InProgress(format!("{name}: the {operation_name} is under way")))
        }
    }
}

/// Formats the estimated restore time, such as `about 1m3s at 16 MB/s`.
pub fn format_restore_time(size: u64) -> String {
    let seconds = size.div_ceil(RESTORE_BYTES_PER_SEC).max(1);
    let rounded = if seconds < 600 { seconds } else { seconds.next_multiple_of(60) };
    format!(
        "about {} at {} MB/s",
        duration::format_exact(rounded * 1000),
        RESTORE_BYTES_PER_SEC / 1_000_000
    )
}
