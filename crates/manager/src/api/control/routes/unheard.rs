//! Routes whose tasks count as ready, but do not listen on the route's port.
//!
//! Workers say so in a remark on the task, in the words that they use for published ports.

use cluster_model::ingress::Route;
use cluster_model::task::condition::OpenPorts;
use cluster_model::{Service, State};
use cluster_wire::held::published_targets;

const AFTER_PORT: &str = " is published, but ";
const BEFORE_OTHERS: &str = "(its programs listen on ";
const LOOPBACK: &str = "127.0.0.1 only";
/// Workers list at most this many open ports.
const OPEN_PORTS_MAX: usize = 8;
/// Replicas are alike, and a list has many routes.
const TASKS_MAX: usize = 16;

/// What is wrong and what to do, if none of the ready tasks takes the route's connections.
pub fn problem(state: &State, route: &Route, service: &Service) -> Option<String> {
    // Only workers know the default port, which depends on the image: it is the one that nothing else names.
    let is_of_route = |port: u16| match route.port {
        0 => {
            let of_hosts = service.spec.task.host_ports.iter().map(|it| it.target);
            let mut named = published_targets(service).chain(of_hosts);
            !named.any(|it| it == port) && service.routes().iter().all(|it| it.port != port)
        }
        own => own == port,
    };
    let ready = state.tasks_of_service(service.id).filter(|task| task.serves()).take(TASKS_MAX);
    let mut remarks = ready.map(|task| {
        let (port, why) = read(task.status.details.message.as_deref()?)?;
        if is_of_route(port) {
            return Some((port, why));
        }
        // A worker names only the first closed port, but its list of open ports shows whether the route's is closed too.
        let OpenPorts::Only(open) = task.open_ports() else { return None };
        let is_complete = open.len() < OPEN_PORTS_MAX && !why.contains(LOOPBACK);
        (is_complete && route.port != 0 && !open.contains(&route.port)).then_some((route.port, why))
    });
    let (port, why) = remarks.next()??;
    remarks.all(|remark| remark.is_some()).then(|| advice(port, why))
}

/// The port, and what follows it. Other remarks may stand before and behind.
fn read(message: &str) -> Option<(u16, &str)> {
    let (before, why) = message.split_once(AFTER_PORT)?;
    Some((before.rsplit(' ').next()?.parse().ok()?, why))
}

fn advice(port: u16, why: &str) -> String {
    if why.contains(LOOPBACK) {
        return format!("port {port} listens on 127.0.0.1 only: let the program listen on 0.0.0.0");
    }
    match why.split_once(BEFORE_OTHERS).and_then(|(_, rest)| rest.split_once(')')) {
        Some((others, _)) if others.contains(',') => {
            format!("nothing listens on port {port}: give the route `port=` one of {others}")
        }
        Some((other, _)) => {
            format!("nothing listens on port {port}: give the route `port={other}`")
        }
        None => format!("nothing listens on port {port}, or on any other"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remarks_become_advice() {
        let advised = |message: &str| read(message).map(|(port, why)| advice(port, why));
        let nobody = "port 80 is published, but nothing listens on it in the container";
        let hidden =
            "port 80 is published, but its program listens on 127.0.0.1 only, which nobody";
        for (message, end) in [
            (nobody.to_owned(), "port 80, or on any other"),
            (format!("a; {nobody} (its programs listen on 3000); b (c)"), "route `port=3000`"),
            (format!("{nobody} (its programs listen on 22, 3000)"), "one of 22, 3000"),
            (hidden.to_owned(), "listen on 0.0.0.0"),
        ] {
            assert!(advised(&message).unwrap().ends_with(end), "{message}");
        }
        assert_eq!(advised("has 20 zombie processes"), None);
    }
}
