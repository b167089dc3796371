//! `networks` and `network_mode` of a service.

use cluster_pb::types::v1 as pb;

use super::Notice;
use super::objects::Objects;
use super::part::{Part, unknown};
use crate::Problem;

pub fn read(
    service: &Part<'_>,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Vec<pb::NetworkAttachment>, Problem> {
    let alone =
        |name: &str| vec![pb::NetworkAttachment { network: name.to_owned(), ..Default::default() }];
    if let Some(mode) = service.get("network_mode") {
        match mode.text()? {
            own @ ("host" | "none") => return Ok(alone(own)),
            "" | "bridge" | "default" => {}
            // The owner of that network is resolved after all services are read.
            shared if shared.starts_with("service:") || shared.starts_with("container:") => {
                return Ok(alone(shared));
            }
            other => {
                return Err(mode.refuse(format!(
                    "`{other}` is unknown; use host, none or service:NAME, or name a network under `networks`"
                )));
            }
        }
    }
    let wanted = service.get("networks").map(|part| part.named()).transpose()?.unwrap_or_default();
    let own_names = own_names(service, notices)?;
    if wanted.is_empty() {
        let mut attachments = alone(&objects.network("default", service)?);
        attachments[0].aliases.extend(own_names);
        return Ok(attachments);
    }
    let mut attachments = Vec::new();
    for (key, part) in wanted {
        let mut attachment =
            pb::NetworkAttachment { network: objects.network(key, &part)?, ..Default::default() };
        for (key, part) in part.entries()? {
            match key {
                "aliases" => attachment.aliases = part.texts()?,
                "use_service_name_alias" if part.switch()? => {}
                "priority"
                | "gw_priority"
                | "link_local_ips"
                | "driver_opts"
                | "interface_name"
                | "use_service_name_alias" => {
                    notices.push(part.notice("not honoured"));
                }
                "ipv4_address" | "ipv6_address" | "mac_address" => {
                    notices.push(
                        part.notice("addresses are the cluster's to give; use the service's name"),
                    );
                }
                _ => return Err(unknown(&part, &["aliases", "ipv4_address", "ipv6_address"])),
            }
        }
        // `host` and `none` may be named here too; they have no aliases.
        let is_apart = cluster_model::network::is_reserved(&attachment.network);
        for name in own_names.iter().filter(|_| !is_apart) {
            if !attachment.aliases.contains(name) {
                attachment.aliases.push(name.clone());
            }
        }
        attachments.push(attachment);
    }
    Ok(attachments)
}

/// Other services use the container's names as they use the service's.
fn own_names(service: &Part<'_>, notices: &mut Vec<Notice>) -> Result<Vec<String>, Problem> {
    let mut names = Vec::new();
    for part in ["container_name", "hostname"].iter().filter_map(|key| service.get(key)) {
        let name = part.text()?;
        let is_known = name.is_empty()
            || service.path.strip_prefix("services.") == Some(name)
            || names.iter().any(|known| known == name);
        match cluster_model::validate::name("", name) {
            _ if is_known => {}
            Ok(()) => names.push(name.to_owned()),
            // A template gives each task another name.
            Err(_) if name.contains("{{") => {}
            Err(invalid) => {
                notices.push(part.notice(format!("leads nowhere: {}", invalid.problem)))
            }
        }
    }
    Ok(names)
}
