//! `volume backups VOLUME[/PART]`: lists the backups of a part, and warns about those that are missing or unreliable.

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{Backup, ListBackupsRequest, ListBackupsResponse, Volume};
use cluster_wire::Code;
use cluster_wire::backups::SET_ASIDE_METHOD;
use serde::Serialize;

use super::view::BackupView;
use super::{fetch_volumes, select_part, split_part_name};
use crate::invocation::Invocation;
use crate::local_time::UserTimeZone;
use crate::output::{OutputFormat, Table};
use crate::text::{format_bytes, format_time_ago};

/// Extra timeout for listing backups. A worker reads the list from the repository, which takes longer than requests
/// that a manager serves itself.
const LIST_EXTRA_TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, clap::Args)]
pub struct VolumeListBackupsArgs {
    /// Such as db/1, also of a volume that was removed; the volume's name alone if it has one part
    #[arg(value_name = "VOLUME[/PART]")]
    part: String,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Print ids only
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Serialize)]
struct BackupListView {
    part: String,
    /// The repository's location, in restic's notation.
    repository: String,
    /// The backups, oldest first.
    backups: Vec<BackupView>,
}

/// Lists the backups of a part and prints warnings about them. `volumes` must be read first, so that a backup that is
/// created between the two requests is not reported as missing.
pub async fn fetch_backups(
    part_arg: &str,
    volumes: &[Volume],
    invocation: &mut Invocation,
) -> Result<ListBackupsResponse, Error> {
    let (volume, part) = split_part_name(part_arg);
    let timeout = invocation.global.timeout.saturating_add(LIST_EXTRA_TIMEOUT);
    let client = Client::open(&invocation.global.context_selection(), timeout)?;
    let request = ListBackupsRequest { volume, part };
    let listing = client.with_clock(&invocation.clock).list_backups(request).await.map_err(|error| match error.code {
        Some(Code::NotNow) => error.hint("nothing was changed; check the target that `clusterctl cluster info` shows, and repeat the command"),
        _ => error,
    })?;
    missing_backup_warning(&listing, volumes)
        .iter()
        .for_each(|line| invocation.printer.message(line));
    unreliable_backup_warning(&listing, volumes)
        .iter()
        .for_each(|line| invocation.printer.message(line));
    if !listing.foreign_ids.is_empty() {
        invocation.printer.message(&format!(
            "warning: another cluster made these backups, which `volume restore` takes only with --backup: {}",
            listing.foreign_ids.join(", ")
        ));
    }
    Ok(listing)
}

/// Returns a warning if a restore may fail: either the last repository check failed, which affects all backups, or the
/// newest listed backup was not recorded as successful.
fn unreliable_backup_warning(listing: &ListBackupsResponse, volumes: &[Volume]) -> Option<String> {
    let (volume, name) = split_part_name(&listing.part);
    let volume = volumes.iter().find(|candidate| candidate.name == volume)?;
    let status = select_part(volume, &name).ok()?.backups.as_ref()?;
    let newest = listing.backups.iter().rfind(|backup| backup.method != SET_ASIDE_METHOD)?;
    let (part_name, hint) = (&listing.part, older_backup_hint(&listing.part));
    if let Some(failed_check) = status.checked.as_ref().filter(|result| !result.error.is_empty()) {
        return Some(format!(
            "warning: the last check of the backups of {part_name} failed, so a restore may fail too: {}\nIf it does, {hint}.",
            one_line(&failed_check.error)
        ));
    }
    let failed_backup = status.backed_up.as_ref().filter(|result| !result.error.is_empty())?;
    let is_recorded =
        status.last.as_ref().is_some_and(|last| last.id == newest.id || last.at_ms >= newest.at_ms);
    (!is_recorded).then(|| {
        format!(
            "warning: backup {} of {part_name} is not recorded as successful, so its restore may fail: {}\nIf it does, {hint}.",
            newest.id,
            one_line(&failed_backup.error)
        )
    })
}

pub fn older_backup_hint(name: &str) -> String {
    format!(
        "try an older backup with `volume restore --backup` or `--at`; `clusterctl volume backups {name}` lists them"
    )
}

/// Returns a warning if the last recorded backup is not in the repository. Without this warning, a backup target that
/// is not mounted would look like a target without backups.
fn missing_backup_warning(listing: &ListBackupsResponse, volumes: &[Volume]) -> Option<String> {
    let (volume, name) = split_part_name(&listing.part);
    let volume = volumes.iter().find(|candidate| candidate.name == volume)?;
    let last = select_part(volume, &name).ok()?.backups.as_ref()?.last.as_ref()?;
    let is_as_recent =
        |backup: &Backup| backup.method != SET_ASIDE_METHOD && backup.at_ms >= last.at_ms;
    let is_listed =
        listing.backups.iter().any(|backup| backup.id == last.id || is_as_recent(backup));
    (!is_listed).then(|| {
        format!(
            "warning: backup {} of {} is missing at {}; unless you moved or removed it, check that all workers have that storage",
            last.id,
            UserTimeZone::local_or_utc().format(last.at_ms),
            listing.repository
        )
    })
}

pub async fn list(args: &VolumeListBackupsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    // This request detects unreachable managers with the normal timeout, before the longer one for listing applies.
    invocation.client()?.refuse_unless_protects_volumes().await?;
    let volumes = fetch_volumes(false, false, invocation).await?;
    let ListBackupsResponse { part, backups, repository, .. } =
        fetch_backups(&args.part, &volumes, invocation).await?;
    let (volume, _) = split_part_name(&part);
    if backups.is_empty() && volumes.iter().all(|candidate| candidate.name != volume) {
        invocation.printer.message(&format!(
            "warning: this cluster has no volume `{volume}`, and no backups of {part} were found"
        ));
    }
    let view =
        BackupListView { part, repository, backups: backups.into_iter().map(Into::into).collect() };
    let (now_ms, printer) = (invocation.clock.now_ms(), &mut invocation.printer);
    if args.quiet {
        return view.backups.iter().try_for_each(|backup| printer.print_line(&backup.id));
    }
    if args.output == OutputFormat::Json {
        return printer.json(&view);
    }
    let zone = UserTimeZone::local_or_utc();
    let mut table = Table::new(["ID", "TIME", "AGE", "SIZE", "METHOD"]).optional_columns(&["AGE"]);
    for backup in &view.backups {
        let partners = backup.set.iter().filter(|member| **member != view.part);
        let suffixes: Vec<String> = partners.map(|partner| format!(", with {partner}")).collect();
        table.row([
            backup.short_id().to_owned(),
            zone.format(backup.at_ms),
            format_time_ago(backup.at_ms, now_ms),
            backup.bytes.map_or("-".to_owned(), format_bytes),
            format!("{}{}", backup.display_method(), suffixes.concat()),
        ]);
    }
    printer.table(&table)?;
    printer.message(&format!("the repository of {} is {}", view.part, view.repository));
    Ok(())
}
