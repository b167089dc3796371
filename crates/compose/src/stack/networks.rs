//! Parses a service's `networks` and `network_mode`.

use cluster_pb::types::v1 as pb;

use super::StackNotice;
use super::field::{YamlField, unknown_key};
use super::objects::StackObjects;
use crate::ComposeError;

pub fn read(
    service: &YamlField<'_>,
    objects: &mut StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<Vec<pb::NetworkAttachment>, ComposeError> {
    let single_attachment =
        |name: &str| vec![pb::NetworkAttachment { network: name.to_owned(), ..Default::default() }];
    if let Some(mode) = service.get("network_mode") {
        match mode.text()? {
            builtin @ ("host" | "none") => return Ok(single_attachment(builtin)),
            "" | "bridge" | "default" => {}
            // This service joins the network namespace of another service. `relations` resolves that reference after
            // all services are parsed.
            reference
                if reference.starts_with("service:") || reference.starts_with("container:") =>
            {
                return Ok(single_attachment(reference));
            }
            other => {
                return Err(mode.error(format!(
                    "`{other}` is unknown; use host, none or service:NAME, or name a network under `networks`"
                )));
            }
        }
    }
    let listed_networks =
        service.get("networks").map(|field| field.all_entries()).transpose()?.unwrap_or_default();
    let extra_aliases = container_aliases(service, notices)?;
    if listed_networks.is_empty() {
        let mut attachments = single_attachment(&objects.register_network("default", service)?);
        attachments[0].aliases.extend(extra_aliases);
        return Ok(attachments);
    }
    let mut attachments = Vec::new();
    for (key, field) in listed_networks {
        let mut attachment = pb::NetworkAttachment {
            network: objects.register_network(key, &field)?,
            ..Default::default()
        };
        for (key, field) in field.entries()? {
            match key {
                "aliases" => attachment.aliases = field.string_items()?,
                "use_service_name_alias" if field.parse_bool()? => {}
                "priority"
                | "gw_priority"
                | "link_local_ips"
                | "driver_opts"
                | "interface_name"
                | "use_service_name_alias" => {
                    notices.push(field.notice("not honoured"));
                }
                "ipv4_address" | "ipv6_address" | "mac_address" => {
                    notices.push(
                        field.notice("the cluster assigns addresses; use the service's name"),
                    );
                }
                _ => return Err(unknown_key(&field, &["aliases", "ipv4_address", "ipv6_address"])),
            }
        }
        // `host` and `none` may be listed here too, but have no aliases.
        let is_reserved = cluster_model::network::is_reserved(&attachment.network);
        for name in extra_aliases.iter().filter(|_| !is_reserved) {
            if !attachment.aliases.contains(name) {
                attachment.aliases.push(name.clone());
            }
        }
        attachments.push(attachment);
    }
    Ok(attachments)
}

/// Returns `container_name` and `hostname` as network aliases, because other services may connect to these names as
/// they do to the service's name.
fn container_aliases(
    service: &YamlField<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<Vec<String>, ComposeError> {
    let mut names = Vec::new();
    for field in ["container_name", "hostname"].iter().filter_map(|key| service.get(key)) {
        let name = field.text()?;
        let is_redundant = name.is_empty()
            || service.path.strip_prefix("services.") == Some(name)
            || names.iter().any(|existing| existing == name);
        match cluster_model::validate::name("", name) {
            _ if is_redundant => {}
            Ok(()) => names.push(name.to_owned()),
            // A template gives each task a different name, so it cannot be an alias.
            Err(_) if name.contains("{{") => {}
            Err(invalid) => notices
                .push(field.notice(format!("is not usable as a DNS name: {}", invalid.problem))),
        }
    }
    Ok(names)
}
