//! Tests the output of Docker-style command lines against a scripted manager.

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;

use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{CliOutput, ca, clusterctl, context};

fn script() -> ManagerScript {
    let container = pb::ContainerSpec { image: "web:1".into(), ..Default::default() };
    let task = pb::TaskSpec { container: Some(container), ..Default::default() };
    let spec = pb::ServiceSpec {
        name: "web".into(),
        replicas: 2,
        labels: [("tier".to_owned(), "front".to_owned())].into(),
        task: Some(task),
        ..Default::default()
    };
    let service = pb::Service {
        id: "s1".into(),
        desired: 2,
        running: 1,
        spec: Some(spec),
        ..Default::default()
    };
    let task = |id: &str, slot, desired: &str, observed: &str| pb::Task {
        id: id.into(),
        service_name: "web".into(),
        slot,
        node_name: "worker-1".into(),
        desired_state: desired.into(),
        observed_state: observed.into(),
        ready: observed == "running",
        ..Default::default()
    };
    let node = |name: &str, role: &str, status: &str| pb::Node {
        id: format!("id-{name}"),
        name: name.into(),
        role: role.into(),
        state: "ready".into(),
        availability: "active".into(),
        manager_status: status.into(),
        ..Default::default()
    };
    ManagerScript {
        service: control::GetServiceResponse { service: Some(service), ..Default::default() },
        tasks: control::ListTasksResponse {
            tasks: vec![task("t1", 1, "shutdown", "failed"), task("t2", 1, "running", "running")],
            ..Default::default()
        },
        nodes: vec![node("manager-1", "manager", "leader"), node("worker-1", "worker", "")],
        cluster: control::GetClusterResponse { version: "9.9.9".into(), ..Default::default() },
        logs: vec![control::LogsResponse {
            item: Some(control::logs_response::Item::Line(control::LogLine {
                text: b"hello\n".to_vec(),
                ..Default::default()
            })),
        }],
        ..Default::default()
    }
}

fn run_command(args: &[&str]) -> (CliOutput, FakeManager) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script());
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    (clusterctl(&context, args), manager)
}

#[test]
fn filters_and_templates_match_docker() {
    for (args, expected) in [
        // The fake manager returns two pages, and lists the same service on both.
        (&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"][..], "web 1/2\nweb 1/2\n"),
        (&["service", "ls", "-q", "-f", "label=tier=back"], ""),
        (
            &["service", "inspect", "-f", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "web"],
            "web:1\n",
        ),
        (&["inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", "web"], "2\n"),
        (
            &["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ManagerStatus}}"],
            "manager-1 Ready Leader\nworker-1 Ready \n",
        ),
        (&["node", "ls", "-q", "--filter", "role=worker"], "id-worker-1\n"),
        (
            &["node", "ps", "worker-1", "--format", "{{.Name}} {{.DesiredState}}"],
            "web.1 Running\nweb.1 Shutdown\n",
        ),
        (&["ps", "-q"], "t2\n"),
        (&["ps", "-aq"], "t2\nt1\n"),
        (&["info", "--format", "{{.Swarm.LocalNodeState}}"], "active\n"),
        (&["version", "--format", "{{.Server.Version}}"], "9.9.9\n"),
        (&["swarm", "join-token", "-q", "worker"], "CLUSTER-1-worker-x-y\n"),
        (&["logs", "--raw", "--tail=all", "web.1"], "hello\n"),
        (&["service", "logs", "--raw", "web.1.t2"], "hello\n"),
    ] {
        let (output, _manager) = run_command(args);
        assert_eq!((output.code, output.out.as_str()), (0, expected), "{args:?}: {}", output.err);
    }
}

#[test]
fn translated_commands_reach_the_manager() {
    let (output, manager) =
        run_command(&["service", "update", "--rollback", "--detach=true", "web"]);
    assert_eq!(
        (output.code, manager.received::<control::RollBackServiceRequest>().len()),
        (0, 1),
        "{}",
        output.err
    );
    let (output, manager) = run_command(&["node", "promote", "manager-2"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.received::<control::ChangeManagerRequest>()[0].change, "promote");
}

#[test]
fn unknown_key_or_field_lists_valid_ones() {
    for (args, valid_names) in [
        (&["service", "ls", "--filter", "colour=red"][..], "id, name, label, mode"),
        (&["service", "ls", "--format", "{{.Colour}}"], ".Image, .Mode, .Name"),
    ] {
        let (output, _manager) = run_command(args);
        assert!(output.code == 2 && output.err.contains(valid_names), "{args:?}: {}", output.err);
    }
}
