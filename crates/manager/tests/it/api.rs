//! Tests of the user API and its error codes.

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;

use crate::harness::{TestCluster, eventually, expect_error, spec};

#[tokio::test]
async fn service_crud_returns_specific_error_codes() {
    let cluster = TestCluster::new().await;
    let mut api = cluster.control(0);
    let create = |spec| pb::CreateServiceRequest { spec: Some(spec), ..Default::default() };

    let web = api.create_service(create(spec("web", 2, 8080))).await.unwrap().into_inner();
    assert_eq!((web.ports[0].published, web.ports[0].target), (8080, 8080));

    let duplicate = expect_error(api.create_service(create(spec("web", 1, 0))).await);
    assert_eq!(duplicate, (Code::NameTaken, "service name `web` is already taken".into()));
    let (code, message) = expect_error(api.create_service(create(spec("other", 1, 8080))).await);
    assert_eq!((code, message.contains("`web`")), (Code::PortTaken, true), "{message}");
    let (code, message) = expect_error(api.create_service(create(spec("a b", 1, 0))).await);
    assert_eq!((code, message.contains("name")), (Code::InvalidField, true), "{message}");
    let empty = pb::CreateServiceRequest::default();
    assert_eq!(expect_error(api.create_service(empty).await).0, Code::InvalidField);

    let get = |service: &str| pb::GetServiceRequest { service: service.into(), stale: false };
    assert_eq!(expect_error(api.get_service(get("nothing")).await).0, Code::NotFound);
    for reference in ["web", &web.id, &web.id[..6]] {
        let response = api.get_service(get(reference)).await.unwrap().into_inner();
        assert_eq!(response.service.unwrap().id, web.id);
        assert!(response.index >= web.version);
    }

    let update = |version, spec| pb::UpdateServiceRequest {
        id: web.id.clone(),
        version,
        spec: Some(spec),
        remove_tasks: Vec::new(),
        ..Default::default()
    };
    let updated = api.update_service(update(web.version, spec("web", 3, 8080))).await.unwrap();
    let new_version = updated.into_inner().version;
    let stale = expect_error(api.update_service(update(web.version, spec("web", 4, 8080))).await);
    assert_eq!(stale.0, Code::VersionMoved);
    let renamed =
        expect_error(api.update_service(update(new_version, spec("site", 3, 8080))).await);
    assert_eq!(renamed.0, Code::Immutable);

    let (code, message) = expect_error(api.get_service(get(&web.id[..5])).await);
    assert_eq!(
        (code, message.contains("at least 6 characters")),
        (Code::NotFound, true),
        "{message}"
    );

    // Two concurrent removals may both find the service. The one that loses the race must get the same error as a later
    // request would.
    let remove = pb::RemoveServiceRequest { service: "web".into(), version: None };
    let mut other_api = api.clone();
    let both =
        tokio::join!(api.remove_service(remove.clone()), other_api.remove_service(remove.clone()));
    let (removed, rejected) = match both {
        (Ok(removed), rejected) | (rejected, Ok(removed)) => (removed, rejected),
        neither => panic!("{neither:?}"),
    };
    assert_eq!(removed.into_inner().id, web.id);
    assert_eq!(
        expect_error(rejected),
        (Code::NotFound, "this cluster has no service `web`".into())
    );
    assert_eq!(expect_error(api.remove_service(remove).await).0, Code::NotFound);
    let list = pb::ListTasksRequest { service: web.id, ..Default::default() };
    assert_eq!(expect_error(api.list_tasks(list).await).0, Code::NotFound);
    api.create_service(create(spec("web", 1, 8080))).await.expect("its name and port are free");

    let mut of_stack = spec("shop_db", 1, 8081);
    of_stack.labels.insert("com.docker.stack.namespace".into(), "shop".into());
    api.create_service(create(of_stack)).await.expect("the stack's service is created");
    let by_key = pb::ListTasksRequest { service: "db".into(), ..Default::default() };
    assert!(expect_error(api.list_tasks(by_key).await).1.ends_with("did you mean `shop_db`?"));
}

#[tokio::test]
async fn server_rejects_invalid_image_reference() {
    let cluster = TestCluster::new().await;
    let mut api = cluster.control(0);
    let with_image = |image: &str| {
        let mut spec = spec("web", 1, 0);
        spec.task.as_mut().unwrap().container.as_mut().unwrap().image = image.into();
        Some(spec)
    };
    let create = |spec| pb::CreateServiceRequest { spec, ..Default::default() };
    let (code, message) = expect_error(api.create_service(create(with_image("Web:1"))).await);
    assert_eq!((code, message.contains("lower-case")), (Code::InvalidField, true), "{message}");
    let web = api.create_service(create(with_image("web:1"))).await.unwrap().into_inner();
    let (id, version) = (web.id, web.version);
    let spec = with_image("web:1:2");
    let update = pb::UpdateServiceRequest { id, version, spec, ..Default::default() };
    assert_eq!(expect_error(api.update_service(update).await).0, Code::InvalidField);
}

#[tokio::test]
async fn lists_are_paginated() {
    let cluster = TestCluster::new().await;
    let mut api = cluster.control(0);
    for name in ["e", "c", "a", "d", "b"] {
        cluster.create_service(name, 2, 0).await;
    }
    let (mut names, mut pages, mut after) = (Vec::new(), 0, String::new());
    loop {
        let request = pb::ListServicesRequest { after, limit: 2, stale: false };
        let page = api.list_services(request).await.unwrap().into_inner();
        names.extend(page.services.into_iter().map(|service| service.spec.unwrap().name));
        pages += 1;
        after = page.next;
        if after.is_empty() {
            break;
        }
    }
    assert_eq!((names.join(""), pages), ("abcde".into(), 3));

    let all_tasks = eventually("the tasks", async || {
        let request = pb::ListTasksRequest::default();
        let tasks = cluster.control(0).list_tasks(request).await.unwrap().into_inner().tasks;
        (tasks.len() == 10).then_some(tasks)
    });
    let all_ids: Vec<String> = all_tasks.await.into_iter().map(|task| task.id).collect();
    let (mut paged_ids, mut after) = (Vec::new(), String::new());
    loop {
        let request = pb::ListTasksRequest { after, limit: 3, ..Default::default() };
        let page = api.list_tasks(request).await.unwrap().into_inner();
        paged_ids.extend(page.tasks.into_iter().map(|task| task.id));
        after = page.next;
        if after.is_empty() {
            break;
        }
    }
    assert_eq!(paged_ids, all_ids);
    let request = pb::ListTasksRequest { after: "?".into(), ..Default::default() };
    assert_eq!(expect_error(api.list_tasks(request).await).0, Code::InvalidField);
}

#[tokio::test]
async fn watch_streams_changes_until_service_is_removed() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    let id = cluster.create_service("web", 1, 0).await;
    let request = pb::WatchServiceRequest { service: "web".into() };
    let mut watch = cluster.control(0).watch_service(request).await.unwrap().into_inner();
    session.run_tasks(1).await;
    let mut last_index = 0;
    loop {
        let update = watch.message().await.unwrap().expect("the watch should stay open");
        assert!(update.index >= last_index);
        last_index = update.index;
        let service = update.service.unwrap();
        if service.running == 1 {
            assert_eq!(update.tasks[0].observed_state, "running");
            assert_eq!(update.tasks[0].node_name, "worker-1");
            break;
        }
    }
    let remove = pb::RemoveServiceRequest { service: id, version: None };
    cluster.control(0).remove_service(remove).await.unwrap();
    while watch.message().await.unwrap().is_some() {}
}

#[tokio::test]
async fn task_message_shows_wait_for_unreachable_node() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    let policy = types::disconnect::Policy::Wait.into();
    let disconnect = Some(types::Disconnect { policy, after_ms: 0 });
    let waiting_spec = types::ServiceSpec { disconnect, ..spec("web", 1, 0) };
    let create = pb::CreateServiceRequest { spec: Some(waiting_spec), ..Default::default() };
    let id = cluster.control(0).create_service(create).await.unwrap().into_inner().id;
    session.run_tasks(1).await;
    let request = pb::WatchServiceRequest { service: "web".into() };
    let mut watch = cluster.control(0).watch_service(request).await.unwrap().into_inner();
    let mut wait_for_message = async |expected: &str| {
        loop {
            let update = watch.message().await.unwrap().expect("the watch should stay open");
            if update.tasks[0].observed_state == "running" && update.tasks[0].message == expected {
                break;
            }
        }
    };
    let message = "node worker-1 is down; waits for it (--on-disconnect wait)";
    wait_for_message("").await;
    session.stop_heartbeats();
    wait_for_message(message).await;
    assert_eq!(cluster.tasks(0, &id).await[0].message, message);
    // The watch must report the node's return, although the task object itself does not change.
    session.resume_heartbeats();
    session.acknowledge_endpoints(0).await;
    wait_for_message("").await;
    assert_eq!(cluster.tasks(0, &id).await[0].message, "");
}

#[tokio::test]
async fn nodes_can_be_read_updated_and_removed() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    let mut api = cluster.control(0);
    let node = eventually("the node to be ready", async || {
        Some(cluster.node(0, "worker-1").await).filter(|node| node.state == "ready")
    });
    let node = node.await;
    assert_eq!((node.id.as_str(), node.role.as_str()), (worker.id.as_str(), "worker"));
    let manager = cluster.node(0, "manager-1").await;
    assert_eq!((manager.role.as_str(), manager.manager_status.as_str()), ("manager", "leader"));

    let update = |availability: &str, version| pb::UpdateNodeRequest {
        id: node.id.clone(),
        version,
        availability: availability.into(),
        ..Default::default()
    };
    assert_eq!(
        expect_error(api.update_node(update("away", node.version)).await).0,
        Code::InvalidField
    );
    api.update_node(update("drain", node.version)).await.unwrap();
    assert_eq!(
        expect_error(api.update_node(update("pause", node.version)).await).0,
        Code::VersionMoved
    );

    // Relabelling keeps a drain's deadline; draining again replaces it.
    let get_node = async || cluster.node(0, "worker-1").await;
    let drain_request = |version, deadline_ms, force| pb::UpdateNodeRequest {
        drain_deadline_ms: deadline_ms,
        drain_force: force,
        ..update("drain", version)
    };
    let version = get_node().await.version;
    let overflowing = drain_request(version, Some(u64::MAX), Some(false));
    assert_eq!(expect_error(api.update_node(overflowing).await).0, Code::InvalidField);
    api.update_node(drain_request(version, Some(600_000), Some(false))).await.unwrap();
    let drained = get_node().await;
    assert_ne!(drained.drain_deadline_ms, 0);
    api.update_node(update("drain", drained.version)).await.unwrap();
    assert_eq!(get_node().await.drain_deadline_ms, drained.drain_deadline_ms);
    api.update_node(drain_request(get_node().await.version, None, Some(false))).await.unwrap();
    assert_eq!(get_node().await.drain_deadline_ms, 0);

    let remove = |node: &str, force| pb::RemoveNodeRequest { node: node.into(), force };
    assert_eq!(expect_error(api.remove_node(remove("worker-1", false)).await).0, Code::NodeReady);
    assert_eq!(
        expect_error(api.remove_node(remove("manager-1", true)).await).0,
        Code::QuorumAtRisk
    );
    api.remove_node(remove("worker-1", true)).await.unwrap();
    let status = session.wait_for_close().await;
    assert_eq!(cluster_wire::error::code_of(&status), Some(Code::Removed));
}

#[tokio::test]
async fn publishing_the_mesh_port_is_rejected() {
    let cluster = TestCluster::new().await;
    let _worker = cluster.join_worker("worker-1").await.connect(&cluster.managers[0]).await;
    let node = eventually("a ready node", async || {
        let node = cluster.node(0, "worker-1").await;
        (node.state == "ready").then_some(node)
    })
    .await;
    let port = node.description.unwrap().mesh_port;
    let mut service = spec("web", 1, 0);
    service.ports.push(types::PortSpec { published: port, target: 80, ..Default::default() });
    let request = pb::CreateServiceRequest { spec: Some(service), ..Default::default() };
    let rejected = cluster.control(0).create_service(request).await.unwrap_err();
    assert!(rejected.message().contains("workers reach each other"), "{rejected}");
}

#[tokio::test]
async fn service_replacement_is_atomic() {
    let cluster = TestCluster::new().await;
    let mut api = cluster.control(0);
    let create = |spec, replaces| pb::CreateServiceRequest {
        spec: Some(spec),
        replaces,
        keep_tag: true,
        ..Default::default()
    };
    let old = api.create_service(create(spec("web", 1, 0), None)).await.unwrap().into_inner();
    let global =
        types::ServiceSpec { mode: types::service_spec::Mode::Global.into(), ..spec("web", 0, 0) };
    let replaces = |version| Some(pb::ReplacedService { id: old.id.clone(), version });
    let conflict = api.create_service(create(global.clone(), replaces(old.version + 1))).await;
    assert_eq!(expect_error(conflict).0, Code::VersionMoved);
    let get = pb::GetServiceRequest { service: "web".into(), stale: false };
    let unchanged = api.get_service(get.clone()).await.unwrap().into_inner().service.unwrap();
    assert_eq!(unchanged.id, old.id);
    let new = api.create_service(create(global, replaces(old.version))).await.unwrap().into_inner();
    let current = api.get_service(get).await.unwrap().into_inner().service.unwrap();
    assert_eq!(current.id, new.id);
    assert_eq!(current.spec.unwrap().mode(), types::service_spec::Mode::Global);
}

#[tokio::test]
async fn queued_service_is_explained_and_removable() {
    let cluster = TestCluster::new().await;
    let mut control = cluster.control(0);
    cluster.create_service("db", 1, 0).await;
    let volume = pb::CreateVolumeRequest { name: "data".into(), ..Default::default() };
    control.create_volume(volume).await.unwrap();
    let condition = pb::dependency::Condition::Healthy.into();
    let dependencies =
        vec![pb::Dependency { service: "db".into(), condition, ..Default::default() }];
    let request = pb::CreateServiceRequest {
        spec: Some(types::ServiceSpec { name: "app".into(), ..crate::volumes::spec_with_volume() }),
        after: dependencies,
        ..Default::default()
    };
    let id = control.create_service(request).await.unwrap().into_inner().id;

    let list_request = pb::ListTasksRequest { service: "app".into(), ..Default::default() };
    let (code, message) = expect_error(control.list_tasks(list_request).await);
    assert!(code == Code::NotFound && message.contains("it waits for db"), "{message}");
    let removed = control.remove_volume(pb::RemoveVolumeRequest { name: "data".into() }).await;
    assert_eq!(expect_error(removed).0, Code::VolumeInUse);
    let remove = |version| pb::RemoveServiceRequest { service: "app".into(), version };
    assert!(control.remove_service(remove(Some(1))).await.is_err());
    assert_eq!(control.remove_service(remove(None)).await.unwrap().into_inner().id, id);
    let queue = control.list_queued_changes(pb::ListQueuedChangesRequest::default()).await;
    assert_eq!(queue.unwrap().into_inner().changes, []);
}
