//! Converts networks, and the aliases by which services discover each other.

use std::net::Ipv4Addr;

use cluster_compose::YamlNode;
use serde_json::Value;

use super::{DraftWriter, subnets, user_labels};
use crate::fields::{JsonFields, json_array, json_keys, json_str};
use crate::tree::{YamlMapBuilder, yaml_map};
use crate::{ApplicationMember, DockerObject, Severity};

/// Endpoint fields that Docker assigns, as opposed to fields that the user sets.
const ENDPOINT_RUNTIME_FIELDS: [&str; 9] = [
    "DNSNames",
    "EndpointID",
    "Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "MacAddress",
];
const SANDBOX_RUNTIME_FIELDS: [&str; 9] = [
    "Bridge",
    "HairpinMode",
    "LinkLocalIPv6Address",
    "LinkLocalIPv6PrefixLen",
    "Ports",
    "SandboxID",
    "SandboxKey",
    "SecondaryIPAddresses",
    "SecondaryIPv6Addresses",
];
/// Network options that Docker sets itself.
const DOCKER_MANAGED_OPTIONS: [&str; 3] = [
    "com.docker.network.driver.overlay.vxlanid_list",
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

pub fn convert_service_networks(
    writer: &mut DraftWriter<'_>,
    member: &ApplicationMember,
    spec: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    let name_in_cluster = format!("{}_{}", writer.application.name, member.key);
    if name_in_cluster != member.name {
        let text = format!(
            "is called {name_in_cluster} here; in its networks {} leads to it, too",
            member.name
        );
        writer.report(Severity::Note, &[], text);
    }
    let field = match json_array(spec.peek("TaskTemplate.Networks")) {
        [] => "Networks",
        _ => {
            spec.skip(&["Networks"]);
            "TaskTemplate.Networks"
        }
    };
    let mut networks = yaml_map();
    spec.map_items(field, |attachment| {
        let network = writer.docker.network(json_str(attachment.peek("Target")))?;
        attachment.skip(&["Target"]);
        // Docker's default bridge is omitted, because tasks in the cluster have outbound connectivity without it.
        if network["Name"] == "bridge" {
            return None;
        }
        let mut aliases = attachment.take_strings("Aliases");
        if name_in_cluster != member.name && network["Name"] != "host" {
            aliases.push(member.name.clone());
        }
        networks.put(
            &declare_network_once(writer, network),
            build_attachment(writer, network, aliases).build(),
        );
        Some(())
    });
    service.nested("networks", &mut networks);
}

/// Converts a container's network attachments, and returns the links that they define.
pub fn convert_container_networks(
    writer: &mut DraftWriter<'_>,
    member: &ApplicationMember,
    mode: &str,
    service: &mut YamlMapBuilder,
) -> Vec<String> {
    let json = &member.json["NetworkSettings"];
    let mut settings = JsonFields::new("NetworkSettings", json);
    settings.skip(&SANDBOX_RUNTIME_FIELDS);
    settings.skip(&ENDPOINT_RUNTIME_FIELDS);
    settings.skip(&["Networks"]);
    writer.report_unconverted(&["services", &member.key], settings);
    let (mut networks, mut links) = (yaml_map(), Vec::new());
    for name in json_keys(&json["Networks"]) {
        let mut endpoint =
            JsonFields::new(&format!("NetworkSettings.Networks.{name}"), &json["Networks"][name]);
        endpoint.skip(&ENDPOINT_RUNTIME_FIELDS);
        links.extend(endpoint.take_strings("Links"));
        let id = endpoint.take_string("NetworkID");
        let network = writer.docker.network(&id).or(writer.docker.network(name));
        match network {
            _ if ["bridge", "host", "none"].contains(&name) => {}
            None => {
                let text = format!("its network {name} no longer exists, and is left out");
                writer.report(Severity::Difference, &[], text);
                continue;
            }
            Some(network) => {
                let mut aliases = endpoint.take_strings("Aliases");
                aliases.retain(|alias| member.id.get(..12) != Some(alias) && *alias != member.name);
                let mut attachment = build_attachment(writer, network, aliases);
                attachment
                    .string("ipv4_address", endpoint.take_string("IPAMConfig.IPv4Address"))
                    .string("ipv6_address", endpoint.take_string("IPAMConfig.IPv6Address"))
                    .unique_strings(
                        "link_local_ips",
                        endpoint.take_strings("IPAMConfig.LinkLocalIPs"),
                    );
                networks.put(&declare_network_once(writer, network), attachment.build());
            }
        }
        writer.report_unconverted(&["services", &member.key, "networks"], endpoint);
    }
    if !service.nested("networks", &mut networks).contains_key("networks") {
        service.string("network_mode", network_mode(writer, mode));
    }
    links
}

fn network_mode(writer: &DraftWriter<'_>, mode: &str) -> String {
    let Some(target) = mode.strip_prefix("container:") else {
        return if ["host", "none"].contains(&mode) { mode } else { "bridge" }.to_owned();
    };
    let is_target = |json: &Value| {
        json_str(&json["Name"]).trim_start_matches('/') == target
            || json_str(&json["Id"]).starts_with(target)
    };
    if let Some(member) = writer.application.members.iter().find(|member| is_target(&member.json)) {
        return format!("service:{}", member.key);
    }
    let container = writer.docker.containers.iter().find(|json| is_target(json));
    format!(
        "container:{}",
        container.map_or(target, |json| json_str(&json["Name"]).trim_start_matches('/'))
    )
}

/// Builds a network attachment. Within its application, a service is reachable by its service key without an alias. An
/// alias that equals the key is therefore kept only if other applications use the network.
fn build_attachment(
    writer: &DraftWriter<'_>,
    network: &Value,
    mut aliases: Vec<String>,
) -> YamlMapBuilder {
    let mut users = writer.docker.users_of_network(network);
    let is_private =
        users.all(|user| writer.application.members.iter().any(|member| member.id == user));
    aliases.retain(|alias| !is_private || *alias != writer.service_key);
    aliases.sort();
    let mut attachment = yaml_map();
    attachment.unique_strings("aliases", aliases);
    attachment
}

/// Declares the network on its first use, and returns its key in the Compose file.
fn declare_network_once(writer: &mut DraftWriter<'_>, network: &Value) -> String {
    let name = json_str(&network["Name"]);
    let is_external = !writer.is_owned_by_app(&network["Labels"]);
    let preferred_key = if is_external { name } else { writer.strip_app_prefix(name) };
    writer.declare_once("networks", name, preferred_key, |writer, key| {
        if name != "host" {
            let (id, json) = (json_str(&network["Id"]).to_owned(), network.clone());
            writer.application.networks.push(DockerObject {
                id,
                name: name.to_owned(),
                is_external,
                json,
            });
        }
        subnets::report_dropped_subnets(writer, key, network);
        if is_external {
            yaml_map().string("name", name).flag("external", true).build()
        } else {
            build_declaration(writer, key, network)
        }
    })
}

fn build_declaration(writer: &mut DraftWriter<'_>, key: &str, network: &Value) -> YamlNode {
    let mut fields = JsonFields::new("Network", network);
    fields.skip(&["Id", "Created", "Scope", "Containers", "Peers", "Services", "Status"]);
    fields.skip_if_equal(
        "Driver",
        if writer.application.kind.is_swarm() { "overlay" } else { "bridge" },
    );
    fields.skip_if_equal("IPAM.Driver", "default");
    // Docker 28.0 to 28.2 report `EnableIPv4: false` for every overlay network, although all of them have IPv4.
    if fields.take("EnableIPv4") == false && network["Driver"] != "overlay" {
        let text = "has no IPv4 on Docker; here it has";
        writer.diagnostics.push(super::Diagnostic::new(
            Severity::Difference,
            &["networks", key],
            text,
        ));
    }
    let mut options = fields.take_pairs("Options");
    options.retain(|(key, _)| !DOCKER_MANAGED_OPTIONS.contains(&key.as_str()));
    let subnets = fields.map_items("IPAM.Config", |config| {
        let (info, raw_config) = (&writer.docker.info, config.remaining());
        let is_preserved = subnets::is_preserved(info, writer.application, network, raw_config);
        let subnet = config.take_string("Subnet");
        if let Some((base, _)) = subnet.split_once('/') {
            let default_gateway =
                base.parse::<Ipv4Addr>().map(|base| Ipv4Addr::from(base.to_bits() | 1));
            config.skip_if_equal(
                "Gateway",
                default_gateway.map_or(format!("{base}1"), |address| address.to_string()),
            );
        }
        is_preserved.then(|| yaml_map().string("subnet", subnet).build())
    });
    let mut declaration = yaml_map();
    declaration
        .string("name", fields.take_string("Name"))
        .string("driver", fields.take_string("Driver"))
        .pairs("driver_opts", options)
        .flag("attachable", fields.take_bool("Attachable") && writer.application.kind.is_swarm())
        .flag("internal", fields.take_bool("Internal"))
        .flag("enable_ipv6", fields.take_bool("EnableIPv6"))
        .nested("ipam", yaml_map().list("config", subnets))
        .pairs("labels", user_labels(fields.take_pairs("Labels")));
    writer.report_unconverted(&["networks", key], fields);
    declaration.build()
}
