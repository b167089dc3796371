//! `image rm IMAGE…`, `image prune`

use cluster_client::Error;
use cluster_pb::control::v1::{NodeImages, RemoveImagesRequest};
use cluster_wire::legacy::is_image_absent;

use super::{refuse_failures, tell_left_out};
use crate::invocation::{Invocation, for_each};
use crate::text::bytes;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names, as shown by `image ls`
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,

    /// Only on this node (default: on all ready workers)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Images that tasks or kept revisions of services need are never removed.")]
pub struct PruneArgs {
    /// Also remove images with a tag; those that were loaded from archives may not exist in any registry
    #[arg(
        long,
        short,
        env = "CLUSTERCTL_LEGACY_DEFAULTS",
        hide_env_values = true,
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    all: bool,

    /// Only on this node (default: on all ready workers)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let removed = for_each(invocation, &args.images, async |invocation, image| {
        let request = RemoveImagesRequest { image: image.clone(), ..on(args.node.as_ref()) };
        let nodes = invocation.client()?.remove_images(request).await?.nodes;
        is_gone(image, args.node.as_deref(), &nodes)?;
        invocation.printer.data(image)
    })
    .await;
    tell_left_out(invocation, args.node.as_deref()).await;
    removed
}

pub async fn prune(args: &PruneArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = RemoveImagesRequest { all: args.all, ..on(args.node.as_ref()) };
    let nodes = invocation.client()?.remove_images(request).await?.nodes;
    let freed: u64 = nodes.iter().map(|node| node.freed_bytes).sum();
    invocation.printer.say(&format!("freed {}", bytes(freed)));
    tell_left_out(invocation, args.node.as_deref()).await;
    // A timer that tidies up shall not fail because a single node is away.
    match nodes.iter().all(|node| !node.error.is_empty()) {
        true => refuse_failures("remove images", &nodes),
        false => {
            let failed = nodes.iter().filter(|node| !node.error.is_empty());
            failed.for_each(|node| {
                invocation.printer.say(&format!("{}: {}", node.node_name, node.error));
            });
            Ok(())
        }
    }
}

/// Nodes that never had the image are as they should be, if some other had it.
fn is_gone(image: &str, only: Option<&str>, nodes: &[NodeImages]) -> Result<(), Error> {
    refuse_failures(
        &format!("remove {image}"),
        nodes.iter().filter(|node| !is_image_absent(node)),
    )?;
    match nodes.iter().all(is_image_absent) {
        true => {
            let message = match only {
                Some(node) => format!("{node} has no image `{image}`"),
                None => format!("no node that is ready has an image `{image}`"),
            };
            Err(Error::refused(message).hint("`clusterctl image ls` lists them"))
        }
        false => Ok(()),
    }
}

fn on(node: Option<&String>) -> RemoveImagesRequest {
    RemoveImagesRequest { node: node.cloned().unwrap_or_default(), ..Default::default() }
}
