//! Fuzz target for the whole path of a service spec: conversion from and to protobuf, validation, `apply` and planning.

use std::sync::{Arc, LazyLock};

use cluster_model::spec::{Resources, ServiceMode, ServiceSpec};
use cluster_model::{Command, NodeDescription, NodeId, ServiceId, State, TaskId, apply, validate};
use cluster_pb::types::v1 as pb;
use cluster_planner::{IdGenerator, PlanScope, explain, forecast, plan};
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};
use prost::Message as _;

/// Replica counts are capped, because more replicas only slow the target down.
const REPLICAS_MAX: u32 = 40;
const NOW_MS: u64 = 1_800_000_000_000;

/// A cluster state with three ready nodes.
static BASE_STATE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::default();
    let mut index = 0;
    let mut write = |command: Command| {
        index += 1;
        apply(&mut state, index, &command).reply.expect("a setup command applies");
    };
    for number in 1..=3 {
        let id = NodeId(number);
        write(Command::RegisterNode { id, name: format!("n{number}"), at_ms: 1 });
        let description = NodeDescription {
            address: format!("10.0.0.{number}"),
            mesh_port: 7101,
            os: "linux".into(),
            arch: "x86_64".into(),
            boot: 1,
            capacity: Resources { cpu_nanos: 4_000_000_000, memory_bytes: 8 << 30 },
            labels: [("rack".to_owned(), number.to_string())].into(),
            healthy: true,
            ..NodeDescription::default()
        };
        write(Command::NodeReady { id, description: Box::new(description), at_ms: 2 });
    }
    state
});

pub fn spec(data: &[u8]) {
    let Ok(message) = pb::ServiceSpec::decode(data) else { return };
    let Ok(spec) = service_spec_from_pb(message) else { return };
    let decoded = service_spec_from_pb(service_spec_to_pb(&spec));
    assert_eq!(decoded.as_ref(), Ok(&spec), "the spec does not round-trip");
    if let Err(invalid) = validate::service(&spec) {
        assert!(!invalid.to_string().contains('\n'), "{invalid}");
        return;
    }
    apply_and_plan(spec);
}

/// Processes a valid spec as a manager would: forecasts, applies, plans and explains.
fn apply_and_plan(mut spec: ServiceSpec) {
    match &mut spec.mode {
        ServiceMode::Replicated { replicas } => *replicas = (*replicas).min(REPLICAS_MAX),
        ServiceMode::ReplicatedJob { completions, max_concurrent } => {
            *completions = (*completions).min(REPLICAS_MAX);
            *max_concurrent = (*max_concurrent).min(REPLICAS_MAX);
        }
        ServiceMode::Global | ServiceMode::GlobalJob => {}
    }
    if validate::service(&spec).is_err() {
        return;
    }
    let id = ServiceId(99);
    let create = Command::create_service(id, Arc::new(spec), NOW_MS);
    let _ = forecast::forecast(&BASE_STATE, std::slice::from_ref(&create), NOW_MS, 1);
    let mut state = BASE_STATE.clone();
    if apply(&mut state, 100, &create).reply.is_err() {
        return;
    }
    let mut ids = IdGenerator::new(7);
    for pass in 0..3 {
        let now_ms = NOW_MS + pass * 60_000;
        let planned = plan(&state, PlanScope::All, now_ms, &mut ids);
        if !planned.changes.is_empty() {
            let command = Command::Plan { at_ms: now_ms, changes: planned.changes };
            let _ = apply(&mut state, 101 + pass, &command);
        }
    }
    let tasks: Vec<TaskId> = state.tasks().map(|task| task.id).take(3).collect();
    for task in tasks {
        let _ = explain::task(&state, task, NOW_MS);
    }
}
