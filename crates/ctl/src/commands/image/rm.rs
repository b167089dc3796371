//! `image rm IMAGE…`, `image prune`

use cluster_client::Error;
use cluster_pb::control::v1::{NodeImages, RemoveImagesRequest};
use cluster_wire::legacy::is_image_absent;

use super::{check_node_errors, report_skipped_workers};
use crate::compat::Release;
use crate::invocation::{Invocation, for_each};
use crate::text::format_bytes;

#[derive(Debug, clap::Args)]
pub struct ImageRmArgs {
    /// Names, as shown by `image ls`
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,

    /// Only on this node (default: on all ready workers)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Images that tasks or kept revisions of services need are never removed.")]
pub struct ImagePruneArgs {
    /// Also remove tagged images; images that were loaded from archives may not exist in any registry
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

pub async fn run(args: &ImageRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let result = for_each(invocation, &args.images, async |invocation, image| {
        let request =
            RemoveImagesRequest { image: image.clone(), ..base_request(args.node.as_ref()) };
        let nodes = invocation.client()?.remove_images(request).await?.nodes;
        check_removed(image, args.node.as_deref(), &nodes)?;
        invocation.printer.print_line(image)
    })
    .await;
    report_skipped_workers(invocation, args.node.as_deref()).await;
    result
}

pub async fn prune(args: &ImagePruneArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let all = args.all || invocation.global.compat.expects(Release::V0_2);
    let request = RemoveImagesRequest { all, ..base_request(args.node.as_ref()) };
    let nodes = invocation.client()?.remove_images(request).await?.nodes;
    let freed: u64 = nodes.iter().map(|node| node.freed_bytes).sum();
    invocation.printer.message(&format!("freed {}", format_bytes(freed)));
    report_skipped_workers(invocation, args.node.as_deref()).await;
    // Fail only if all nodes failed: a scheduled cleanup should not fail because one node is unreachable.
    if nodes.iter().all(|node| !node.error.is_empty()) {
        check_node_errors("remove images", &nodes)
    } else {
        let failed = nodes.iter().filter(|node| !node.error.is_empty());
        failed.for_each(|node| {
            invocation.printer.message(&format!("{}: {}", node.node_name, node.error));
        });
        Ok(())
    }
}

/// Checks that `image` was removed. A node that did not have the image is not an error, unless no node had it.
fn check_removed(
    image: &str,
    node_filter: Option<&str>,
    nodes: &[NodeImages],
) -> Result<(), Error> {
    check_node_errors(
        &format!("remove {image}"),
        nodes.iter().filter(|node| !is_image_absent(node)),
    )?;
    if nodes.iter().all(is_image_absent) {
        let message = match node_filter {
            Some(node) => format!("{node} has no image `{image}`"),
            None => format!("no node that is ready has an image `{image}`"),
        };
        Err(Error::refused(message).hint("`clusterctl image ls` lists them"))
    } else {
        Ok(())
    }
}

fn base_request(node: Option<&String>) -> RemoveImagesRequest {
    RemoveImagesRequest { node: node.cloned().unwrap_or_default(), ..Default::default() }
}
