//! Each field is honoured, warned of or refused, and comes back as it was sent.

use super::*;

#[test]
fn every_field_of_the_container_is_honoured() {
    let service = created(&full());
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
    let wanted = pb::ContainerOptions {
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
    assert_eq!(options, wanted);
}

#[test]
fn mounts_mean_what_they_do_in_a_stack_of_ours() {
    let spec = try_create(&full()).unwrap().spec;
    let mounts = spec.task.unwrap().container.unwrap().mounts;
    let [memory, bind, anonymous, share, data] = mounts.as_slice() else { panic!("{mounts:?}") };
    assert_eq!((memory.kind(), memory.size_bytes), (pb::mount::Kind::Tmpfs, 8192));
    assert_eq!((bind.source.as_str(), bind.make_source), ("/etc/web", true));
    assert_eq!((anonymous.source.as_str(), &anonymous.volume), ("web..var-cache", &None));
    let (of_share, of_data) = (share.volume.clone().unwrap(), data.volume.clone().unwrap());
    assert_eq!((share.subpath.as_str(), share.no_copy), ("web", true));
    assert_eq!(
        (of_share.options["device"].as_str(), of_share.labels["kind"].as_str()),
        ("//nas/web", "cifs")
    );
    assert_eq!(
        (of_data.per.as_str(), of_data.size_bytes, of_data.protection.unwrap().copies),
        ("all", 1 << 30, 2)
    );
}

#[test]
fn every_field_around_the_container_is_honoured() {
    let service = created(&full());
    let spec = service_spec_from_pb(own(&service).clone()).unwrap();
    let (task, ours) = (&spec.task, task(&service));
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
        ours.constraints,
        ["node.role==manager", "node.platform.os in (linux)", "node.platform.arch in (amd64)"]
    );
    assert_eq!((ours.spread_over.join(" "), ours.max_per_node), ("node.labels.rack".into(), 2));
    let probe = task.health.liveness.clone().unwrap();
    assert_eq!(
        probe.check,
        cluster_model::spec::Check::Exec(
            ["/bin/sh", "-c", "test -e /ready"].map(Into::into).into()
        )
    );
    let times =
        [probe.interval_ms, probe.timeout_ms, probe.start_period_ms, probe.start_interval_ms];
    assert_eq!((times, probe.retries), ([2_000, 30_000, 4_000, 1_000], 5));
    let policies = [spec.update, spec.rollback].map(|it| {
        let (times, ratio) = ([it.delay_ms, it.monitor_ms], it.max_failure_ratio_ppm);
        format!("{} {times:?} {:?} {:?} {ratio}", it.parallelism, it.order, it.failure_action)
    });
    assert_eq!(
        policies,
        ["0 [1000, 2000] StartFirst Rollback 400000", "2 [0, 5000] StopFirst Continue 0"]
    );
    let ports = [spec.ports[0], task.host_ports[0]]
        .map(|it| format!("{}:{} {:?}", it.published, it.target, it.protocol));
    assert_eq!(ports, ["0:80 Tcp", "5353:53 Udp"]);
}

#[test]
fn a_spec_comes_back_as_it_was_sent() {
    assert_eq!(shown(&created(&full())), full());
    let networks = json!({ "Networks": [{ "Target": "back" }], "Mode": { "ReplicatedJob": {} } });
    let wanted = web(json!({
        "Labels": {},
        "Networks": [{ "Target": "backid" }],
        "Mode": { "ReplicatedJob": { "MaxConcurrent": 1, "TotalCompletions": 1 } },
        "TaskTemplate": { "ContainerSpec": { "Isolation": "default" }, "ForceUpdate": 0, "Runtime": "container" },
    }));
    let service = created(&web(networks));
    assert_eq!(shown(&service), wanted);
    assert_eq!(options(&service).networks[0].network, "back");
}

#[test]
fn without_its_label_a_spec_still_means_the_same() {
    let service = created(&full());
    for label in ["", "{", r#"{"fields":{"s.Name":["00000000",5],"x":["",1]}}"#] {
        let mut bare = service.clone();
        bare.spec.as_mut().unwrap().labels.insert(AS_SENT_LABEL.into(), label.into());
        let mut again = created(&shown(&bare));
        // Docker's field for it shows only as it was sent.
        let container =
            again.spec.as_mut().unwrap().task.as_mut().unwrap().container.as_mut().unwrap();
        container.mounts[1].make_source = true;
        assert_eq!(task(&again), task(&service));
        assert_eq!(
            (&own(&again).update, &own(&again).ports),
            (&own(&service).update, &own(&service).ports)
        );
    }
}

#[test]
fn what_does_not_fit_into_the_label_comes_back_in_our_words() {
    let constraints: Vec<String> =
        (0..60).map(|it| format!("node.labels.{} != {it}", "x".repeat(80))).collect();
    let more =
        json!({ "Placement": { "Constraints": constraints }, "LogDriver": { "Name": "local" } });
    let shown = shown(&created(&web(json!({ "TaskTemplate": more }))));
    assert_eq!(
        shown["TaskTemplate"]["Placement"]["Constraints"][0],
        constraints[0].replace(' ', "")
    );
    assert_eq!(shown["TaskTemplate"]["LogDriver"]["Name"], "local");
}

#[test]
fn zero_and_empty_mean_what_they_do_in_docker() {
    let policy = json!({ "Condition": "", "MaxAttempts": 0, "Window": 0 });
    let service = created(&web(json!({ "TaskTemplate": { "RestartPolicy": policy } })));
    assert_eq!(task(&service), task(&created(&web(json!({})))));
    let service = created(&web_with_container(
        json!({ "Command": [""], "Args": ["a", "b"], "Env": ["UNSET"] }),
    ));
    let read = container(&service);
    assert_eq!([read.entrypoint.concat(), read.args.concat(), read.env.concat()], ["a", "b", ""]);
    let checked = |check| created(&web_with_container(json!({ "Healthcheck": check })));
    assert!(task(&checked(json!({ "Test": ["NONE"] }))).health.as_ref().unwrap().ignore_image);
    let times = options(&checked(json!({ "Test": [], "Interval": 0, "Retries": 2 }))).image_check;
    assert_eq!(times, Some(pb::CheckTimes { retries: Some(2), ..Default::default() }));
}

#[test]
fn a_refusal_names_dockers_field_and_the_way_out() {
    let mount = |mount| web_with_container(json!({ "Mounts": [mount] }));
    let driver = |driver| {
        mount(
            json!({ "Type": "volume", "Target": "/a", "VolumeOptions": { "DriverConfig": driver } }),
        )
    };
    let port = |port| web(json!({ "EndpointSpec": { "Ports": [port] } }));
    let task = |task| web(json!({ "TaskTemplate": task }));
    for (sent, field, way_out) in [
        (web(json!({ "Name": "a b" })), "Name", "use 1-63"),
        (web(json!({ "Mode": { "Global": {}, "Replicated": {} } })), "Mode", "give one of"),
        (
            web(json!({ "UpdateConfig": { "Order": "last" } })),
            "UpdateConfig.Order",
            "use stop-first",
        ),
        (web(json!({ "UpdateConfig": { "MaxFailureRatio": 2 } })), "MaxFailureRatio", "0 to 1"),
        (
            web(json!({ "RollbackConfig": { "FailureAction": "rollback" } })),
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
        let Err(Error { status, message }) = try_create(&sent) else {
            panic!("{sent} is accepted")
        };
        assert!(
            status == 400 && message.contains(field) && message.contains(way_out),
            "{sent}: {message}"
        );
    }
}

#[test]
fn what_a_service_can_do_without_is_a_warning_once() {
    let bind =
        json!({ "Source": "/", "Target": "/host", "BindOptions": { "Propagation": "rslave" } });
    let job = json!({ "Mode": { "GlobalJob": {} }, "UpdateConfig": { "Parallelism": 2 } });
    let on_host = json!({ "Networks": [{ "Target": "host" }], "EndpointSpec": { "Ports": [{ "TargetPort": 80 }] } });
    for (sent, said) in [
        (web(json!({ "TaskTemplate": { "LogDriver": { "Name": "gelf" } } })), "`gelf`"),
        (web(json!({ "TaskTemplate": { "LogDriver": { "Options": { "tag": "a" } } } })), "`tag`"),
        (
            web(json!({ "Networks": [{ "Target": "back", "DriverOpts": { "a": "b" } }] })),
            "DriverOpts",
        ),
        (web_with_container(json!({ "Mounts": [bind] })), "Propagation"),
        (web(job), "UpdateConfig"),
        (web(on_host), "Ports"),
    ] {
        let Written { spec, warnings, .. } = try_create(&sent).unwrap();
        assert!(
            matches!(warnings.as_slice(), [only] if only.contains(said)),
            "{sent}: {warnings:?}"
        );
        assert!(try_update(&stored(spec), &sent, VERSION).unwrap().warnings.is_empty(), "{sent}");
    }
    assert!(try_create(&full()).unwrap().warnings.is_empty());
}
