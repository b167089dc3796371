//! Finds data that a project's Compose files declare as a mount but that no existing container mounts, for example
//! after `docker compose rm`.
//!
//! `docker compose up` would recreate the service's container with its old data, so a migration must copy that data
//! too.

use std::path::{Path, PathBuf};

use cluster_compose::YamlNode;
use cluster_compose::stack::Stack;
use cluster_pb::types::v1 as pb;

use crate::draft::Diagnostic;
use crate::fields::json_str;
use crate::migration::overrides::container_spec;
use crate::tree::find_node;
use crate::{Application, DockerSnapshot, DockerVolume, FindingTopic, VolumeLocation};

/// Extends the application's volumes with the named volumes and relative bind directories that no container mounts, and
/// updates their diagnostics.
pub fn add_volumes(
    application: &mut Application,
    docker: &DockerSnapshot,
    root: &YamlNode,
    stack: &Stack,
    diagnostics: &mut Vec<Diagnostic>,
) {
    for service in &stack.services {
        for mount in container_spec(service).into_iter().flat_map(|container| &container.mounts) {
            let name = &mount.source;
            let is_known = application.volumes.iter().any(|volume| volume.name == *name);
            if mount.kind() != pb::mount::Kind::Volume || mount.file_mode != 0 || is_known {
                continue;
            }
            let unused = Diagnostic::unused_object("volumes", name);
            diagnostics.retain(|diagnostic| *diagnostic != unused);
            // A volume with driver options needs no copy: the cluster mounts the same device or file server.
            if mount.volume.as_ref().is_some_and(|spec| !spec.options.is_empty()) {
                continue;
            }
            let yaml_path = ["services", service.key.as_str(), "volumes", mount.target.as_str()];
            let dir = match docker.volume(name) {
                Some(volume)
                    if volume["Driver"] == "local" && volume["Options"]["device"].is_null() =>
                {
                    Some(PathBuf::from(json_str(&volume["Mountpoint"])))
                }
                Some(_) => {
                    let message = format!(
                        "volume {name} is stored by a plugin or on a device, and is not copied; fill a volume of \
                         that name here and add `--use-existing {name}`, or begin empty with `--data-from {name}=none`"
                    );
                    let topic = FindingTopic::VolumeData(name.clone());
                    diagnostics.push(Diagnostic::blocking(&yaml_path, message).with_topic(topic));
                    None
                }
                None => find_node(root, &yaml_path)
                    .and_then(|entry| bind_source_dir(application, entry, mount)),
            };
            application.volumes.extend(dir.map(|dir| local_volume(docker, name, dir)));
        }
    }
}

/// Returns the host directory of a relative bind mount that the stack converts to a volume, if the directory exists.
fn bind_source_dir(
    application: &Application,
    entry: &YamlNode,
    mount: &pb::Mount,
) -> Option<PathBuf> {
    let entry = entry.map().filter(|entry| entry.text("type") == Some("bind"))?;
    let source = application.files.first()?.parent()?.join(entry.text("source")?);
    let volume_root = source.ancestors().nth(Path::new(&mount.subpath).components().count())?;
    volume_root.canonicalize().ok().filter(|dir| dir.is_dir())
}

fn local_volume(docker: &DockerSnapshot, name: &str, dir: PathBuf) -> DockerVolume {
    let location = VolumeLocation {
        node_id: json_str(&docker.info["Swarm"]["NodeID"]).to_owned(),
        hostname: docker.hostname().to_owned(),
        address: json_str(&docker.info["Swarm"]["NodeAddr"]).to_owned(),
        is_local: true,
        folder: dir,
        is_in_use: docker.users_of_volume(name).next().is_some(),
    };
    DockerVolume {
        name: name.to_owned(),
        docker_name: name.to_owned(),
        driver: "local".to_owned(),
        options: Vec::new(),
        locations: vec![location],
    }
}
