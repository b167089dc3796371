//! Detects routes whose tasks count as ready, but do not listen on the route's port.

use cluster_model::ingress::Route;
use cluster_model::task::ClosedPorts;
use cluster_model::{Service, State};

/// Maximum number of tasks to examine. Replicas behave alike, and a listing may have many routes.
const TASKS_MAX: usize = 16;

/// Returns the problem and its remedy if none of the ready tasks accepts the route's connections.
pub fn diagnose(state: &State, route: &Route, service: &Service) -> Option<String> {
    let ready = state.tasks_of_service(service.id).filter(|task| task.is_serving()).take(TASKS_MAX);
    let mut closed = ready.map(|task| Some((task.closed_route_port(service, route.port)?, task)));
    let (port, task) = closed.next()??;
    let closed_ports = task.conditions().closed_ports.as_deref()?;
    closed.all(|port| port.is_some()).then(|| advice(port, closed_ports))
}

fn advice(port: u16, closed: &ClosedPorts) -> String {
    let open: Vec<String> = closed.open.iter().map(u16::to_string).collect();
    match &open[..] {
        _ if closed.is_loopback_only && closed.first == port => {
            format!("port {port} listens on 127.0.0.1 only: let the program listen on 0.0.0.0")
        }
        // A worker reports details only for the first closed port.
        _ if closed.is_loopback_only => {
            format!("nothing listens on port {port} at the container's address")
        }
        [] => format!(
            "nothing listens on port {port}, or on any other; the program may still be starting"
        ),
        [other] => format!("nothing listens on port {port}: give the route `port={other}`"),
        others => format!(
            "nothing listens on port {port}: give the route `port=` one of {}",
            others.join(", ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_the_open_ports() {
        for (open, is_loopback_only, expected_suffix) in [
            (vec![], false, "any other; the program may still be starting"),
            (vec![3000], false, "route `port=3000`"),
            (vec![22, 3000], false, "one of 22, 3000"),
            (vec![], true, "listen on 0.0.0.0"),
        ] {
            let advice = advice(
                80,
                &ClosedPorts { first: 80, open, is_loopback_only, ..ClosedPorts::default() },
            );
            assert!(advice.ends_with(expected_suffix), "{advice}");
        }
    }
}
