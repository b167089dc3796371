//! Templates name secrets and configs as the service finds them, `{{secret "db_password"}}` for example, as in Swarm. The
//! cluster knows them by their own names.

use std::collections::BTreeSet;

use cluster_model::secrets::FileKind;
use cluster_model::secrets::template::{self, Named};
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::kind_number;

use super::{StackService, StoredFile};
use crate::Problem;

/// Puts the cluster's names into the templates of the file.
pub fn name_files(files: &mut [StoredFile], members: &[StackService]) -> Result<(), Problem> {
    for file in files.iter_mut().filter(|file| file.template) {
        let refuse = |problem: String| {
            let problem = format!("{} {}: {problem}", file.kind.name(), file.name);
            Problem::new(file.place.clone(), problem)
        };
        template::check(&file.content).map_err(|problem| match file.kind {
            FileKind::Config => refuse(problem),
            // Errors show no part of a secret.
            FileKind::Secret => {
                let line = problem.split(':').next().unwrap_or_default();
                refuse(format!("{line} has an unknown placeholder"))
            }
        })?;
        let text = String::from_utf8_lossy(&file.content).into_owned();
        let containers = members.iter().filter_map(|member| {
            let container = member.spec.task.as_ref()?.container.as_ref()?;
            let is_it = |using: &pb::FileUse| {
                using.kind == kind_number(file.kind) && using.name == file.name
            };
            files_of(container).iter().any(is_it).then_some((member.key.as_str(), container))
        });
        let containers: Vec<(&str, &pb::ContainerSpec)> = containers.collect();
        let mut wrong = None;
        let named = template::renamed(&text, |named| match named {
            // Swarm treats an unset variable as empty.
            Named::Variable(name) => {
                let begins = format!("{name}=");
                let mut variables = containers.iter().flat_map(|(_, container)| &container.env);
                (!variables.any(|pair| pair.starts_with(&begins))).then(String::new)
            }
            Named::File(kind, name) => match of_cluster(kind, name, &containers) {
                // Rewriting it without need would create a new version, and replace tasks.
                Ok(other) if other == name => None,
                Ok(other) => Some(format!("{{{{{} \"{other}\"}}}}", kind.name())),
                Err(problem) => {
                    wrong.get_or_insert(problem);
                    None
                }
            },
        });
        if let Some(problem) = wrong {
            return Err(refuse(problem));
        }
        file.content = named.into_bytes();
    }
    Ok(())
}

fn files_of(container: &pb::ContainerSpec) -> &[pb::FileUse] {
    container.options.as_ref().map(|options| options.files.as_slice()).unwrap_or_default()
}

/// The cluster's name for the secret or config that services know by this name: matched by target, or else by name.
fn of_cluster(
    kind: FileKind,
    name: &str,
    containers: &[(&str, &pb::ContainerSpec)],
) -> Result<String, String> {
    let folder = if kind == FileKind::Secret { "/run/secrets/" } else { "/" };
    let target = if name.starts_with('/') { name.to_owned() } else { format!("{folder}{name}") };
    let mut found = BTreeSet::new();
    for (service, container) in containers {
        let files = || files_of(container).iter().filter(|using| using.kind == kind_number(kind));
        let by_name = || files().find(|using| using.name == name);
        let using = files().find(|using| using.target == target).or_else(by_name);
        let kind = kind.name();
        found.insert(&using.ok_or_else(|| {
            format!("names {kind} `{name}`, which service {service} does not have; add it under its `{kind}s:`")
        })?.name);
    }
    match found.len() {
        0 => Ok(name.to_owned()),
        1 => Ok(found.into_iter().next().cloned().unwrap_or_default()),
        _ => Err(format!(
            "its services have different {}s as `{name}`; give each service a config of its own",
            kind.name()
        )),
    }
}
