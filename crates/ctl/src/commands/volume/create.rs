//! `volume create NAME`

use std::time::Duration;

use cluster_client::Error;
use cluster_compose::values::amount::bytes;
use cluster_compose::values::label::{Label, label};
use cluster_compose::values::mount::{PER, option};
use cluster_pb::control::v1::CreateVolumeRequest;
use cluster_pb::types::v1::VolumeSpec;

use crate::invocation::Invocation;

const PERIOD: Duration = Duration::from_millis(300);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(value_name = "VOLUME")]
    name: String,

    /// How the data is divided. slot: each slot of one service; node: each node, where it stays; all: one part for all
    /// tasks, which run where it is (default: slot, and other services that name the volume share its data)
    #[arg(long, value_name = "PER", value_parser = PER)]
    per: Option<String>,

    /// Import existing data, such as a Docker volume, from a folder of a node. Stop the programs that write it first
    #[arg(long, value_name = "NODE:PATH")]
    from: Option<String>,

    /// Option of a volume that is mounted from a server or device, as for Docker's local driver: type=nfs,
    /// o=addr=10.0.0.9,rw, device=:/export/data
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = option)]
    opt: Vec<(String, String)>,

    /// Size of each part, reserved at once and never exceeded (default: limited only by the node's disk)
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    size: Option<u64>,

    /// Label
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<Label>,

    // Docker's only one that every machine has.
    #[arg(long, short, hide = true, value_parser = ["local"])]
    driver: Option<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let (from_node, from_path) = match &args.from {
        None => (String::new(), String::new()),
        Some(from) => {
            let parted = from
                .split_once(':')
                .filter(|(node, path)| !node.is_empty() && path.starts_with('/'));
            let (node, path) = parted.ok_or_else(|| {
                let example = "worker-1:/var/lib/docker/volumes/db/_data";
                Error::usage(format!(
                    "--from: `{from}` is not NODE:PATH; write for example {example}"
                ))
            })?;
            (node.to_owned(), path.to_owned())
        }
    };
    let spec = VolumeSpec {
        labels: args.label.iter().cloned().collect(),
        per: args.per.clone().unwrap_or_default(),
        options: args.opt.iter().cloned().collect(),
        size_bytes: args.size.unwrap_or(0),
        protection: None,
    };
    let brings = !from_node.is_empty();
    let name = args.name.clone();
    let request = CreateVolumeRequest { name, spec: Some(spec), from_node, from_path, live: false };
    invocation.client()?.create_volume(request).await?;
    if brings {
        arrive(&args.name, invocation).await?;
    }
    invocation.printer.data(&args.name)
}

/// Waits until the data is there.
async fn arrive(name: &str, invocation: &mut Invocation) -> Result<(), Error> {
    loop {
        let volume = super::find(name, false, invocation).await?;
        let Some(part) = volume.parts.first().filter(|part| part.incoming) else { return Ok(()) };
        if !part.trouble.is_empty() {
            let hint = format!("`clusterctl volume rm {name}`, then try again");
            let failed = Error::refused(format!("the data did not get into volume {name}"));
            return Err(failed.cause(part.trouble.clone()).hint(hint));
        }
        tokio::time::sleep(PERIOD).await;
    }
}
