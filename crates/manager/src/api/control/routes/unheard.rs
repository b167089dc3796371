//! Routes whose tasks count as ready, but do not listen on the route's port.
//!
//! Workers say so in a remark on the task, in the words that they use for published ports.

use cluster_model::ingress::Route;
use cluster_model::task::condition::LOOPBACK_ONLY;
use cluster_model::{Service, State};

const AFTER_PORT: &str = " is published, but ";
const BEFORE_OTHERS: &str = "(its programs listen on ";
/// Replicas are alike, and a list has many routes.
const TASKS_MAX: usize = 16;

/// What is wrong and what to do, if none of the ready tasks takes the route's connections.
pub fn problem(state: &State, route: &Route, service: &Service) -> Option<String> {
    let ready = state.tasks_of_service(service.id).filter(|task| task.serves()).take(TASKS_MAX);
    let mut closed = ready.map(|task| Some((task.closed_route_port(service, route.port)?, task)));
    let (port, task) = closed.next()??;
    let (described, why) = read(task.status.details.message.as_deref()?)?;
    // A worker explains only the first closed port.
    closed.all(|port| port.is_some()).then(|| {
        match described == port || !why.contains(LOOPBACK_ONLY) {
            true => advice(port, why),
            false => format!("nothing listens on port {port} at the container's address"),
        }
    })
}

/// The port, and what follows it. Other remarks may stand before and behind.
fn read(message: &str) -> Option<(u16, &str)> {
    let (before, why) = message.split_once(AFTER_PORT)?;
    Some((before.rsplit(' ').next()?.parse().ok()?, why))
}

fn advice(port: u16, why: &str) -> String {
    if why.contains(LOOPBACK_ONLY) {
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
