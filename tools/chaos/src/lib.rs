//! Chaos testing on a lab: seeded random faults, continuous client load and invariant checks.
//!
//! *Flow.* [`run`] generates a fault plan (`schedule`), starts the clients (`load`), and injects and reverts the faults
//! in order (`inject`). Meanwhile a monitor samples the running containers (`container_scan`) and the daemons' resource
//! usage (`usage`). After the last fault, the running tasks must converge to the desired state in time, removed
//! services must leave nothing behind, and the history is checked (`check`). The result is a [`ChaosVerdict`].
//!
//! This crate breaks a cluster and checks it from outside, through the public API and the kernel. It never inspects a
//! daemon's internals, and never repairs anything that the daemons should repair themselves.
//!
//! Clients write by compare-and-set, update services, drain nodes, watch, and send HTTP requests. No request is sent
//! twice; its outcome is acknowledged, rejected or unknown.

mod check;
mod container_scan;
mod error;
mod fault_tracker;
mod history;
mod inject;
mod load;
mod monitor;
mod run;
mod schedule;
mod usage;
mod verdict;

use std::collections::BTreeSet;
use std::time::Duration;

pub use crate::check::RuleViolation;
pub use crate::error::{ChaosError, Result};
pub use crate::run::run;
pub use crate::schedule::Fault;
pub use crate::verdict::ChaosVerdict;

/// Settings of a chaos run.
#[derive(Clone, Debug)]
pub struct ChaosOptions {
    pub seed: u64,
    /// Length of the fault injection phase, excluding start-up and the final checks.
    pub duration: Duration,
    pub faults: Vec<Fault>,
    /// An image of the example web server, which must be present on every worker.
    pub image: String,
    /// Maximum time after the last fault until the running tasks match the desired state.
    pub convergence_timeout: Duration,
}

impl ChaosOptions {
    pub fn new(seed: u64, duration: Duration) -> Self {
        Self {
            seed,
            duration,
            faults: Fault::ALL.to_vec(),
            image: "web:1".to_owned(),
            convergence_timeout: Duration::from_secs(60),
        }
    }

    /// Parses a list such as `workers,leader`. The result has no duplicates and follows the order of [`Fault::ALL`].
    pub fn parse_faults(text: &str) -> std::result::Result<Vec<Fault>, String> {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        let faults: BTreeSet<Fault> =
            names.map(str::parse).collect::<std::result::Result<_, _>>()?;
        if faults.is_empty() {
            return Err("the list of faults is empty".to_owned());
        }
        Ok(faults.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_list_is_parsed_and_validated() {
        assert_eq!(
            ChaosOptions::parse_faults("leader, workers"),
            Ok(vec![Fault::Workers, Fault::Leader])
        );
        assert!(ChaosOptions::parse_faults("").is_err());
        let error = ChaosOptions::parse_faults("worker").unwrap_err();
        assert!(error.contains("workers, managers, leader"), "{error}");
    }
}
