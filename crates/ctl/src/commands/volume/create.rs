//! `volume create NAME`

use cluster_client::Error;
use cluster_pb::control::v1::{CreateVolumeRequest, Volume};
use cluster_pb::types::v1::VolumeSpec;
use cluster_values::amount::bytes;
use cluster_values::label::{Label, label};
use cluster_values::mount::{VOLUME_SCOPES, volume_option};
use tokio::signal::unix::SignalKind;

use super::watch::VolumeWatcher;
use super::{import, protection};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct VolumeCreateArgs {
    #[arg(value_name = "VOLUME")]
    name: String,

    /// How the data is divided. slot: each slot of one service; node: each node, where it stays; all: one part for all
    /// tasks, which run where it is (default: slot, and other services that name the volume share its data)
    #[arg(long, value_name = "PER", value_parser = VOLUME_SCOPES)]
    per: Option<String>,

    /// Import existing data, such as a Docker volume, from a directory on a node. Stop the programs that write to it
    /// first, or add --live
    #[arg(long, value_name = "NODE:PATH")]
    from: Option<String>,

    /// Copy the directory while programs still write to it; then stop them, and `volume finish` copies the rest
    #[arg(long, requires = "from")]
    live: bool,

    /// Return at once instead of waiting until the directory is copied
    #[arg(long, requires = "from")]
    detach: bool,

    /// Option of a volume that is mounted from a server or device, as for Docker's local driver: type=nfs,
    /// o=addr=10.0.0.9,rw, device=:/export/data
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = volume_option)]
    opt: Vec<(String, String)>,

    /// Size of each part, reserved at once and, on ext4, its limit (default: limited only by the node's disk; 10G with
    /// snapshots or a second copy)
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    size: Option<u64>,

    /// Label
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<Label>,

    // Accepted for compatibility with Docker: `local` is the only driver that every Docker host has.
    #[arg(long, short, hide = true, value_parser = ["local"])]
    driver: Option<String>,

    #[command(flatten)]
    protection: protection::ProtectionArgs,
}

pub async fn run(args: &VolumeCreateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (from_node, from_path) = match &args.from {
        None => (String::new(), String::new()),
        Some(from) => {
            let pair = from
                .split_once(':')
                .filter(|(node, path)| !node.is_empty() && path.starts_with('/'));
            let (node, path) = pair.ok_or_else(|| {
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
        protection: args.protection.to_change().for_new_volume(),
    };
    let (name, live) = (args.name.clone(), args.live);
    let request = CreateVolumeRequest { name, spec: Some(spec), from_node, from_path, live };
    invocation.client()?.create_volume(request).await?;
    if let Some(from) = &args.from {
        let watcher = VolumeWatcher::new(args.detach, false);
        let progress_text = format!("{from} is being copied");
        let check = |volume: &Volume| import::import_progress(volume, &progress_text, live);
        let copied = watcher.wait_for_volume(&args.name, invocation, check).await?;
        if copied.is_none() && !args.detach && !live {
            // Return an error, because a script would otherwise continue and remove the source directory.
            return Err(Error::interrupted(SignalKind::interrupt().as_raw_value()));
        }
        if live {
            invocation.printer.message(&format!(
                "stop the programs that write {from}; then `clusterctl volume finish {}` copies the rest",
                args.name
            ));
        }
    }
    invocation.printer.print_line(&args.name)
}
