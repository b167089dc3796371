//! Fixed addresses that the file gives to services. The cluster assigns its own, so the fixed ones would reach nothing.

use std::net::IpAddr;

use cluster_pb::types::v1 as pb;

use super::Notice;
use super::part::Part;

const KEYS: [&str; 2] = ["ipv4_address", "ipv6_address"];

/// Replaces uses of such an address by the name of the service that was to have it.
pub fn replace(
    owners: &[(&str, &str)],
    service: &Part<'_>,
    container: &mut pb::ContainerSpec,
    notices: &mut Vec<Notice>,
) {
    if owners.is_empty() {
        return;
    }
    let mut report = |key: &str, address: &str, owner: &str, instead: &str| {
        let at = service.get(key).unwrap_or_else(|| service.clone());
        notices.push(at.notice(format!(
            "the file gives {address} to {owner}, and the cluster gives other addresses; {instead}"
        )));
    };
    let options = container.options.get_or_insert_default();
    let mut is_right = |key: &str, address: &str, instead: &str| {
        let owner = owners.iter().find(|(known, _)| *known == address);
        owner.is_none_or(|(_, owner)| {
            report(key, address, owner, instead);
            false
        })
    };
    options.dns.retain(|server| is_right("dns", server, "the nodes' name servers are asked"));
    options
        .hosts
        .retain(|host| is_right("extra_hosts", &host.address, "its name leads to the service"));
    for (key, texts) in [("environment", &mut container.env), ("command", &mut container.args)] {
        for text in texts {
            for (address, owner) in owners {
                if let Some(other) = with_name(text, address, owner) {
                    *text = other;
                    report(key, address, owner, &format!("`{owner}` is written instead"));
                }
            }
        }
    }
}

/// The fixed addresses, each with its service.
pub fn owners<'a>(services: &Part<'a>) -> Vec<(&'a str, &'a str)> {
    let mut owners = Vec::new();
    for (key, service) in services.services().unwrap_or_default() {
        let networks = service.get("networks").and_then(|networks| networks.named().ok());
        for (_, network) in networks.unwrap_or_default() {
            let wanted = KEYS.iter().filter_map(|key| network.get(key)?.text().ok());
            let addresses = wanted.filter(|text| text.parse::<IpAddr>().is_ok());
            owners.extend(addresses.map(|address| (address, key)));
        }
    }
    owners
}

/// Returns the text with the name in place of the address; none if the address does not occur. Ranges stay as they are.
fn with_name(text: &str, address: &str, name: &str) -> Option<String> {
    let is_part = |c: char| c.is_ascii_hexdigit() || ".:".contains(c);
    let mut written = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(address) {
        let (before, after) = (&rest[..at], &rest[at + address.len()..]);
        let is_range = after
            .strip_prefix('/')
            .is_some_and(|after| after.starts_with(|c: char| c.is_ascii_digit()));
        let follows = written.chars().chain(before.chars()).next_back();
        let is_longer = match address.contains(':') {
            true => follows.is_some_and(is_part) || after.starts_with(is_part),
            false => {
                let is_number = |c: char| c.is_ascii_digit() || c == '.';
                follows.is_some_and(is_number) || after.starts_with(is_number)
            }
        };
        written.push_str(before);
        written.push_str(if is_range || is_longer { address } else { name });
        rest = after;
    }
    written.push_str(rest);
    (written != text).then_some(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_taken_for_one_only_where_it_stands_alone() {
        let written = |text: &str| with_name(text, "10.0.0.5", "db");
        assert_eq!(written("jdbc:mysql://10.0.0.5:3306/a"), Some("jdbc:mysql://db:3306/a".into()));
        assert_eq!(written("A=10.0.0.5,10.0.0.5"), Some("A=db,db".into()));
        assert_eq!(written("http://10.0.0.5/path"), Some("http://db/path".into()));
        for other in ["10.0.0.50", "110.0.0.5", "TRUSTED=10.0.0.5/32", "10.0.0.5.1", "db"] {
            assert_eq!(written(other), None, "{other}");
        }
        assert_eq!(with_name("A=fd00::5", "fd00::5", "db"), Some("A=db".into()));
        assert_eq!(with_name("A=fd00::55", "fd00::5", "db"), None);
    }
}
