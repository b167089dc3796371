//! An update changes what the client changed, and nothing else.

use super::*;

/// The service of `full.json` with all that only `clusterctl` can say.
fn ours() -> pb::Service {
    let mut spec = created(&full()).spec.unwrap();
    spec.labels = [(DOCKER_API_LABEL.into(), "view".into())].into();
    (spec.priority, spec.max_unavailable) = (Some(90), "50%".into());
    spec.disconnect =
        Some(pb::Disconnect { policy: pb::disconnect::Policy::Wait.into(), after_ms: 0 });
    spec.ports[0].source = pb::port_spec::Source::ProxyV2.into();
    let update = spec.update.as_mut().unwrap();
    (update.parallelism, update.canary, update.progress_deadline_ms) = ("50%".into(), 1, Some(0));
    let task = spec.task.as_mut().unwrap();
    (task.strategy, task.drain_timeout_ms) = ("bin-pack".into(), 3_000);
    task.affinities.push(pb::Affinity { service: "db".into(), node: String::new(), weight: 5 });
    task.restart.as_mut().unwrap().max_delay_ms = Some(9_000);
    let check = Some(pb::probe::Check::Tcp(pb::probe::Tcp { port: 80 }));
    task.health.as_mut().unwrap().readiness = Some(pb::Probe { check, ..Default::default() });
    let container = task.container.as_mut().unwrap();
    container.image = "docker.io/library/web".into();
    container.mounts[3].file_mode = 0o600;
    let options = container.options.as_mut().unwrap();
    (options.image_digest, options.privileged, options.keep_unhealthy) =
        (Some(DIGEST.into()), true, true);
    (options.devices, options.shm_size_bytes) = (vec!["/dev/fuse".into()], 1 << 30);
    options.security_opts.push("systempaths=unconfined".into());
    options.tmpfs.push(pb::TmpfsMount { target: "/half".into(), options: vec!["size=50%".into()] });
    options.log.as_mut().unwrap().keep_off = true;
    (options.files[0].version, options.files[0].pinned) = (2, true);
    let variable =
        pb::FileUse { target: String::new(), variable: "KEY".into(), ..options.files[0].clone() };
    options.files.push(variable);
    stored(spec)
}

fn without_notes(service: &pb::Service) -> pb::ServiceSpec {
    let mut spec = own(service).clone();
    spec.labels.retain(|key, _| ![AS_SENT_LABEL, PREVIOUS_LABEL].contains(&key.as_str()));
    spec
}

#[test]
fn a_spec_that_is_posted_back_changes_nothing() {
    for service in [ours(), created(&full()), created(&web(json!({})))] {
        let mut with_defaults = present(&service, &networks());
        complete::with_defaults(&mut with_defaults);
        // As Docker's CLI does it.
        let mut sorted = present(&service, &networks());
        let container = sorted.task_template.container_spec.as_mut().unwrap();
        container.image = container.image.replace("docker.io/library/", "");
        container.mounts.sort_by(|one, other| one.source.cmp(&other.source));
        container.env.sort();
        for sent in [shown(&service), json!(with_defaults), json!(sorted)] {
            assert!(!try_update(&service, &sent, VERSION).unwrap().looks_up_tag);
            assert_eq!(without_notes(&updated(&service, &sent)), without_notes(&service), "{sent}");
        }
    }
}

#[test]
fn what_only_we_have_survives_a_change_beside_it() {
    let service = ours();
    let mut sent = shown(&service);
    sent["UpdateConfig"]["Delay"] = 0.into();
    sent["EndpointSpec"]["Ports"].as_array_mut().unwrap().push(json!({ "TargetPort": 443 }));
    sent["TaskTemplate"]["RestartPolicy"]["MaxAttempts"] = 4.into();
    let changed = &mut sent["TaskTemplate"]["ContainerSpec"];
    changed["Privileges"]["Seccomp"] = Value::Null;
    changed["Secrets"][0]["File"]["UID"] = "35".into();
    changed["Mounts"][3]["ReadOnly"] = true.into();
    changed["Mounts"].as_array_mut().unwrap().remove(0);

    let mut wanted = own(&service).clone();
    wanted.update.as_mut().unwrap().delay_ms = 0;
    wanted.ports.push(pb::PortSpec { target: 443, ..Default::default() });
    let task = wanted.task.as_mut().unwrap();
    task.restart.as_mut().unwrap().max_attempts = Some(4);
    let container = task.container.as_mut().unwrap();
    container.mounts[3].read_only = true;
    container.mounts.remove(0);
    let options = container.options.as_mut().unwrap();
    options.security_opts.remove(1);
    options.files[0].uid = 35;
    assert_eq!(without_notes(&updated(&service, &sent)), wanted);
}

#[test]
fn a_deploy_takes_away_all_that_docker_sees_and_nothing_else() {
    let service = updated(&ours(), &web(json!({})));
    let options = options(&service);
    assert_eq!(
        (container(&service).mounts.len(), options.tmpfs.len(), options.docker_socket),
        (0, 0, None)
    );
    assert_eq!(options.security_opts, ["systempaths=unconfined"]);
    assert_eq!(options.files.iter().map(|it| it.variable.as_str()).collect::<Vec<_>>(), ["KEY"]);
    assert!(options.privileged && options.keep_unhealthy && options.log.unwrap().keep_off);
    let health = task(&service).health.clone().unwrap();
    assert!(health.liveness.is_none() && health.readiness.is_some());
    let spec = own(&service);
    assert_eq!((spec.priority, spec.update.as_ref().unwrap().canary), (Some(90), 1));
    assert_eq!(spec.labels[DOCKER_API_LABEL], "view");
}

#[test]
fn a_client_takes_away_only_a_grant_that_it_made() {
    let grant = |service: &pb::Service| own(service).labels.get(DOCKER_API_LABEL).cloned();
    assert_eq!(shown(&ours())["Labels"], json!({}));
    let granted = created(&web(json!({ "Labels": { DOCKER_API_LABEL: "manage" } })));
    let posted_back = updated(&granted, &shown(&granted));
    assert_eq!(grant(&posted_back).as_deref(), Some("manage"));
    let taken = updated(&posted_back, &web(json!({})));
    assert_eq!(grant(&taken), None);
    let before = previous(&taken, &present(&taken, &[]), None, &[]).unwrap();
    assert_eq!(json!(before.spec.labels), json!({}));
}

#[test]
fn an_older_client_leaves_the_fields_that_it_does_not_know() {
    let service = created(&full());
    let mut sent = full();
    let unknown = json!({
        "OomScoreAdj": null,
        "Privileges": { "Seccomp": null, "AppArmor": null, "NoNewPrivileges": null },
        "Healthcheck": { "StartInterval": null },
        "Mounts": { "1": { "TmpfsOptions": { "Options": null } }, "5": { "VolumeOptions": { "Subpath": null } } },
    });
    patch::apply(&mut sent["TaskTemplate"]["ContainerSpec"], &unknown);
    assert_eq!(
        task(&after(&service, try_update(&service, &sent, 41).unwrap().spec)),
        task(&service)
    );
    assert_eq!(container(&updated(&service, &sent)).mounts[3].subpath, "");
}

#[test]
fn an_image_keeps_its_digest_until_the_client_says_otherwise() {
    let service = ours();
    let with_image = |image: &str| {
        let mut sent = shown(&service);
        sent["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
        let Written { spec, looks_up_tag, .. } = try_update(&service, &sent, VERSION).unwrap();
        (show::image(container(&stored(spec))), looks_up_tag)
    };
    let pinned = format!("docker.io/library/web:latest@{DIGEST}");
    let other = format!("web:latest@{}", DIGEST.replace('0', "f"));
    assert_eq!(with_image(&format!("web:latest@{DIGEST}")), (pinned.clone(), false));
    assert_eq!(with_image("web:latest"), (pinned, true));
    assert_eq!(with_image(&other), (other.clone(), false));
    assert_eq!(with_image("web:2"), ("web:2".into(), false));
}

#[test]
fn a_change_by_clusterctl_shows_and_leaves_the_other_fields_as_sent() {
    let mut service = created(&full());
    let spec = service.spec.as_mut().unwrap();
    spec.replicas = 5;
    spec.task.as_mut().unwrap().constraints = vec!["node.labels.a==b".into()];
    let mut wanted = full();
    let placement =
        json!({ "Placement": { "Constraints": ["node.labels.a==b"], "Platforms": null } });
    patch::apply(
        &mut wanted,
        &json!({ "Mode": { "Replicated": { "Replicas": 5 } }, "TaskTemplate": placement }),
    );
    assert_eq!(shown(&service), wanted);
}

#[test]
fn replicas_that_follow_requests_show_as_they_are_and_stay() {
    let routing = Some(pb::Routing { scaling: Some(pb::Scaling::default()), routes: Vec::new() });
    let service = pb::Service { routing, desired: 7, ..created(&full()) };
    assert_eq!(shown(&service)["Mode"]["Replicated"]["Replicas"], 7);
    for sent in [shown(&service), web(json!({ "Mode": { "Replicated": {} } }))] {
        assert_eq!(own(&updated(&service, &sent)).replicas, 3);
    }
}

#[test]
fn the_previous_spec_is_that_before_the_last_update_whatever_it_changed() {
    let previous_of = |service: &pb::Service, revision: &pb::Service| {
        let revision = Some(task(revision)).filter(|_| service.previous > 0);
        previous(service, &present(service, &networks()), revision, &networks())
    };
    let first = created(&web(json!({})));
    assert!(previous_of(&first, &first).is_none());
    let mut sent = web_with_container(json!({ "Image": "web:2" }));
    sent["Labels"] = json!({ "a": "b" });
    let second = updated(&first, &sent);
    let before = previous_of(&second, &first).unwrap();
    assert_eq!((json!(before.spec), before.is_same_task), (shown(&first), false));

    sent["Mode"] = json!({ "Replicated": { "Replicas": 4 } });
    let mut scaled = updated(&second, &sent);
    let before = previous_of(&scaled, &first).unwrap();
    assert_eq!((json!(before.spec), before.is_same_task), (shown(&second), true));
    let back = with_known(|known| finish_rollback(before.spec, &scaled, &scaled, known));
    let back = after(&scaled, back.unwrap().unwrap().spec);
    assert_eq!(shown(&back), shown(&second));
    assert_eq!(json!(previous_of(&back, &first).unwrap().spec), shown(&scaled));

    scaled.spec.as_mut().unwrap().replicas = 9;
    let before = previous_of(&scaled, &first).unwrap();
    assert_eq!(before.spec.task_template.container_spec.unwrap().image, "web:1");
}

#[test]
fn after_a_rollback_the_label_of_a_stack_names_the_image_that_runs() {
    let mut service = created(&web(json!({ "Labels": { STACK_IMAGE_LABEL: "web:2" } })));
    assert_eq!(shown(&service)["Labels"][STACK_IMAGE_LABEL], "web:2");
    service.rollout = Some(pb::Rollout { kind: "rollback".into(), ..Default::default() });
    assert_eq!(shown(&service)["Labels"][STACK_IMAGE_LABEL], "web:1");
}
