//! What ties an application to other applications, to machines and to Docker itself. These look at the file as it is
//! now, so an edit that cuts a tie ends its finding.

use cluster_compose::Node;
use cluster_compose::stack::{ExternalKind, Stack, StackService, is_node_local};

use crate::draft::Remark;
use crate::fields::{items, keys, text};
use crate::moving::additions::container;
use crate::tree::{entries, find};
use crate::{Application, Holder, Member, Snapshot, Topic, Volume, Weight, disk};

pub const SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

pub fn remarks(
    application: &Application,
    all: &[Application],
    docker: &Snapshot,
    root: &Node,
) -> Vec<Remark> {
    let others = |users: Vec<&str>| {
        let uses = |other: &&Application| {
            other.name != application.name
                && other.members.iter().any(|it| users.contains(&it.id.as_str()))
        };
        all.iter().filter(uses).map(|other| other.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let mut remarks = Vec::new();
    for network in &application.networks {
        let Some(key) = key_of(application, root, "networks", &network.name) else { continue };
        let others = others(docker.users_of_network(&network.json).collect());
        if !others.is_empty() {
            let text = format!(
                "network {} is also used by {others}; Docker's containers and the cluster's do not reach each \
                 other, so move them together",
                network.name
            );
            remarks.push(Remark::new(Weight::NeedsYou, &["networks", &key], text));
        }
    }
    for volume in &application.volumes {
        let Some(key) = key_of(application, root, "volumes", &volume.name) else { continue };
        let topic = || Topic::VolumeData(volume.name.clone());
        let others = others(docker.users_of_volume(&volume.docker_name).collect());
        if !others.is_empty() && !volume.holders.is_empty() {
            let text = format!(
                "volume {} is also used by {others}, which would go on with the old data; move them together",
                volume.name
            );
            remarks.push(Remark::new(Weight::NeedsYou, &["volumes", &key], text).about(topic()));
        }
        if volume.holders.len() > 1 {
            let text = on_several_nodes(volume, docker);
            remarks.push(Remark::blocking(&["volumes", &key], text).about(topic()));
        }
    }
    remarks
}

/// What needs the stack as the cluster would run it.
pub fn remarks_on_stack(application: &Application, root: &Node, stack: &Stack) -> Vec<Remark> {
    let mut remarks = Vec::new();
    for member in &stack.services {
        remarks.extend(on_written_files(application, member));
        remarks.extend(on_closed_ports(application, root, &member.key));
        let mounts = find(root, &["services", &member.key, "volumes"]).and_then(Node::list);
        for mount in mounts.unwrap_or_default().iter().filter_map(Node::map) {
            if mount.text("source").is_some_and(|source| SOCKETS.contains(&source)) {
                let text = format!(
                    "the socket leads to the cluster, and only lists what runs; for more, run `clusterctl service \
                     update --docker-api view|manage {}`. Nothing can create containers through it",
                    member.spec.name
                );
                let path =
                    ["services", &member.key, "volumes", mount.text("target").unwrap_or_default()];
                remarks.push(Remark::new(Weight::NeedsYou, &path, text).about(Topic::DockerSocket));
            }
        }
    }
    // The file does not say the driver of an external network.
    for external in stack.externals.iter().filter(|it| it.kind == ExternalKind::Network) {
        let Some(network) = application.networks.iter().find(|it| it.name == external.name) else {
            continue;
        };
        let driver = text(&network.json["Driver"]);
        if !["overlay", "bridge"].contains(&driver) {
            let key = key_of(application, root, "networks", &network.name).unwrap_or_default();
            let text = format!(
                "network {} has the driver {driver}, which the cluster lacks; use another network and publish ports, \
                 or use `network_mode: host`",
                network.name
            );
            remarks.push(Remark::blocking(&["networks", &key], text));
        }
    }
    remarks
}

/// The cluster does not publish ports on a loopback address. If Docker serves such a port now, its clients would be
/// refused after the move.
fn on_closed_ports(application: &Application, root: &Node, key: &str) -> Vec<Remark> {
    let ports = find(root, &["services", key, "ports"]).and_then(Node::list);
    let mut remarks = Vec::new();
    for port in ports.unwrap_or_default().iter().filter_map(Node::map) {
        let address = port.text("host_ip").unwrap_or_default();
        let target = port.text("target").unwrap_or_default();
        // Docker lists each port of a range by itself, as `80/tcp`.
        let first = target.split('-').next();
        let is_served = application.members.iter().any(|member| {
            let mut bound = keys(&member.json["HostConfig"]["PortBindings"]);
            member.key == key
                && !member.is_stopped()
                && bound.any(|known| known.split('/').next() == first)
        });
        if is_node_local(address) && is_served {
            let text = format!(
                "Docker serves port {target} on {address}, and the move would close it; remove the address to open \
                 the port on every node, or remove the entry if nothing on this machine connects to it"
            );
            remarks.push(Remark::blocking(&["services", key, "ports", target], text));
        }
    }
    remarks
}

/// A file that is mounted by itself, such as `./app.db`, becomes a copy that ends with its container.
fn on_written_files(application: &Application, service: &StackService) -> Vec<Remark> {
    let options = container(service).and_then(|it| it.options.as_ref());
    let mut remarks = Vec::new();
    for file in options.iter().flat_map(|it| &it.files).filter(|file| file.writable) {
        let is_written = |member: &Member| {
            let started = text(&member.json["State"]["StartedAt"]);
            items(&member.json["Mounts"]).iter().any(|mount| {
                mount["Destination"] == file.target
                    && mount["RW"] == true
                    && disk::is_file_written_since(text(&mount["Source"]), started)
            })
        };
        if application.members.iter().filter(|it| it.key == service.key).any(is_written) {
            let text = format!(
                "{} was written while the container ran, and here such writes would end with the container; mount \
                 the folder around it, or add `:ro` if the program only reads it",
                file.target
            );
            remarks
                .push(Remark::blocking(&["services", &service.key, "volumes", &file.target], text));
        }
    }
    remarks
}

/// The key that the file has for an object of this name.
fn key_of(application: &Application, root: &Node, section: &str, name: &str) -> Option<String> {
    let short = name.strip_prefix(&format!("{}_", application.name));
    let is_it = |(key, node): &(&str, &Node)| match node.map().and_then(|map| map.text("name")) {
        Some(given) => given == name,
        None => *key == name || Some(*key) == short,
    };
    let declared = entries(find(root, &[section])).find(is_it).map(|(key, _)| key);
    declared
        .or(short.filter(|short| *short == "default" && section == "networks"))
        .map(str::to_owned)
}

fn on_several_nodes(volume: &Volume, docker: &Snapshot) -> String {
    let describe = |holder: &Holder| {
        let ends = docker
            .tasks_with(&volume.docker_name, &holder.node_id)
            .map(|task| text(&task["Status"]["Timestamp"]));
        let usage = match (holder.is_in_use, ends.max().and_then(|time| time.get(..19))) {
            (true, _) => "in use".to_owned(),
            (false, Some(time)) => format!("last used {time}Z"),
            (false, None) => "not in use".to_owned(),
        };
        let contents = disk::contents(holder).map(|it| {
            let more = if it.is_all { "" } else { "at least " };
            let time = humantime::format_rfc3339_seconds(it.last_write.max(std::time::UNIX_EPOCH));
            format!(", {more}{} bytes, last write {time}", it.bytes)
        });
        format!("{} ({usage}{})", holder.hostname, contents.unwrap_or_default())
    };
    let holders: Vec<String> = volume.holders.iter().map(describe).collect();
    format!(
        "volume {name} has different data on {}; choose with `--go --data-from {name}=NODE`. One socket cannot tell \
         size and last write on other nodes, or find copies that no task remembers: run `du -sh --time {}` there",
        holders.join(", "),
        volume.holders.first().map(|it| it.folder.display().to_string()).unwrap_or_default(),
        name = volume.name,
    )
}
