//! Tests that an update applies only the client's changes.

use super::*;

/// Returns the service from `full.json`, extended with the settings that only `clusterctl` can express.
fn extended_service() -> pb::Service {
    let mut spec = create_service(&full_spec()).spec.unwrap();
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
    let env_secret =
        pb::FileUse { target: String::new(), variable: "KEY".into(), ..options.files[0].clone() };
    options.files.push(env_secret);
    stored_service(spec)
}

/// Returns the stored spec without the labels that record the sent spec and the previous spec.
fn without_record_labels(service: &pb::Service) -> pb::ServiceSpec {
    let mut spec = stored_spec(service).clone();
    spec.labels.retain(|key, _| ![AS_SENT_LABEL, PREVIOUS_LABEL].contains(&key.as_str()));
    spec
}

#[test]
fn posting_spec_back_changes_nothing() {
    for service in
        [extended_service(), create_service(&full_spec()), create_service(&web_spec(json!({})))]
    {
        let mut with_defaults = to_docker_spec(&service, &networks());
        defaults::insert_defaults(&mut with_defaults);
        // Docker's CLI shortens the image name and sorts lists like this.
        let mut sorted = to_docker_spec(&service, &networks());
        let container = sorted.task_template.container_spec.as_mut().unwrap();
        container.image = container.image.replace("docker.io/library/", "");
        container.mounts.sort_by(|left, right| left.source.cmp(&right.source));
        container.env.sort();
        for sent in [inspect(&service), json!(with_defaults), json!(sorted)] {
            assert!(!try_update(&service, &sent, API_VERSION).unwrap().resolve_tag);
            assert_eq!(
                without_record_labels(&update_service(&service, &sent)),
                without_record_labels(&service),
                "{sent}"
            );
        }
    }
}

#[test]
fn clusterctl_only_settings_survive_adjacent_changes() {
    let service = extended_service();
    let mut sent = inspect(&service);
    sent["UpdateConfig"]["Delay"] = 0.into();
    sent["EndpointSpec"]["Ports"].as_array_mut().unwrap().push(json!({ "TargetPort": 443 }));
    sent["TaskTemplate"]["RestartPolicy"]["MaxAttempts"] = 4.into();
    let sent_container = &mut sent["TaskTemplate"]["ContainerSpec"];
    sent_container["Privileges"]["Seccomp"] = Value::Null;
    sent_container["Secrets"][0]["File"]["UID"] = "35".into();
    sent_container["Mounts"][3]["ReadOnly"] = true.into();
    sent_container["Mounts"].as_array_mut().unwrap().remove(0);

    let mut expected = stored_spec(&service).clone();
    expected.update.as_mut().unwrap().delay_ms = 0;
    expected.ports.push(pb::PortSpec { target: 443, ..Default::default() });
    let task = expected.task.as_mut().unwrap();
    task.restart.as_mut().unwrap().max_attempts = Some(4);
    let container = task.container.as_mut().unwrap();
    container.mounts[3].read_only = true;
    container.mounts.remove(0);
    let options = container.options.as_mut().unwrap();
    options.security_opts.remove(1);
    options.files[0].uid = 35;
    assert_eq!(without_record_labels(&update_service(&service, &sent)), expected);
}

#[test]
fn minimal_spec_resets_only_fields_visible_to_docker() {
    let service = update_service(&extended_service(), &web_spec(json!({})));
    let options = options(&service);
    assert_eq!(
        (container(&service).mounts.len(), options.tmpfs.len(), options.docker_socket),
        (0, 0, None)
    );
    assert_eq!(options.security_opts, ["systempaths=unconfined"]);
    assert_eq!(
        options.files.iter().map(|file| file.variable.as_str()).collect::<Vec<_>>(),
        ["KEY"]
    );
    assert!(options.privileged && options.keep_unhealthy && options.log.unwrap().keep_off);
    let health = task(&service).health.clone().unwrap();
    assert!(health.liveness.is_none() && health.readiness.is_some());
    let spec = stored_spec(&service);
    assert_eq!((spec.priority, spec.update.as_ref().unwrap().canary), (Some(90), 1));
    assert_eq!(spec.labels[DOCKER_API_LABEL], "view");
}

#[test]
fn client_revokes_only_grants_made_through_docker_api() {
    let grant = |service: &pb::Service| stored_spec(service).labels.get(DOCKER_API_LABEL).cloned();
    assert_eq!(inspect(&extended_service())["Labels"], json!({}));
    let granted = create_service(&web_spec(json!({ "Labels": { DOCKER_API_LABEL: "manage" } })));
    let posted_back = update_service(&granted, &inspect(&granted));
    assert_eq!(grant(&posted_back).as_deref(), Some("manage"));
    let revoked = update_service(&posted_back, &web_spec(json!({})));
    assert_eq!(grant(&revoked), None);
    let previous = previous_spec(&revoked, &to_docker_spec(&revoked, &[]), None, &[]).unwrap();
    assert_eq!(json!(previous.spec.labels), json!({}));
}

#[test]
fn older_client_preserves_newer_fields() {
    let service = create_service(&full_spec());
    let mut sent = full_spec();
    let newer_fields = json!({
        "OomScoreAdj": null,
        "Privileges": { "Seccomp": null, "AppArmor": null, "NoNewPrivileges": null },
        "Healthcheck": { "StartInterval": null },
        "Mounts": { "1": { "TmpfsOptions": { "Options": null } }, "5": { "VolumeOptions": { "Subpath": null } } },
    });
    patch::apply(&mut sent["TaskTemplate"]["ContainerSpec"], &newer_fields);
    assert_eq!(
        task(&apply_spec(&service, try_update(&service, &sent, 41).unwrap().spec)),
        task(&service)
    );
    assert_eq!(container(&update_service(&service, &sent)).mounts[3].subpath, "");
}

#[test]
fn image_keeps_digest_until_client_changes_it() {
    let service = extended_service();
    let with_image = |image: &str| {
        let mut sent = inspect(&service);
        sent["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
        let PreparedSpec { spec, resolve_tag, .. } =
            try_update(&service, &sent, API_VERSION).unwrap();
        (to_docker::image(container(&stored_service(spec))), resolve_tag)
    };
    let pinned = format!("docker.io/library/web:latest@{DIGEST}");
    let other = format!("web:latest@{}", DIGEST.replace('0', "f"));
    assert_eq!(with_image(&format!("web:latest@{DIGEST}")), (pinned.clone(), false));
    assert_eq!(with_image("web:latest"), (pinned, true));
    assert_eq!(with_image(&other), (other.clone(), false));
    assert_eq!(with_image("web:2"), ("web:2".into(), false));
}

#[test]
fn clusterctl_change_invalidates_only_affected_patches() {
    let mut service = create_service(&full_spec());
    let spec = service.spec.as_mut().unwrap();
    spec.replicas = 5;
    spec.task.as_mut().unwrap().constraints = vec!["node.labels.a==b".into()];
    let mut expected = full_spec();
    let placement =
        json!({ "Placement": { "Constraints": ["node.labels.a==b"], "Platforms": null } });
    patch::apply(
        &mut expected,
        &json!({ "Mode": { "Replicated": { "Replicas": 5 } }, "TaskTemplate": placement }),
    );
    assert_eq!(inspect(&service), expected);
}

#[test]
fn autoscaled_replicas_are_reported_but_not_stored() {
    let routing = Some(pb::Routing {
        scaling: Some(pb::Scaling::default()),
        routes: Vec::new(),
        removes_omitted: false,
    });
    let service = pb::Service { routing, desired: 7, ..create_service(&full_spec()) };
    assert_eq!(inspect(&service)["Mode"]["Replicated"]["Replicas"], 7);
    for sent in [inspect(&service), web_spec(json!({ "Mode": { "Replicated": {} } }))] {
        assert_eq!(stored_spec(&update_service(&service, &sent)).replicas, 3);
    }
}

#[test]
fn previous_spec_reflects_any_kind_of_last_update() {
    let previous_of = |service: &pb::Service, rollback_target: &pb::Service| {
        let previous_task = (service.previous > 0).then(|| task(rollback_target));
        previous_spec(service, &to_docker_spec(service, &networks()), previous_task, &networks())
    };
    let first = create_service(&web_spec(json!({})));
    assert!(previous_of(&first, &first).is_none());
    let mut sent = web_with_container(json!({ "Image": "web:2" }));
    sent["Labels"] = json!({ "a": "b" });
    let second = update_service(&first, &sent);
    let previous = previous_of(&second, &first).unwrap();
    assert_eq!((json!(previous.spec), previous.is_same_task), (inspect(&first), false));

    sent["Mode"] = json!({ "Replicated": { "Replicas": 4 } });
    let mut scaled = update_service(&second, &sent);
    let previous = previous_of(&scaled, &first).unwrap();
    assert_eq!((json!(previous.spec), previous.is_same_task), (inspect(&second), true));
    let rolled_back = with_refs(|refs| finish_rollback(previous.spec, &scaled, &scaled, refs));
    let rolled_back = apply_spec(&scaled, rolled_back.unwrap().unwrap().spec);
    assert_eq!(inspect(&rolled_back), inspect(&second));
    assert_eq!(json!(previous_of(&rolled_back, &first).unwrap().spec), inspect(&scaled));

    scaled.spec.as_mut().unwrap().replicas = 9;
    let previous = previous_of(&scaled, &first).unwrap();
    assert_eq!(previous.spec.task_template.container_spec.unwrap().image, "web:1");
}

#[test]
fn stack_image_label_names_running_image_after_rollback() {
    let mut service =
        create_service(&web_spec(json!({ "Labels": { STACK_IMAGE_LABEL: "web:2" } })));
    assert_eq!(inspect(&service)["Labels"][STACK_IMAGE_LABEL], "web:2");
    service.rollout = Some(pb::Rollout { kind: "rollback".into(), ..Default::default() });
    assert_eq!(inspect(&service)["Labels"][STACK_IMAGE_LABEL], "web:1");
}

#[test]
fn forged_label_cannot_add_a_capability_to_another_users_update() {
    let mut service = create_service(&web_spec(json!({})));
    let hash = as_sent::short_hash(&Value::Null);
    let record = json!({ "fields": { "c.CapabilityAdd": [hash, ["CAP_SYS_ADMIN"]] } });
    service.spec.as_mut().unwrap().labels.insert(AS_SENT_LABEL.into(), record.to_string());
    let mut sent = inspect(&service);
    let capabilities =
        sent["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"].as_array_mut().unwrap();
    capabilities.push(json!("CAP_NET_ADMIN"));
    let error = try_update(&service, &sent, API_VERSION).err().unwrap();
    assert!(format!("{error:?}").contains("cap=SYS_ADMIN"), "{error:?}");
}
