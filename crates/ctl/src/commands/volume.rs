//! `volume create|ls|inspect|update|move|backup|restore|rm` and more: manages data that outlives the tasks that use it.

mod backup_list;
pub mod backups;
mod create;
mod import;
mod move_part;
pub mod protection;
mod resize;
pub mod restore;
mod set_aside;
mod show;
pub mod takeover;
pub mod update;
pub mod view;
pub mod watch;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::{
    ListVolumesRequest, RemoveVolumeRequest, ResetVolumeRequest, Volume, VolumePart,
};

use self::backups::BackupOperation;
use crate::confirmation::ConfirmArgs;
use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume; `--mount source=NAME,target=…` also creates a missing one
    Create(create::VolumeCreateArgs),
    /// Copy the remaining changes of a `volume create --from --live` import
    Finish(import::VolumeFinishArgs),
    /// List volumes, and where their data is
    Ls(show::VolumeLsArgs),
    /// Show volumes, their data and the services that use them
    Inspect(show::VolumeInspectArgs),
    /// Change the labels, copies, snapshots or backups of a volume, or increase its size
    Update(update::VolumeUpdateArgs),
    /// Move data to another node
    Move(move_part::VolumeMoveArgs),
    /// Back up a part now
    Backup(backups::VolumeBackupArgs),
    /// List the backups of a part
    Backups(backup_list::VolumeListBackupsArgs),
    /// Test the newest backup of a part by restoring it into a temporary directory
    Verify(backups::VolumeBackupArgs),
    /// Restore a backup, a snapshot, or data that was set aside
    Restore(restore::VolumeRestoreArgs),
    /// Fail over to the second copy of a part whose primary is down
    Takeover(takeover::VolumeTakeoverArgs),
    /// Discard data: the next task starts with an empty part
    Reset(VolumeResetArgs),
    /// Remove volumes that no service uses, with their data, or data that was set aside
    Rm(VolumeRmArgs),
}

#[derive(Debug, clap::Args)]
pub struct VolumeResetArgs {
    /// Such as db/1, or db/1~7 for only the set-aside data; the volume's name alone if it has one part
    #[arg(required = true, value_name = "VOLUME[/PART]")]
    parts: Vec<String>,

    #[command(flatten)]
    confirmation: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
pub struct VolumeRmArgs {
    /// Such as db, or db/1~7 for only the set-aside data
    #[arg(required = true, value_name = "VOLUME")]
    names: Vec<String>,

    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(command: &VolumeCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match command {
        VolumeCommand::Create(args) => create::run(args, invocation).await,
        VolumeCommand::Ls(args) => show::list(args, invocation).await,
        VolumeCommand::Inspect(args) => show::inspect(args, invocation).await,
        VolumeCommand::Update(args) => update::run(args, invocation).await,
        VolumeCommand::Finish(args) => import::finish(args, invocation).await,
        VolumeCommand::Backup(args) => {
            backups::run(BackupOperation::Backup, args, invocation).await
        }
        VolumeCommand::Backups(args) => backup_list::list(args, invocation).await,
        VolumeCommand::Verify(args) => {
            backups::run(BackupOperation::Verify, args, invocation).await
        }
        VolumeCommand::Restore(args) => restore::run(args, invocation).await,
        VolumeCommand::Takeover(args) => takeover::run(args, invocation).await,
        VolumeCommand::Move(args) => move_part::run(args, invocation).await,
        VolumeCommand::Reset(args) => {
            args.confirmation.confirm_on_terminal(invocation, &deletion_warning(&args.parts))?;
            let mut client = invocation.client()?;
            for_each(invocation, &args.parts, async |invocation, part_arg| {
                if let Some((part_name, number)) = set_aside::parse(part_arg)? {
                    return set_aside::remove(part_name, number, invocation).await;
                }
                let (volume, part) = split_part_name(part_arg);
                let response = client.reset_volume(ResetVolumeRequest { volume, part }).await?;
                invocation.printer.print_line(&response.part)
            })
            .await
        }
        VolumeCommand::Rm(args) => {
            args.confirmation.confirm_on_terminal(invocation, &deletion_warning(&args.names))?;
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
                if let Some((part_name, number)) = set_aside::parse(name)? {
                    return set_aside::remove(part_name, number, invocation).await;
                }
                if name.contains('/') {
                    return Err(Error::usage(format!("`{name}` is a part of a volume")).hint(
                        format!("`clusterctl volume reset {name}` gives up its data alone"),
                    ));
                }
                client.remove_volume(RemoveVolumeRequest { name: name.clone() }).await?;
                invocation.printer.print_line(name)
            })
            .await
        }
    }
}

fn deletion_warning(names: &[String]) -> String {
    format!("This deletes the data of {}. Only a backup can bring it back.", names.join(", "))
}

/// Lists all volumes. With `measured`, the result includes values that only the nodes can provide, such as disk usage.
async fn fetch_volumes(
    stale: bool,
    measured: bool,
    invocation: &mut Invocation,
) -> Result<Vec<Volume>, Error> {
    let request = ListVolumesRequest { stale, measured, only_sized: false };
    Ok(invocation.client()?.list_volumes(request).await?.volumes)
}

async fn fetch_volume(
    name: &str,
    stale: bool,
    invocation: &mut Invocation,
) -> Result<Volume, Error> {
    let found = fetch_volumes(stale, false, invocation)
        .await?
        .into_iter()
        .find(|volume| volume.name == name);
    found.ok_or_else(|| volume_not_found(name))
}

/// Fetches a volume together with the measurements that only its nodes can provide.
async fn fetch_volume_with_usage(name: &str, invocation: &mut Invocation) -> Result<Volume, Error> {
    let found = fetch_volumes(false, true, invocation)
        .await?
        .into_iter()
        .find(|volume| volume.name == name);
    found.ok_or_else(|| volume_not_found(name))
}

fn volume_not_found(name: &str) -> Error {
    let hint = match name.split_once('/') {
        Some((volume, _)) => format!("this command is for all parts of a volume: name `{volume}`"),
        None => "`clusterctl volume ls` lists them".to_owned(),
    };
    Error::refused(format!("this cluster has no volume `{name}`")).hint(hint)
}

/// Returns the part with this name. An empty name selects the volume's only part.
fn select_part<'a>(volume: &'a Volume, name: &str) -> Result<&'a VolumePart, Error> {
    let volume_name = &volume.name;
    let message = match (name, volume.parts.as_slice()) {
        ("", [only]) => return Ok(only),
        (_, []) => format!("no task has used volume `{volume_name}` yet, so it has no data"),
        ("", [first, ..]) => {
            format!(
                "volume `{volume_name}` has several parts; name one, such as {volume_name}/{}",
                first.name
            )
        }
        (_, parts) => match parts.iter().find(|part| part.name == name) {
            Some(part) => return Ok(part),
            None => format!("volume `{volume_name}` has no part `{name}`"),
        },
    };
    Err(Error::refused(message).hint("`clusterctl volume ls` lists the parts"))
}

/// Returns the names of the volume's parts, as `VOLUME/PART`, for `--all-parts`. There is at least one.
fn all_part_names(name: &str, volumes: &[Volume]) -> Result<Vec<String>, Error> {
    if let Some((volume, _)) = name.split_once('/') {
        return Err(Error::usage(format!(
            "--all-parts needs a volume, not a part; write {volume}"
        )));
    }
    let volume =
        volumes.iter().find(|volume| volume.name == name).ok_or_else(|| volume_not_found(name))?;
    if volume.parts.is_empty() {
        select_part(volume, "")?;
    }
    Ok(volume.parts.iter().map(|part| format!("{name}/{}", part.name)).collect())
}

/// Adds a hint to the error of a command whose argument is a volume with several parts, without a part.
fn suggest_all_parts(error: Error, argument: &str, volumes: &[Volume]) -> Error {
    if volumes.iter().any(|volume| volume.name == argument && volume.parts.len() > 1) {
        error.hint("for the parts of all replicas, add --all-parts")
    } else {
        error
    }
}

fn none_if_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Splits a name such as `db/1` into the volume and the part. The part is empty if the name has none.
fn split_part_name(text: &str) -> (String, String) {
    let (volume, part) = text.split_once('/').unwrap_or((text, ""));
    (volume.to_owned(), part.to_owned())
}

#[cfg(test)]
mod tests;
