//! Test harness for alerts: a leader that evaluates the simulated cluster every second, and targets that accept every
//! message.

mod lifecycle;
mod no_false_alerts;
mod targets;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use cluster_model::alerts::{
    AlertChange, AlertDestination, AlertKind, AlertMessage, AlertPhase, AlertTargetSpec,
    ClusterWarning, WebhookFormat,
};
use cluster_model::cluster::Secret;
use cluster_model::monitoring::MonitoringChange;
use cluster_model::spec::ServiceSpec;
use cluster_model::{Command, NodeId, ObservedState, ServiceId};
use cluster_planner::PlanTime;
use cluster_planner::alerts::AlertEvaluator;

use crate::world::{MIB, TestWorld, spec};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const OPS: &str = "ops";

/// A simulated cluster with alert evaluation. Durations are in seconds.
struct AlertWorld {
    world: TestWorld,
    evaluator: AlertEvaluator,
    /// Time since the current leader was elected.
    uptime_ms: u64,
    last_id: u64,
    warnings: Vec<ClusterWarning>,
    /// Messages that each target has received since the test last took them.
    received: BTreeMap<String, Vec<AlertMessage>>,
    /// Number of changes of the alert state that were written to the log.
    recorded_updates: usize,
    /// Name of a target to which no message is delivered.
    failing_target: &'static str,
    /// Whether workers send no reports, as during a slow image pull.
    workers_stalled: bool,
}

impl Deref for AlertWorld {
    type Target = TestWorld;

    fn deref(&self) -> &TestWorld {
        &self.world
    }
}

impl DerefMut for AlertWorld {
    fn deref_mut(&mut self) -> &mut TestWorld {
        &mut self.world
    }
}

impl AlertWorld {
    /// Creates a cluster with the target [`OPS`], which subscribes to all alerts.
    fn new(nodes: u64) -> Self {
        let mut world = Self {
            world: TestWorld::with_nodes(nodes),
            evaluator: AlertEvaluator::default(),
            uptime_ms: 0,
            last_id: 0,
            warnings: Vec::new(),
            received: BTreeMap::new(),
            recorded_updates: 0,
            failing_target: "",
            workers_stalled: false,
        };
        world.add_target(OPS, &[], false);
        world
    }

    fn change_alerts(&mut self, change: AlertChange) {
        let (change, at_ms) = (MonitoringChange::Alerts(change), self.now_ms);
        self.apply(Command::ChangeMonitoring { change, at_ms }).expect("accepted");
    }

    fn add_target(&mut self, name: &str, only: &[&str], only_when_down: bool) {
        let url = Secret::new("https://chat.test".into());
        let destination =
            AlertDestination::Webhook { url, format: WebhookFormat::Json, ca_pem: String::new() };
        let only = only.iter().map(|filter| filter.parse().expect("a filter")).collect();
        let spec = Box::new(AlertTargetSpec {
            destination,
            only,
            only_when_down,
            lines: 10,
            header_secret: None,
        });
        self.change_alerts(AlertChange::Create { name: name.into(), spec });
    }

    fn create_service(&mut self, spec: ServiceSpec) -> ServiceId {
        self.last_id += 1;
        self.world.create(self.last_id, spec)
    }

    fn deploy(&mut self, name: &str, replicas: u32, image: &str) -> ServiceId {
        let mut spec = spec(name, replicas);
        spec.task.container.image = image.into();
        self.create_service(spec)
    }

    fn crash_slot(&mut self, service: ServiceId, slot: u32) {
        let task = self.slot_task(service, slot).id;
        self.exit_task(task, ObservedState::Failed);
    }

    fn join_node(&mut self, node: u64) {
        self.join(NodeId(node), 1024 * MIB);
    }

    fn elect_new_leader(&mut self) {
        (self.evaluator, self.uptime_ms) = (AlertEvaluator::default(), 0);
    }

    fn now(&self) -> PlanTime {
        PlanTime { adjustment: self.last_clock_jump, ..self.now_ms.into() }
    }

    fn run_seconds(&mut self, seconds: u64) {
        self.run_in_steps(seconds, 1);
    }

    /// Runs the cluster for `seconds`, and evaluates alerts every `step_seconds`. Workers take two steps between
    /// evaluations, so that the evaluator sees tasks in intermediate states.
    fn run_in_steps(&mut self, seconds: u64, step_seconds: u64) {
        for _ in 0..seconds / step_seconds {
            self.advance_time(step_seconds * 1000);
            self.uptime_ms += step_seconds * 1000;
            for _ in 0..2 {
                self.run_planner();
                if !self.workers_stalled {
                    self.step_agents();
                }
            }
            self.run_planner();
            self.evaluate_and_deliver();
        }
    }

    fn evaluate_and_deliver(&mut self) {
        let now = self.now();
        let mut next_id = || {
            self.last_id += 1;
            self.last_id
        };
        let record = self.evaluator.plan(
            &self.world.state,
            &self.warnings,
            now,
            self.uptime_ms,
            &mut next_id,
        );
        if let Some(record) = record {
            self.recorded_updates += 1;
            self.change_alerts(AlertChange::Record(Box::new(record)));
        }
        for outgoing in self.state.monitoring().alerts.outbox.clone() {
            let failing_target = self.failing_target;
            for target in outgoing.targets.into_iter().filter(|target| target != failing_target) {
                self.received.entry(target.clone()).or_default().push((*outgoing.message).clone());
                self.change_alerts(AlertChange::Delivered {
                    target,
                    message: Some(outgoing.message.id),
                });
            }
        }
    }

    fn take_messages(&mut self, target: &str) -> Vec<AlertMessage> {
        self.received.remove(target).unwrap_or_default()
    }

    #[track_caller]
    fn expect_message(&mut self, target: &str, phase: AlertPhase, kind: AlertKind) -> AlertMessage {
        let mut messages = self.take_messages(target);
        let actual: Vec<_> = messages
            .iter()
            .map(|message| (message.phase, message.trouble.map(|(_, kind)| kind)))
            .collect();
        assert_eq!(actual, [(phase, Some(kind))], "{messages:#?}");
        messages.remove(0)
    }

    #[track_caller]
    fn assert_no_messages(&self) {
        assert_eq!(self.received, BTreeMap::new());
    }
}
