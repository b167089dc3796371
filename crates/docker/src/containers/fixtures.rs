//! A small cluster for tests: the service `shop_web` on one worker.

use cluster_model::TaskId;
use cluster_pb::control::v1::{ServiceRevisions, WatchResponse};
use cluster_pb::types::v1::{ContainerSpec, Node, Service, ServiceSpec, Task, TaskSpec};

use crate::mirror::ClusterSnapshot;

pub fn spec() -> TaskSpec {
    let env = vec!["PASSWORD=hidden".to_owned()];
    let container = ContainerSpec { image: "web:1".into(), env, ..Default::default() };
    TaskSpec { container: Some(container), ..Default::default() }
}

pub fn service() -> Service {
    let labels = [("com.docker.stack.namespace".to_owned(), "shop".to_owned())].into();
    let spec =
        ServiceSpec { name: "shop_web".into(), labels, task: Some(spec()), ..Default::default() };
    Service { id: "service".into(), revision: 1, spec: Some(spec), ..Default::default() }
}

/// Returns a task that was created at second `slot`, started 10 s later, and entered `state` at second 100.
pub fn task(slot: u32, state: &str) -> Task {
    let has_run = matches!(state, "running" | "complete" | "shutdown" | "failed" | "lost");
    Task {
        id: TaskId(0x7777_0000_0000_0000 + u64::from(slot)).to_string(),
        service_id: "service".into(),
        service_name: "shop_web".into(),
        slot,
        revision: 1,
        node_id: "node".into(),
        node_name: "worker-1".into(),
        image: "web:1".into(),
        desired_state: "running".into(),
        observed_state: state.into(),
        created_at_ms: u64::from(slot) * 1000,
        started_at_ms: if has_run { u64::from(slot + 10) * 1000 } else { 0 },
        observed_at_ms: 100_000,
        ready: state == "running",
        ..Default::default()
    }
}

pub fn cluster(tasks: Vec<Task>) -> ClusterSnapshot {
    let revisions = ServiceRevisions { service_id: service().id, tasks: [(1, spec())].into() };
    let mut objects = ClusterSnapshot::default();
    objects.apply(WatchResponse {
        services: vec![service()],
        revisions: vec![revisions],
        nodes: vec![Node { id: "node".into(), name: "worker-1".into(), ..Default::default() }],
        tasks,
        ..Default::default()
    });
    objects
}
