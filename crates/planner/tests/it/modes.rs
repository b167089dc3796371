//! Property tests with random faults for services of every mode and policy. They check the same safety and liveness
//! properties as for replicated services, plus the invariants of each mode.
//!
//! Plans are applied late and twice, and any pass may come from a different leader, which decides from the state alone.
//! `TestWorld::apply` asserts that no slot has two live tasks, unless the disconnect policy is `Replace`.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::{
    DisconnectPolicy, JobSchedule, OverlapPolicy, RestartCondition, ServiceMode, ServiceSpec,
};
use cluster_model::{
    Command, JobOutcome, NodeAvailability, NodeId, ObservedState, PlanStep, Service, ServiceId,
    Task, TaskId, TaskReason,
};
use cluster_planner::PlanScope;
use proptest::prelude::*;

use crate::faults::{ClusterFault, FAULT_WEIGHT, NODE_COUNT, any_fault};
use crate::leader::PlanningLoop;
use crate::world::{BAD_IMAGE, CRASH_IMAGE, LEASE_MS, LONG_JOB_IMAGE, TestWorld, spec};

const SERVICE_COUNT: u64 = 3;

#[derive(Clone, Debug)]
struct ServiceParams {
    mode: ServiceMode,
    disconnect: DisconnectPolicy,
    image: &'static str,
    requires_rack: bool,
    max_attempts: Option<u32>,
    max_run_ms: Option<u64>,
    /// If set, a job is launched every minute with this overlap policy.
    schedule: Option<OverlapPolicy>,
}

impl ServiceParams {
    fn spec(&self, name: &str) -> ServiceSpec {
        let mut spec = spec(name, 0);
        spec.mode = self.mode;
        spec.disconnect = self.disconnect;
        spec.job.max_run_duration_ms = self.max_run_ms.filter(|_| self.mode.is_job());
        spec.job.schedule = self.schedule.filter(|_| self.mode.is_job()).map(every_minute);
        self.apply_to(&mut spec);
        spec
    }

    /// Sets the fields of `spec` that an update changes.
    fn apply_to(&self, spec: &mut ServiceSpec) {
        spec.task.container.image = self.image.into();
        spec.task.restart.max_attempts = self.max_attempts;
        spec.task.restart.condition = RestartCondition::Any;
        spec.task.placement.constraints.clear();
        if self.requires_rack {
            spec.task.placement.constraints.push("node.labels.rack==a".parse().expect("parses"));
        }
    }
}

fn every_minute(overlap: OverlapPolicy) -> JobSchedule {
    JobSchedule {
        cron: "* * * * *".into(),
        time_zone: String::new(),
        overlap,
        starting_deadline_ms: Some(50_000),
        keep_succeeded: 1,
        keep_failed: 1,
    }
}

fn any_service_params() -> impl Strategy<Value = ServiceParams> {
    let mode = prop_oneof![
        3 => Just(ServiceMode::Global),
        3 => (1u32..6, 0u32..4).prop_map(|(completions, max_concurrent)| ServiceMode::ReplicatedJob {
            completions,
            max_concurrent: max_concurrent.min(completions),
        }),
        2 => Just(ServiceMode::GlobalJob),
        2 => (0u32..5).prop_map(|replicas| ServiceMode::Replicated { replicas }),
    ];
    let disconnect = prop_oneof![
        Just(DisconnectPolicy::Replace),
        Just(DisconnectPolicy::Wait),
        Just(DisconnectPolicy::StopAfter { after_ms: 4_000 }),
    ];
    let image = prop_oneof![
        4 => Just("web:1"), 3 => Just(LONG_JOB_IMAGE), 1 => Just(BAD_IMAGE), 1 => Just(CRASH_IMAGE)
    ];
    let max_attempts = prop_oneof![3 => Just(None), 1 => (0u32..3).prop_map(Some)];
    let max_run = prop_oneof![3 => Just(None), 1 => Just(Some(30_000u64))];
    let schedule = prop_oneof![
        6 => Just(None),
        1 => Just(Some(OverlapPolicy::Allow)),
        1 => Just(Some(OverlapPolicy::Forbid)),
        1 => Just(Some(OverlapPolicy::Replace)),
    ];
    (mode, disconnect, image, prop::bool::weighted(0.3), max_attempts, max_run, schedule).prop_map(
        |(mode, disconnect, image, requires_rack, max_attempts, max_run_ms, schedule)| {
            ServiceParams {
                mode,
                disconnect,
                image,
                requires_rack,
                max_attempts,
                max_run_ms,
                schedule,
            }
        },
    )
}

#[derive(Clone, Debug)]
enum ClusterOp {
    Create {
        service: u64,
        params: ServiceParams,
    },
    Update {
        service: u64,
        params: ServiceParams,
    },
    ForceUpdate {
        service: u64,
    },
    Scale {
        service: u64,
        replicas: u32,
    },
    Remove {
        service: u64,
    },
    Fault(ClusterFault),
    /// A leader computes a plan, which is applied immediately.
    Plan {
        seed: u64,
    },
    /// A leader computes a plan, which is applied later or never.
    DeferPlan {
        seed: u64,
    },
    ApplyDeferred {
        index: usize,
    },
}

fn any_op() -> impl Strategy<Value = ClusterOp> {
    let service = 1..=SERVICE_COUNT;
    let seed = any::<u64>;
    prop_oneof![
        5 => (service.clone(), any_service_params()).prop_map(|(service, params)| ClusterOp::Create { service, params }),
        2 => (service.clone(), any_service_params()).prop_map(|(service, params)| ClusterOp::Update { service, params }),
        1 => service.clone().prop_map(|service| ClusterOp::ForceUpdate { service }),
        2 => (service.clone(), 0u32..7)
            .prop_map(|(service, replicas)| ClusterOp::Scale { service, replicas }),
        1 => service.prop_map(|service| ClusterOp::Remove { service }),
        FAULT_WEIGHT => any_fault().prop_map(ClusterOp::Fault),
        20 => seed().prop_map(|seed| ClusterOp::Plan { seed }),
        3 => seed().prop_map(|seed| ClusterOp::DeferPlan { seed }),
        3 => any::<usize>().prop_map(|index| ClusterOp::ApplyDeferred { index }),
    ]
}

struct TestRun {
    world: TestWorld,
    /// Plans that were proposed but may be applied later, each with the time at which it was computed.
    deferred_plans: Vec<(u64, Vec<PlanStep>)>,
    leader: PlanningLoop,
}

impl TestRun {
    fn new() -> Self {
        Self {
            world: TestWorld::with_nodes(NODE_COUNT - 1),
            deferred_plans: vec![],
            leader: PlanningLoop::default(),
        }
    }

    fn step(&mut self, op: &ClusterOp) {
        let world = &mut self.world;
        let finished_before = finished_job_tasks(world);
        match op {
            ClusterOp::Create { service, params } => {
                if world.state.service(ServiceId(*service)).is_none() {
                    // Real IDs are never reused, so drop the plans for the earlier service with this ID.
                    self.deferred_plans.clear();
                    world.create(*service, params.spec(&format!("s{service}")));
                }
            }
            ClusterOp::Update { service, params } => {
                world.update_service(ServiceId(*service), |spec| params.apply_to(spec));
            }
            ClusterOp::ForceUpdate { service } => {
                world.update_service(ServiceId(*service), |spec| spec.task.force_update += 1);
            }
            ClusterOp::Scale { service, replicas } => world.scale(ServiceId(*service), *replicas),
            ClusterOp::Remove { service } => {
                let id = ServiceId(*service);
                let _ =
                    world.apply(Command::RemoveService { id, at_ms: world.now_ms, version: None });
            }
            ClusterOp::Fault(fault) => fault.inject(world),
            ClusterOp::Plan { seed } => {
                world.change_leader(*seed);
                self.leader.run_pass(world);
            }
            ClusterOp::DeferPlan { seed } => {
                world.change_leader(*seed);
                let plan = world.compute_plan(PlanScope::All);
                self.deferred_plans.push((world.now_ms, plan.changes));
            }
            ClusterOp::ApplyDeferred { index } => {
                // A proposal times out before a lease can expire.
                self.deferred_plans.retain(|(at_ms, _)| at_ms + LEASE_MS > world.now_ms);
                if !self.deferred_plans.is_empty() {
                    let (_, changes) =
                        self.deferred_plans[index % self.deferred_plans.len()].clone();
                    world.apply_plan(changes);
                }
            }
        }
        check_invariants(&self.world);
        check_finished_jobs(&self.world, &finished_before, op);
    }

    fn stop_faults(&mut self) {
        let world = &mut self.world;
        world.disconnected.clear();
        world.images_fixed = true;
        // Remove scheduled services, because they never reach a steady state.
        for service in world.state.clone().services() {
            if service.spec.job.schedule.is_some() && !service.removed {
                let (id, at_ms) = (service.id, world.now_ms);
                world.apply(Command::RemoveService { id, at_ms, version: None }).expect("removed");
            }
        }
        assert!(world.state.services().all(|service| service.parent.is_none() || service.removed));
        world.advance_time(10);
        world.settle_with_timers();
        check_invariants(world);
    }
}

/// Returns the slots in which a task may be running or is about to run.
fn active_slots(world: &TestWorld, service: ServiceId) -> BTreeSet<u32> {
    let is_active = |task: &&&Task| task.fills_slot() || task.holds_resources();
    world.tasks(service).iter().filter(is_active).map(|task| task.slot).collect()
}

fn completions_by_slot(world: &TestWorld, service: &Service) -> BTreeMap<u32, usize> {
    let mut counts = BTreeMap::new();
    for task in world.tasks(service.id) {
        if task.status.state == ObservedState::Complete && task.revision == service.revision {
            *counts.entry(task.slot).or_default() += 1;
        }
    }
    counts
}

/// Checks the invariants that must hold after every step.
fn check_invariants(world: &TestWorld) {
    for service in world.state.services().filter(|service| !service.removed) {
        if let Some(schedule) = &service.spec.job.schedule {
            assert!(world.tasks(service.id).is_empty(), "a schedule runs nothing itself");
            let children = world.state.services().filter(|child| {
                child.parent == Some(service.id) && !child.removed && child.run.finished_at_ms == 0
            });
            let unfinished = children.count();
            assert!(
                schedule.overlap == OverlapPolicy::Allow || unfinished <= 1,
                "overlap: {service:?}"
            );
            continue;
        }
        if let ServiceMode::ReplicatedJob { max_concurrent: max @ 1.., .. } = service.spec.mode {
            let active = active_slots(world, service.id);
            assert!(
                active.len() <= max as usize,
                "{active:?} of {max}: {:#?}",
                world.tasks(service.id)
            );
        }
        if service.spec.mode.is_job() {
            let done = completions_by_slot(world, service);
            assert!(
                done.values().all(|count| *count == 1),
                "a slot completed twice: {done:?} {service:?}"
            );
        }
        if service.spec.mode.is_global() {
            let mut slot_by_node: BTreeMap<NodeId, u32> = BTreeMap::new();
            for task in world.tasks(service.id) {
                let target = task.extras.pinned_node.expect("belongs to a node");
                assert!(
                    task.node.is_none_or(|node| node == target),
                    "not on its target node: {task:?}"
                );
                let slot = *slot_by_node.entry(target).or_insert(task.slot);
                assert_eq!(slot, task.slot, "two slots: {:#?}", world.tasks(service.id));
            }
        }
    }
}

/// Returns the task IDs of each finished job.
fn finished_job_tasks(world: &TestWorld) -> BTreeMap<ServiceId, BTreeSet<TaskId>> {
    let is_finished =
        |service: &&Service| service.spec.mode.is_job() && service.run.finished_at_ms != 0;
    let tasks = |id| world.tasks(id).iter().map(|task| task.id).collect();
    world
        .state
        .services()
        .filter(is_finished)
        .map(|service| (service.id, tasks(service.id)))
        .collect()
}

/// Checks that a finished job starts no tasks unless it is reopened.
fn check_finished_jobs(
    world: &TestWorld,
    before: &BTreeMap<ServiceId, BTreeSet<TaskId>>,
    op: &ClusterOp,
) {
    for (id, current) in finished_job_tasks(world) {
        let Some(previous) = before.get(&id) else { continue };
        assert!(current.is_subset(previous), "{op:?} started tasks of a finished run");
    }
}

/// Checks the steady state that is reached after the faults have stopped.
fn check_steady_state(world: &TestWorld) {
    for service in world.state.services() {
        assert!(!service.removed, "a removed service stays: {service:?}");
        for task in world.slot_tasks(service.id) {
            let is_explained = task.is_serving() || task.status.details.message.is_some();
            assert!(is_explained, "neither serves nor has a status message: {task:#?}");
        }
        match service.spec.mode {
            ServiceMode::Global => check_global(world, service),
            ServiceMode::ReplicatedJob { completions, .. } => {
                check_job(world, service, completions as usize);
            }
            ServiceMode::GlobalJob => check_job(world, service, 0),
            ServiceMode::Replicated { replicas } => {
                let slots: BTreeSet<u32> =
                    world.tasks(service.id).iter().map(|task| task.slot).collect();
                assert_eq!(slots.len(), replicas as usize, "{:#?}", world.tasks(service.id));
            }
        }
    }
    for task in world.state.tasks() {
        assert!(task.is_serving() || !task.holds_resources(), "left behind: {task:?}");
    }
    for task in world.containers.keys() {
        let task = world.state.task(*task);
        assert!(task.is_some_and(Task::is_serving), "orphaned container: {task:?}");
    }
}

fn meets_constraints(service: &Service, node: &cluster_model::Node) -> bool {
    service.spec.task.placement.constraints.iter().all(|constraint| constraint.matches_node(node))
}

fn check_global(world: &TestWorld, service: &Service) {
    let slot_tasks = world.slot_tasks(service.id);
    // If no node meets the constraints, running tasks stay until the user corrects them.
    let no_node_matches = !world.state.nodes().any(|node| meets_constraints(service, node));
    for node in world.state.nodes() {
        let node_tasks =
            || slot_tasks.iter().filter(|task| task.extras.pinned_node == Some(node.id));
        let count = node_tasks().count();
        // A replacement may be pending on a paused node. The old task keeps running until the replacement can start.
        let placed = node_tasks().filter(|task| task.node.is_some()).count();
        let is_exhausted = world.tasks(service.id).iter().any(|task| {
            task.extras.pinned_node == Some(node.id) && task.reason == TaskReason::Exhausted
        });
        match node.spec.availability {
            NodeAvailability::Active if meets_constraints(service, node) => {
                assert!(
                    count == 1 || is_exhausted,
                    "{node:?} has {count} of {:#?}",
                    world.tasks(service.id)
                );
            }
            NodeAvailability::Active | NodeAvailability::Pause
                if no_node_matches || meets_constraints(service, node) =>
            {
                assert!(count <= 2 && placed <= 1, "{:#?}", world.tasks(service.id));
            }
            _ => assert_eq!(count, 0, "{node:?} kept a task of {service:?}"),
        }
    }
    for task in world.tasks(service.id) {
        assert!(
            world.state.node(task.extras.pinned_node.expect("global")).is_some(),
            "its target node is gone: {task:?}"
        );
    }
}

fn check_job(world: &TestWorld, service: &Service, completions: usize) {
    let done = completions_by_slot(world, service).len();
    let has_pending = world.slot_tasks(service.id).iter().any(|task| task.node.is_none());
    match service.run.outcome {
        JobOutcome::Succeeded if service.spec.mode == ServiceMode::GlobalJob => {
            let has_task = |node: &cluster_model::Node| {
                world.tasks(service.id).iter().any(|task| task.extras.pinned_node == Some(node.id))
            };
            for node in world.state.nodes().filter(|node| node.accepts_tasks()) {
                // A launch (one run of a scheduled job) that has succeeded is not reopened for new nodes.
                assert!(
                    service.parent.is_some() || !meets_constraints(service, node) || has_task(node),
                    "{node:?} was skipped"
                );
            }
        }
        JobOutcome::Succeeded => assert_eq!(done, completions, "{:#?}", world.tasks(service.id)),
        JobOutcome::Failed | JobOutcome::TimedOut => {}
        JobOutcome::Unfinished => {
            let never_ran = service.spec.mode == ServiceMode::GlobalJob && done == 0;
            assert!(has_pending || never_ran, "stuck: {service:?} {:#?}", world.tasks(service.id));
        }
    }
    if service.run.finished_at_ms != 0 {
        assert!(
            world.slot_tasks(service.id).is_empty(),
            "finished job has active tasks: {:#?}",
            world.tasks(service.id)
        );
    }
}

proptest! {
    #[test]
    fn all_modes_stay_safe_and_converge_after_faults(
        ops in prop::collection::vec(any_op(), 1..120)
    ) {
        let mut run = TestRun::new();
        for op in &ops {
            run.step(op);
        }
        run.stop_faults();
        check_steady_state(&run.world);
        run.world.check_replay();
    }
}
