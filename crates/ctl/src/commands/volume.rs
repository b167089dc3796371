//! `volume create|ls|inspect|update|move|backup|restore|rm` and more: data that outlives the tasks that use it.

mod aside;
mod backups;
mod create;
mod growing;
mod importing;
mod moving;
pub mod protection;
pub mod restore;
mod show;
mod takeover;
pub mod update;
pub mod view;
pub mod waiting;

use clap::Subcommand;
use cluster_client::Error;
use cluster_model::volume::restoring::ASIDE_MS;
use cluster_pb::control::v1::{
    ListVolumesRequest, RemoveVolumeRequest, ResetVolumeRequest, Volume, VolumePart,
};

use self::backups::Work;
use crate::invocation::{Invocation, for_each};

const ASIDE_DAYS: u64 = ASIDE_MS / (24 * 60 * 60 * 1000);

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a volume; `--mount source=NAME,target=…` also creates a missing one
    Create(create::Args),
    /// Copy the rest of a folder that `volume create --from --live` imports
    Finish(importing::Args),
    /// List volumes, and where their data is
    Ls(show::LsArgs),
    /// Show volumes, their data and the services that use them
    Inspect(show::InspectArgs),
    /// Change the labels, copies, snapshots or backups of a volume, or increase its size
    Update(update::Args),
    /// Move data to another node
    Move(moving::Args),
    /// Back up a part now
    Backup(backups::Args),
    /// List the backups of a part
    Backups(backups::ListArgs),
    /// Try the newest backup of a part: restore it into a scratch folder
    Verify(backups::Args),
    /// Bring back earlier data: a backup, a snapshot, or what was set aside
    Restore(restore::Args),
    /// Go on with the second copy of a part whose home is down
    Takeover(takeover::Args),
    /// Discard data: the next task starts with an empty part
    Reset(ResetArgs),
    /// Remove volumes that no service uses, with their data, or data that was set aside
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
pub struct ResetArgs {
    /// Such as db/1, or db/1~7 for only what was set aside; the volume's name alone if it has one part
    #[arg(required = true, value_name = "VOLUME[/PART]")]
    parts: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// Such as db, or db/1~7 for only what was set aside
    #[arg(required = true, value_name = "VOLUME")]
    names: Vec<String>,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Ls(args) => show::list(args, invocation).await,
        Verb::Inspect(args) => show::inspect(args, invocation).await,
        Verb::Update(args) => update::run(args, invocation).await,
        Verb::Finish(args) => importing::finish(args, invocation).await,
        Verb::Backup(args) => backups::run(Work::Backup, args, invocation).await,
        Verb::Backups(args) => backups::list(args, invocation).await,
        Verb::Verify(args) => backups::run(Work::Verify, args, invocation).await,
        Verb::Restore(args) => restore::run(args, invocation).await,
        Verb::Takeover(args) => takeover::run(args, invocation).await,
        Verb::Move(args) => moving::run(args, invocation).await,
        Verb::Reset(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.parts, async |invocation, text| {
                if let Some((named, number)) = aside::parse(text)? {
                    return aside::remove(named, number, invocation).await;
                }
                let (volume, part) = part(text);
                let reset = client.reset_volume(ResetVolumeRequest { volume, part }).await?;
                invocation.printer.data(&reset.part)
            })
            .await
        }
        Verb::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
                if let Some((named, number)) = aside::parse(name)? {
                    return aside::remove(named, number, invocation).await;
                }
                if name.contains('/') {
                    return Err(Error::usage(format!("`{name}` is a part of a volume")).hint(
                        format!("`clusterctl volume reset {name}` gives up its data alone"),
                    ));
                }
                client.remove_volume(RemoveVolumeRequest { name: name.clone() }).await?;
                invocation.printer.data(name)
            })
            .await
        }
    }
}

async fn all(
    stale: bool,
    measured: bool,
    invocation: &mut Invocation,
) -> Result<Vec<Volume>, Error> {
    let request = ListVolumesRequest { stale, measured };
    Ok(invocation.client()?.list_volumes(request).await?.volumes)
}

async fn find(name: &str, stale: bool, invocation: &mut Invocation) -> Result<Volume, Error> {
    let found = all(stale, false, invocation).await?.into_iter().find(|volume| volume.name == name);
    found.ok_or_else(|| unknown(name))
}

/// With what only its nodes know.
async fn measured(name: &str, invocation: &mut Invocation) -> Result<Volume, Error> {
    let found = all(false, true, invocation).await?.into_iter().find(|volume| volume.name == name);
    found.ok_or_else(|| unknown(name))
}

fn unknown(name: &str) -> Error {
    let hint = match name.split_once('/') {
        Some((volume, _)) => format!("this command is for all parts of a volume: name `{volume}`"),
        None => "`clusterctl volume ls` lists them".to_owned(),
    };
    Error::refused(format!("this cluster has no volume `{name}`")).hint(hint)
}

/// An empty name stands for the only one.
fn part_of<'a>(volume: &'a Volume, name: &str) -> Result<&'a VolumePart, Error> {
    let of = &volume.name;
    let message = match (name, volume.parts.as_slice()) {
        ("", [only]) => return Ok(only),
        (_, []) => format!("no task has used volume `{of}` yet, so it has no data"),
        ("", [first, ..]) => {
            format!("volume `{of}` has several parts; name one, such as {of}/{}", first.name)
        }
        (_, parts) => match parts.iter().find(|part| part.name == name) {
            Some(part) => return Ok(part),
            None => format!("volume `{of}` has no part `{name}`"),
        },
    };
    Err(Error::refused(message).hint("`clusterctl volume ls` lists the parts"))
}

fn given(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// `db/1`: the volume and its part; the part is empty where none is named.
fn part(text: &str) -> (String, String) {
    let (volume, part) = text.split_once('/').unwrap_or((text, ""));
    (volume.to_owned(), part.to_owned())
}

#[cfg(test)]
mod tests;
