//! Generates a task's `resolv.conf` and `hosts` files, and parses the host's `resolv.conf`.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};

use nix::net::if_::if_nametoindex;

use super::lookup::CLUSTER_DOMAIN;
use crate::router::GATEWAY;

const DNS_PORT: u16 = 53;
/// The C library uses at most this many name servers.
const MAX_NAMESERVERS: usize = 3;

/// The name servers listed in a `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    pub servers: Vec<SocketAddr>,
}

impl ResolvConf {
    /// Parses a host's `resolv.conf`. Defaults to localhost if the file lists no server.
    pub fn parse(text: &str) -> Self {
        let mut parsed = ResolvConf::default();
        for line in text.lines() {
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some("nameserver") if parsed.servers.len() < MAX_NAMESERVERS => {
                    parsed.servers.extend(words.next().and_then(parse_nameserver));
                }
                _ => {}
            }
        }
        if parsed.servers.is_empty() {
            parsed.servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        parsed
    }
}

/// Parses a name server address. A link-local address may specify its device: `fe80::1%eth0`.
fn parse_nameserver(word: &str) -> Option<SocketAddr> {
    let Some((address, device)) = word.split_once('%') else {
        return Some(SocketAddr::new(word.parse().ok()?, DNS_PORT));
    };
    let scope_id = if_nametoindex(device).ok().or_else(|| device.parse().ok());
    // As in the C library, a server with an unknown device stays in the list but is unreachable.
    let scope_id = scope_id.unwrap_or_default();
    Some(SocketAddrV6::new(address.parse().ok()?, DNS_PORT, 0, scope_id).into())
}

/// Generates a task's `resolv.conf`, which never changes while the task runs.
///
/// The search list contains the user's domains, never the host's. When a service temporarily has no address, glibc
/// tries the search domains next, and a wildcard record in one of the host's domains would then resolve to an unrelated
/// host.
///
/// The default `ndots` is 1 if the user gave search domains, because musl uses the list only for names with fewer dots
/// than `ndots`. The default is omitted if the user sets `ndots`, because musl reads only the first occurrence.
pub fn resolv_conf(hostname: &str, search: &[String], options: &[String]) -> String {
    let mut text = format!("nameserver {GATEWAY}\n");
    // A single dot means an empty search list.
    let has_search_list = search.iter().any(|domain| domain != ".");
    if has_search_list {
        text += &format!("search {}\n", search.join(" "));
    } else if hostname.contains('.') {
        // Without a search list, glibc would search the domain part of the host name.
        text += &format!("search {}\n", CLUSTER_DOMAIN.join("."));
    }
    let has_ndots = options.iter().any(|option| option.starts_with("ndots:"));
    let ndots = (!has_ndots).then(|| format!("ndots:{}", u8::from(has_search_list)));
    let options: Vec<&str> = ndots.iter().chain(options).map(String::as_str).collect();
    text + &format!("options {}\n", options.join(" "))
}

/// Generates a task's `hosts` file, with the task's own name and the name-address pairs in `extra_hosts`. The address
/// `host-gateway` is replaced by `host_gateway`, at which tasks reach their node.
pub fn hosts_file(
    hostname: &str,
    address: Ipv4Addr,
    host_gateway: Ipv4Addr,
    extra_hosts: &[(String, String)],
) -> String {
    let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
    for (name, address) in extra_hosts {
        match address.as_str() {
            "host-gateway" => text += &format!("{host_gateway}\t{name}\n"),
            address => text += &format!("{address}\t{name}\n"),
        }
    }
    text + &format!("{address}\t{hostname}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn resolv_conf_parser_tolerates_irregular_input() {
        let text = "# x\r\nnameserver\t127.0.0.53\r\nsearch a\nnameserver ::1\nnameserver x\n\
                    nameserver 192.0.2.1\nnameserver 192.0.2.2\nsearch b c\noptions edns0";
        let parsed = ResolvConf::parse(text);
        let servers: Vec<String> = parsed.servers.iter().map(SocketAddr::to_string).collect();
        assert_eq!(servers, ["127.0.0.53:53", "[::1]:53", "192.0.2.1:53"]);
        assert_eq!(ResolvConf::parse("").servers, [([127, 0, 0, 1], 53).into()]);
    }

    #[test]
    fn link_local_nameserver_keeps_its_scope() {
        for (nameserver, expected) in [
            ("fe80::1%lo", "[fe80::1%1]:53"),
            ("fe80::1%7", "[fe80::1%7]:53"),
            ("fe80::1%gone", "[fe80::1]:53"),
            ("192.0.2.1%lo", "127.0.0.1:53"),
        ] {
            let parsed = ResolvConf::parse(&format!("nameserver {nameserver}\n")).servers;
            assert_eq!(parsed.iter().map(SocketAddr::to_string).collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn task_resolv_conf_uses_router_and_user_domains() {
        let render = |hostname, search: &[&str], options: &[&str]| {
            let text = resolv_conf(hostname, &strings(search), &strings(options));
            text.strip_prefix("nameserver 169.254.1.1\n").unwrap().to_owned()
        };
        for (search, options, expected) in [
            (&[][..], &[][..], "options ndots:0\n"),
            (&["."], &["timeout:1"], "options ndots:0 timeout:1\n"),
            (
                &["lan", "a.example"],
                &["timeout:1"],
                "search lan a.example\noptions ndots:1 timeout:1\n",
            ),
            (&["lan"], &["rotate", "ndots:2"], "search lan\noptions rotate ndots:2\n"),
        ] {
            assert_eq!(render("web-1", search, options), expected);
        }
        let with_fqdn = render("mail.example.com", &[], &[]);
        assert_eq!(with_fqdn, "search cluster.internal\noptions ndots:0\n");
    }

    #[test]
    fn hosts_file_lists_task_and_extra_hosts() {
        let extra_hosts = [("node", "host-gateway"), ("db", "192.0.2.9")]
            .map(|(name, address)| (name.to_owned(), address.to_owned()));
        let text = hosts_file("web-1", [10, 1, 0, 2].into(), [169, 254, 2, 1].into(), &extra_hosts);
        assert!(text.ends_with("169.254.2.1\tnode\n192.0.2.9\tdb\n10.1.0.2\tweb-1\n"), "{text}");
    }
}
