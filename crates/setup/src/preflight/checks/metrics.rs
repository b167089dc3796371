//! Checks the default metrics port. A port conflict is not an error, because the port is needed only if Prometheus
//! scrapes the cluster.

use super::{CheckVerdict, ok};
use crate::preflight::facts::{HostFacts, PortProbe, PortState};

pub(super) fn port(facts: &HostFacts) -> Option<CheckVerdict> {
    let PortProbe { number, state } = &facts.metrics_port;
    let owner = match state {
        PortState::Free => return ok(format!("{number} is free")),
        // The `port` check already reports a bad listen address.
        PortState::BindFailed(error) => return ok(format!("not looked at: {error}")),
        PortState::InUse(owner) => {
            owner.as_ref().map_or("another program", |process| &process.command)
        }
    };
    if owner == facts.role.binary_name() {
        ok(format!("metrics are served on {number}"))
    } else {
        ok(format!(
            "{owner} has port {number}; before this node is to be scraped, choose another with --metrics-port"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::checks::fixtures::check_with;
    use crate::preflight::facts::PortOwner;
    use crate::preflight::{DaemonRole, Severity};

    #[test]
    fn busy_metrics_port_is_reported_but_passes() {
        for (command, expected) in
            [("nginx", "nginx has port 7104"), ("cluster-worker", "are served")]
        {
            let finding = check_with(DaemonRole::Worker, "metrics-port", |facts| {
                let owner = PortOwner { pid: 7, command: command.into() };
                facts.metrics_port.state = PortState::InUse(Some(owner));
            });
            assert!(
                finding.level == Severity::Ok && finding.observed.contains(expected),
                "{finding:?}"
            );
        }
    }
}
