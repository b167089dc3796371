//! `stack deploy --build`: builds the images of services that have a `build` section.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{BuildConfig, Stack, StackService};

use crate::commands::image::load::load_on_workers;
use crate::commands::image::source::{self, ImageBuilder};
use crate::invocation::Invocation;

/// Builds each image once and loads it onto all workers. The tag is derived from the image's content, so that a service
/// is updated exactly when that content changes.
pub async fn build_images(stack: &mut Stack, invocation: &mut Invocation) -> Result<(), Error> {
    let mut built_names: BTreeMap<String, String> = BTreeMap::new();
    for member in &mut stack.services {
        let Some(build) = &member.build else { continue };
        let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
        if let Some(name) = built_names.get(&container.image) {
            container.image.clone_from(name);
            continue;
        }
        let image = std::mem::take(&mut container.image);
        invocation.printer.message(&format!("building {image} for service {}", member.spec.name));
        let name = ImageBuilder::detect()?.build(&image, build)?;
        let archive = source::open_archive(Path::new(&name))?;
        let node_results = load_on_workers(invocation.client()?, archive, None, |_| {}).await?;
        if let Some(failed) = node_results.iter().find(|node| !node.error.is_empty()) {
            let message = format!("{}: loading image {name}", failed.node_name);
            return Err(Error::refused(message).cause(failed.error.clone()));
        }
        invocation.printer.message(&format!("image {name} is on {} workers", node_results.len()));
        container.image.clone_from(&name);
        built_names.insert(image, name);
    }
    // Services without a `build` section may use an image that was built for another service.
    let builds: BTreeMap<String, BuildConfig> =
        stack.services.iter().filter_map(image_and_build).collect();
    for member in stack.services.iter_mut().filter(|member| member.build.is_none()) {
        let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
        if let Some(name) = built_names.get(&container.image) {
            container.image.clone_from(name);
            member.build = builds.get(name).cloned();
        }
    }
    Ok(())
}

fn image_and_build(member: &StackService) -> Option<(String, BuildConfig)> {
    let container = member.spec.task.as_ref()?.container.as_ref()?;
    Some((container.image.clone(), member.build.clone()?))
}
