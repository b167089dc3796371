//! Tests that each field is applied, ignored with a warning, or rejected, and that it is returned as it was sent.

use super::*;

#[test]
fn all_container_fields_are_applied() {
    let service = create_service(&full_spec());
    let (container, options) = (container(&service), options(&service));
    assert_eq!((container.image.as_str(), container.read_only), ("web:1", true));
    assert_eq!(
        [container.entrypoint.join(" "), container.args.join(" ")],
        ["/bin/web", "--port 80"]
    );
    assert_eq!(container.env, ["B=2", "A=1"]);
    let texts =
        [container.hostname(), container.workdir(), container.user(), container.stop_signal()];
    assert_eq!(texts, ["web-{{.Task.Slot}}", "/srv", "1000:1000", "SIGQUIT"]);
    assert_eq!(container.stop_grace_period_ms, Some(20_000));
    assert_eq!(json!(container.labels), json!({ "tier": "front", "cluster.open-stdin": "true" }));
    let host = |name: &str| pb::HostEntry { name: name.into(), address: "10.0.0.5".into() };
    let file = |kind: FileKind, name: &str, file, target: &str| {
        let (kind, name, target) = (kind.into(), name.into(), target.into());
        pb::FileUse { kind, name, file, target, mode: Some(0o444), ..Default::default() }
    };
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let expected = pb::ContainerOptions {
        cap_add: words("NET_ADMIN"),
        cap_drop: words("ALL"),
        ulimits: vec![pb::Ulimit { name: "nofile".into(), soft: Some(1024), hard: None }],
        sysctls: [("net.core.somaxconn".into(), "1024".into())].into(),
        init: true,
        dns: words("10.0.0.53"),
        dns_search: words("example.test"),
        dns_options: words("ndots:2"),
        hosts: vec![host("db"), host("sql")],
        groups: words("audio"),
        tty: true,
        pids_limit: Some(100),
        oom_score_adj: 100,
        tmpfs: vec![pb::TmpfsMount {
            target: "/run".into(),
            options: words("mode=700 size=4096 exec"),
        }],
        security_opts: words(
            "no-new-privileges seccomp=unconfined apparmor=unconfined label=type:web_t label=level:s0:c1",
        ),
        log: Some(pb::LogOptions { max_size_bytes: 10 << 20, max_files: 2, keep_off: false }),
        networks: vec![pb::NetworkAttachment { network: "back".into(), aliases: words("www") }],
        endpoint_mode: pb::EndpointMode::Dnsrr.into(),
        files: vec![
            pb::FileUse {
                uid: 33,
                gid: 34,
                mode: Some(0o400),
                ..file(FileKind::Secret, "key", 7, "/run/secrets/tls.key")
            },
            file(FileKind::Config, "site", 8, "/site.conf"),
        ],
        docker_socket: Some(pb::DockerSocket { target: "/docker.sock".into(), read_only: true }),
        ..Default::default()
    };
    assert_eq!(options, expected);
}

#[test]
fn mounts_have_stack_deploy_semantics() {
    let spec = try_create(&full_spec()).unwrap().spec;
    let mounts = spec.task.unwrap().container.unwrap().mounts;
    let [tmpfs, bind, anonymous, nas_mount, data] = mounts.as_slice() else { panic!("{mounts:?}") };
    assert_eq!((tmpfs.kind(), tmpfs.size_bytes), (pb::mount::Kind::Tmpfs, 8192));
    assert_eq!((bind.source.as_str(), bind.make_source), ("/etc/web", true));
    assert_eq!((anonymous.source.as_str(), &anonymous.volume), ("web..var-cache", &None));
    let (nas_volume, data_volume) =
        (nas_mount.volume.clone().unwrap(), data.volume.clone().unwrap());
    assert_eq!((nas_mount.subpath.as_str(), nas_mount.no_copy), ("web", true));
    assert_eq!(
        (nas_volume.options["device"].as_str(), nas_volume.labels["kind"].as_str()),
        ("//nas/web", "cifs")
    );
    assert_eq!(
        (data_volume.per.as_str(), data_volume.size_bytes, data_volume.protection.unwrap().copies),
        ("all", 1 << 30, 2)
    );
}

#[test]
fn all_service_and_task_fields_are_applied() {
    let service = create_service(&full_spec());
    let spec = service_spec_from_pb(stored_spec(&service).clone()).unwrap();
    let (task, pb_task) = (&spec.task, task(&service));
    assert_eq!((spec.replicas(), task.force_update, spec.labels["team"].as_str()), (3, 4, "a"));
    assert_eq!((task.limits.cpu_nanos, task.limits.memory_bytes), (500_000_000, 64 << 20));
    assert_eq!(
        (task.reservations.cpu_nanos, task.reservations.memory_bytes, task.generic["gpu"]),
        (100_000_000, 32 << 20, 1)
    );
    let restart = task.restart;
    assert_eq!(restart.condition, cluster_model::spec::RestartCondition::OnFailure);
    assert_eq!(
        (restart.delay_ms, restart.max_attempts, restart.window_ms),
        (Some(1), Some(3), Some(60_000))
    );
    assert_eq!(
        pb_task.constraints,
        ["node.role==manager", "node.platform.os in (linux)", "node.platform.arch in (amd64)"]
    );
    assert_eq!(
        (pb_task.spread_over.join(" "), pb_task.max_per_node),
        ("node.labels.rack".into(), 2)
    );
    let probe = task.health.liveness.clone().unwrap();
    assert_eq!(
        probe.check,
        cluster_model::spec::ProbeAction::Exec(
            ["/bin/sh", "-c", "test -e /ready"].map(Into::into).into()
        )
    );
    let times =
        [probe.interval_ms, probe.timeout_ms, probe.start_period_ms, probe.start_interval_ms];
    assert_eq!((times, probe.retries), ([2_000, 30_000, 4_000, 1_000], 5));
    let policies = [spec.update, spec.rollback].map(|policy| {
        let (times, ratio) = ([policy.delay_ms, policy.monitor_ms], policy.max_failure_ratio_ppm);
        format!(
            "{} {times:?} {:?} {:?} {ratio}",
            policy.parallelism, policy.order, policy.failure_action
        )
    });
    assert_eq!(
        policies,
        ["0 [1000, 2000] StartFirst Rollback 400000", "2 [0, 5000] StopFirst Continue 0"]
    );
    let ports = [spec.ports[0], task.host_ports[0]]
        .map(|entry| format!("{}:{} {:?}", entry.published, entry.target, entry.protocol));
    assert_eq!(ports, ["0:80 Tcp", "5353:53 Udp"]);
}

#[test]
fn spec_round_trips_unchanged() {
    assert_eq!(inspect(&create_service(&full_spec())), full_spec());
    let overrides = json!({ "Networks": [{ "Target": "back" }], "Mode": { "ReplicatedJob": {} } });
    let expected = web_spec(json!({
        "Labels": {},
        "Networks": [{ "Target": "backid" }],
        "Mode": { "ReplicatedJob": { "MaxConcurrent": 1, "TotalCompletions": 1 } },
        "TaskTemplate": { "ContainerSpec": { "Isolation": "default" }, "ForceUpdate": 0, "Runtime": "container" },
    }));
    let service = create_service(&web_spec(overrides));
    assert_eq!(inspect(&service), expected);
    assert_eq!(options(&service).networks[0].network, "back");
}

#[test]
fn missing_or_invalid_as_sent_label_preserves_meaning() {
    let service = create_service(&full_spec());
    for label in ["", "{", r#"{"fields":{"s.Name":["00000000",5],"x":["",1]}}"#] {
        let mut mislabeled = service.clone();
        mislabeled.spec.as_mut().unwrap().labels.insert(AS_SENT_LABEL.into(), label.into());
        let mut recreated = create_service(&inspect(&mislabeled));
        // `CreateMountpoint` is returned only through the as-sent label, so it is lost here.
        let container =
            recreated.spec.as_mut().unwrap().task.as_mut().unwrap().container.as_mut().unwrap();
        container.mounts[1].make_source = true;
        assert_eq!(task(&recreated), task(&service));
        assert_eq!(
            (&stored_spec(&recreated).update, &stored_spec(&recreated).ports),
            (&stored_spec(&service).update, &stored_spec(&service).ports)
        );
    }
}

#[test]
fn oversized_patch_falls_back_to_derived_value() {
    let constraints: Vec<String> =
        (0..60).map(|index| format!("node.labels.{} != {index}", "x".repeat(80))).collect();
    let template =
        json!({ "Placement": { "Constraints": constraints }, "LogDriver": { "Name": "local" } });
    let inspected = inspect(&create_service(&web_spec(json!({ "TaskTemplate": template }))));
    assert_eq!(
        inspected["TaskTemplate"]["Placement"]["Constraints"][0],
        constraints[0].replace(' ', "")
    );
    assert_eq!(inspected["TaskTemplate"]["LogDriver"]["Name"], "local");
}

#[test]
fn zero_and_empty_values_have_docker_semantics() {
    let policy = json!({ "Condition": "", "MaxAttempts": 0, "Window": 0 });
    let service = create_service(&web_spec(json!({ "TaskTemplate": { "RestartPolicy": policy } })));
    assert_eq!(task(&service), task(&create_service(&web_spec(json!({})))));
    let service = create_service(&web_with_container(
        json!({ "Command": [""], "Args": ["a", "b"], "Env": ["UNSET"] }),
    ));
    let converted = container(&service);
    assert_eq!(
        [converted.entrypoint.concat(), converted.args.concat(), converted.env.concat()],
        ["a", "b", ""]
    );
    let with_healthcheck =
        |check| create_service(&web_with_container(json!({ "Healthcheck": check })));
    assert!(
        task(&with_healthcheck(json!({ "Test": ["NONE"] }))).health.as_ref().unwrap().ignore_image
    );
    let times =
        options(&with_healthcheck(json!({ "Test": [], "Interval": 0, "Retries": 2 }))).image_check;
    assert_eq!(times, Some(pb::CheckTimes { retries: Some(2), ..Default::default() }));
}

#[test]
fn rejection_names_docker_field_and_gives_hint() {
    let mount = |mount| web_with_container(json!({ "Mounts": [mount] }));
    let driver = |driver| {
        mount(
            json!({ "Type": "volume", "Target": "/a", "VolumeOptions": { "DriverConfig": driver } }),
        )
    };
    let port = |port| web_spec(json!({ "EndpointSpec": { "Ports": [port] } }));
    let task = |task| web_spec(json!({ "TaskTemplate": task }));
    for (sent, field, hint) in [
        (web_spec(json!({ "Name": "a b" })), "Name", "use 1-63"),
        (web_spec(json!({ "Mode": { "Global": {}, "Replicated": {} } })), "Mode", "give one of"),
        (
            web_spec(json!({ "UpdateConfig": { "Order": "last" } })),
            "UpdateConfig.Order",
            "use stop-first",
        ),
        (
            web_spec(json!({ "UpdateConfig": { "MaxFailureRatio": 2 } })),
            "MaxFailureRatio",
            "0 to 1",
        ),
        (
            web_spec(json!({ "RollbackConfig": { "FailureAction": "rollback" } })),
            "RollbackConfig",
            "use pause",
        ),
        (
            port(json!({ "Protocol": "sctp", "TargetPort": 1 })),
            "Ports[0].Protocol",
            "use tcp or udp",
        ),
        (port(json!({ "PublishMode": "host", "TargetPort": 1 })), "PublishedPort", "give one"),
        (task(json!({ "Runtime": "plugin" })), "Runtime", "use container"),
        (task(json!({ "ContainerSpec": null })), "ContainerSpec", "give one"),
        (
            task(json!({ "Networks": [{ "Target": "ingress" }] })),
            "Networks[0].Target",
            "leave it out",
        ),
        (
            task(json!({ "Placement": { "Constraints": ["zone==a"] } })),
            "Constraints",
            "node.labels.NAME",
        ),
        (
            task(json!({ "Resources": { "Limits": { "MemoryBytes": 1 } } })),
            "Resources.Limits",
            "64M",
        ),
        (web_with_container(json!({ "Isolation": "hyperv" })), "Isolation", "use default"),
        (web_with_container(json!({ "Dir": "a" })), "ContainerSpec.Dir", "absolute"),
        (web_with_container(json!({ "Hosts": ["db:10.0.0.5"] })), "Hosts", "10.0.0.5 db"),
        (
            web_with_container(json!({ "Healthcheck": { "Test": ["true"] } })),
            "Healthcheck.Test",
            "CMD",
        ),
        (
            web_with_container(json!({ "Privileges": { "CredentialSpec": { "File": "a" } } })),
            "CredentialSpec",
            "leave",
        ),
        (
            web_with_container(json!({ "Privileges": { "Seccomp": { "Mode": "custom" } } })),
            "Seccomp",
            "unconfined",
        ),
        (
            web_with_container(json!({ "Secrets": [{ "SecretName": "key", "SecretID": "old" }] })),
            "Secrets",
            "secret ls",
        ),
        (mount(json!({ "Type": "npipe", "Target": "/a" })), "Mounts[0].Type", "use bind"),
        (
            mount(json!({ "Type": "volume", "Source": "a{{.Task.Slot}}", "Target": "/a" })),
            "Mounts[0]",
            "each slot",
        ),
        (driver(json!({ "Name": "rexray" })), "DriverConfig", "without a driver"),
        (driver(json!({ "Options": { "iops": "1" } })), "DriverConfig", "use type"),
    ] {
        let Err(DockerError { status, message }) = try_create(&sent) else {
            panic!("{sent} is accepted")
        };
        assert!(
            status == 400 && message.contains(field) && message.contains(hint),
            "{sent}: {message}"
        );
    }
}

#[test]
fn ignored_field_warns_on_create_but_not_again() {
    let bind =
        json!({ "Source": "/", "Target": "/host", "BindOptions": { "Propagation": "rslave" } });
    let job = json!({ "Mode": { "GlobalJob": {} }, "UpdateConfig": { "Parallelism": 2 } });
    let host_network = json!({ "Networks": [{ "Target": "host" }], "EndpointSpec": { "Ports": [{ "TargetPort": 80 }] } });
    for (sent, expected_text) in [
        (web_spec(json!({ "TaskTemplate": { "LogDriver": { "Name": "gelf" } } })), "`gelf`"),
        (
            web_spec(json!({ "TaskTemplate": { "LogDriver": { "Options": { "tag": "a" } } } })),
            "`tag`",
        ),
        (
            web_spec(json!({ "Networks": [{ "Target": "back", "DriverOpts": { "a": "b" } }] })),
            "DriverOpts",
        ),
        (web_with_container(json!({ "Mounts": [bind] })), "Propagation"),
        (web_spec(job), "UpdateConfig"),
        (web_spec(host_network), "Ports"),
    ] {
        let PreparedSpec { spec, warnings, .. } = try_create(&sent).unwrap();
        assert!(
            matches!(warnings.as_slice(), [warning] if warning.contains(expected_text)),
            "{sent}: {warnings:?}"
        );
        assert!(
            try_update(&stored_service(spec), &sent, API_VERSION).unwrap().warnings.is_empty(),
            "{sent}"
        );
    }
    assert!(try_create(&full_spec()).unwrap().warnings.is_empty());
}
