//! Networks, and the names by which services find each other in them.

use std::net::Ipv4Addr;

use cluster_compose::Node;
use serde_json::Value;

use super::{Writer, own_labels, subnets};
use crate::fields::{Fields, items, keys, text};
use crate::tree::{Block, block};
use crate::{Member, Object, Weight};

/// What Docker gives an endpoint, as opposed to what a user asked for.
const OF_ENDPOINTS: [&str; 9] = [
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
const OF_SANDBOXES: [&str; 9] = [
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
/// Options that Docker writes itself.
const OPTIONS_OF_DOCKER: [&str; 3] = [
    "com.docker.network.driver.overlay.vxlanid_list",
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

pub fn of_service(
    writer: &mut Writer<'_>,
    member: &Member,
    spec: &mut Fields,
    service: &mut Block,
) {
    let name_here = format!("{}_{}", writer.application.name, member.key);
    if name_here != member.name {
        let text =
            format!("is called {name_here} here; in its networks {} leads to it, too", member.name);
        writer.remark(Weight::Note, &[], text);
    }
    let field = match items(spec.peek("TaskTemplate.Networks")) {
        [] => "Networks",
        _ => {
            spec.skip(&["Networks"]);
            "TaskTemplate.Networks"
        }
    };
    let mut networks = block();
    spec.each(field, |attachment| {
        let network = writer.docker.network(text(attachment.peek("Target")))?;
        attachment.skip(&["Target"]);
        // Tasks reach the outside without it.
        if network["Name"] == "bridge" {
            return None;
        }
        let mut aliases = attachment.texts("Aliases");
        if name_here != member.name && network["Name"] != "host" {
            aliases.push(member.name.clone());
        }
        networks.put(&key(writer, network), with_aliases(writer, network, aliases).done());
        Some(())
    });
    service.block("networks", &mut networks);
}

/// Returns the links that the container has in its networks.
pub fn of_container(
    writer: &mut Writer<'_>,
    member: &Member,
    mode: &str,
    service: &mut Block,
) -> Vec<String> {
    let json = &member.json["NetworkSettings"];
    let mut settings = Fields::new("NetworkSettings", json);
    settings.skip(&OF_SANDBOXES);
    settings.skip(&OF_ENDPOINTS);
    settings.skip(&["Networks"]);
    writer.remark_on_rest(&["services", &member.key], settings);
    let (mut networks, mut links) = (block(), Vec::new());
    for name in keys(&json["Networks"]) {
        let mut endpoint =
            Fields::new(&format!("NetworkSettings.Networks.{name}"), &json["Networks"][name]);
        endpoint.skip(&OF_ENDPOINTS);
        links.extend(endpoint.texts("Links"));
        let id = endpoint.text("NetworkID");
        let network = writer.docker.network(&id).or(writer.docker.network(name));
        match network {
            _ if ["bridge", "host", "none"].contains(&name) => {}
            None => {
                let text = format!("its network {name} no longer exists, and is left out");
                writer.remark(Weight::Difference, &[], text);
                continue;
            }
            Some(network) => {
                let mut aliases = endpoint.texts("Aliases");
                aliases.retain(|alias| member.id.get(..12) != Some(alias) && *alias != member.name);
                let mut attachment = with_aliases(writer, network, aliases);
                attachment
                    .text("ipv4_address", endpoint.text("IPAMConfig.IPv4Address"))
                    .text("ipv6_address", endpoint.text("IPAMConfig.IPv6Address"))
                    .set("link_local_ips", endpoint.texts("IPAMConfig.LinkLocalIPs"));
                networks.put(&key(writer, network), attachment.done());
            }
        }
        writer.remark_on_rest(&["services", &member.key, "networks"], endpoint);
    }
    if !service.block("networks", &mut networks).has("networks") {
        service.text("network_mode", network_mode(writer, mode));
    }
    links
}

fn network_mode(writer: &Writer<'_>, mode: &str) -> String {
    let Some(other) = mode.strip_prefix("container:") else {
        return if ["host", "none"].contains(&mode) { mode } else { "bridge" }.to_owned();
    };
    let is_it = |json: &Value| {
        text(&json["Name"]).trim_start_matches('/') == other || text(&json["Id"]).starts_with(other)
    };
    if let Some(member) = writer.application.members.iter().find(|member| is_it(&member.json)) {
        return format!("service:{}", member.key);
    }
    let found = writer.docker.containers.iter().find(|json| is_it(json));
    format!("container:{}", found.map_or(other, |json| text(&json["Name"]).trim_start_matches('/')))
}

/// A service's key needs no alias within its application, but other applications may use it.
fn with_aliases(writer: &Writer<'_>, network: &Value, mut aliases: Vec<String>) -> Block {
    let mut users = writer.docker.users_of_network(network);
    let is_private =
        users.all(|user| writer.application.members.iter().any(|member| member.id == user));
    aliases.retain(|alias| !is_private || *alias != writer.key);
    aliases.sort();
    let mut attachment = block();
    attachment.set("aliases", aliases);
    attachment
}

fn key(writer: &mut Writer<'_>, network: &Value) -> String {
    let name = text(&network["Name"]);
    let is_external = !writer.owns(&network["Labels"]);
    let wanted = if is_external { name } else { writer.short(name) };
    writer.declared("networks", name, wanted, |writer, key| {
        if name != "host" {
            let (id, json) = (text(&network["Id"]).to_owned(), network.clone());
            writer.application.networks.push(Object {
                id,
                name: name.to_owned(),
                is_external,
                json,
            });
        }
        subnets::remark_on_addresses(writer, key, network);
        match is_external {
            true => block().text("name", name).flag("external", true).done(),
            false => declare(writer, key, network),
        }
    })
}

fn declare(writer: &mut Writer<'_>, key: &str, network: &Value) -> Node {
    let mut fields = Fields::new("Network", network);
    fields.skip(&["Id", "Created", "Scope", "Containers", "Peers", "Services", "Status"]);
    fields.skip_default(
        "Driver",
        if writer.application.kind.is_of_swarm() { "overlay" } else { "bridge" },
    );
    fields.skip_default("IPAM.Driver", "default");
    // Docker 28.0 to 28.2 say so of every overlay network, though all have IPv4.
    if fields.take("EnableIPv4") == false && network["Driver"] != "overlay" {
        let text = "has no IPv4 on Docker; here it has";
        writer.remarks.push(super::Remark::new(Weight::Difference, &["networks", key], text));
    }
    let mut options = fields.pairs("Options");
    options.retain(|(key, _)| !OPTIONS_OF_DOCKER.contains(&key.as_str()));
    let subnets = fields.each("IPAM.Config", |config| {
        let (info, whole) = (&writer.docker.info, config.whole());
        let is_wanted = subnets::is_carried(info, writer.application, network, whole);
        let subnet = config.text("Subnet");
        if let Some((start, _)) = subnet.split_once('/') {
            let first = start.parse::<Ipv4Addr>().map(|start| Ipv4Addr::from(start.to_bits() | 1));
            config.skip_default("Gateway", first.map_or(format!("{start}1"), |it| it.to_string()));
        }
        is_wanted.then(|| block().text("subnet", subnet).done())
    });
    let mut declared = block();
    declared
        .text("name", fields.text("Name"))
        .text("driver", fields.text("Driver"))
        .pairs("driver_opts", options)
        .flag("attachable", fields.flag("Attachable") && writer.application.kind.is_of_swarm())
        .flag("internal", fields.flag("Internal"))
        .flag("enable_ipv6", fields.flag("EnableIPv6"))
        .block("ipam", block().list("config", subnets))
        .pairs("labels", own_labels(fields.pairs("Labels")));
    writer.remark_on_rest(&["networks", key], fields);
    declared.done()
}
