//! The body of `POST /networks/create`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use cluster_pb::control::v1::CreateNetworkRequest;
use serde::{Deserialize, Serialize};

use crate::error::Error;

type Labels = BTreeMap<String, String>;

pub const ENCRYPTED: &str = "encrypted";
const MTU: &str = "com.docker.network.driver.mtu";
/// The label that keeps [`Sent`].
const SENT: &str = "cluster.docker-api.sent";
const OF_COMPOSE: &str = "com.docker.compose.network";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Spec {
    pub name: String,
    driver: String,
    scope: String,
    internal: bool,
    attachable: bool,
    ingress: bool,
    config_only: bool,
    config_from: ConfigFrom,
    #[serde(rename = "EnableIPv4")]
    ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    ipv6: bool,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    options: Labels,
    labels: Labels,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConfigFrom {
    network: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Ipam {
    driver: String,
    options: Labels,
    config: Vec<Range>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Range {
    subnet: String,
    #[serde(rename = "IPRange")]
    part: String,
    gateway: String,
    auxiliary_addresses: Labels,
}

impl Range {
    /// Whether the gateway is absent, or is the subnet's first address, which Docker would choose itself.
    fn has_default_gateway(&self) -> bool {
        let number = |text: &str| text.parse().ok().map(Ipv4Addr::to_bits);
        let first = self.subnet.split('/').next().and_then(|it| number(it)?.checked_add(1));
        self.gateway.is_empty() || first.is_some() && first == number(&self.gateway)
    }
}

/// What changes nothing here, but must come back: Ansible and Terraform replace a network that differs in it.
#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Sent {
    pub attachable: bool,
    pub options: Labels,
    /// The gateways by subnet.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub gateways: Labels,
}

/// The user's labels, and what ours holds.
pub fn split(labels: &Labels) -> (Labels, Sent) {
    let mut labels = labels.clone();
    let sent = labels.remove(SENT).and_then(|text| serde_json::from_str(&text).ok());
    (labels, sent.unwrap_or_default())
}

impl Spec {
    /// With warnings.
    pub fn request(self) -> Result<(CreateNetworkRequest, Vec<String>), Error> {
        // The first write of `docker compose up`, which would fail later and leave the network behind.
        if self.labels.contains_key(OF_COMPOSE) {
            return Err(crate::unsupported::compose());
        }
        if let Some((field, fix)) = self.refused() {
            return Err(Error::invalid(format!("field {field}: {fix}")));
        }
        let mtu = format!("{MTU} has no effect; workers find the MTU, or take it from --mtu");
        let warnings = self.options.contains_key(MTU).then_some(mtu).into_iter().collect();
        // Without the option the cluster decides, and encrypts where it can.
        let encrypted = self.options.get(ENCRYPTED).filter(|it| *it != "false").map(|_| true);
        let mut labels = self.labels;
        let with_gateway = self.ipam.config.iter().filter(|range| !range.gateway.is_empty());
        let gateways = with_gateway.map(|it| (it.subnet.clone(), it.gateway.clone())).collect();
        let sent = Sent { attachable: self.attachable, options: self.options, gateways };
        if sent != Sent::default() {
            labels.insert(SENT.into(), serde_json::json!(sent).to_string());
        }
        let subnets = self.ipam.config.into_iter().map(|range| range.subnet);
        let subnets = subnets.filter(|subnet| !subnet.is_empty()).collect();
        let Self { name, internal, ipv6, .. } = self;
        Ok((CreateNetworkRequest { name, labels, internal, subnets, encrypted, ipv6 }, warnings))
    }

    fn refused(&self) -> Option<(&'static str, &'static str)> {
        let is_other = |value: &str, only| !value.is_empty() && value != only;
        let any_range = |is_set: fn(&Range) -> bool| self.ipam.config.iter().any(is_set);
        let has_other_option = self.options.keys().any(|key| key != ENCRYPTED && key != MTU);
        let (all_nodes, only_subnet) =
            ("networks span all nodes; use --driver overlay", "leave it out; give only the subnet");
        let no_templates = "leave it out; give the settings with the network itself";
        let checks = [
            (is_other(&self.driver, "overlay"), "Driver", all_nodes),
            (is_other(&self.scope, "swarm"), "Scope", all_nodes),
            (self.ingress, "Ingress", "leave it out; published ports need no network"),
            (self.config_only, "ConfigOnly", no_templates),
            (!self.config_from.network.is_empty(), "ConfigFrom", no_templates),
            (self.ipv4 == Some(false), "EnableIPv4", "leave it out; every network has IPv4"),
            (is_other(&self.ipam.driver, "default"), "IPAM.Driver", only_subnet),
            (!self.ipam.options.is_empty(), "IPAM.Options", only_subnet),
            (any_range(|it| !it.part.is_empty()), "IPAM.Config.IPRange", only_subnet),
            (any_range(|it| !it.has_default_gateway()), "IPAM.Config.Gateway", only_subnet),
            (
                any_range(|it| !it.auxiliary_addresses.is_empty()),
                "IPAM.Config.AuxiliaryAddresses",
                only_subnet,
            ),
            (has_other_option, "Options", "leave out all but `encrypted`"),
        ];
        checks.into_iter().find(|(fails, ..)| *fails).map(|(_, field, fix)| (field, fix))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(sent: &Value) -> Result<CreateNetworkRequest, Error> {
        Ok(crate::lenient::read::<Spec>(sent)?.request()?.0)
    }

    #[test]
    fn what_changes_nothing_comes_back_and_is_no_label_of_the_user() {
        let sent =
            json!({ "Attachable": true, "Options": { "encrypted": "" }, "Labels": { "a": "" } });
        let request = request(&sent).unwrap();
        assert_eq!(request.encrypted, Some(true));
        let (labels, kept) = split(&request.labels);
        assert_eq!(
            (json!(labels), json!(kept.options)),
            (json!({ "a": "" }), json!({ "encrypted": "" }))
        );
        assert!(kept.attachable);
    }

    #[test]
    fn what_cannot_be_honoured_is_refused_by_its_name() {
        for (sent, field) in [
            (json!({ "Driver": "bridge" }), "Driver"),
            (json!({ "EnableIPv4": false }), "EnableIPv4"),
            (json!({ "Options": { "parent": "eth0" } }), "Options"),
            (
                json!({ "IPAM": { "Config": [{ "IPRange": "10.9.0.0/28" }] } }),
                "IPAM.Config.IPRange",
            ),
        ] {
            assert!(request(&sent).unwrap_err().message.starts_with(&format!("field {field}:")));
        }
    }

    #[test]
    fn only_the_default_gateway_is_accepted() {
        let with = |gateway: &str| {
            let range = json!({ "Subnet": "10.50.0.0/24", "Gateway": gateway });
            request(&json!({ "IPAM": { "Config": [range] } }))
        };
        let (_, sent) = split(&with("10.50.0.1").unwrap().labels);
        assert_eq!(sent.gateways["10.50.0.0/24"], "10.50.0.1");
        assert!(with("10.50.0.254").is_err() && with("x").is_err());
    }
}
