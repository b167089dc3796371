//! Which subnets of Docker's networks are carried. Those that Docker seems to have chosen are left to the cluster.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde_json::Value;

use super::{Remark, Writer};
use crate::fields::{items, text};
use crate::{Application, Member, Weight};

/// For a network that `--go` makes without a file.
pub fn carried_subnets(info: &Value, application: &Application, network: &Value) -> Vec<String> {
    let carried = configs(network).filter(|config| is_carried(info, application, network, config));
    let subnets = carried.map(|config| text(&config["Subnet"]));
    subnets.filter(|subnet| parse(subnet).is_some()).map(str::to_owned).collect()
}

/// `config` is an item of the network's `IPAM.Config`.
pub(super) fn is_carried(
    info: &Value,
    application: &Application,
    network: &Value,
    config: &Value,
) -> bool {
    let subnet = text(&config["Subnet"]);
    // Outside a Swarm, Docker shows a user's subnet as it was given, and its own always with a gateway.
    let is_given = network["Scope"] == "local" && text(&config["Gateway"]).is_empty()
        || !text(&config["IPRange"]).is_empty();
    is_given || !is_of_pool(info, subnet) || is_relied_on(application, network, subnet)
}

/// Reports each subnet that is not carried.
///
/// Settings name addresses that Docker gave out: above all the gateway, as a way to the machine or a trusted proxy.
pub(super) fn remark_on_addresses(writer: &mut Writer<'_>, key: &str, network: &Value) {
    let (info, application) = (&writer.docker.info, &*writer.application);
    let left = configs(network).filter(|config| !is_carried(info, application, network, config));
    for subnet in left.map(|config| text(&config["Subnet"])) {
        let Some((start, bits)) = parse(subnet) else { continue };
        let note = format!(
            "the subnet {subnet} looks like Docker's own choice, so the cluster chooses another unless \
             `ipam.config` names it; check whether a file such as pg_hba.conf relies on it"
        );
        writer.remarks.push(Remark::new(Weight::Note, &["networks", key], note));
        let is_within = |address: &Ipv4Addr| {
            address.to_bits() != start && (address.to_bits() ^ start).leading_zeros() >= bits
        };
        let mut named = BTreeSet::new();
        for Member { json, .. } in &application.members {
            let settings = [&json["Spec"], &json["Config"], &json["HostConfig"]["ExtraHosts"]];
            let settings = settings.map(Value::to_string).concat();
            let words = settings.split(|c: char| !c.is_ascii_digit() && c != '.');
            named.extend(words.filter_map(|word| word.parse::<Ipv4Addr>().ok()).filter(is_within));
        }
        for address in named {
            let text = format!(
                "a setting names {address}, which Docker gave out in {subnet}; addresses differ here, so use a name"
            );
            writer.remarks.push(Remark::new(Weight::Difference, &["networks", key], text));
        }
    }
}

fn configs(network: &Value) -> impl Iterator<Item = &Value> {
    items(&network["IPAM"]["Config"]).iter()
}

/// The first address and the length of the prefix, of IPv4 alone.
fn parse(subnet: &str) -> Option<(u32, u32)> {
    let (start, bits) = subnet.split_once('/')?;
    Some((start.parse::<Ipv4Addr>().ok()?.to_bits(), bits.parse().ok()?))
}

/// Whether Docker could have chosen it.
fn is_of_pool(info: &Value, subnet: &str) -> bool {
    let Some((start, bits)) = parse(subnet) else { return false };
    let swarm = &info["Swarm"]["Cluster"];
    let of_swarm = items(&swarm["DefaultAddrPool"])
        .iter()
        .map(|pool| (text(pool), swarm["SubnetSize"].as_u64()));
    let of_daemon = items(&info["DefaultAddressPools"])
        .iter()
        .map(|pool| (text(&pool["Base"]), pool["Size"].as_u64()));
    let usual =
        [("10.0.0.0/8", Some(24)), ("172.16.0.0/12", Some(16)), ("192.168.0.0/16", Some(20))];
    of_swarm.chain(of_daemon).chain(usual).any(|(pool, size)| {
        parse(pool).is_some_and(|(first, pool_bits)| {
            // It hands them out in order, and few have more than 256 networks.
            let reach = 1_u64 << 32_u32.saturating_sub(pool_bits.max(bits.saturating_sub(8)));
            size == Some(bits.into())
                && start.checked_sub(first).is_some_and(|by| u64::from(by) < reach)
        })
    })
}

/// A container has a fixed address in it, or a setting names it, as lists of trusted proxies do.
fn is_relied_on(application: &Application, network: &Value, subnet: &str) -> bool {
    application.members.iter().any(|Member { json, .. }| {
        let fixed = &json["NetworkSettings"]["Networks"][text(&network["Name"])]["IPAMConfig"];
        !text(&fixed["IPv4Address"]).is_empty()
            || [&json["Spec"], &json["Config"]].iter().any(|it| it.to_string().contains(subnet))
    })
}
