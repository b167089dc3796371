//! A cluster in miniature: one state, agents that do what is assigned to them, and a clock that moves
//! when asked. Every write goes through `World::apply`, which checks the invariants.

mod agents;
mod checks;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::data::Disks;
use cluster_model::ClusterVersion;
use cluster_model::node::NodeDescription;
use cluster_model::spec::{Disconnect, Mode, Resources, ServiceSpec};
pub use cluster_model::testing::service as spec;
use cluster_model::volume::VolumeSpec;
use cluster_model::{
    Availability, Change, Command, NodeId, NodeSpec, Refusal, Reply, Rollout, ServiceId, State,
    Steer, Task, TaskId,
};
use cluster_planner::{ClockSet, Ids, Looks, Note, Now, Plan, Scope, keep_deadlines, plan_looking};

pub const MIB: u64 = 1 << 20;
pub const LEASE_MS: u64 = 3_000;
/// Tasks with this image never start.
pub const BAD: &str = "bad";
/// Tasks with this image fail as soon as they run.
pub const CRASH: &str = "crash";
/// Tasks with this image run, but let no connections come.
pub const UNREADY: &str = "unready";
/// Jobs with this image do not end by themselves.
pub const LONG: &str = "long";

pub struct World {
    pub state: State,
    pub now_ms: u64,
    /// How the leader's clock was set last.
    pub set: Option<ClockSet>,
    index: u64,
    ids: Ids,
    /// When each node was last heard; a node that is cut off is heard no more.
    heard: BTreeMap<NodeId, u64>,
    pub cut: Vec<NodeId>,
    pub log: Vec<Command>,
    pub wake_at_ms: Option<u64>,
    /// Images that make tasks fail do so no more.
    pub healed: bool,
    /// Containers that really run, on nodes that are cut off too.
    pub live: BTreeMap<TaskId, NodeId>,
    pub disks: Disks,
}

impl World {
    pub fn new() -> Self {
        Self {
            state: State::default(),
            now_ms: 1_000_000,
            set: None,
            index: 0,
            ids: Ids::new(42),
            heard: BTreeMap::new(),
            cut: Vec::new(),
            log: Vec::new(),
            wake_at_ms: None,
            healed: false,
            live: BTreeMap::new(),
            disks: Disks::default(),
        }
    }

    pub fn with_nodes(count: u64) -> Self {
        let mut world = Self::new();
        for number in 1..=count {
            world.join(NodeId(number), 1024 * MIB);
        }
        world
    }

    pub fn apply(&mut self, command: Command) -> Result<Reply, Refusal> {
        let before = self.state.clone();
        self.index += 1;
        let reply = cluster_model::apply(&mut self.state, self.index, &command).reply;
        checks::check_step(&before, &self.state);
        self.observe(&command);
        self.disks.follow(&self.state);
        self.check_live();
        self.log.push(command);
        reply
    }

    /// Workers that are cut off stop by themselves what they were told to.
    fn fence(&mut self) {
        let (state, heard, now_ms) = (&self.state, &self.heard, self.now_ms);
        self.live.retain(|id, node| {
            let Some(task) = state.task(*id).filter(|_| self.cut.contains(node)) else {
                return true;
            };
            let Some(service) = state.service(task.service) else { return true };
            let Disconnect::StopAfter { after_ms } = service.spec.disconnect else { return true };
            let spec = service.task_spec(task.revision).expect("kept");
            let grace_ms = spec.container.stop_grace_period_ms + spec.drain_timeout_ms;
            now_ms < heard.get(node).copied().unwrap_or_default() + after_ms + grace_ms
        });
    }

    pub fn join(&mut self, id: NodeId, memory_bytes: u64) {
        if self.state.node(id).is_none() {
            let name = format!("node-{}", id.0);
            let command = Command::RegisterNode { id, name, at_ms: self.now_ms };
            self.apply(command).expect("registered");
        }
        self.cut.retain(|cut| *cut != id);
        self.hello(id, memory_bytes);
    }

    fn hello(&mut self, id: NodeId, memory_bytes: u64) {
        let mut description = NodeDescription {
            address: format!("10.0.0.{}", id.0),
            os: "linux".into(),
            arch: "amd64".into(),
            capacity: Resources { cpu_nanos: 4_000_000_000, memory_bytes },
            healthy: true,
            ..NodeDescription::default()
        };
        description.worker.version = ClusterVersion::CURRENT;
        let command =
            Command::NodeReady { id, description: Box::new(description), at_ms: self.now_ms };
        self.apply(command).expect("ready");
        self.heard.insert(id, self.now_ms);
    }

    /// Time passes; connected nodes are heard, the leases of others end.
    pub fn advance(&mut self, ms: u64) {
        self.now_ms += ms;
        for (id, heard) in &mut self.heard {
            if !self.cut.contains(id) {
                *heard = self.now_ms;
            }
        }
        self.fence();
        let heard = &self.heard;
        let leases = |id: NodeId| heard.get(&id).copied();
        let plan = cluster_planner::liveness::plan(&self.state, &leases, LEASE_MS, self.now_ms);
        if !plan.changes.is_empty() {
            let taken = self.apply_plan(plan.changes);
            assert!(
                matches!(taken, Reply::Counted { refused: 0, .. }),
                "not taken whole: {taken:?}"
            );
        }
        for command in cluster_planner::transfers::stranded(&self.state, self.now_ms) {
            self.apply(command).expect("recorded");
        }
        let left = cluster_planner::transfers::stranded(&self.state, self.now_ms);
        assert_eq!(left, [], "moves still wait for a node that is down");
    }

    /// The date was wrong, and no time passes.
    pub fn set_clock(&mut self, to_ms: u64) {
        let set = ClockSet { from_ms: self.now_ms, to_ms };
        // What a leader counts in moments of its own goes on.
        for heard in self.heard.values_mut() {
            *heard = *heard + to_ms - set.from_ms;
        }
        (self.now_ms, self.set) = (to_ms, Some(set));
        for command in keep_deadlines(&self.state, set) {
            self.apply(command).expect("kept");
        }
    }

    pub fn cut_off(&mut self, id: NodeId) {
        if !self.cut.contains(&id) {
            self.cut.push(id);
        }
    }

    pub fn availability(&mut self, id: NodeId, availability: Availability) {
        let Some(node) = self.state.node(id) else { return };
        let spec = NodeSpec { availability, ..node.spec.clone() };
        let version = node.version;
        self.apply(Command::UpdateNode { id, version, spec, at_ms: self.now_ms }).expect("updated");
    }

    pub fn label(&mut self, id: NodeId, key: &str, value: &str) {
        let Some(node) = self.state.node(id) else { return };
        let mut spec = node.spec.clone();
        spec.labels.insert(key.into(), value.into());
        let version = node.version;
        self.apply(Command::UpdateNode { id, version, spec, at_ms: self.now_ms }).expect("updated");
    }

    pub fn create(&mut self, id: u64, spec: ServiceSpec) -> ServiceId {
        let id = ServiceId(id);
        let command = Command::create_service(id, Arc::new(spec), self.now_ms);
        self.apply(command).expect("created");
        id
    }

    /// A volume for services that are created later.
    pub fn create_volume(&mut self, name: &str) {
        self.create_volume_of(name, 0);
    }

    pub fn create_volume_of(&mut self, name: &str, size_bytes: u64) {
        let spec = VolumeSpec { size_bytes, ..VolumeSpec::default() };
        let (name, at_ms) = (name.to_owned(), self.now_ms);
        self.apply(Command::CreateVolume { name, spec, from: None, at_ms }).expect("created");
    }

    pub fn update(&mut self, id: ServiceId, edit: impl FnOnce(&mut ServiceSpec)) {
        let Some(service) = self.state.service(id).filter(|service| !service.removed) else {
            return;
        };
        let mut spec = (*service.spec).clone();
        edit(&mut spec);
        let (version, spec) = (service.version, Arc::new(spec));
        self.apply(Command::update_service(id, version, spec, self.now_ms)).expect("updated");
    }

    pub fn scale(&mut self, id: ServiceId, replicas: u32) {
        self.update(id, |spec| {
            spec.mode = match spec.mode {
                Mode::Replicated { .. } => Mode::Replicated { replicas },
                Mode::ReplicatedJob { max_concurrent, .. } => {
                    // What is valid: one at least, and as many as may run at once.
                    let completions = replicas.max(max_concurrent).max(1);
                    Mode::ReplicatedJob { completions, max_concurrent }
                }
                mode @ (Mode::Global | Mode::GlobalJob) => mode,
            }
        });
    }

    pub fn set_image(&mut self, id: ServiceId, image: &str) {
        self.update(id, |spec| spec.task.container.image = image.into());
    }

    pub fn steer(&mut self, id: ServiceId, steer: Steer) -> Result<Reply, Refusal> {
        self.apply(Command::SteerRollout { id, steer, at_ms: self.now_ms })
    }

    pub fn roll_back(&mut self, id: ServiceId) -> Result<Reply, Refusal> {
        let version = self.state.service(id).map_or(0, |service| service.version);
        self.apply(Command::RollBackService { id, version, to: None, at_ms: self.now_ms })
    }

    pub fn rollout(&self, id: ServiceId) -> &Rollout {
        self.state.service(id).and_then(|service| service.rollout.as_ref()).expect("a rollout")
    }

    /// From now on another leader plans: its ids are not those of the one before.
    pub fn lead(&mut self, seed: u64) {
        self.ids = Ids::new(seed);
    }

    pub fn make_plan(&mut self, scope: Scope<'_>) -> Plan {
        let mut ids = self.ids.clone();
        let now = Now { set: self.set, ..self.now_ms.into() };
        let plan = cluster_planner::plan(&self.state, scope, now, &mut self.ids);
        // So few that small clusters come to the end of them.
        let few = Looks { of_task: 3, of_group: 24 };
        let same = plan_looking(&self.state, scope, now, &mut ids, few);
        assert_eq!(plan, same, "a plan depends on how many nodes were looked at");
        let refused = plan.notes.iter().find(|note| matches!(note, Note::Refused { .. }));
        assert_eq!(refused, None, "a planner contradicts its own view: {plan:?}");
        plan
    }

    /// One full pass, taken at once; a second must find nothing.
    pub fn plan(&mut self) -> Vec<Change> {
        let plan = self.make_plan(Scope::All);
        let changes = plan.changes.clone();
        self.wake_at_ms = plan.wake_at_ms;
        if !plan.changes.is_empty() {
            let taken = self.apply_plan(plan.changes);
            assert!(
                matches!(taken, Reply::Counted { refused: 0, .. }),
                "not taken whole: {taken:?}"
            );
        }
        if !plan.notes.contains(&Note::Bounded) {
            let again = self.make_plan(Scope::All);
            let is_of_queue = |change: &Change| {
                matches!(change, Change::MakeQueued { .. } | Change::GiveUpQueued { .. })
            };
            if !again.changes.is_empty() && again.changes.iter().all(is_of_queue) {
                return changes;
            }
            assert_eq!(again.changes, vec![], "a second pass found more");
            // What a pass overtakes may leave a wake-up too many behind, never one too few.
            let early_enough = |at_ms| self.wake_at_ms.is_some_and(|first| first <= at_ms);
            assert!(again.wake_at_ms.is_none_or(early_enough), "a wake-up was forgotten");
            self.wake_at_ms = again.wake_at_ms;
        }
        changes
    }

    pub fn apply_plan(&mut self, changes: Vec<Change>) -> Reply {
        let at_ms = self.now_ms;
        self.apply(Command::Plan { at_ms, changes }).expect("plans are not refused")
    }

    /// Plans and acts, without letting time pass, until nothing moves.
    pub fn settle(&mut self) {
        for _ in 0..1_000 {
            let planned = !self.plan().is_empty();
            let acted = self.agents();
            if !planned && !acted {
                return;
            }
        }
        panic!("the world does not settle: {:#?}", self.state.tasks().collect::<Vec<_>>());
    }

    /// Settles, letting the time pass that waiting successors need.
    pub fn settle_through_waits(&mut self) {
        for _ in 0..200 {
            self.settle();
            match self.wake_at_ms {
                Some(at_ms) => self.advance(at_ms.saturating_sub(self.now_ms)),
                None => return,
            }
        }
        panic!("the world never comes to rest");
    }

    /// Time passes in small steps, in which the leader plans and the agents act.
    pub fn live(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        while self.now_ms < end_ms {
            self.plan();
            self.agents();
            self.advance(50);
        }
        self.plan();
    }

    /// Tasks of a revision that serve.
    pub fn serving(&self, service: ServiceId, revision: u32) -> usize {
        self.running(service).iter().filter(|task| task.revision == revision).count()
    }

    pub fn tasks(&self, service: ServiceId) -> Vec<&Task> {
        self.state.tasks_of_service(service).collect()
    }

    pub fn holders(&self, service: ServiceId) -> Vec<&Task> {
        self.state.tasks_of_service(service).filter(|task| task.fills_slot()).collect()
    }

    pub fn running(&self, service: ServiceId) -> Vec<&Task> {
        self.state.tasks_of_service(service).filter(|task| task.serves()).collect()
    }

    /// The task that fills a slot; of two beside each other, the older one.
    pub fn holder(&self, service: ServiceId, slot: u32) -> &Task {
        let fillers: Vec<&Task> =
            self.state.tasks_of_slot(service, slot).filter(|task| task.fills_slot()).collect();
        let beside = |task: &Task| fillers.iter().any(|other| task.extras.beside == Some(other.id));
        fillers.iter().find(|task| !beside(task)).expect("slot is filled")
    }

    /// Tasks of a service per node, in node order.
    pub fn spread(&self, service: ServiceId) -> Vec<usize> {
        let on = |id: NodeId| self.holders(service).iter().filter(|t| t.node == Some(id)).count();
        self.state.nodes().map(|node| on(node.id)).collect()
    }
}
