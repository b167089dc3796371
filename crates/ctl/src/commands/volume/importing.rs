//! Data that comes from a folder of a node: the wait of `volume create --from`, and `volume finish VOLUME`.

use cluster_client::Error;
use cluster_pb::control::v1::{FinishVolumeRequest, Volume};
use serde::Serialize;

use super::waiting::{Progress, Wait, Watch};
use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Stop the programs that write the folder first: what they write later is not copied."
)]
pub struct Args {
    #[arg(value_name = "VOLUME")]
    name: String,

    #[command(flatten)]
    wait: Wait,
}

#[derive(Serialize)]
struct FinishView<'a> {
    volume: &'a str,
    /// False: nobody waited for the end.
    done: bool,
}

pub async fn finish(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let name = &args.name;
    invocation.client()?.finish_volume(FinishVolumeRequest { volume: name.clone() }).await?;
    let look = |volume: &Volume| progress(volume, "the last changes follow", false);
    let done = Watch::from(args.wait).volume(name, invocation, look).await?.is_some();
    match args.wait.output {
        Format::Json => invocation.printer.json(&FinishView { volume: name, done }),
        Format::Table => invocation.printer.data(name),
    }
}

/// Done when the data is there; if the import `is_live`, when it has what there was.
pub fn progress(volume: &Volume, stage: &str, is_live: bool) -> Result<Progress<()>, Error> {
    let name = &volume.name;
    let Some(part) = volume.parts.first().filter(|part| part.incoming) else {
        return Ok(Progress::Done(()));
    };
    if !part.trouble.is_empty() {
        let hint = format!("`clusterctl volume rm {name}`, then try again");
        let failed = Error::refused(format!("the data did not get into volume {name}"));
        return Err(failed.cause(part.trouble.clone()).hint(hint));
    }
    Ok(match is_live && part.awaits_finish {
        true => Progress::Done(()),
        false => Progress::At(format!("{name}: {stage}")),
    })
}
