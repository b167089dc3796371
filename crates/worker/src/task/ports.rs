//! The ports that a container's image exposes, and the description of closed ports in a task's status.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::task::{ClosedPorts, Conditions};
use cluster_network::Unheard;

use super::container::EXPOSED_LABEL;
use super::status::StatusMessage;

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
pub fn describe_closed(
    closed: &[Unheard],
    targets: &[u16],
    default_port: u16,
) -> Option<StatusMessage> {
    let first = closed.first()?;
    let is_closed = |port| closed.len() > 1 && closed.iter().any(|it| it.port() == port);
    let listed = targets
        .iter()
        .rev()
        .filter(|&&target| is_closed(if target == 0 { default_port } else { target }));
    let listed: Vec<u16> = listed.copied().take(LISTED_PORTS_MAX).collect();
    let entry = |&target: &u16| {
        if target == 0 { format!("{default_port} (default)") } else { target.to_string() }
    };
    let text = if listed.is_empty() {
        first.to_string()
    } else {
        format!(
            "{first}; closed ports: {}",
            listed.iter().map(entry).collect::<Vec<_>>().join(", ")
        )
    };
    let (Unheard::Nobody { others, .. } | Unheard::LoopbackOnly { others, .. }) = first;
    let closed_ports = Some(Arc::new(ClosedPorts {
        first: first.port(),
        is_loopback_only: matches!(first, Unheard::LoopbackOnly { .. }),
        open: others.clone(),
        default_target: listed.contains(&0).then_some(default_port),
        targets: listed.into_iter().filter(|target| *target != 0).collect(),
    }));
    Some(StatusMessage { text, conditions: Conditions { closed_ports, ..Conditions::NONE } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_closed_ports_are_listed() {
        let closed = [9229, 80].map(|port| Unheard::LoopbackOnly { port, others: Vec::new() });
        let describe = |closed| describe_closed(closed, &[9229, 0, 3000], 80);
        let several = describe(&closed).unwrap();
        assert!(several.text.ends_with("; closed ports: 80 (default), 9229"));
        assert_eq!(
            cluster_model::legacy::messages::conditions(Some(&several.text), None),
            several.conditions
        );
        assert_eq!(describe(&closed[..1]).unwrap().text, closed[0].to_string());
        assert_eq!(describe(&[]), None);
    }
}
