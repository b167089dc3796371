//! Decides which subnets of Docker networks are preserved. If Docker appears to have allocated a subnet automatically,
//! the cluster allocates a new one.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde_json::Value;

use super::{Diagnostic, DraftWriter};
use crate::fields::{json_array, json_str};
use crate::{Application, ApplicationMember, Severity};

/// Returns the IPv4 subnets to preserve for an external network, which the migration (`import docker --go`) creates
/// itself.
pub fn preserved_subnets(info: &Value, application: &Application, network: &Value) -> Vec<String> {
    let preserved =
        ipam_configs(network).filter(|config| is_preserved(info, application, network, config));
    let subnets = preserved.map(|config| json_str(&config["Subnet"]));
    subnets.filter(|subnet| parse_ipv4_cidr(subnet).is_some()).map(str::to_owned).collect()
}

/// Whether a subnet is preserved. `config` is an entry of the network's `IPAM.Config`.
pub(super) fn is_preserved(
    info: &Value,
    application: &Application,
    network: &Value,
    config: &Value,
) -> bool {
    let subnet = json_str(&config["Subnet"]);
    // Outside a Swarm, Docker always adds a gateway to a subnet that it allocated, and reports a user-defined subnet
    // exactly as it was specified. A subnet without a gateway must therefore be user-defined.
    let is_user_defined = network["Scope"] == "local" && json_str(&config["Gateway"]).is_empty()
        || !json_str(&config["IPRange"]).is_empty();
    is_user_defined
        || !is_from_default_pool(info, subnet)
        || is_referenced(application, network, subnet)
}

/// Reports each subnet that is not preserved, and each address in such a subnet that the application's settings
/// mention.
///
/// Settings often contain addresses that Docker assigned, especially the gateway, to reach the host or to name a
/// trusted proxy.
pub(super) fn report_dropped_subnets(writer: &mut DraftWriter<'_>, key: &str, network: &Value) {
    let (info, application) = (&writer.docker.info, &*writer.application);
    let dropped =
        ipam_configs(network).filter(|config| !is_preserved(info, application, network, config));
    for subnet in dropped.map(|config| json_str(&config["Subnet"])) {
        let Some((base, prefix_len)) = parse_ipv4_cidr(subnet) else { continue };
        let note = format!(
            "the subnet {subnet} looks like Docker's own choice, so the cluster chooses another unless \
             `ipam.config` names it; check whether a file such as pg_hba.conf relies on it"
        );
        writer.diagnostics.push(Diagnostic::new(Severity::Note, &["networks", key], note));
        let is_in_subnet = |address: &Ipv4Addr| {
            address.to_bits() != base && (address.to_bits() ^ base).leading_zeros() >= prefix_len
        };
        let mut mentioned = BTreeSet::new();
        for ApplicationMember { json, .. } in &application.members {
            let settings = [&json["Spec"], &json["Config"], &json["HostConfig"]["ExtraHosts"]];
            let settings = settings.map(Value::to_string).concat();
            let words = settings.split(|c: char| !c.is_ascii_digit() && c != '.');
            mentioned.extend(
                words.filter_map(|word| word.parse::<Ipv4Addr>().ok()).filter(is_in_subnet),
            );
        }
        for address in mentioned {
            let text = format!(
                "a setting names {address}, which Docker gave out in {subnet}; addresses differ here, so use a name"
            );
            writer.diagnostics.push(Diagnostic::new(
                Severity::Difference,
                &["networks", key],
                text,
            ));
        }
    }
}

fn ipam_configs(network: &Value) -> impl Iterator<Item = &Value> {
    json_array(&network["IPAM"]["Config"]).iter()
}

/// Returns the base address and the prefix length, or `None` if the subnet is not IPv4.
fn parse_ipv4_cidr(subnet: &str) -> Option<(u32, u32)> {
    let (base, prefix_len) = subnet.split_once('/')?;
    Some((base.parse::<Ipv4Addr>().ok()?.to_bits(), prefix_len.parse().ok()?))
}

/// Whether Docker could have allocated the subnet from one of its default address pools.
fn is_from_default_pool(info: &Value, subnet: &str) -> bool {
    let Some((base, prefix_len)) = parse_ipv4_cidr(subnet) else { return false };
    let swarm = &info["Swarm"]["Cluster"];
    let swarm_pools = json_array(&swarm["DefaultAddrPool"])
        .iter()
        .map(|pool| (json_str(pool), swarm["SubnetSize"].as_u64()));
    let daemon_pools = json_array(&info["DefaultAddressPools"])
        .iter()
        .map(|pool| (json_str(&pool["Base"]), pool["Size"].as_u64()));
    let builtin_pools =
        [("10.0.0.0/8", Some(24)), ("172.16.0.0/12", Some(16)), ("192.168.0.0/16", Some(20))];
    swarm_pools.chain(daemon_pools).chain(builtin_pools).any(|(pool, subnet_prefix_len)| {
        parse_ipv4_cidr(pool).is_some_and(|(pool_base, pool_prefix_len)| {
            // Docker allocates subnets in order, and few installations have more than 256 networks, so only the first
            // 256 subnets of a pool count as automatic.
            let max_offset =
                1_u64 << 32_u32.saturating_sub(pool_prefix_len.max(prefix_len.saturating_sub(8)));
            subnet_prefix_len == Some(prefix_len.into())
                && base.checked_sub(pool_base).is_some_and(|offset| u64::from(offset) < max_offset)
        })
    })
}

/// Whether a container has a static address in the network, or a setting (such as a list of trusted proxies) mentions
/// the subnet.
fn is_referenced(application: &Application, network: &Value, subnet: &str) -> bool {
    application.members.iter().any(|ApplicationMember { json, .. }| {
        let static_config =
            &json["NetworkSettings"]["Networks"][json_str(&network["Name"])]["IPAMConfig"];
        !json_str(&static_config["IPv4Address"]).is_empty()
            || [&json["Spec"], &json["Config"]]
                .iter()
                .any(|settings| settings.to_string().contains(subnet))
    })
}
