//! Reports an application's dependencies on other applications, on hosts and on Docker itself. The checks read the
//! current Compose file, so an edit that removes a dependency also removes its finding from the import report.
//!
//! An *application* is the unit of import, such as a stack or a Compose project. Its *members* are its Swarm services
//! or containers.

use cluster_compose::YamlNode;
use cluster_compose::stack::{ExternalKind, Stack, StackService, is_node_local};

use crate::draft::Diagnostic;
use crate::fields::{json_array, json_keys, json_str};
use crate::migration::overrides::container_spec;
use crate::tree::{find_node, map_entries};
use crate::{
    Application, ApplicationMember, DockerSnapshot, DockerVolume, FindingTopic, Severity,
    VolumeLocation, disk,
};

pub const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// Reports networks and volumes that other applications also use, and volumes with data on several nodes.
pub fn report_shared_objects(
    application: &Application,
    all_apps: &[Application],
    docker: &DockerSnapshot,
    root: &YamlNode,
) -> Vec<Diagnostic> {
    let other_app_names = |user_ids: Vec<&str>| {
        let is_user = |other: &&Application| {
            other.name != application.name
                && other.members.iter().any(|member| user_ids.contains(&member.id.as_str()))
        };
        all_apps
            .iter()
            .filter(is_user)
            .map(|other| other.name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let mut diagnostics = Vec::new();
    for network in &application.networks {
        let Some(key) = declared_key(application, root, "networks", &network.name) else {
            continue;
        };
        let other_apps = other_app_names(docker.users_of_network(&network.json).collect());
        if !other_apps.is_empty() {
            let text = format!(
                "network {} is also used by {other_apps}; Docker's containers and the cluster's do not reach each \
                 other, so move them together",
                network.name
            );
            diagnostics.push(Diagnostic::new(Severity::ActionRequired, &["networks", &key], text));
        }
    }
    for volume in &application.volumes {
        let Some(key) = declared_key(application, root, "volumes", &volume.name) else { continue };
        let topic = || FindingTopic::VolumeData(volume.name.clone());
        let other_apps = other_app_names(docker.users_of_volume(&volume.docker_name).collect());
        if !other_apps.is_empty() && !volume.locations.is_empty() {
            let text = format!(
                "volume {} is also used by {other_apps}, which would go on with the old data; move them together",
                volume.name
            );
            diagnostics.push(
                Diagnostic::new(Severity::ActionRequired, &["volumes", &key], text)
                    .with_topic(topic()),
            );
        }
        if volume.locations.len() > 1 {
            let text = divergent_data_message(volume, docker);
            diagnostics.push(Diagnostic::blocking(&["volumes", &key], text).with_topic(topic()));
        }
    }
    diagnostics
}

/// Runs the checks that need the converted stack. They report single-file mounts that a container writes to, loopback
/// ports, mounts of the Docker socket, and unsupported network drivers.
pub fn report_host_dependencies(
    application: &Application,
    root: &YamlNode,
    stack: &Stack,
) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();
    for service in &stack.services {
        diagnostics.extend(report_written_file_mounts(application, service));
        diagnostics.extend(report_loopback_ports(application, root, &service.key));
        let mounts =
            find_node(root, &["services", &service.key, "volumes"]).and_then(YamlNode::list);
        for mount in mounts.unwrap_or_default().iter().filter_map(YamlNode::map) {
            if mount.text("source").is_some_and(|source| DOCKER_SOCKETS.contains(&source)) {
                let text = format!(
                    "the socket leads to the cluster, and only lists what runs; for more, run `clusterctl service \
                     update --docker-api view|manage {}`. Nothing can create containers through it",
                    service.spec.name
                );
                let path =
                    ["services", &service.key, "volumes", mount.text("target").unwrap_or_default()];
                diagnostics.push(
                    Diagnostic::new(Severity::ActionRequired, &path, text)
                        .with_topic(FindingTopic::DockerSocket),
                );
            }
        }
    }
    // The Compose file does not record the driver of an external network, so read it from Docker.
    for external in stack.externals.iter().filter(|entry| entry.kind == ExternalKind::Network) {
        let Some(network) = application.networks.iter().find(|entry| entry.name == external.name)
        else {
            continue;
        };
        let driver = json_str(&network.json["Driver"]);
        if !["overlay", "bridge"].contains(&driver) {
            let key =
                declared_key(application, root, "networks", &network.name).unwrap_or_default();
            let text = format!(
                "network {} has the driver {driver}, which the cluster lacks; use another network and publish ports, \
                 or use `network_mode: host`",
                network.name
            );
            diagnostics.push(Diagnostic::blocking(&["networks", &key], text));
        }
    }
    diagnostics
}

/// Reports ports that Docker serves on a loopback address. The cluster does not publish such ports, so their clients
/// would be refused after the migration.
fn report_loopback_ports(application: &Application, root: &YamlNode, key: &str) -> Vec<Diagnostic> {
    let ports = find_node(root, &["services", key, "ports"]).and_then(YamlNode::list);
    let mut diagnostics = Vec::new();
    for port in ports.unwrap_or_default().iter().filter_map(YamlNode::map) {
        let address = port.text("host_ip").unwrap_or_default();
        let target = port.text("target").unwrap_or_default();
        // Docker lists each port of a range separately, as in `80/tcp`.
        let first_port = target.split('-').next();
        let is_served = application.members.iter().any(|member| {
            let mut bound_ports = json_keys(&member.json["HostConfig"]["PortBindings"]);
            member.key == key
                && !member.is_stopped()
                && bound_ports.any(|bound_port| bound_port.split('/').next() == first_port)
        });
        if is_node_local(address) && is_served {
            let text = format!(
                "Docker serves port {target} on {address}, and the move would close it; remove the address to open \
                 the port on every node, or remove the entry if nothing on this machine connects to it"
            );
            diagnostics.push(Diagnostic::blocking(&["services", key, "ports", target], text));
        }
    }
    diagnostics
}

/// Reports single-file bind mounts, such as `./app.db`, that the container has written to. In the cluster such a file
/// becomes a copy that is lost with its container.
fn report_written_file_mounts(
    application: &Application,
    service: &StackService,
) -> Vec<Diagnostic> {
    let options = container_spec(service).and_then(|spec| spec.options.as_ref());
    let mut diagnostics = Vec::new();
    for file in options.iter().flat_map(|spec| &spec.files).filter(|file| file.writable) {
        let is_written = |member: &ApplicationMember| {
            let started_at = json_str(&member.json["State"]["StartedAt"]);
            json_array(&member.json["Mounts"]).iter().any(|mount| {
                mount["Destination"] == file.target
                    && mount["RW"] == true
                    && disk::is_file_modified_since(json_str(&mount["Source"]), started_at)
            })
        };
        if application
            .members
            .iter()
            .filter(|candidate| candidate.key == service.key)
            .any(is_written)
        {
            let text = format!(
                "{} was written while the container ran, and here such writes would end with the container; mount \
                 the directory around it, or add `:ro` if the program only reads it",
                file.target
            );
            diagnostics.push(Diagnostic::blocking(
                &["services", &service.key, "volumes", &file.target],
                text,
            ));
        }
    }
    diagnostics
}

/// Returns the key under which the Compose file declares the object with this name.
fn declared_key(
    application: &Application,
    root: &YamlNode,
    section: &str,
    name: &str,
) -> Option<String> {
    let unprefixed = name.strip_prefix(&format!("{}_", application.name));
    let is_match =
        |(key, node): &(&str, &YamlNode)| match node.map().and_then(|map| map.text("name")) {
            Some(explicit_name) => explicit_name == name,
            None => *key == name || Some(*key) == unprefixed,
        };
    let declared = map_entries(find_node(root, &[section])).find(is_match).map(|(key, _)| key);
    declared
        .or(unprefixed.filter(|unprefixed| *unprefixed == "default" && section == "networks"))
        .map(str::to_owned)
}

fn divergent_data_message(volume: &DockerVolume, docker: &DockerSnapshot) -> String {
    let describe = |location: &VolumeLocation| {
        let timestamps = docker
            .tasks_with_volume(&volume.docker_name, &location.node_id)
            .map(|task| json_str(&task["Status"]["Timestamp"]));
        let usage = match (location.is_in_use, timestamps.max().and_then(|time| time.get(..19))) {
            (true, _) => "in use".to_owned(),
            (false, Some(time)) => format!("last used {time}Z"),
            (false, None) => "not in use".to_owned(),
        };
        let size_text = disk::disk_usage(location).map(|scan| {
            let qualifier = if scan.is_complete { "" } else { "at least " };
            let time =
                humantime::format_rfc3339_seconds(scan.last_write.max(std::time::UNIX_EPOCH));
            format!(", {qualifier}{} bytes, last write {time}", scan.bytes)
        });
        format!("{} ({usage}{})", location.hostname, size_text.unwrap_or_default())
    };
    let locations: Vec<String> = volume.locations.iter().map(describe).collect();
    format!(
        "volume {name} has different data on {}; choose with `--go --data-from {name}=NODE`. One socket cannot tell \
         size and last write on other nodes, or find copies that no task remembers: run `du -sh --time {}` there",
        locations.join(", "),
        volume
            .locations
            .first()
            .map(|first| first.folder.display().to_string())
            .unwrap_or_default(),
        name = volume.name,
    )
}
