//! Networks that services of the file are in.

use cluster_pb::control::v1::CreateNetworkRequest;

use super::Objects;
use crate::Problem;
use crate::stack::part::{Part, unknown};
use crate::stack::{ExternalKind, Notice};

impl Objects<'_> {
    pub fn network(&mut self, key: &str, user: &Part<'_>) -> Result<String, Problem> {
        let declared = match key {
            "default" => self.declared("networks", key),
            _ => Some(self.needed("networks", key, user)?),
        };
        let Some(declared) = declared else {
            self.networks.insert(key.to_owned());
            return Ok(self.own_name(key));
        };
        let (name, is_external) = self.name_of(key, &declared)?;
        match is_external {
            // Docker's names for the node's own network, and for none.
            true if name == "host" || name == "none" => {}
            true => self.external(ExternalKind::Network, &name, &declared),
            false => {
                self.networks.insert(key.to_owned());
            }
        }
        Ok(name)
    }

    pub(super) fn network_request(
        &self,
        key: &str,
        notices: &mut Vec<Notice>,
    ) -> Result<CreateNetworkRequest, Problem> {
        let mut request = CreateNetworkRequest {
            name: self.own_name(key),
            labels: [self.label()].into(),
            ..Default::default()
        };
        let Some(declared) = self.declared("networks", key) else { return Ok(request) };
        request.name = self.name_of(key, &declared)?.0;
        for (key, part) in declared.entries()? {
            match key {
                "name" | "external" | "attachable" | "enable_ipv4" => {}
                "driver" => match part.text()? {
                    // What is a bridge on one machine is a network of the whole cluster here.
                    "" | "overlay" | "bridge" | "default" => {}
                    other => {
                        let problem = format!(
                            "`{other}` leads past the cluster; take `driver` out, or use `network_mode: host`"
                        );
                        return Err(part.refuse(problem));
                    }
                },
                "driver_opts" => {
                    for (key, part) in part.entries()? {
                        match key {
                            "encrypted" => request.encrypted = Some(part.text()? != "false"),
                            _ => notices.push(
                                part.notice("is for Docker's own networks, and does nothing here"),
                            ),
                        }
                    }
                }
                "internal" => request.internal = part.switch()?,
                "enable_ipv6" => request.ipv6 = part.switch()?,
                "labels" => {
                    let labels = part.pairs()?.into_iter();
                    request
                        .labels
                        .extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
                }
                "ipam" => {
                    let configs = part.get("config").map(|configs| configs.items()).transpose()?;
                    for subnet in
                        configs.unwrap_or_default().iter().filter_map(|one| one.get("subnet"))
                    {
                        let text = subnet.text()?;
                        match text.parse() {
                            Ok(subnet) if is_usable(&request.name, subnet) => {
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
                    return Err(unknown(&part, &keys));
                }
            }
        }
        Ok(request)
    }
}

/// Whether the cluster can take a network's addresses from this subnet.
fn is_usable(name: &str, subnet: cluster_model::network::Range) -> bool {
    let spec = cluster_model::network::NetworkSpec {
        name: name.to_owned(),
        subnets: vec![subnet],
        ..Default::default()
    };
    cluster_model::validate::network(&spec).is_ok()
}
