//! The volumes of an application, and the machines that hold their data.

use std::path::Path;

use cluster_compose::Node;
use serde_json::Value;

use super::{Remark, Writer, own_labels};
use crate::fields::{Fields, items, text};
use crate::group::slug;
use crate::tree::block;
use crate::{Holder, Snapshot, Volume, Weight};

const NAME_MAX: usize = 63;

/// The key of the volume that a mount uses; empty if each task gets a new one.
pub fn key(writer: &mut Writer<'_>, name: &str, target: &str, mount: &mut Fields) -> String {
    if name.is_empty() {
        let text = "has no name; `--go` moves its data only if the task runs on this machine";
        writer.remark(Weight::Note, &["volumes", target], text);
        return String::new();
    }
    let wanted = match is_anonymous(name) {
        true => format!("{}-{}", writer.key, slug(target, usize::MAX)),
        false => writer.short(name).to_owned(),
    };
    let key =
        writer.declared("volumes", name, &wanted, |writer, key| declare(writer, key, name, mount));
    // They count only for the mount that creates the volume.
    mount.skip(&["VolumeOptions.Labels", "VolumeOptions.DriverConfig"]);
    key
}

fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn declare(writer: &mut Writer<'_>, key: &str, docker_name: &str, mount: &mut Fields) -> Node {
    // A volume that exists stays as it was made, whatever a mount says.
    let (driver, options, labels) = match writer.docker.volume(docker_name) {
        Some(known) => {
            let mut known = Fields::new("", known);
            (known.text("Driver"), known.pairs("Options"), known.pairs("Labels"))
        }
        None => mount.within("VolumeOptions", |it| {
            (it.text("DriverConfig.Name"), it.pairs("DriverConfig.Options"), it.pairs("Labels"))
        }),
    };
    let driver = if driver.is_empty() { "local".to_owned() } else { driver };
    let mut remark = |weight, text: String| {
        let remark = Remark::new(weight, &["volumes", key], text);
        writer.remarks.push(Remark { is_of_tree: weight == Weight::Note, ..remark });
    };
    let mut name = docker_name.to_owned();
    if name.contains("{{") {
        let text = "each task has a volume of its own name on Docker, whose data is not moved; write one \
                    name, of which each replica gets a part";
        remark(Weight::NeedsYou, text.to_owned());
    } else if slug(&name, NAME_MAX) != name {
        let whole = format!("{}_{key}", writer.application.name);
        name = match whole.len() > NAME_MAX {
            true => {
                format!("{}-{:08x}", slug(&whole, NAME_MAX - 9), crc32fast::hash(whole.as_bytes()))
            }
            false => whole,
        };
        remark(Weight::Note, format!("is volume {docker_name} on Docker"));
    }
    if driver != "local" {
        remark(Weight::NeedsYou, format!("its data is with the plugin {driver}, and is not moved"));
    }
    let mut declared = block();
    declared.text("name", &name).text("driver", if driver == "local" { "" } else { &driver });
    declared.pairs("driver_opts", options.clone()).pairs("labels", own_labels(labels));
    let has_folder = driver == "local" && options.iter().all(|(key, _)| key != "device");
    let holders = if has_folder { holders(writer, docker_name) } else { Vec::new() };
    let docker_name = docker_name.to_owned();
    writer.application.volumes.push(Volume { name, docker_name, driver, options, holders });
    declared.done()
}

fn holders(writer: &Writer<'_>, name: &str) -> Vec<Holder> {
    let docker = writer.docker;
    let own_id = text(&docker.info["Swarm"]["NodeID"]);
    let mut holders = Vec::new();
    if let Some(volume) = docker.volume(name) {
        let mounts =
            |container: &Value| items(&container["Mounts"]).iter().any(|it| it["Name"] == name);
        holders.push(Holder {
            node_id: own_id.to_owned(),
            hostname: docker.hostname().to_owned(),
            address: text(&docker.info["Swarm"]["NodeAddr"]).to_owned(),
            is_local: true,
            folder: text(&volume["Mountpoint"]).into(),
            is_in_use: runs_with(docker, name, own_id)
                || docker.containers.iter().any(|it| it["State"]["Running"] == true && mounts(it)),
        });
    }
    // A container has only its own machine's.
    let others = docker
        .nodes
        .iter()
        .filter(|node| writer.application.kind.is_of_swarm() && node["ID"] != own_id);
    for node in others.filter(|node| docker.tasks_with(name, text(&node["ID"])).next().is_some()) {
        // Managers may have 0.0.0.0 as the first.
        let of_manager =
            text(&node["ManagerStatus"]["Addr"]).rsplit_once(':').map(|(host, _)| host);
        holders.push(Holder {
            node_id: text(&node["ID"]).to_owned(),
            hostname: text(&node["Description"]["Hostname"]).to_owned(),
            address: of_manager
                .unwrap_or(text(&node["Status"]["Addr"]))
                .trim_matches(['[', ']'])
                .to_owned(),
            is_local: false,
            folder: Path::new(text(&docker.info["DockerRootDir"]))
                .join("volumes")
                .join(name)
                .join("_data"),
            is_in_use: runs_with(docker, name, text(&node["ID"])),
        });
    }
    holders.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    holders
}

fn runs_with(docker: &Snapshot, volume: &str, node: &str) -> bool {
    docker.tasks_with(volume, node).any(|task| task["Status"]["State"] == "running")
}
