//! How a container finds others by name: its `/etc/hosts` and `/etc/resolv.conf`.
//!
//! Name servers are chosen as Docker does it: the user's, else those of the machine that a container
//! can reach, else public ones.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use cluster_model::spec::ContainerOptions;
use nix::ifaddrs::getifaddrs;

use crate::node::Attached;

const MACHINE: &str = "/etc/resolv.conf";
/// systemd-resolved listens on the machine's loopback alone, and writes whom it asks here.
const RESOLVED: &str = "/run/systemd/resolve/resolv.conf";
const RESOLVED_STUB: &str = "127.0.0.53";
const PUBLIC: [&str; 2] = ["8.8.8.8", "8.8.4.4"];

pub fn hosts(hostname: &str, attached: &Attached, options: &ContainerOptions) -> String {
    let ip = attached.ip.unwrap_or(Ipv4Addr::LOCALHOST);
    let machine = || match &attached.neighbourhood {
        Some(neighbourhood) => neighbourhood.machine,
        None => gateway(ip),
    };
    let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
    for host in &options.hosts {
        let address = match host.address.as_str() {
            "host-gateway" => machine().to_string(),
            address => address.to_owned(),
        };
        text += &format!("{address}\t{}\n", host.name);
    }
    text + &format!("{ip}\t{hostname}\n")
}

/// The machine's address in the container's network; without one the container's own, which leads
/// nowhere else.
fn gateway(ip: Ipv4Addr) -> Ipv4Addr {
    let v4 =
        |address: Option<nix::sys::socket::SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    let of_network = |interface: nix::ifaddrs::InterfaceAddress| {
        let (address, mask) = (v4(interface.address)?, v4(interface.netmask)?);
        (address & mask == ip & mask && address != ip).then_some(address)
    };
    getifaddrs().into_iter().flatten().find_map(of_network).unwrap_or(ip)
}

pub fn resolv_conf(
    hostname: &str,
    attached: &Attached,
    options: &ContainerOptions,
    legacy_defaults: bool,
) -> String {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    if attached.neighbourhood.is_some() {
        if legacy_defaults && options.dns_search.is_empty() {
            return with_machine_search(hostname, &read(MACHINE), options);
        }
        // The node's resolver asks those that the user named.
        let (search, more) = (&options.dns_search, &options.dns_options);
        return cluster_network::names::resolv_conf(hostname, search, more);
    }
    let mut machine = read(MACHINE);
    if options.uses_host_network() && options.dns.is_empty() {
        // All that the machine reaches it reaches too.
        return machine;
    }
    if servers(&machine).eq([RESOLVED_STUB]) {
        machine = read(RESOLVED);
    }
    compose(&machine, options)
}

/// The file of a task in a cluster network as 0.2.0 wrote it. With `ndots:0`, names of services are tried before the
/// machine's search domains.
fn with_machine_search(hostname: &str, machine: &str, options: &ContainerOptions) -> String {
    let line = values(machine, "search").last().or_else(|| values(machine, "domain").last());
    let search: Vec<String> =
        line.unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    let mut more = vec!["ndots:0".to_owned()];
    more.extend_from_slice(&options.dns_options);
    cluster_network::names::resolv_conf(hostname, &search, &more)
}

fn servers(text: &str) -> impl Iterator<Item = &str> {
    values(text, "nameserver")
}

/// What stands behind a word, line by line.
fn values<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = text.lines().map(str::trim);
    lines.filter_map(move |line| {
        line.strip_prefix(word).filter(|rest| rest.starts_with([' ', '\t'])).map(str::trim)
    })
}

fn compose(machine: &str, options: &ContainerOptions) -> String {
    let given: Vec<&str> = options.dns.iter().map(String::as_str).collect();
    // Containers have IPv4 alone, and a loopback of their own.
    let reachable = |server: &&str| {
        server.parse::<IpAddr>().is_ok_and(|address| address.is_ipv4() && !address.is_loopback())
    };
    let mut servers =
        if given.is_empty() { servers(machine).filter(reachable).collect() } else { given };
    if servers.is_empty() {
        tracing::info!(servers = ?PUBLIC, "no name server of this machine is reachable from containers");
        servers = PUBLIC.to_vec();
    }
    let mut text: String = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    let joined = |given: &[String], word| match given {
        // The last one counts.
        [] => values(machine, word).last().unwrap_or_default().to_owned(),
        given => given.join(" "),
    };
    // A dot stands for none.
    let search = joined(&options.dns_search, "search");
    if !search.is_empty() && search != "." {
        text += &format!("search {search}\n");
    }
    let more = joined(&options.dns_options, "options");
    if !more.is_empty() {
        text += &format!("options {more}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use cluster_model::spec::Host;

    use super::*;

    const UBUNTU: &str = "# a stub\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n";

    #[test]
    fn name_servers_are_those_that_a_container_reaches() {
        let none = ContainerOptions::default();
        assert!(servers(UBUNTU).eq([RESOLVED_STUB]));
        let both =
            "nameserver 127.0.0.1\nnameserver\t10.0.0.2\nnameserver fe80::1%eth0\nsearch a b\n";
        assert_eq!(compose(both, &none), "nameserver 10.0.0.2\nsearch a b\n");
        let public = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
        assert_eq!(compose("", &none), public);
        assert_eq!(compose(UBUNTU, &none), format!("{public}search lan\noptions edns0 trust-ad\n"));
    }

    #[test]
    fn the_user_s_word_replaces_the_machine_s() {
        let text = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let mut options =
            ContainerOptions { dns: text(&["127.0.0.1", "::1"]), ..ContainerOptions::default() };
        options.dns_search = text(&["."]);
        options.dns_options = text(&["ndots:1", "timeout:2"]);
        let expected = "nameserver 127.0.0.1\nnameserver ::1\noptions ndots:1 timeout:2\n";
        assert_eq!(compose(UBUNTU, &options), expected);
    }

    #[test]
    fn legacy_defaults_search_the_machine_s_domains_after_services() {
        for machine in [UBUNTU, "domain lan\n"] {
            let text = with_machine_search("web-1", machine, &ContainerOptions::default());
            assert!(text.ends_with("\nsearch lan\noptions ndots:0\n"), "{text}");
        }
    }

    #[test]
    fn hosts_of_the_user_are_known() {
        let host = |name: &str, address: &str| Host { name: name.into(), address: address.into() };
        let hosts_given = vec![host("db", "10.1.1.1"), host("node", "host-gateway")];
        let options = ContainerOptions { hosts: hosts_given, ..ContainerOptions::default() };
        let ip = Ipv4Addr::new(127, 9, 9, 9);
        let attached = Attached { netns: None, ip: Some(ip), neighbourhood: None };
        let text = hosts("web-1", &attached, &options);
        assert!(text.contains("10.1.1.1\tdb\n127.0.0.1\tnode\n127.9.9.9\tweb-1\n"), "{text}");
    }
}
