//! Declares an application's volumes, and finds the hosts that store their data.

use std::path::Path;

use cluster_compose::YamlNode;
use serde_json::Value;

use super::{Diagnostic, DraftWriter, user_labels};
use crate::fields::{JsonFields, json_array, json_str};
use crate::group::slug;
use crate::tree::yaml_map;
use crate::{DockerSnapshot, DockerVolume, Severity, VolumeLocation};

const MAX_VOLUME_NAME_LEN: usize = 63;

/// Declares the volume that a mount uses, and returns its Compose key. Returns an empty string if each task gets a new
/// anonymous volume.
pub fn declare_volume_once(
    writer: &mut DraftWriter<'_>,
    name: &str,
    target: &str,
    mount: &mut JsonFields,
) -> String {
    if name.is_empty() {
        let text = "has no name; `--go` moves its data only if the task runs on this machine";
        writer.report(Severity::Note, &["volumes", target], text);
        return String::new();
    }
    let preferred_key = if is_anonymous(name) {
        format!("{}-{}", writer.service_key, slug(target, usize::MAX))
    } else {
        writer.strip_app_prefix(name).to_owned()
    };
    let key = writer.declare_once("volumes", name, &preferred_key, |writer, key| {
        build_declaration(writer, key, name, mount)
    });
    // These options apply only to the mount that creates the volume.
    mount.skip(&["VolumeOptions.Labels", "VolumeOptions.DriverConfig"]);
    key
}

fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn build_declaration(
    writer: &mut DraftWriter<'_>,
    key: &str,
    docker_name: &str,
    mount: &mut JsonFields,
) -> YamlNode {
    // An existing volume keeps the settings that it was created with, regardless of the mount's options.
    let (driver, options, labels) = match writer.docker.volume(docker_name) {
        Some(existing) => {
            let mut existing = JsonFields::new("", existing);
            (
                existing.take_string("Driver"),
                existing.take_pairs("Options"),
                existing.take_pairs("Labels"),
            )
        }
        None => mount.with_object("VolumeOptions", |fields| {
            (
                fields.take_string("DriverConfig.Name"),
                fields.take_pairs("DriverConfig.Options"),
                fields.take_pairs("Labels"),
            )
        }),
    };
    let driver = if driver.is_empty() { "local".to_owned() } else { driver };
    let mut report = |severity, text: String| {
        let diagnostic = Diagnostic::new(severity, &["volumes", key], text);
        writer
            .diagnostics
            .push(Diagnostic { generated_only: severity == Severity::Note, ..diagnostic });
    };
    let mut name = docker_name.to_owned();
    if name.contains("{{") {
        let text = "each task has a volume of its own name on Docker, whose data is not moved; write one \
                    name, of which each replica gets a part";
        report(Severity::ActionRequired, text.to_owned());
    } else if slug(&name, MAX_VOLUME_NAME_LEN) != name {
        let full_name = format!("{}_{key}", writer.application.name);
        name = if full_name.len() > MAX_VOLUME_NAME_LEN {
            format!(
                "{}-{:08x}",
                slug(&full_name, MAX_VOLUME_NAME_LEN - 9),
                crc32fast::hash(full_name.as_bytes())
            )
        } else {
            full_name
        };
        report(Severity::Note, format!("is volume {docker_name} on Docker"));
    }
    if driver != "local" {
        report(
            Severity::ActionRequired,
            format!("its data is with the plugin {driver}, and is not moved"),
        );
    }
    let mut declaration = yaml_map();
    declaration
        .string("name", &name)
        .string("driver", if driver == "local" { "" } else { &driver });
    declaration.pairs("driver_opts", options.clone()).pairs("labels", user_labels(labels));
    let has_local_dir = driver == "local" && options.iter().all(|(key, _)| key != "device");
    let locations = if has_local_dir { find_locations(writer, docker_name) } else { Vec::new() };
    let docker_name = docker_name.to_owned();
    writer.application.volumes.push(DockerVolume { name, docker_name, driver, options, locations });
    declaration.build()
}

fn find_locations(writer: &DraftWriter<'_>, name: &str) -> Vec<VolumeLocation> {
    let docker = writer.docker;
    let local_node_id = json_str(&docker.info["Swarm"]["NodeID"]);
    let mut locations = Vec::new();
    if let Some(volume) = docker.volume(name) {
        let mounts_volume = |container: &Value| {
            json_array(&container["Mounts"]).iter().any(|mount| mount["Name"] == name)
        };
        locations.push(VolumeLocation {
            node_id: local_node_id.to_owned(),
            hostname: docker.hostname().to_owned(),
            address: json_str(&docker.info["Swarm"]["NodeAddr"]).to_owned(),
            is_local: true,
            folder: json_str(&volume["Mountpoint"]).into(),
            is_in_use: has_running_task(docker, name, local_node_id)
                || docker
                    .containers
                    .iter()
                    .any(|json| json["State"]["Running"] == true && mounts_volume(json)),
        });
    }
    // Other nodes matter only for Swarm services: a plain container uses only volumes of its own host.
    let other_nodes = docker
        .nodes
        .iter()
        .filter(|node| writer.application.kind.is_swarm() && node["ID"] != local_node_id);
    for node in other_nodes
        .filter(|node| docker.tasks_with_volume(name, json_str(&node["ID"])).next().is_some())
    {
        // Prefer the manager address, because a manager's `Status.Addr` may be 0.0.0.0.
        let manager_address =
            json_str(&node["ManagerStatus"]["Addr"]).rsplit_once(':').map(|(host, _)| host);
        locations.push(VolumeLocation {
            node_id: json_str(&node["ID"]).to_owned(),
            hostname: json_str(&node["Description"]["Hostname"]).to_owned(),
            address: manager_address
                .unwrap_or(json_str(&node["Status"]["Addr"]))
                .trim_matches(['[', ']'])
                .to_owned(),
            is_local: false,
            folder: Path::new(json_str(&docker.info["DockerRootDir"]))
                .join("volumes")
                .join(name)
                .join("_data"),
            is_in_use: has_running_task(docker, name, json_str(&node["ID"])),
        });
    }
    locations.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    locations
}

fn has_running_task(docker: &DockerSnapshot, volume: &str, node: &str) -> bool {
    docker.tasks_with_volume(volume, node).any(|task| task["Status"]["State"] == "running")
}
