//! Data that a project's files mount although no container does, for example after `docker compose rm`.
//!
//! `docker compose up` would give such a service its old data, so a move has to copy that data too.

use std::path::{Path, PathBuf};

use cluster_compose::Node;
use cluster_compose::stack::Stack;
use cluster_pb::types::v1 as pb;

use crate::draft::Remark;
use crate::fields::text;
use crate::moving::additions::container;
use crate::tree::find;
use crate::{Application, Holder, Snapshot, Topic, Volume};

/// Adds the volumes and `./folders` that no container mounts to the application's volumes, and corrects the remarks on them.
pub fn add_volumes(
    application: &mut Application,
    docker: &Snapshot,
    root: &Node,
    stack: &Stack,
    remarks: &mut Vec<Remark>,
) {
    for service in &stack.services {
        for mount in container(service).into_iter().flat_map(|container| &container.mounts) {
            let name = &mount.source;
            let is_known = application.volumes.iter().any(|volume| volume.name == *name);
            if mount.kind() != pb::mount::Kind::Volume || mount.file_mode != 0 || is_known {
                continue;
            }
            let unused = Remark::unused("volumes", name);
            remarks.retain(|remark| *remark != unused);
            // With options, the cluster mounts the same device or file server.
            if mount.volume.as_ref().is_some_and(|spec| !spec.options.is_empty()) {
                continue;
            }
            let path = ["services", service.key.as_str(), "volumes", mount.target.as_str()];
            let folder = match docker.volume(name) {
                Some(volume)
                    if volume["Driver"] == "local" && volume["Options"]["device"].is_null() =>
                {
                    Some(PathBuf::from(text(&volume["Mountpoint"])))
                }
                Some(_) => {
                    let message = format!(
                        "volume {name} is stored by a plugin or on a device, and is not copied; fill a volume of \
                         that name here and add `--use-existing {name}`, or begin empty with `--data-from {name}=none`"
                    );
                    let topic = Topic::VolumeData(name.clone());
                    remarks.push(Remark::blocking(&path, message).about(topic));
                    None
                }
                None => find(root, &path).and_then(|entry| bound_folder(application, entry, mount)),
            };
            application.volumes.extend(folder.map(|folder| local_volume(docker, name, folder)));
        }
    }
}

/// Returns the existing folder beside the files that the mount's volume stands for.
fn bound_folder(application: &Application, entry: &Node, mount: &pb::Mount) -> Option<PathBuf> {
    let entry = entry.map().filter(|entry| entry.text("type") == Some("bind"))?;
    let source = application.files.first()?.parent()?.join(entry.text("source")?);
    let outer = source.ancestors().nth(Path::new(&mount.subpath).components().count())?;
    outer.canonicalize().ok().filter(|folder| folder.is_dir())
}

fn local_volume(docker: &Snapshot, name: &str, folder: PathBuf) -> Volume {
    let holder = Holder {
        node_id: text(&docker.info["Swarm"]["NodeID"]).to_owned(),
        hostname: docker.hostname().to_owned(),
        address: text(&docker.info["Swarm"]["NodeAddr"]).to_owned(),
        is_local: true,
        folder,
        is_in_use: docker.users_of_volume(name).next().is_some(),
    };
    Volume {
        name: name.to_owned(),
        docker_name: name.to_owned(),
        driver: "local".to_owned(),
        options: Vec::new(),
        holders: vec![holder],
    }
}
