//! Alerts: a leader that looks every second at the small world, and targets that take all that is sent.

mod quiet;
mod targets;
mod troubles;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use cluster_model::alerts::{
    AlertChange, Destination, Format, Kind, Message, Phase, TargetSpec, Warning,
};
use cluster_model::cluster::Secret;
use cluster_model::monitoring::MonitoringChange;
use cluster_model::spec::ServiceSpec;
use cluster_model::{Command, NodeId, Observed, ServiceId};
use cluster_planner::Now;
use cluster_planner::alerts::Lookout;

use crate::world::{MIB, World, spec};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const OPS: &str = "ops";

/// Spans are seconds.
struct Watched {
    world: World,
    lookout: Lookout,
    uptime_ms: u64,
    ids: u64,
    warnings: Vec<Warning>,
    /// By target: what it got since the test looked last.
    got: BTreeMap<String, Vec<Message>>,
    records: usize,
    /// A target that takes nothing.
    deaf: &'static str,
    /// Workers are busy, as with a pull, and report nothing.
    stalled: bool,
}

impl Deref for Watched {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Watched {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Watched {
    /// With the target [`OPS`], which wants all.
    fn new(nodes: u64) -> Self {
        let mut watched = Self {
            world: World::with_nodes(nodes),
            lookout: Lookout::default(),
            uptime_ms: 0,
            ids: 0,
            warnings: Vec::new(),
            got: BTreeMap::new(),
            records: 0,
            deaf: "",
            stalled: false,
        };
        watched.target(OPS, &[], false);
        watched
    }

    fn change(&mut self, change: AlertChange) {
        let (change, at_ms) = (MonitoringChange::Alerts(change), self.now_ms);
        self.apply(Command::ChangeMonitoring { change, at_ms }).expect("taken");
    }

    fn target(&mut self, name: &str, only: &[&str], only_when_down: bool) {
        let url = Secret::new("https://chat.test".into());
        let destination = Destination::Webhook { url, format: Format::Json, ca_pem: String::new() };
        let only = only.iter().map(|filter| filter.parse().expect("a filter")).collect();
        let spec = Box::new(TargetSpec {
            destination,
            only,
            only_when_down,
            lines: 10,
            header_secret: None,
        });
        self.change(AlertChange::Create { name: name.into(), spec });
    }

    fn start(&mut self, spec: ServiceSpec) -> ServiceId {
        self.ids += 1;
        self.world.create(self.ids, spec)
    }

    fn run(&mut self, name: &str, replicas: u32, image: &str) -> ServiceId {
        let mut spec = spec(name, replicas);
        spec.task.container.image = image.into();
        self.start(spec)
    }

    fn crash(&mut self, service: ServiceId, slot: u32) {
        let task = self.holder(service, slot).id;
        self.ends(task, Observed::Failed);
    }

    fn bring_back(&mut self, node: u64) {
        self.join(NodeId(node), 1024 * MIB);
    }

    fn new_leader(&mut self) {
        (self.lookout, self.uptime_ms) = (Lookout::default(), 0);
    }

    fn now(&self) -> Now {
        Now { set: self.set, ..self.now_ms.into() }
    }

    fn pass(&mut self, seconds: u64) {
        self.pass_in_steps(seconds, 1);
    }

    /// Workers take two steps between looks, so that tasks are seen on their way.
    fn pass_in_steps(&mut self, seconds: u64, step: u64) {
        for _ in 0..seconds / step {
            self.advance(step * 1000);
            self.uptime_ms += step * 1000;
            for _ in 0..2 {
                self.plan();
                if !self.stalled {
                    self.agents();
                }
            }
            self.plan();
            self.look();
        }
    }

    fn look(&mut self) {
        let now = self.now();
        let mut mint = || {
            self.ids += 1;
            self.ids
        };
        let record =
            self.lookout.plan(&self.world.state, &self.warnings, now, self.uptime_ms, &mut mint);
        if let Some(record) = record {
            self.records += 1;
            self.change(AlertChange::Record(Box::new(record)));
        }
        for outgoing in self.state.monitoring().alerts.outbox.clone() {
            let deaf = self.deaf;
            for target in outgoing.targets.into_iter().filter(|target| target != deaf) {
                self.got.entry(target.clone()).or_default().push((*outgoing.message).clone());
                self.change(AlertChange::Delivered { target, message: Some(outgoing.message.id) });
            }
        }
    }

    fn messages(&mut self, target: &str) -> Vec<Message> {
        self.got.remove(target).unwrap_or_default()
    }

    #[track_caller]
    fn only(&mut self, target: &str, phase: Phase, kind: Kind) -> Message {
        let mut messages = self.messages(target);
        let all: Vec<_> =
            messages.iter().map(|it| (it.phase, it.trouble.map(|(_, kind)| kind))).collect();
        assert_eq!(all, [(phase, Some(kind))], "{messages:#?}");
        messages.remove(0)
    }

    #[track_caller]
    fn is_quiet(&self) {
        assert_eq!(self.got, BTreeMap::new());
    }
}
