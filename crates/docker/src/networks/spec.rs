//! Translates the body of `POST /networks/create`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use cluster_pb::control::v1::CreateNetworkRequest;
use serde::{Deserialize, Serialize};

use crate::error::DockerError;

type Labels = BTreeMap<String, String>;

pub const ENCRYPTED_OPTION: &str = "encrypted";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// The label that stores [`NetworkExtras`].
const EXTRAS_LABEL: &str = "cluster.docker-api.sent";
const COMPOSE_NETWORK_LABEL: &str = "com.docker.compose.network";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkCreateBody {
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
    ipam: IpamSpec,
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
struct IpamSpec {
    driver: String,
    options: Labels,
    config: Vec<IpamRange>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct IpamRange {
    subnet: String,
    /// Range within the subnet from which Docker would allocate addresses.
    #[serde(rename = "IPRange")]
    part: String,
    gateway: String,
    auxiliary_addresses: Labels,
}

impl IpamRange {
    /// Whether the gateway is absent, or is the subnet's first address, which Docker would choose itself.
    fn has_default_gateway(&self) -> bool {
        let parse_address = |text: &str| text.parse().ok().map(Ipv4Addr::to_bits);
        let first_address =
            self.subnet.split('/').next().and_then(|base| parse_address(base)?.checked_add(1));
        self.gateway.is_empty()
            || first_address.is_some() && first_address == parse_address(&self.gateway)
    }
}

/// Settings that have no effect here but must be returned on inspect; otherwise Ansible and Terraform recreate the
/// network.
#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct NetworkExtras {
    pub attachable: bool,
    pub options: Labels,
    /// The gateways by subnet.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub gateways: Labels,
}

/// Splits the stored labels into the user's labels and the settings in our internal label.
pub fn split_labels(labels: &Labels) -> (Labels, NetworkExtras) {
    let mut labels = labels.clone();
    let extras = labels.remove(EXTRAS_LABEL).and_then(|text| serde_json::from_str(&text).ok());
    (labels, extras.unwrap_or_default())
}

impl NetworkCreateBody {
    /// Converts the body into a request for the cluster API, and also returns warnings.
    pub fn into_request(self) -> Result<(CreateNetworkRequest, Vec<String>), DockerError> {
        // `docker compose up` is unsupported, and creating a network is its first write. Reject it here, or it would
        // fail at a later step and leave the network behind.
        if self.labels.contains_key(COMPOSE_NETWORK_LABEL) {
            return Err(crate::unsupported::compose_error());
        }
        if let Some((field, hint)) = self.find_unsupported_field() {
            return Err(DockerError::invalid(format!("field {field}: {hint}")));
        }
        let mtu_warning =
            format!("{MTU_OPTION} has no effect; workers find the MTU, or take it from --mtu");
        let warnings =
            self.options.contains_key(MTU_OPTION).then_some(mtu_warning).into_iter().collect();
        // Without this option the cluster decides, and enables encryption where possible.
        let encrypted =
            self.options.get(ENCRYPTED_OPTION).filter(|entry| *entry != "false").map(|_| true);
        let mut labels = self.labels;
        let with_gateway = self.ipam.config.iter().filter(|range| !range.gateway.is_empty());
        let gateways =
            with_gateway.map(|entry| (entry.subnet.clone(), entry.gateway.clone())).collect();
        let extras = NetworkExtras { attachable: self.attachable, options: self.options, gateways };
        if extras != NetworkExtras::default() {
            labels.insert(EXTRAS_LABEL.into(), serde_json::json!(extras).to_string());
        }
        let subnets = self.ipam.config.into_iter().map(|range| range.subnet);
        let subnets = subnets.filter(|subnet| !subnet.is_empty()).collect();
        let Self { name, internal, ipv6, .. } = self;
        Ok((CreateNetworkRequest { name, labels, internal, subnets, encrypted, ipv6 }, warnings))
    }

    fn find_unsupported_field(&self) -> Option<(&'static str, &'static str)> {
        let is_set_other_than = |value: &str, supported| !value.is_empty() && value != supported;
        let any_range = |is_set: fn(&IpamRange) -> bool| self.ipam.config.iter().any(is_set);
        let has_other_option =
            self.options.keys().any(|key| key != ENCRYPTED_OPTION && key != MTU_OPTION);
        let (overlay_hint, subnet_hint) =
            ("networks span all nodes; use --driver overlay", "leave it out; give only the subnet");
        let config_hint = "leave it out; give the settings with the network itself";
        let checks = [
            (is_set_other_than(&self.driver, "overlay"), "Driver", overlay_hint),
            (is_set_other_than(&self.scope, "swarm"), "Scope", overlay_hint),
            (self.ingress, "Ingress", "leave it out; published ports need no network"),
            (self.config_only, "ConfigOnly", config_hint),
            (!self.config_from.network.is_empty(), "ConfigFrom", config_hint),
            (self.ipv4 == Some(false), "EnableIPv4", "leave it out; every network has IPv4"),
            (is_set_other_than(&self.ipam.driver, "default"), "IPAM.Driver", subnet_hint),
            (!self.ipam.options.is_empty(), "IPAM.Options", subnet_hint),
            (
                any_range(|ipam_range| !ipam_range.part.is_empty()),
                "IPAM.Config.IPRange",
                subnet_hint,
            ),
            (
                any_range(|ipam_range| !ipam_range.has_default_gateway()),
                "IPAM.Config.Gateway",
                subnet_hint,
            ),
            (
                any_range(|ipam_range| !ipam_range.auxiliary_addresses.is_empty()),
                "IPAM.Config.AuxiliaryAddresses",
                subnet_hint,
            ),
            (has_other_option, "Options", "leave out all but `encrypted`"),
        ];
        checks.into_iter().find(|(fails, ..)| *fails).map(|(_, field, hint)| (field, hint))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(sent: &Value) -> Result<CreateNetworkRequest, DockerError> {
        Ok(crate::lenient::from_value::<NetworkCreateBody>(sent)?.into_request()?.0)
    }

    #[test]
    fn extras_round_trip_without_appearing_in_user_labels() {
        let sent =
            json!({ "Attachable": true, "Options": { "encrypted": "" }, "Labels": { "a": "" } });
        let request = request(&sent).unwrap();
        assert_eq!(request.encrypted, Some(true));
        let (labels, extras) = split_labels(&request.labels);
        assert_eq!(
            (json!(labels), json!(extras.options)),
            (json!({ "a": "" }), json!({ "encrypted": "" }))
        );
        assert!(extras.attachable);
    }

    #[test]
    fn unsupported_field_is_rejected_by_name() {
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
        let with_gateway = |gateway: &str| {
            let range = json!({ "Subnet": "10.50.0.0/24", "Gateway": gateway });
            request(&json!({ "IPAM": { "Config": [range] } }))
        };
        let (_, extras) = split_labels(&with_gateway("10.50.0.1").unwrap().labels);
        assert_eq!(extras.gateways["10.50.0.0/24"], "10.50.0.1");
        assert!(with_gateway("10.50.0.254").is_err() && with_gateway("x").is_err());
    }
}
