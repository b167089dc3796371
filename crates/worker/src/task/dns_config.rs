//! Generates a container's `/etc/hosts` and `/etc/resolv.conf`.
//!
//! Name servers are chosen as in Docker, in this order of preference: the servers that the user configured, the host's
//! servers that a container can reach, and public servers.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use cluster_model::spec::ContainerOptions;
use nix::ifaddrs::getifaddrs;

use crate::node::NetworkAttachment;

const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
/// systemd-resolved listens only on the host's loopback interface, and lists its upstream servers in this file.
const RESOLVED_UPSTREAM_CONF: &str = "/run/systemd/resolve/resolv.conf";
const RESOLVED_STUB: &str = "127.0.0.53";
const PUBLIC_DNS_SERVERS: [&str; 2] = ["8.8.8.8", "8.8.4.4"];

pub fn hosts_file(
    hostname: &str,
    network: &NetworkAttachment,
    options: &ContainerOptions,
) -> String {
    let ip = network.ip.unwrap_or(Ipv4Addr::LOCALHOST);
    let host_gateway = || match &network.discovery {
        Some(discovery) => discovery.host_address,
        None => gateway(ip),
    };
    let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
    for host in &options.hosts {
        let address = match host.address.as_str() {
            "host-gateway" => host_gateway().to_string(),
            address => address.to_owned(),
        };
        text += &format!("{address}\t{}\n", host.name);
    }
    text + &format!("{ip}\t{hostname}\n")
}

/// Returns the host's address in the container's subnet. If the host has none, returns the container's own address, so
/// that traffic cannot reach an unrelated host.
fn gateway(ip: Ipv4Addr) -> Ipv4Addr {
    let v4 =
        |address: Option<nix::sys::socket::SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    let address_in_subnet = |interface: nix::ifaddrs::InterfaceAddress| {
        let (address, mask) = (v4(interface.address)?, v4(interface.netmask)?);
        (address & mask == ip & mask && address != ip).then_some(address)
    };
    getifaddrs().into_iter().flatten().find_map(address_in_subnet).unwrap_or(ip)
}

pub fn resolv_conf(
    hostname: &str,
    network: &NetworkAttachment,
    options: &ContainerOptions,
    legacy_defaults: bool,
) -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    if network.discovery.is_some() {
        if legacy_defaults && options.dns_search.is_empty() {
            return legacy_resolv_conf(hostname, &read(HOST_RESOLV_CONF), options);
        }
        // The node's resolver forwards queries to the name servers that the user configured.
        let (search, dns_options) = (&options.dns_search, &options.dns_options);
        return cluster_network::dns::resolv_conf(hostname, search, dns_options);
    }
    let mut host_conf = read(HOST_RESOLV_CONF);
    if options.uses_host_network() && options.dns.is_empty() {
        // On the host network, the container can reach the same name servers as the host.
        return host_conf;
    }
    if name_servers(&host_conf).eq([RESOLVED_STUB]) {
        host_conf = read(RESOLVED_UPSTREAM_CONF);
    }
    merge_resolv_conf(&host_conf, options)
}

/// Builds `resolv.conf` for a task in a cluster network as release 0.2.0 did. With `ndots:0`, service names are tried
/// before the host's search domains.
fn legacy_resolv_conf(hostname: &str, host_conf: &str, options: &ContainerOptions) -> String {
    let domains = directive_values(host_conf, "search")
        .last()
        .or_else(|| directive_values(host_conf, "domain").last());
    let search: Vec<String> =
        domains.unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let mut dns_options = vec!["ndots:0".to_owned()];
    dns_options.extend_from_slice(&options.dns_options);
    cluster_network::dns::resolv_conf(hostname, &search, &dns_options)
}

fn name_servers(text: &str) -> impl Iterator<Item = &str> {
    directive_values(text, "nameserver")
}

/// Returns the value of each line that begins with `keyword`.
fn directive_values<'a>(text: &'a str, keyword: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = text.lines().map(str::trim);
    lines.filter_map(move |line| {
        line.strip_prefix(keyword).filter(|rest| rest.starts_with([' ', '\t'])).map(str::trim)
    })
}

fn merge_resolv_conf(host_conf: &str, options: &ContainerOptions) -> String {
    let configured: Vec<&str> = options.dns.iter().map(String::as_str).collect();
    // Containers have only IPv4, and their loopback interface is separate from the host's.
    let is_reachable = |server: &&str| {
        server.parse::<IpAddr>().is_ok_and(|address| address.is_ipv4() && !address.is_loopback())
    };
    let mut servers = if configured.is_empty() {
        name_servers(host_conf).filter(is_reachable).collect()
    } else {
        configured
    };
    if servers.is_empty() {
        tracing::info!(servers = ?PUBLIC_DNS_SERVERS, "containers cannot reach the host's name servers; using public ones");
        servers = PUBLIC_DNS_SERVERS.to_vec();
    }
    let mut text: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    let value_for = |configured: &[String], keyword| match configured {
        // If a directive is repeated, the last occurrence wins.
        [] => directive_values(host_conf, keyword).last().unwrap_or_default().to_owned(),
        configured => configured.join(" "),
    };
    // A single dot disables search domains.
    let search = value_for(&options.dns_search, "search");
    if !search.is_empty() && search != "." {
        text += &format!("search {search}\n");
    }
    let dns_options = value_for(&options.dns_options, "options");
    if !dns_options.is_empty() {
        text += &format!("options {dns_options}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use cluster_model::spec::ExtraHost;

    use super::*;

    const UBUNTU: &str = "# a stub\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n";

    #[test]
    fn unreachable_name_servers_are_filtered_out() {
        let defaults = ContainerOptions::default();
        assert!(name_servers(UBUNTU).eq([RESOLVED_STUB]));
        let mixed =
            "nameserver 127.0.0.1\nnameserver\t10.0.0.2\nnameserver fe80::1%eth0\nsearch a b\n";
        assert_eq!(merge_resolv_conf(mixed, &defaults), "nameserver 10.0.0.2\nsearch a b\n");
        let public = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
        assert_eq!(merge_resolv_conf("", &defaults), public);
        assert_eq!(
            merge_resolv_conf(UBUNTU, &defaults),
            format!("{public}search lan\noptions edns0 trust-ad\n")
        );
    }

    #[test]
    fn user_dns_settings_override_the_host() {
        let strings = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let mut options =
            ContainerOptions { dns: strings(&["127.0.0.1", "::1"]), ..ContainerOptions::default() };
        options.dns_search = strings(&["."]);
        options.dns_options = strings(&["ndots:1", "timeout:2"]);
        let expected = "nameserver 127.0.0.1\nnameserver ::1\noptions ndots:1 timeout:2\n";
        assert_eq!(merge_resolv_conf(UBUNTU, &options), expected);
    }

    #[test]
    fn legacy_defaults_search_host_domains_after_services() {
        for host_conf in [UBUNTU, "domain lan\n"] {
            let text = legacy_resolv_conf("web-1", host_conf, &ContainerOptions::default());
            assert!(text.ends_with("\nsearch lan\noptions ndots:0\n"), "{text}");
        }
    }

    #[test]
    fn extra_hosts_appear_in_hosts_file() {
        let host =
            |name: &str, address: &str| ExtraHost { name: name.into(), address: address.into() };
        let extra_hosts = vec![host("db", "10.1.1.1"), host("node", "host-gateway")];
        let options = ContainerOptions { hosts: extra_hosts, ..ContainerOptions::default() };
        let ip = Ipv4Addr::new(127, 9, 9, 9);
        let network = NetworkAttachment { netns: None, ip: Some(ip), discovery: None };
        let text = hosts_file("web-1", &network, &options);
        assert!(text.contains("10.1.1.1\tdb\n127.0.0.1\tnode\n127.9.9.9\tweb-1\n"), "{text}");
    }
}
