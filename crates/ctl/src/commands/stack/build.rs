//! `stack deploy --build`: images that the file says how to build.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{Build, Stack, StackService};

use crate::commands::image::load::put_on_workers;
use crate::commands::image::source::{self, Builder};
use crate::invocation::Invocation;

/// Builds each image once, and loads it onto all workers. Its tag is derived from its content, so that services are
/// updated when that changes, and only then.
pub async fn images(stack: &mut Stack, invocation: &mut Invocation) -> Result<(), Error> {
    let mut built: BTreeMap<String, String> = BTreeMap::new();
    for member in &mut stack.services {
        let Some(build) = &member.build else { continue };
        let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
        if let Some(name) = built.get(&container.image) {
            container.image.clone_from(name);
            continue;
        }
        let named = std::mem::take(&mut container.image);
        invocation.printer.say(&format!("building {named} for service {}", member.spec.name));
        let name = Builder::found()?.build(&named, build)?;
        let archive = source::open(Path::new(&name))?;
        let nodes = put_on_workers(invocation.client()?, archive, None, |_| {}).await?;
        if let Some(failed) = nodes.iter().find(|node| !node.error.is_empty()) {
            let message = format!("{}: loading image {name}", failed.node_name);
            return Err(Error::refused(message).cause(failed.error.clone()));
        }
        invocation.printer.say(&format!("image {name} is on {} workers", nodes.len()));
        container.image.clone_from(&name);
        built.insert(named, name);
    }
    // Others may run what was built for one of them.
    let builds: BTreeMap<String, Build> = stack.services.iter().filter_map(built_as).collect();
    for member in stack.services.iter_mut().filter(|member| member.build.is_none()) {
        let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
        if let Some(name) = built.get(&container.image) {
            container.image.clone_from(name);
            member.build = builds.get(name).cloned();
        }
    }
    Ok(())
}

fn built_as(member: &StackService) -> Option<(String, Build)> {
    let container = member.spec.task.as_ref()?.container.as_ref()?;
    Some((container.image.clone(), member.build.clone()?))
}
