//! `volume create|ls|inspect|update|move|reset|rm`: data that outlives the tasks that use it.

mod create;
mod growing;
mod moving;
mod show;

use clap::Subcommand;
use cluster_client::Error;
use cluster_compose::values::amount::bytes;
use cluster_compose::values::label::{Label, label};
use cluster_pb::control::v1::{
    ListVolumesRequest, RemoveVolumeRequest, ResetVolumeRequest, UpdateVolumeRequest, Volume,
};
use cluster_pb::types::v1 as types;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a volume; `--mount source=NAME,target=…` also creates a missing one
    Create(create::Args),
    /// List volumes, and where their data is
    Ls(show::LsArgs),
    /// Show volumes, their data and the services that use them
    Inspect(show::InspectArgs),
    /// Change the labels of a volume, or increase its size
    Update(UpdateArgs),
    /// Move data to another node
    Move(moving::Args),
    /// Discard data: the next task starts with an empty part
    Reset(ResetArgs),
    /// Remove volumes that no service uses, with their data
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    #[arg(value_name = "VOLUME")]
    name: String,

    /// Add a label, or change it
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<Label>,

    /// New, larger size of each part of a volume that has a size; its tasks keep running
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    size: Option<u64>,

    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct ResetArgs {
    /// Such as db/1; the volume's name alone if it has one part
    #[arg(required = true, value_name = "VOLUME[/PART]")]
    parts: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct RmArgs {
    #[arg(required = true, value_name = "VOLUME")]
    names: Vec<String>,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Ls(args) => show::list(args, invocation).await,
        Verb::Inspect(args) => show::inspect(args, invocation).await,
        Verb::Update(args) => update(args, invocation).await,
        Verb::Move(args) => moving::run(args, invocation).await,
        Verb::Reset(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.parts, async |invocation, text| {
                let (volume, part) = part(text);
                let reset = client.reset_volume(ResetVolumeRequest { volume, part }).await?;
                invocation.printer.data(&reset.part)
            })
            .await
        }
        Verb::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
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

async fn update(args: &UpdateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let found = find(&args.name, false, invocation).await?;
    let mut spec: types::VolumeSpec = found.spec.unwrap_or_default();
    for key in &args.label_rm {
        if spec.labels.remove(key).is_none() {
            return Err(Error::usage(format!("--label-rm: the volume has no label `{key}`")));
        }
    }
    spec.labels.extend(args.label_add.iter().cloned());
    spec.size_bytes = args.size.unwrap_or(spec.size_bytes);
    let request = UpdateVolumeRequest { name: args.name.clone(), spec: Some(spec) };
    invocation.client()?.update_volume(request).await?;
    invocation.printer.data(&args.name)?;
    if args.size.is_some() {
        growing::report(&args.name, invocation).await?;
    }
    Ok(())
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
    found.ok_or_else(|| {
        Error::refused(format!("this cluster has no volume `{name}`"))
            .hint("`clusterctl volume ls` lists them")
    })
}

/// `db/1`: the volume and its part; the part is empty where none is named.
fn part(text: &str) -> (String, String) {
    let (volume, part) = text.split_once('/').unwrap_or((text, ""));
    (volume.to_owned(), part.to_owned())
}

#[cfg(test)]
mod tests;
