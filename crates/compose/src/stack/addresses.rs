//! Handles static IP addresses of services. The cluster assigns its own addresses, so the static ones would be
//! unreachable.

use std::net::IpAddr;

use cluster_pb::types::v1 as pb;

use super::StackNotice;
use super::field::YamlField;

const ADDRESS_KEYS: [&str; 2] = ["ipv4_address", "ipv6_address"];

/// Replaces each use of a static address with the name of the service that owns it. `owners` is the result of
/// [`static_addresses`]. Entries of `dns` and `extra_hosts` that use such an address are removed.
pub fn replace_static_addresses(
    owners: &[(&str, &str)],
    service: &YamlField<'_>,
    container: &mut pb::ContainerSpec,
    notices: &mut Vec<StackNotice>,
) {
    if owners.is_empty() {
        return;
    }
    let mut report = |key: &str, address: &str, owner: &str, remedy: &str| {
        let field = service.get(key).unwrap_or_else(|| service.clone());
        notices.push(field.notice(format!(
            "the file gives {address} to {owner}, and the cluster gives other addresses; {remedy}"
        )));
    };
    let options = container.options.get_or_insert_default();
    let mut should_keep = |key: &str, address: &str, remedy: &str| {
        let owner = owners.iter().find(|(owned, _)| *owned == address);
        owner.is_none_or(|(_, owner)| {
            report(key, address, owner, remedy);
            false
        })
    };
    options.dns.retain(|server| should_keep("dns", server, "the nodes' DNS servers are used"));
    options.hosts.retain(|host| {
        should_keep("extra_hosts", &host.address, "its name resolves to the service")
    });
    for (key, texts) in [("environment", &mut container.env), ("command", &mut container.args)] {
        for text in texts {
            for (address, owner) in owners {
                if let Some(replaced) = replace_address(text, address, owner) {
                    *text = replaced;
                    report(key, address, owner, &format!("`{owner}` is written instead"));
                }
            }
        }
    }
}

/// Returns `(address, service key)` for each static address in the file.
pub fn static_addresses<'a>(services: &YamlField<'a>) -> Vec<(&'a str, &'a str)> {
    let mut owners = Vec::new();
    for (key, service) in services.service_entries().unwrap_or_default() {
        let networks = service.get("networks").and_then(|networks| networks.all_entries().ok());
        for (_, network) in networks.unwrap_or_default() {
            let values = ADDRESS_KEYS.iter().filter_map(|key| network.get(key)?.text().ok());
            let addresses = values.filter(|text| text.parse::<IpAddr>().is_ok());
            owners.extend(addresses.map(|address| (address, key)));
        }
    }
    owners
}

/// Replaces the address with the name, or returns `None` if the address does not occur. CIDR ranges are not changed.
fn replace_address(text: &str, address: &str, name: &str) -> Option<String> {
    let is_ipv6_char = |c: char| c.is_ascii_hexdigit() || ".:".contains(c);
    let mut output = String::new();
    let mut rest = text;
    while let Some(index) = rest.find(address) {
        let (before, after) = (&rest[..index], &rest[index + address.len()..]);
        let is_cidr = after
            .strip_prefix('/')
            .is_some_and(|after| after.starts_with(|c: char| c.is_ascii_digit()));
        let previous = output.chars().chain(before.chars()).next_back();
        let is_in_longer_address = if address.contains(':') {
            previous.is_some_and(is_ipv6_char) || after.starts_with(is_ipv6_char)
        } else {
            let is_ipv4_char = |c: char| c.is_ascii_digit() || c == '.';
            previous.is_some_and(is_ipv4_char) || after.starts_with(is_ipv4_char)
        };
        output.push_str(before);
        output.push_str(if is_cidr || is_in_longer_address { address } else { name });
        rest = after;
    }
    output.push_str(rest);
    (output != text).then_some(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_addresses_are_replaced() {
        let replace = |text: &str| replace_address(text, "10.0.0.5", "db");
        assert_eq!(replace("jdbc:mysql://10.0.0.5:3306/a"), Some("jdbc:mysql://db:3306/a".into()));
        assert_eq!(replace("A=10.0.0.5,10.0.0.5"), Some("A=db,db".into()));
        assert_eq!(replace("http://10.0.0.5/path"), Some("http://db/path".into()));
        for other in ["10.0.0.50", "110.0.0.5", "TRUSTED=10.0.0.5/32", "10.0.0.5.1", "db"] {
            assert_eq!(replace(other), None, "{other}");
        }
        assert_eq!(replace_address("A=fd00::5", "fd00::5", "db"), Some("A=db".into()));
        assert_eq!(replace_address("A=fd00::55", "fd00::5", "db"), None);
    }
}
