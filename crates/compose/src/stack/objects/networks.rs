//! Converts the networks that the file's services attach to.

use std::cmp::Reverse;

use cluster_pb::control::v1::CreateNetworkRequest;

use super::StackObjects;
use crate::ComposeError;
use crate::stack::field::{YamlField, unknown_key};
use crate::stack::{ExternalKind, StackNotice, is_node_local};

/// The option of a bridge network that sets the address of published ports that name none.
const HOST_BINDING_OPTION: &str = "com.docker.network.bridge.host_binding_ipv4";

impl<'a> StackObjects<'a> {
    /// Returns the address at which Docker would publish those ports of the service that name none. Docker publishes
    /// through one network: the first by `gw_priority` and name that is not internal.
    pub fn default_host_address(&self, service: &YamlField<'_>) -> Option<&'a str> {
        if service.get("network_mode").is_some_and(|mode| !matches!(mode.text(), Ok(""))) {
            return None;
        }
        let listed = service
            .get("networks")
            .and_then(|networks| networks.all_entries().ok())
            .unwrap_or_default();
        let mut attachments: Vec<(&str, i64)> = listed
            .iter()
            .map(|(key, field)| {
                (
                    *key,
                    field
                        .get("gw_priority")
                        .and_then(|priority| priority.text().ok()?.parse().ok())
                        .unwrap_or(0),
                )
            })
            .collect();
        if attachments.is_empty() {
            attachments.push(("default", 0));
        }
        let candidates = attachments.into_iter().filter_map(|(key, priority)| {
            let Some(declared) = self.declaration("networks", key) else {
                return Some((Reverse(priority), self.scoped_name(key), None));
            };
            let is_internal =
                declared.get("internal").is_some_and(|field| field.parse_bool().unwrap_or(false));
            let (name, is_external) = self.resolve_name(key, &declared).ok()?;
            (!is_internal).then(|| {
                (Reverse(priority), name, host_binding(&declared).filter(|_| !is_external))
            })
        });
        candidates.min()?.2
    }

    /// Registers a network that a service uses, and returns its name in the cluster.
    pub fn register_network(
        &mut self,
        key: &str,
        referrer: &YamlField<'_>,
    ) -> Result<String, ComposeError> {
        let declared = match key {
            "default" => self.declaration("networks", key),
            _ => Some(self.require_declaration("networks", key, referrer)?),
        };
        let Some(declared) = declared else {
            self.network_keys.insert(key.to_owned());
            return Ok(self.scoped_name(key));
        };
        let (name, is_external) = self.resolve_name(key, &declared)?;
        match is_external {
            // These are Docker's names for the host network and for no network.
            true if name == "host" || name == "none" => {}
            true => self.add_external(ExternalKind::Network, &name, &declared),
            false => {
                self.network_keys.insert(key.to_owned());
            }
        }
        Ok(name)
    }

    pub(super) fn network_request(
        &self,
        key: &str,
        notices: &mut Vec<StackNotice>,
    ) -> Result<CreateNetworkRequest, ComposeError> {
        let mut request = CreateNetworkRequest {
            name: self.scoped_name(key),
            labels: [self.stack_label()].into(),
            ..Default::default()
        };
        let Some(declared) = self.declaration("networks", key) else { return Ok(request) };
        request.name = self.resolve_name(key, &declared)?.0;
        for (key, field) in declared.entries()? {
            match key {
                "name" | "external" | "attachable" => {}
                "enable_ipv4" => {
                    if !field.node.is_null()
                        && field.parse_bool().is_ok_and(|is_enabled| !is_enabled)
                    {
                        notices
                            .push(field.notice("not honoured: every network has IPv4 addresses"));
                    }
                }
                "driver" => match field.text()? {
                    // A single-host bridge network becomes a cluster-wide network.
                    "" | "overlay" | "bridge" | "default" => {}
                    other => {
                        let message = format!(
                            "`{other}` bypasses the cluster's networks; remove `driver`, or use `network_mode: host`"
                        );
                        return Err(field.error(message));
                    }
                },
                "driver_opts" => {
                    for (key, field) in field.entries()? {
                        match key {
                            "encrypted" => request.encrypted = Some(field.text()? != "false"),
                            HOST_BINDING_OPTION if host_binding(&declared).is_some() => {
                                // For a local address, each port gets its own notice.
                                if !is_node_local(field.text()?) && field.text()? != "0.0.0.0" {
                                    notices.push(field.notice("not honoured: ports are open at all addresses of the nodes"));
                                }
                            }
                            _ => notices.push(
                                field.notice("is for Docker's own networks, and does nothing here"),
                            ),
                        }
                    }
                }
                "internal" => request.internal = field.parse_bool()?,
                "enable_ipv6" => request.ipv6 = field.parse_bool()?,
                "labels" => {
                    let labels = field.string_pairs()?.into_iter();
                    request
                        .labels
                        .extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
                }
                "ipam" => {
                    notices.extend(ignored_ipam_notices(&field));
                    let configs = field.get("config").map(|configs| configs.items()).transpose()?;
                    for subnet in
                        configs.unwrap_or_default().iter().filter_map(|config| config.get("subnet"))
                    {
                        let text = subnet.text()?;
                        match text.parse() {
                            Ok(subnet) if is_valid_subnet(&request.name, subnet) => {
                                request.subnets.push(text.to_owned())
                            }
                            _ if text.contains("::") => {
                                notices.push(
                                    subnet.notice("IPv6 addresses are the cluster's own choice"),
                                );
                            }
                            _ => notices.push(subnet.notice(format!(
                                "{text} is too small or too large; the cluster chooses addresses"
                            ))),
                        }
                    }
                }
                _ => {
                    let keys = [
                        "driver",
                        "driver_opts",
                        "internal",
                        "ipam",
                        "enable_ipv6",
                        "name",
                        "external",
                        "labels",
                    ];
                    return Err(unknown_key(&field, &keys));
                }
            }
        }
        Ok(request)
    }
}

/// Returns the value of [`HOST_BINDING_OPTION`]. Docker ignores it for overlay networks.
fn host_binding<'a>(network: &YamlField<'a>) -> Option<&'a str> {
    let is_overlay =
        network.get("driver").is_some_and(|driver| matches!(driver.text(), Ok("overlay")));
    network.get("driver_opts")?.get(HOST_BINDING_OPTION)?.text().ok().filter(|_| !is_overlay)
}

/// Returns a notice for each setting below `ipam` that would choose addresses, other than a subnet.
fn ignored_ipam_notices(ipam: &YamlField<'_>) -> Vec<StackNotice> {
    let driver = ipam.get("driver").filter(|driver| !matches!(driver.text(), Ok("" | "default")));
    let configs = ipam.get("config").and_then(|configs| configs.items().ok()).unwrap_or_default();
    let addresses = configs
        .iter()
        .flat_map(|config| ["gateway", "ip_range", "aux_addresses"].map(|key| config.get(key)));
    [driver, ipam.get("options")]
        .into_iter()
        .chain(addresses)
        .flatten()
        .map(|field| {
            field.notice("not honoured: the cluster assigns addresses from the whole subnet")
        })
        .collect()
}

/// Returns whether the cluster accepts this subnet for a network.
fn is_valid_subnet(name: &str, subnet: cluster_model::network::AddressRange) -> bool {
    let spec = cluster_model::network::NetworkSpec {
        name: name.to_owned(),
        subnets: vec![subnet],
        ..Default::default()
    };
    cluster_model::validate::network(&spec).is_ok()
}
