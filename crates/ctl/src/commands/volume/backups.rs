//! `volume backup|verify|backups VOLUME[/PART]`

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_input::duration;
use cluster_input::quote::one_line;
use cluster_model::alerts::WarningKind;
use cluster_pb::control::v1::{
    BackUpVolumeRequest, Backup, ListBackupsRequest, ListBackupsResponse, ListManagersRequest,
    Volume, VolumePart,
};
use cluster_wire::backups::SET_ASIDE;
use serde::Serialize;

use super::protection::{ProtectionView, is_btrfs};
use super::view::BackupView;
use super::waiting::{Begun, Progress, Wait, Watch};
use super::{all, part, part_of};
use crate::invocation::Invocation;
use crate::local_time::Zone;
use crate::output::{Format, Table};
use crate::text::{ago, bytes};

/// A worker reads the list from the repository, which takes longer than a manager's own answers.
const LISTING: Duration = Duration::from_secs(25);
/// What restic restored on two busy cores.
const RESTORED_BYTES_PER_S: u64 = 16_000_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Such as db/1; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Such as db/1, also of a volume that was removed; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Print ids only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    Backup,
    Verify,
}

#[derive(Serialize)]
struct RunView {
    part: String,
    /// False: nobody waited for the end.
    done: bool,
    /// The one that was made or tried.
    backup: Option<BackupView>,
}

#[derive(Serialize)]
struct ListView {
    part: String,
    /// As restic names it.
    repository: String,
    /// The oldest first.
    backups: Vec<BackupView>,
}

pub async fn run(work: Work, args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let (volume, part) = part(&args.part);
    let known = all(false, false, invocation).await?;
    let found = known.iter().find(|known| known.name == volume);
    // The managers say what is wrong with a name.
    let cost = found.and_then(|volume| cost(work, volume, part_of(volume, &part).ok()?));
    cost.iter().for_each(|line| invocation.printer.say(line));
    let request = BackUpVolumeRequest { volume, part, verify: work == Work::Verify };
    let taken = invocation.client()?.back_up_volume(request).await?;
    let begun = Begun { ticket: taken.ticket, at_ms: invocation.clock.now_ms() };
    let shown = taken.part;
    if !taken.partners.is_empty() && !args.wait.quiet {
        let partners = taken.partners.join(", ");
        invocation.printer.say(&format!("{shown} is backed up together with {partners}."));
    }
    let look = |_: &Volume, part: &VolumePart| progress(work, begun, &shown, part);
    let ended = Watch::from(args.wait).part(&shown, invocation, look).await?;
    let mut done = ended.is_some();
    for partner in &taken.partners {
        let look = |_: &Volume, part: &VolumePart| {
            let begun = partner_run(begun, taken.partners.len(), part);
            progress(work, begun, partner, part)
        };
        let watch = Watch::from(args.wait);
        done = done && Box::pin(watch.part(partner, invocation, look)).await?.is_some();
    }
    let view = RunView { part: shown, done, backup: ended.flatten().filter(|_| done) };
    if let Some(backup) = view.backup.as_ref().filter(|_| !args.wait.quiet) {
        let what = if work == Work::Verify { "can be restored" } else { "was created" };
        let (id, facts) = (backup.short_id(), backup.facts());
        invocation.printer.say(&format!("{}: backup {id} ({facts}) {what}", view.part));
    }
    Box::pin(warn_of_local_target(invocation)).await?;
    match args.wait.output {
        Format::Json => invocation.printer.json(&view),
        Format::Table => invocation.printer.data(&view.part),
    }
}

/// A backup succeeds even if the share is not mounted, so this repeats what the leader has noticed.
async fn warn_of_local_target(invocation: &mut Invocation) -> Result<(), Error> {
    use WarningKind::{BackupTargetLocal, BackupTargetNotShared};
    // The backup does not fail with this request.
    let managers = invocation.client()?.list_managers(ListManagersRequest::default()).await;
    for warning in managers.unwrap_or_default().leader_warnings {
        if let Some(BackupTargetLocal | BackupTargetNotShared) =
            WarningKind::from_name(&warning.kind)
        {
            invocation.printer.say(&format!("warning: {}", warning.text));
        }
    }
    Ok(())
}

/// The members of a set have consecutive tickets. Their order is unknown if the backup was already running.
fn partner_run(own: Begun, partners: usize, part: &VolumePart) -> Begun {
    let last = part.backups.as_ref().and_then(|backups| backups.backed_up.as_ref());
    let is_of_set = |ticket: &u64| ticket.abs_diff(own.ticket) <= partners as u64;
    let ticket = last.map(|last| last.ticket).filter(is_of_set);
    Begun { ticket: ticket.unwrap_or(own.ticket), ..own }
}

fn cost(work: Work, volume: &Volume, part: &VolumePart) -> Option<String> {
    let shown = format!("{}/{}", volume.name, part.name);
    if work == Work::Verify {
        let size = part.backups.as_ref()?.last.as_ref().map(|last| last.bytes)?;
        return (size > 0).then(|| {
            let (room, time) = (bytes(size), restore_time(size));
            format!(
                "The newest backup of {shown} is restored into a scratch folder: {room}, {time}."
            )
        });
    }
    let protection = ProtectionView::of(volume.spec.as_ref());
    if part.tasks == 0 || is_btrfs(part) || protection.backup_command.is_some() {
        return None;
    }
    Some(match protection.backup_stop {
        true => format!("The tasks of {shown} stop while its files are read."),
        false => format!(
            "warning: the files of {shown} are read while in use, and may not fit together; `clusterctl volume \
             update` with --snapshots, --backup-command or --backup-stop avoids that"
        ),
    })
}

fn progress(
    work: Work,
    begun: Begun,
    shown: &str,
    part: &VolumePart,
) -> Result<Progress<Option<BackupView>>, Error> {
    let backups = part.backups.clone().unwrap_or_default();
    let (last, what) = match work {
        Work::Backup => (&backups.backed_up, "backup"),
        Work::Verify => (&backups.checked, "trial restore"),
    };
    match begun.outcome(last.as_ref(), !backups.running.is_empty()) {
        Some(ended) if ended.error.is_empty() => Ok(Progress::Done(backups.last.map(Into::into))),
        Some(ended) => {
            Err(Error::refused(format!("the {what} of {shown} failed")).cause(ended.error.clone()))
        }
        None if backups.running.is_empty() => {
            Err(Error::refused(format!("the {what} of {shown} was called off")).hint("try again"))
        }
        None => Ok(Progress::At(format!("{shown}: the {what} is under way"))),
    }
}

/// `about 1m3s at 16 MB/s`
pub fn restore_time(size: u64) -> String {
    let seconds = size.div_ceil(RESTORED_BYTES_PER_S).max(1);
    let rounded = if seconds < 600 { seconds } else { seconds.next_multiple_of(60) };
    format!(
        "about {} at {} MB/s",
        duration::exact(rounded * 1000),
        RESTORED_BYTES_PER_S / 1_000_000
    )
}

/// `volumes` must have been read before: a backup that is made in between is not missing.
pub async fn stored(
    text: &str,
    volumes: &[Volume],
    invocation: &mut Invocation,
) -> Result<ListBackupsResponse, Error> {
    let (volume, part) = part(text);
    let timeout = invocation.global.timeout.saturating_add(LISTING);
    let client = Client::open(&invocation.global.selection(), timeout)?;
    let request = ListBackupsRequest { volume, part };
    let stored = client.with_clock(&invocation.clock).list_backups(request).await?;
    missing(&stored, volumes).iter().for_each(|line| invocation.printer.say(line));
    suspect(&stored, volumes).iter().for_each(|line| invocation.printer.say(line));
    if !stored.foreign_ids.is_empty() {
        invocation.printer.say(&format!(
            "warning: another cluster made these backups, which `volume restore` takes only with --backup: {}",
            stored.foreign_ids.join(", ")
        ));
    }
    Ok(stored)
}

/// A repository also lists backups that count as failed, and a failed check casts doubt on all of them.
fn suspect(stored: &ListBackupsResponse, volumes: &[Volume]) -> Option<String> {
    let (volume, name) = part(&stored.part);
    let volume = volumes.iter().find(|known| known.name == volume)?;
    let status = part_of(volume, &name).ok()?.backups.as_ref()?;
    let newest = stored.backups.iter().rfind(|backup| backup.method != SET_ASIDE)?;
    let (shown, hint) = (&stored.part, older_backup_hint(&stored.part));
    if let Some(check) = status.checked.as_ref().filter(|it| !it.error.is_empty()) {
        return Some(format!(
            "warning: the last check of the backups of {shown} failed, so a restore may fail too: {}\nIf it does, {hint}.",
            one_line(&check.error)
        ));
    }
    let failure = status.backed_up.as_ref().filter(|it| !it.error.is_empty())?;
    let is_good =
        status.last.as_ref().is_some_and(|it| it.id == newest.id || it.at_ms >= newest.at_ms);
    (!is_good).then(|| {
        format!(
            "warning: backup {} of {shown} is not recorded as successful, so its restore may fail: {}\nIf it does, {hint}.",
            newest.id,
            one_line(&failure.error)
        )
    })
}

pub fn older_backup_hint(shown: &str) -> String {
    format!(
        "try an older backup with `volume restore --backup` or `--at`; `clusterctl volume backups {shown}` lists them"
    )
}

/// A target that is not mounted looks like one that never had backups.
fn missing(stored: &ListBackupsResponse, volumes: &[Volume]) -> Option<String> {
    let (volume, name) = part(&stored.part);
    let volume = volumes.iter().find(|known| known.name == volume)?;
    let last = part_of(volume, &name).ok()?.backups.as_ref()?.last.as_ref()?;
    let is_later = |it: &Backup| it.method != SET_ASIDE && it.at_ms >= last.at_ms;
    let is_there = stored.backups.iter().any(|it| it.id == last.id || is_later(it));
    (!is_there).then(|| {
        format!(
            "warning: backup {} of {} is missing at {}; unless you moved or removed it, check that all workers have that storage",
            last.id,
            Zone::local_or_utc().show(last.at_ms),
            stored.repository
        )
    })
}

pub async fn list(args: &ListArgs, invocation: &mut Invocation) -> Result<(), Error> {
    // Managers that cannot be reached are found out here, without the longer wait.
    invocation.client()?.refuse_unless_protects_volumes().await?;
    let volumes = all(false, false, invocation).await?;
    let ListBackupsResponse { part, backups, repository, .. } =
        stored(&args.part, &volumes, invocation).await?;
    let (volume, _) = super::part(&part);
    if backups.is_empty() && volumes.iter().all(|known| known.name != volume) {
        invocation.printer.say(&format!(
            "warning: this cluster has no volume `{volume}`, and no backups of {part} were found"
        ));
    }
    let view =
        ListView { part, repository, backups: backups.into_iter().map(Into::into).collect() };
    let (now_ms, printer) = (invocation.clock.now_ms(), &mut invocation.printer);
    if args.quiet {
        return view.backups.iter().try_for_each(|backup| printer.data(&backup.id));
    }
    if args.output == Format::Json {
        return printer.json(&view);
    }
    let zone = Zone::local_or_utc();
    let mut table = Table::new(["ID", "TIME", "AGE", "SIZE", "METHOD"]).spare(&["AGE"]);
    for backup in &view.backups {
        let partners = backup.set.iter().filter(|member| **member != view.part);
        let how: Vec<String> = partners.map(|partner| format!(", with {partner}")).collect();
        table.row([
            backup.short_id().to_owned(),
            zone.show(backup.at_ms),
            ago(backup.at_ms, now_ms),
            backup.bytes.map_or("-".to_owned(), bytes),
            format!("{}{}", backup.how(), how.concat()),
        ]);
    }
    printer.table(&table)?;
    printer.say(&format!("the repository of {} is {}", view.part, view.repository));
    Ok(())
}
