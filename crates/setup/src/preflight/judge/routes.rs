//! Ports 80 and 443 of a worker. A cluster may never have a route, so nothing is wrong with them until ingress runs.

use cluster_network::survey::Obstacle;

use super::network::{places, remedies};
use super::{Verdict, bad, ok};
use crate::preflight::Level;
use crate::preflight::facts::{Facts, Port, PortState};

/// The worker and ingress have the sockets of routes, and the traffic process has those of published ports.
const OURS: [&str; 3] = ["cluster-worker", "cluster-ingress", "cluster-traffic"];

pub(super) fn ports(facts: &Facts) -> Option<Verdict> {
    let worker = facts.worker.as_ref()?;
    let (mut seen, mut fixes, mut serves) = (Vec::new(), Vec::new(), false);
    for Port { number, state } in &worker.route_ports {
        let PortState::Taken(holder) = state else { continue };
        match holder.as_ref().map_or("another program", |process| &process.command) {
            program if OURS.contains(&program) => serves = true,
            program => {
                seen.push(format!("{program} has port {number}"));
                fixes.push(format!("stop what has port {number}"));
            }
        }
    }
    let closed: Vec<&Obstacle> = worker.route_obstacles.iter().collect();
    if !closed.is_empty() {
        seen.push(format!("closed to visitors in {}", places(&closed)));
        fixes.push(remedies(&closed));
    }
    let (seen, fix) = (seen.join("; "), fixes.join("; "));
    match (seen.is_empty(), serves) {
        (true, true) => ok("ingress answers on ports 80 and 443"),
        (true, false) => ok("nothing is known to take or close ports 80 and 443"),
        (false, true) => bad(Level::Warn, seen, fix),
        (false, false) => ok(format!("{seen}; before this node is to serve routes: {fix}")),
    }
}

#[cfg(test)]
mod tests {
    use cluster_network::survey::{Ports, Purpose};

    use super::*;
    use crate::preflight::facts::Process;
    use crate::preflight::judge::sample::worker_spoiled;

    #[test]
    fn a_taken_or_closed_port_is_a_warning_only_where_routes_are_served() {
        let held_by =
            |command: &str| PortState::Taken(Some(Process { pid: 7, command: command.into() }));
        for (https, level) in [(PortState::Free, Level::Ok), (held_by(OURS[1]), Level::Warn)] {
            let found = worker_spoiled("route-ports", |worker| {
                worker.route_ports[0].state = held_by("nginx");
                worker.route_ports[1].state = https.clone();
                worker.route_obstacles = vec![Obstacle {
                    way: Purpose::Ports(Ports::tcp(443)),
                    place: "ufw".into(),
                    remedy: "`ufw allow 443/tcp`".into(),
                    is_ours_to_clear: false,
                }];
            });
            assert_eq!(found.level, level);
            assert!(found.seen.starts_with("nginx has port 80; closed to visitors in ufw"));
            assert!(format!("{}{}", found.seen, found.fix).contains("`ufw allow 443/tcp`"));
        }
    }
}
