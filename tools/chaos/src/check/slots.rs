//! Checks the running containers, one sample at a time. Samples come from the kernel, never from the cluster's own
//! reports.
//!
//! | rule | violated by |
//! | --- | --- |
//! | `slot` | two tasks in a slot with its own data, or three in another, in two consecutive samples of settled nodes |
//! | `leftover` | a task on a settled node 15 s after its service was removed; any task 30 s after the end of the run |
//!
//! A node is *settled* when it has had no fault for [`GracePeriods::settle`]. A partitioned node may still run tasks
//! that were replaced elsewhere, and has that long after it reconnects to stop them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::RuleViolation;

/// A container with at least one live process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LiveContainer {
    pub node: String,
    pub task: String,
    /// `None` until the container's process has executed its entrypoint.
    pub identity: Option<TaskIdentity>,
}

/// The service and slot of a container, read from its environment variables.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskIdentity {
    pub service_id: String,
    pub service: String,
    pub slot: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct GracePeriods {
    /// Time that a node has after a fault to stop replaced tasks.
    pub settle: Duration,
    /// Time that a removed service's tasks have to stop.
    pub removal: Duration,
}

/// Facts about the run that the checker needs in addition to the running containers.
pub trait RunContext {
    /// Returns the time since a fault was last injected or reverted on the node.
    fn time_since_fault(&self, node: &str) -> Duration;
    /// Returns the time since the removal of the service was acknowledged.
    fn time_since_removal(&self, service_id: &str) -> Option<Duration>;
    /// Returns the maximum number of concurrent tasks in one slot: two if the new task starts first.
    fn max_tasks_per_slot(&self, service: &str) -> usize;
    /// Returns whether the service has one slot on each node.
    fn is_global(&self, service: &str) -> bool;
}

/// A slot or service, with the tasks that appear to violate a rule.
type SuspectedViolation = (String, BTreeSet<String>);

#[derive(Debug)]
pub struct SlotChecker {
    grace: GracePeriods,
    suspected: BTreeSet<SuspectedViolation>,
    reported: BTreeSet<SuspectedViolation>,
    /// Number of samples in which at least one slot could be checked.
    pub checked_samples: u64,
}

impl SlotChecker {
    pub fn new(grace: GracePeriods) -> Self {
        Self { grace, suspected: BTreeSet::new(), reported: BTreeSet::new(), checked_samples: 0 }
    }

    pub fn check_sample(
        &mut self,
        live: &[LiveContainer],
        context: &impl RunContext,
    ) -> Vec<RuleViolation> {
        let mut violations = Vec::new();
        let settled =
            |live: &&LiveContainer| context.time_since_fault(&live.node) >= self.grace.settle;
        let mut slots: BTreeMap<String, (usize, BTreeSet<String>)> = BTreeMap::new();
        let mut suspected = BTreeSet::new();
        for container in live.iter().filter(settled) {
            let Some(identity) = &container.identity else { continue };
            let mut slot =
                format!("{}.{} ({})", identity.service, identity.slot, identity.service_id);
            if context.is_global(&identity.service) {
                slot = format!("{slot} of {}", container.node);
            }
            let entry = slots
                .entry(slot)
                .or_insert((context.max_tasks_per_slot(&identity.service), BTreeSet::new()));
            entry.1.insert(format!("{} on {}", container.task, container.node));
            let removed = context.time_since_removal(&identity.service_id);
            if let Some(ago) = removed.filter(|ago| *ago > self.grace.removal) {
                let key = (identity.service_id.clone(), BTreeSet::from([container.task.clone()]));
                if self.reported.insert(key) {
                    let detail = format!(
                        "{} of {} ({}) runs on {}, {:.1} s after the removal",
                        container.task,
                        identity.service,
                        identity.service_id,
                        container.node,
                        ago.as_secs_f64()
                    );
                    violations.push(RuleViolation::new("leftover", detail));
                }
            }
        }
        self.checked_samples += u64::from(!slots.is_empty());
        for (slot, (limit, tasks)) in slots {
            if tasks.len() <= limit {
                continue;
            }
            let key = (slot, tasks);
            if self.suspected.contains(&key) && self.reported.insert(key.clone()) {
                let tasks: Vec<&str> = key.1.iter().map(String::as_str).collect();
                let detail = format!("{} is filled by {}", key.0, tasks.join(" and "));
                violations.push(RuleViolation::new("slot", detail));
            }
            suspected.insert(key);
        }
        self.suspected = suspected;
        violations
    }
}

/// The desired state of a service, as read from the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredService {
    pub service_id: String,
    pub service: String,
    pub replicas: u32,
    pub is_global: bool,
}

/// Describes every surplus or missing task; the result is empty if the running tasks match the desired state. Only the
/// number of slots is compared, because slots keep their numbers when a service scales down.
pub fn differences(
    desired: &[DesiredService],
    nodes: &[String],
    live: &[LiveContainer],
) -> Vec<String> {
    let mut problems = Vec::new();
    let mut filled: BTreeMap<&str, BTreeMap<String, Vec<String>>> = BTreeMap::new();
    for container in live {
        let label = format!("{} on {}", container.task, container.node);
        let Some(identity) = &container.identity else {
            problems.push(format!("{label} is not yet its program"));
            continue;
        };
        let Some(service) =
            desired.iter().find(|candidate| candidate.service_id == identity.service_id)
        else {
            problems.push(format!("{label} is of {}, which is gone", identity.service));
            continue;
        };
        let slot =
            if service.is_global { container.node.clone() } else { identity.slot.to_string() };
        filled.entry(&service.service_id).or_default().entry(slot).or_default().push(label);
    }
    for service in desired {
        let name = format!("{} ({})", service.service, service.service_id);
        let slots = filled.remove(service.service_id.as_str()).unwrap_or_default();
        for (slot, tasks) in slots.iter().filter(|(_, tasks)| tasks.len() > 1) {
            problems.push(format!("slot {slot} of {name} is filled by {}", tasks.join(" and ")));
        }
        let count = if service.is_global { nodes.len() } else { service.replicas as usize };
        if slots.len() != count {
            let slots: Vec<_> = slots.into_keys().collect();
            let slots = slots.join(", ");
            problems.push(format!("{name} should fill {count} slots and fills: {slots}"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE_PERIODS: GracePeriods =
        GracePeriods { settle: Duration::from_secs(10), removal: Duration::from_secs(5) };

    struct FakeContext {
        secs_since_fault: BTreeMap<&'static str, u64>,
        removed: Option<u64>,
    }

    impl RunContext for FakeContext {
        fn time_since_fault(&self, node: &str) -> Duration {
            Duration::from_secs(*self.secs_since_fault.get(node).unwrap_or(&100))
        }

        fn time_since_removal(&self, _: &str) -> Option<Duration> {
            self.removed.map(Duration::from_secs)
        }

        fn max_tasks_per_slot(&self, service: &str) -> usize {
            if service == "first" { 2 } else { 1 }
        }

        fn is_global(&self, service: &str) -> bool {
            service == "everywhere"
        }
    }

    const NO_FAULTS: FakeContext = FakeContext { secs_since_fault: BTreeMap::new(), removed: None };

    fn live(node: &str, task: &str, service: &str, slot: u32) -> LiveContainer {
        let identity =
            TaskIdentity { service_id: "id".to_owned(), service: service.to_owned(), slot };
        LiveContainer { node: node.to_owned(), task: task.to_owned(), identity: Some(identity) }
    }

    fn violated_rules(live: &[LiveContainer], context: &FakeContext) -> Vec<&'static str> {
        let mut checker = SlotChecker::new(GRACE_PERIODS);
        let mut found = checker.check_sample(live, context);
        found.extend(checker.check_sample(live, context));
        found.extend(checker.check_sample(live, context));
        found.into_iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn duplicate_slot_is_reported_once() {
        let both = [live("n1", "a", "web", 1), live("n2", "b", "web", 1)];
        assert_eq!(violated_rules(&both, &NO_FAULTS), ["slot"]);
        assert_eq!(
            SlotChecker::new(GRACE_PERIODS).check_sample(&both, &NO_FAULTS),
            [],
            "one sample may straddle a change"
        );
        assert_eq!(
            violated_rules(&[live("n1", "a", "web", 1), live("n1", "b", "web", 1)], &NO_FAULTS),
            ["slot"]
        );
        assert_eq!(
            violated_rules(&[live("n1", "a", "web", 1), live("n2", "b", "web", 2)], &NO_FAULTS),
            [] as [&str; 0]
        );
    }

    #[test]
    fn recovered_node_gets_a_grace_period() {
        let both = [live("n1", "a", "web", 1), live("n2", "b", "web", 1)];
        let recovered = |since| FakeContext {
            secs_since_fault: BTreeMap::from([("n1", since)]),
            removed: None,
        };
        assert_eq!(violated_rules(&both, &recovered(9)), [] as [&str; 0]);
        assert_eq!(violated_rules(&both, &recovered(10)), ["slot"]);
    }

    #[test]
    fn slot_limits_apply_to_start_first_and_global_services() {
        let mut three = vec![live("n1", "a", "first", 1), live("n2", "b", "first", 1)];
        assert_eq!(violated_rules(&three, &NO_FAULTS), [] as [&str; 0]);
        three.push(live("n3", "c", "first", 1));
        assert_eq!(violated_rules(&three, &NO_FAULTS), ["slot"]);
        let global = [live("n1", "a", "everywhere", 0), live("n2", "b", "everywhere", 0)];
        assert_eq!(violated_rules(&global, &NO_FAULTS), [] as [&str; 0]);
        let global = [live("n1", "a", "everywhere", 0), live("n1", "b", "everywhere", 0)];
        assert_eq!(violated_rules(&global, &NO_FAULTS), ["slot"]);
    }

    #[test]
    fn task_of_removed_service_is_reported() {
        let containers = [live("n1", "a", "web", 1)];
        let after =
            |removed| FakeContext { secs_since_fault: BTreeMap::new(), removed: Some(removed) };
        assert_eq!(violated_rules(&containers, &after(5)), [] as [&str; 0]);
        assert_eq!(violated_rules(&containers, &after(6)), ["leftover"]);
    }

    #[test]
    fn differences_list_surplus_and_missing_tasks() {
        let desired = |replicas, is_global| DesiredService {
            service_id: "id".to_owned(),
            service: "web".to_owned(),
            replicas,
            is_global,
        };
        let nodes = ["n1".to_owned(), "n2".to_owned()];
        let both = [live("n1", "a", "web", 1), live("n2", "b", "web", 2)];
        assert_eq!(differences(&[desired(2, false)], &nodes, &both), [] as [&str; 0]);
        assert_eq!(differences(&[desired(1, false)], &nodes, &both).len(), 1);
        assert_eq!(differences(&[desired(3, false)], &nodes, &both).len(), 1);
        assert_eq!(differences(&[], &nodes, &both).len(), 2);
        let gap = [live("n1", "a", "web", 1), live("n2", "b", "web", 3)];
        assert_eq!(differences(&[desired(2, false)], &nodes, &gap), [] as [&str; 0], "scaled down");
        let duplicates = [live("n1", "a", "web", 1), live("n2", "b", "web", 1)];
        assert_eq!(differences(&[desired(1, false)], &nodes, &duplicates).len(), 1);
        assert_eq!(differences(&[desired(0, true)], &nodes, &duplicates), [] as [&str; 0]);
        assert_eq!(differences(&[desired(0, true)], &nodes, &duplicates[..1]).len(), 1);
    }
}
