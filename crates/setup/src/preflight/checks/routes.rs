//! Checks ports 80 and 443, on which a worker's ingress proxy serves HTTP routes. A conflict is a warning only while
//! the proxy is running, because a cluster without routes never needs these ports.

use cluster_network::host_checks::FirewallBlocker;

use super::network::{format_chains, format_fixes};
use super::{CheckVerdict, ok, problem_verdict};
use crate::preflight::Severity;
use crate::preflight::facts::{HostFacts, PortProbe, PortState};

/// The cluster's own processes that may hold these ports: the worker and ingress for routes, and the traffic process
/// for published ports.
const CLUSTER_PROCESSES: [&str; 3] = ["cluster-worker", "cluster-ingress", "cluster-traffic"];

pub(super) fn ports(facts: &HostFacts) -> Option<CheckVerdict> {
    let worker = facts.worker.as_ref()?;
    let (mut seen, mut fixes, mut is_serving) = (Vec::new(), Vec::new(), false);
    for PortProbe { number, state } in &worker.route_ports {
        let PortState::InUse(owner) = state else { continue };
        match owner.as_ref().map_or("another program", |process| &process.command) {
            program if CLUSTER_PROCESSES.contains(&program) => is_serving = true,
            program => {
                seen.push(format!("{program} has port {number}"));
                fixes.push(format!("stop what has port {number}"));
            }
        }
    }
    let closed: Vec<&FirewallBlocker> = worker.route_firewall_blockers.iter().collect();
    if !closed.is_empty() {
        seen.push(format!("closed to visitors in {}", format_chains(&closed)));
        fixes.push(format_fixes(&closed));
    }
    let (seen, fix) = (seen.join("; "), fixes.join("; "));
    match (seen.is_empty(), is_serving) {
        (true, true) => ok("ingress answers on ports 80 and 443"),
        (true, false) => ok("nothing is known to take or close ports 80 and 443"),
        (false, true) => problem_verdict(Severity::Warn, seen, fix),
        (false, false) => ok(format!("{seen}; before this node is to serve routes: {fix}")),
    }
}

#[cfg(test)]
mod tests {
    use cluster_network::host_checks::{FirewallTraffic, PortRange};

    use super::*;
    use crate::preflight::checks::fixtures::check_worker_with;
    use crate::preflight::facts::PortOwner;

    #[test]
    fn busy_or_blocked_port_warns_only_while_ingress_runs() {
        let held_by =
            |command: &str| PortState::InUse(Some(PortOwner { pid: 7, command: command.into() }));
        for (https, level) in
            [(PortState::Free, Severity::Ok), (held_by(CLUSTER_PROCESSES[1]), Severity::Warn)]
        {
            let finding = check_worker_with("route-ports", |worker| {
                worker.route_ports[0].state = held_by("nginx");
                worker.route_ports[1].state = https.clone();
                worker.route_firewall_blockers = vec![FirewallBlocker {
                    traffic: FirewallTraffic::Inbound(PortRange::tcp(443)),
                    chain: "ufw".into(),
                    remedy: "`ufw allow 443/tcp`".into(),
                    is_auto_fixable: false,
                }];
            });
            assert_eq!(finding.level, level);
            assert!(finding.seen.starts_with("nginx has port 80; closed to visitors in ufw"));
            assert!(format!("{}{}", finding.seen, finding.fix).contains("`ufw allow 443/tcp`"));
        }
    }
}
