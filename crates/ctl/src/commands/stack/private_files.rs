//! Restores the writable secrets that a deploy with `clusterctl` 0.3.0 has turned into configs.
//!
//! A private file that is deployed as a config normally stays one, so that an unchanged stack restarts nothing. But if
//! the stack still has the secret from before, the config is a downgrade, which made the content readable to users.

use std::collections::BTreeSet;

use cluster_compose::stack::Stack;
use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;

use super::cluster_objects::{ClusterObjects, belongs_to, stack_of};

fn file_uses(spec: &pb::ServiceSpec) -> impl Iterator<Item = &pb::FileUse> {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    containers.flat_map(|container| &container.options).flat_map(|options| &options.files)
}

/// Removes the downgraded files from `services`, so that the Compose reader stores them as it does new ones.
pub fn forget_downgraded_uses(services: &mut [pb::Service], cluster: &ClusterObjects) {
    // A secret that is mounted read-only may have the name of a config by coincidence.
    let uses = cluster.services.iter().flat_map(|service| &service.spec).flat_map(file_uses);
    let read_only_secrets: BTreeSet<&str> = uses
        .filter(|file| file.kind() == pb::FileKind::Secret && !file.writable)
        .map(|file| file.name.as_str())
        .collect();
    for service in services {
        let Some(stack) = stack_of(service).map(str::to_owned) else { continue };
        let is_downgraded = |file: &pb::FileUse| {
            let secret = cluster.secret_or_config(FileKind::Secret, &file.name);
            file.kind() == pb::FileKind::Config
                && file.writable
                && secret.is_some_and(|secret| belongs_to(&stack, &secret.labels))
                && !read_only_secrets.contains(file.name.as_str())
        };
        let tasks = service.spec.iter_mut().flat_map(|spec| &mut spec.task);
        let containers = tasks.flat_map(|task| &mut task.container);
        for options in containers.flat_map(|container| &mut container.options) {
            options.files.retain(|file| !is_downgraded(file));
        }
    }
}

/// Returns a notice for each config that holds an earlier copy of one of the stack's writable secrets.
pub fn leftover_config_notices(stack: &Stack, cluster: &ClusterObjects) -> Vec<String> {
    let is_leftover = |name: &&str| {
        let config = cluster.secret_or_config(FileKind::Config, name);
        config.is_some_and(|config| belongs_to(&stack.name, &config.labels))
            && !stack.files.iter().any(|file| file.kind == FileKind::Config && file.name == *name)
    };
    let uses = stack.services.iter().flat_map(|member| file_uses(&member.spec));
    let secrets = uses.filter(|file| file.kind() == pb::FileKind::Secret && file.writable);
    let names: BTreeSet<&str> =
        secrets.map(|file| file.name.as_str()).filter(is_leftover).collect();
    let notice = |name| {
        format!(
            "notice: config {name} has a copy of a private file, which users of the cluster can read; after this \
             deploy, `clusterctl config rm {name}` removes it"
        )
    };
    names.into_iter().map(notice).collect()
}
