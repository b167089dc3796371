//! The ports that a container's image exposes, and the description of closed ports in a task's status.

use std::collections::BTreeMap;

use cluster_model::task::condition::{CLOSED_PORTS, DEFAULT_PORT};
use cluster_network::Unheard;

use super::container::EXPOSED_LABEL;

const HTTP_PORT: u16 = 80;
const LISTED_PORTS_MAX: usize = 16;

/// The TCP ports of the image. They are a label of the container, so that a restarted worker knows them too.
pub fn exposed_ports(labels: &BTreeMap<String, String>) -> Vec<u16> {
    let exposed = labels.get(EXPOSED_LABEL).map_or("", String::as_str);
    exposed.split(',').filter_map(|port| port.parse().ok()).collect()
}

/// The port of routes that name none.
pub fn default_port(labels: &BTreeMap<String, String>) -> u16 {
    match exposed_ports(labels)[..] {
        [only] => only,
        _ => HTTP_PORT,
    }
}

/// Explains the first closed port. If there are several, it also lists the closed `targets`, so that an unused published
/// port does not hide the port of a route. Routed ports are at the end of `targets`, and 0 stands for `default_port`.
pub fn describe_closed(closed: &[Unheard], targets: &[u16], default_port: u16) -> Option<String> {
    let first = closed.first()?;
    let is_closed = |port| closed.iter().any(|it| it.port() == port);
    let entries = targets.iter().rev().filter_map(|&target| match target {
        0 => is_closed(default_port).then(|| format!("{default_port}{DEFAULT_PORT}")),
        port => is_closed(port).then(|| port.to_string()),
    });
    let list = entries.take(LISTED_PORTS_MAX).collect::<Vec<_>>().join(", ");
    Some(match closed.len() > 1 && !list.is_empty() {
        true => format!("{first}{CLOSED_PORTS}{list}"),
        false => first.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_closed_ports_are_listed() {
        let closed = [9229, 80].map(|port| Unheard::LoopbackOnly { port, others: Vec::new() });
        let describe = |closed| describe_closed(closed, &[9229, 0, 3000], 80);
        assert!(describe(&closed).unwrap().ends_with("; closed ports: 80 (default), 9229"));
        assert_eq!(describe(&closed[..1]), Some(closed[0].to_string()));
        assert_eq!(describe(&[]), None);
    }
}
