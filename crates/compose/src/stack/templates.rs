//! Rewrites references to secrets and configs in templates. As in Swarm, a template uses the name that the service
//! sees, such as `{{secret "db_password"}}`, but the cluster needs the object's name.

use std::collections::BTreeSet;

use cluster_model::secrets::FileKind;
use cluster_model::secrets::template::{self, TemplateReference};
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::file_kind_number;

use super::{StackService, StoredFile};
use crate::ComposeError;

/// Replaces the references in the file's templates with the objects' names in the cluster.
pub fn resolve_references(
    files: &mut [StoredFile],
    members: &[StackService],
) -> Result<(), ComposeError> {
    for file in files.iter_mut().filter(|file| file.is_template) {
        let to_error = |message: String| {
            let message = format!("{} {}: {message}", file.kind.name(), file.name);
            ComposeError::new(file.location.clone(), message)
        };
        template::check(&file.content).map_err(|message| match file.kind {
            FileKind::Config => to_error(message),
            // An error must not reveal any part of a secret.
            FileKind::Secret => {
                let line = message.split(':').next().unwrap_or_default();
                to_error(format!("{line} has an unknown placeholder"))
            }
        })?;
        let text = String::from_utf8_lossy(&file.content).into_owned();
        let containers = members.iter().filter_map(|member| {
            let container = member.spec.task.as_ref()?.container.as_ref()?;
            let is_this_file = |file_use: &pb::FileUse| {
                file_use.kind == file_kind_number(file.kind) && file_use.name == file.name
            };
            file_uses(container)
                .iter()
                .any(is_this_file)
                .then_some((member.key.as_str(), container))
        });
        let containers: Vec<(&str, &pb::ContainerSpec)> = containers.collect();
        let mut first_error = None;
        let named = template::replace_references(&text, |named| match named {
            // Swarm treats an unset variable as empty.
            TemplateReference::Variable(name) => {
                let prefix = format!("{name}=");
                let mut variables = containers.iter().flat_map(|(_, container)| &container.env);
                (!variables.any(|pair| pair.starts_with(&prefix))).then(String::new)
            }
            TemplateReference::File(kind, name) => {
                match resolve_object_name(kind, name, &containers) {
                    // Leave a correct name as it is. Any change of the text would create a new version of the secret or
                    // config, which replaces the tasks that use it.
                    Ok(resolved) if resolved == name => None,
                    Ok(resolved) => Some(format!("{{{{{} \"{resolved}\"}}}}", kind.name())),
                    Err(message) => {
                        first_error.get_or_insert(message);
                        None
                    }
                }
            }
        });
        if let Some(message) = first_error {
            return Err(to_error(message));
        }
        file.content = named.into_bytes();
    }
    Ok(())
}

fn file_uses(container: &pb::ContainerSpec) -> &[pb::FileUse] {
    container.options.as_ref().map(|options| options.files.as_slice()).unwrap_or_default()
}

/// Returns the cluster's name for the secret or config that the services call `name`. `name` is compared with the
/// target paths first, and then with the objects' names in the cluster.
fn resolve_object_name(
    kind: FileKind,
    name: &str,
    containers: &[(&str, &pb::ContainerSpec)],
) -> Result<String, String> {
    let dir = if kind == FileKind::Secret { "/run/secrets/" } else { "/" };
    let target = if name.starts_with('/') { name.to_owned() } else { format!("{dir}{name}") };
    let mut resolved_names = BTreeSet::new();
    for (service, container) in containers {
        let files = || {
            file_uses(container).iter().filter(|file_use| file_use.kind == file_kind_number(kind))
        };
        let by_name = || files().find(|file_use| file_use.name == name);
        let file_use = files().find(|file_use| file_use.target == target).or_else(by_name);
        let kind = kind.name();
        resolved_names.insert(&file_use.ok_or_else(|| {
            format!("names {kind} `{name}`, which service {service} does not have; add it under its `{kind}s:`")
        })?.name);
    }
    match resolved_names.len() {
        0 => Ok(name.to_owned()),
        1 => Ok(resolved_names.into_iter().next().cloned().unwrap_or_default()),
        _ => Err(format!(
            "its services have different {}s as `{name}`; give each service a config of its own",
            kind.name()
        )),
    }
}
