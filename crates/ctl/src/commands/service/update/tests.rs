use clap::Parser;
use cluster_values::mount::mount;

use super::*;
use crate::Cli;
use crate::commands::Command;
use crate::commands::service::ServiceCommand;

/// Returns a service spec with a value for each kind of setting.
fn initial_spec() -> pb::ServiceSpec {
    let container = pb::ContainerSpec {
        image: "web:1".into(),
        args: vec!["old".into()],
        env: vec!["A=1".into(), "B=2".into()],
        user: Some("1".into()),
        mounts: vec![mount("type=tmpfs,target=/tmp").unwrap()],
        ..Default::default()
    };
    pb::ServiceSpec {
        name: "web".into(),
        replicas: 2,
        labels: [("l".to_owned(), "1".to_owned())].into(),
        task: Some(pb::TaskSpec {
            container: Some(container),
            constraints: vec!["node.labels.z==q".into()],
            limits: Some(pb::Resources { cpu_nanos: 5, memory_bytes: 64 << 20 }),
            restart: Some(pb::RestartPolicy { delay_ms: Some(7), ..Default::default() }),
            ..Default::default()
        }),
        ports: vec![pb::PortSpec { published: 80, target: 8080, ..Default::default() }],
        ..Default::default()
    }
}

fn update(flags: &[&str]) -> Result<pb::ServiceSpec, Error> {
    let line = ["clusterctl", "service", "update", "web"].iter().chain(flags);
    let Command::Service(ServiceCommand::Update(args)) = Cli::try_parse_from(line).unwrap().command
    else {
        panic!("not an update")
    };
    let mut spec = initial_spec();
    apply_args(&mut spec, &args)?;
    Ok(spec)
}

fn container(spec: &pb::ServiceSpec) -> &pb::ContainerSpec {
    spec.task.as_ref().unwrap().container.as_ref().unwrap()
}

#[test]
fn omitted_flags_leave_settings_unchanged() {
    let spec = update(&["--image", "web:2", "--args", "--new 'x y'"]).unwrap();
    assert_eq!(container(&spec).image, "web:2");
    assert_eq!(container(&spec).args, ["--new", "x y"]);
    let mut reverted = spec;
    let changed = reverted.task.as_mut().unwrap().container.as_mut().unwrap();
    changed.image = "web:1".into();
    changed.args = vec!["old".into()];
    let mut expected = initial_spec();
    // Applying flags may turn absent protobuf messages into empty ones. The managers treat both the same way.
    expected.task.as_mut().unwrap().reservations = Some(pb::Resources::default());
    expected.task.as_mut().unwrap().health = Some(pb::Health::default());
    expected.update = Some(pb::UpdatePolicy::default());
    expected.rollback = Some(pb::UpdatePolicy::default());
    expected.job = Some(pb::JobPolicy::default());
    assert_eq!(reverted, expected);
}

#[test]
fn list_flags_add_and_remove_entries() {
    let spec = update(&[
        "--env-add",
        "B=3",
        "--env-add",
        "C=4",
        "--env-rm",
        "A",
        "--label-add",
        "m=2",
        "--label-rm",
        "l",
        "--constraint-rm",
        "node.labels.z==q",
        "--constraint-add",
        "node.role==worker",
        "--mount-add",
        "type=volume,source=v,target=/tmp",
        "--publish-rm",
        "8080",
        "--publish-add",
        "81:81",
    ])
    .unwrap();
    assert_eq!(container(&spec).env, ["B=3", "C=4"]);
    assert_eq!(spec.labels.into_iter().collect::<Vec<_>>(), [("m".to_owned(), "2".to_owned())]);
    assert_eq!(spec.task.as_ref().unwrap().constraints, ["node.role==worker"]);
    let container = spec.task.as_ref().unwrap().container.as_ref().unwrap();
    assert_eq!(container.mounts.len(), 1);
    assert_eq!(container.mounts[0].source, "v");
    assert_eq!(spec.ports, [pb::PortSpec { published: 81, target: 81, ..Default::default() }]);
}

#[test]
fn publish_add_changes_target_of_existing_port() {
    let spec = update(&["--publish-add", "80:9090"]).unwrap();
    assert_eq!(spec.ports, [pb::PortSpec { published: 80, target: 9090, ..Default::default() }]);
}

#[test]
fn empty_values_reset_settings() {
    let spec =
        update(&["--user", "", "--limit-memory", "0", "--restart-delay", "backoff", "--force"])
            .unwrap();
    let task = spec.task.as_ref().unwrap();
    assert_eq!(container(&spec).user, None);
    assert_eq!(task.limits.as_ref().unwrap().memory_bytes, 0);
    assert_eq!(task.limits.as_ref().unwrap().cpu_nanos, 5);
    assert_eq!(task.restart.as_ref().unwrap().delay_ms, None);
    assert_eq!(task.force_update, 1);
}

#[test]
fn removing_missing_entry_is_rejected() {
    for flags in [
        ["--env-rm", "X"],
        ["--label-rm", "x"],
        ["--publish-rm", "80"],
        ["--mount-rm", "/x"],
        ["--constraint-rm", "node.labels.z==r"],
        ["--container-label-rm", "x"],
        ["--placement-pref-rm", "spread=node.labels.x"],
        ["--affinity-rm", "service=x"],
        ["--anti-affinity-rm", "service=x"],
        ["--generic-resource-rm", "x"],
    ] {
        let error = update(&flags).unwrap_err();
        assert!(error.message.contains(flags[0]), "{error}");
        assert_eq!(error.exit.code(), 1);
    }
}

#[test]
fn placement_flags_add_and_remove_entries() {
    let add_flags = [
        "--placement-pref-add=spread=node.labels.rack",
        "--affinity-add=service=db,weight=70",
        "--affinity-add=service=db,weight=20",
        "--anti-affinity-add=service=db",
        "--generic-resource-add=gpu=1",
        "--publish-add=mode=host,published=9000,target=90",
    ];
    let spec = update(&add_flags).unwrap();
    let task = spec.task.as_ref().unwrap();
    assert_eq!(task.spread_over, ["node.labels.rack"]);
    let weights: Vec<i32> = task.affinities.iter().map(|affinity| affinity.weight).collect();
    assert_eq!(weights, [20, -50]);
    assert_eq!(task.generic["gpu"], 1);
    assert!(spec.ports[1].host);

    let rm_flags = [
        "--placement-pref-rm=spread=node.labels.rack",
        "--affinity-rm=service=db",
        "--generic-resource-rm=gpu",
        "--publish-rm=90",
    ];
    let line = ["clusterctl", "service", "update", "web"].iter().chain(&rm_flags);
    let Command::Service(ServiceCommand::Update(args)) = Cli::try_parse_from(line).unwrap().command
    else {
        panic!("not an update")
    };
    // The managers return host-mode ports in the task spec.
    let mut spec = spec;
    let host_port = spec.ports.pop().unwrap();
    spec.task.as_mut().unwrap().host_ports.push(host_port);
    apply_args(&mut spec, &args).unwrap();
    let task = spec.task.as_ref().unwrap();
    assert!(task.spread_over.is_empty() && task.generic.is_empty());
    assert_eq!(task.affinities.len(), 1, "the anti-affinity stays");
    assert!(task.host_ports.is_empty());
    assert_eq!(spec.ports, [pb::PortSpec { published: 80, target: 8080, ..Default::default() }]);
}

#[test]
fn policies_can_be_reset() {
    let set_flags = [
        "--update-canary=1",
        "--update-parallelism=2",
        "--health-tcp=80",
        "--restart-window=5m",
        "--replicas-max-per-node=3",
        "--placement-strategy=bin-pack",
        "--max-unavailable=2",
        "--on-disconnect=wait",
    ];
    let spec = update(&set_flags).unwrap();
    let health = spec.task.as_ref().unwrap().health.as_ref().unwrap();
    assert!(health.liveness.is_some());
    let reset_flags = [
        "--update-canary=0",
        "--update-parallelism=",
        "--health-tcp=",
        "--restart-window=0",
        "--replicas-max-per-node=0",
        "--placement-strategy=",
        "--max-unavailable=",
        "--on-disconnect=",
    ];
    let line = ["clusterctl", "service", "update", "web"].iter().chain(&reset_flags);
    let Command::Service(ServiceCommand::Update(args)) = Cli::try_parse_from(line).unwrap().command
    else {
        panic!("not an update")
    };
    let mut spec = spec;
    apply_args(&mut spec, &args).unwrap();
    let decode = |spec| cluster_wire::spec::service_spec_from_pb(spec).unwrap();
    assert_eq!(decode(spec), decode(initial_spec()));
}

#[test]
fn probe_timing_flags_require_a_probe() {
    let error = update(&["--readiness-interval=5s"]).unwrap_err();
    assert!(error.message.starts_with("--readiness-interval: there is nothing to check"));
    let spec = update(&["--readiness-tcp=80", "--readiness-interval=5s"]).unwrap();
    let probe = spec.task.unwrap().health.unwrap().readiness.unwrap();
    assert_eq!((probe.interval_ms, probe.timeout_ms), (Some(5_000), None));
}

#[test]
fn publish_rm_removes_only_the_named_port() {
    let port = |published, target| pb::PortSpec { published, target, ..Default::default() };
    let unpublish = |flags: &[&str]| {
        let line = ["clusterctl", "service", "update", "web"].iter().chain(flags);
        let Command::Service(ServiceCommand::Update(args)) =
            Cli::try_parse_from(line).unwrap().command
        else {
            panic!("not an update")
        };
        let mut spec = initial_spec();
        spec.ports = vec![port(90, 80), port(91, 80), port(443, 8443)];
        apply_args(&mut spec, &args).map(|()| spec.ports)
    };
    assert_eq!(unpublish(&["--publish-rm", "90:80"]).unwrap(), [port(91, 80), port(443, 8443)]);
    assert_eq!(unpublish(&["--publish-rm", "8443"]).unwrap(), [port(90, 80), port(91, 80)]);
    assert!(unpublish(&["--publish-rm", "80"]).unwrap_err().message.contains("--publish-rm 91:80"));
    assert!(unpublish(&["--publish-rm", "443"]).unwrap_err().hint.unwrap().contains("443:8443"));
}
