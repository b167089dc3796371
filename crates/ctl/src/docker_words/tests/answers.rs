//! What lines in Docker's words print, against a scripted manager.

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;

use crate::testing::fake::{FakeManager, Script};
use crate::testing::{Ran, ca, clusterctl, context};

fn script() -> Script {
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
    Script {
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

fn answer(words: &[&str]) -> (Ran, FakeManager) {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script());
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    (clusterctl(&context, words), manager)
}

#[test]
fn filters_and_templates_do_what_docker_does() {
    for (words, printed) in [
        // The fake lists its service on each of two pages.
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
        let (ran, _manager) = answer(words);
        assert_eq!((ran.code, ran.out.as_str()), (0, printed), "{words:?}: {}", ran.err);
    }
}

#[test]
fn changes_in_docker_words_reach_the_managers() {
    let (ran, manager) = answer(&["service", "update", "--rollback", "--detach=true", "web"]);
    assert_eq!(
        (ran.code, manager.sent::<control::RollBackServiceRequest>().len()),
        (0, 1),
        "{}",
        ran.err
    );
    let (ran, manager) = answer(&["node", "promote", "manager-2"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(manager.sent::<control::ChangeManagerRequest>()[0].change, "promote");
}

#[test]
fn an_unknown_key_or_field_names_those_there_are() {
    for (words, known) in [
        (&["service", "ls", "--filter", "colour=red"][..], "id, name, label, mode"),
        (&["service", "ls", "--format", "{{.Colour}}"], ".Image, .Mode, .Name"),
    ] {
        let (ran, _manager) = answer(words);
        assert!(ran.code == 2 && ran.err.contains(known), "{words:?}: {}", ran.err);
    }
}
