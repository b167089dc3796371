//! Tests of the image requests that managers send to workers, and of the distribution of registry credentials.

use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::types::v1 as types;

use crate::harness::{TestCluster, WorkerSession, spec};

const DIGEST_1: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";
const DIGEST_2: &str = "sha256:2222222222222222222222222222222222222222222222222222222222222222";

/// Returns an image reply that contains only `digest`.
fn digest_reply(digest: &str) -> pb::ImageReply {
    pb::ImageReply { digest: digest.into(), ..Default::default() }
}

async fn get_web(cluster: &TestCluster) -> types::Service {
    let request = control::GetServiceRequest { service: "web".into(), stale: false };
    cluster.control(0).get_service(request).await.unwrap().into_inner().service.unwrap()
}

fn pinned_digest(service: &types::Service) -> Option<String> {
    let container = service.spec.clone()?.task?.container?;
    container.options?.image_digest
}

/// Acts as a worker that has no loaded image with this name, and returns `reply` as the result of the registry lookup.
async fn resolve_from_registry(session: &mut WorkerSession, reply: pb::ImageReply) {
    let local_query = session.reply_to_image_request(pb::ImageReply::default()).await;
    assert_eq!(local_query.ask, Some(Ask::Loaded("web:1".into())));
    let registry_query = session.reply_to_image_request(reply).await;
    assert_eq!(registry_query.ask, Some(Ask::Resolve("web:1".into())));
}

/// Updates the service with its unchanged spec. If `reply` is set, the worker resolves the tag with it.
async fn update_web(
    cluster: &TestCluster,
    session: &mut WorkerSession,
    look_up_tag: bool,
    reply: Option<pb::ImageReply>,
) -> control::UpdateServiceResponse {
    let current = get_web(cluster).await;
    let request = control::UpdateServiceRequest {
        id: current.id,
        version: current.version,
        spec: current.spec,
        look_up_tag,
        ..Default::default()
    };
    let mut control = cluster.control(0);
    let update = control.update_service(request);
    let replies = async {
        if let Some(reply) = reply {
            Box::pin(resolve_from_registry(session, reply)).await;
        }
    };
    tokio::join!(update, replies).0.unwrap().into_inner()
}

#[tokio::test]
async fn revision_pins_the_digest_of_its_tag() {
    let cluster = TestCluster::with_managers(2).await;
    let mut worker = cluster.join_worker("worker-1").await;
    worker.supports_images = true;
    // The worker is connected to the other manager, which must relay the image request.
    let mut session = worker.connect(&cluster.managers[1]).await;
    let request =
        control::CreateServiceRequest { spec: Some(spec("web", 1, 0)), ..Default::default() };
    let mut control = cluster.control(0);
    let lookup = resolve_from_registry(&mut session, digest_reply(DIGEST_1));
    let (created, ()) = tokio::join!(control.create_service(request), lookup);
    assert_eq!(created.unwrap().into_inner().warnings, [""; 0]);
    let first = get_web(&cluster).await;
    assert_eq!(pinned_digest(&first).as_deref(), Some(DIGEST_1));

    // An update that does not affect the image causes no lookup.
    update_web(&cluster, &mut session, false, None).await;
    assert_eq!(get_web(&cluster).await.revision, first.revision);
    // The tag has moved: the same spec creates a new revision, and a rollback restores the old digest.
    update_web(&cluster, &mut session, true, Some(digest_reply(DIGEST_2))).await;
    let second = get_web(&cluster).await;
    assert_eq!(
        (pinned_digest(&second).as_deref(), second.revision),
        (Some(DIGEST_2), first.revision + 1)
    );
    let rollback =
        control::RollBackServiceRequest { id: second.id, version: second.version, to: 0 };
    cluster.control(0).roll_back_service(rollback).await.unwrap();
    assert_eq!(pinned_digest(&get_web(&cluster).await).as_deref(), Some(DIGEST_1));
    // With `keep_tag` the workers resolve the tag, and the digest of the previous image is cleared.
    let current = get_web(&cluster).await;
    let mut other_spec = current.spec.unwrap();
    other_spec.task.as_mut().unwrap().container.as_mut().unwrap().image = "other:1".into();
    let request = control::UpdateServiceRequest {
        id: current.id,
        version: current.version,
        spec: Some(other_spec),
        keep_tag: true,
        ..Default::default()
    };
    cluster.control(0).update_service(request).await.unwrap();
    let current = get_web(&cluster).await;
    assert_eq!(pinned_digest(&current), None);
    let rollback =
        control::RollBackServiceRequest { id: current.id, version: current.version, to: 0 };
    cluster.control(0).roll_back_service(rollback).await.unwrap();

    // An unavailable registry causes a warning and leaves the digest unchanged.
    let error_reply = pb::ImageReply { error: "the registry is down".into(), ..Default::default() };
    let warnings = update_web(&cluster, &mut session, true, Some(error_reply)).await.warnings;
    assert!(warnings[0].contains("the registry is down"), "{warnings:?}");
    assert_eq!(pinned_digest(&get_web(&cluster).await).as_deref(), Some(DIGEST_1));
}

/// A loaded image must take precedence, because Docker Hub may have an unrelated image with the same name.
#[tokio::test]
async fn loaded_image_takes_precedence_over_registry() {
    let cluster = TestCluster::with_managers(2).await;
    let mut sessions = Vec::new();
    for (name, manager) in [("worker-1", 0), ("worker-2", 1), ("worker-3", 1), ("worker-4", 0)] {
        let mut worker = cluster.join_worker(name).await;
        worker.supports_images = true;
        sessions.push(worker.connect(&cluster.managers[manager]).await);
    }
    let request =
        control::CreateServiceRequest { spec: Some(spec("web", 1, 0)), ..Default::default() };
    let mut control = cluster.control(0);
    // Two workers were offline when a newer archive was loaded, so they have the old image. The fourth worker has
    // joined since and has no image.
    let loaded_reply = |at_ms, image_digest| pb::ImageReply {
        loaded_at_ms: Some(at_ms),
        ..digest_reply(image_digest)
    };
    let worker_replies = [
        loaded_reply(5, DIGEST_1),
        loaded_reply(6, DIGEST_1),
        loaded_reply(7, DIGEST_2),
        pb::ImageReply::default(),
    ];
    let replies = sessions
        .iter_mut()
        .zip(worker_replies)
        .map(|(session, reply)| session.reply_to_image_request(reply));
    let (created, requests) =
        tokio::join!(control.create_service(request), futures::future::join_all(replies));
    let warnings = created.unwrap().into_inner().warnings;
    assert!(warnings[0].contains("another image on worker-1, worker-2 than"), "{warnings:?}");
    assert!(requests.iter().all(|request| request.ask == Some(Ask::Loaded("web:1".into()))));
    assert_eq!(pinned_digest(&get_web(&cluster).await).as_deref(), Some(DIGEST_2));
}

/// Each worker's reply fits into the default message size limit, but the other manager's combined response does not.
#[tokio::test]
async fn large_image_lists_are_relayed_between_managers() {
    let cluster = TestCluster::with_managers(2).await;
    let mut sessions = Vec::new();
    for name in ["worker-1", "worker-2"] {
        let mut worker = cluster.join_worker(name).await;
        worker.supports_images = true;
        sessions.push(worker.connect(&cluster.managers[1]).await);
    }
    let stored_image = |number| control::StoredImage {
        name: format!("registry.example.com/shop/service:{number}"),
        digest: DIGEST_1.into(),
        size_bytes: 200 << 20,
    };
    let images: Vec<_> = (0..25_000).map(stored_image).collect();
    let reply = pb::ImageReply { images, ..Default::default() };
    let replies = sessions.iter_mut().map(|session| session.reply_to_image_request(reply.clone()));
    // Use the same size limit as `clusterctl`.
    let mut control = cluster.control(0).max_decoding_message_size(64 << 20);
    let list = control.list_images(control::ListImagesRequest::default());
    let (listed, _) = tokio::join!(list, futures::future::join_all(replies));
    let nodes = listed.unwrap().into_inner().nodes;
    let counts: Vec<_> =
        nodes.iter().map(|node| (node.images.len(), node.error.as_str())).collect();
    assert_eq!(counts, [(25_000, ""); 2]);
}

#[tokio::test]
async fn image_load_is_repeated_if_worker_reconnects_or_restarts() {
    let cluster = TestCluster::with_lease(1, std::time::Duration::from_secs(3600)).await;
    let mut worker = cluster.join_worker("worker-1").await;
    worker.supports_images = true;
    let mut session = worker.connect(&cluster.managers[0]).await;
    let upload = control::LoadImagesRequest { chunk: b"archive".to_vec(), ..Default::default() };
    let loading = cluster.control(0).load_images(tokio_stream::iter([upload])).await;
    let mut results = loading.unwrap().into_inner();
    for restarts in [0, 1] {
        session.wait_for("the request", |view| !view.image_requests.is_empty()).await;
        worker.boot_number += restarts;
        session = worker.connect(&cluster.managers[0]).await;
    }
    session
        .reply_to_image_request(pb::ImageReply {
            names: vec!["web:1".into()],
            ..Default::default()
        })
        .await;
    let result = tokio::time::timeout(crate::harness::hang_timeout(), results.message()).await;
    let node = result.expect("the load hangs").unwrap().unwrap().node.unwrap();
    assert_eq!((node.error.as_str(), node.names), ("", vec!["web:1".to_owned()]));
}

/// A 0.1.0 client reads a service, changes it, and sends back only the fields that it knows.
#[tokio::test]
async fn update_from_older_client_preserves_options() {
    let cluster = TestCluster::new().await;
    let mut with_init = spec("web", 1, 0);
    let container = with_init.task.as_mut().unwrap().container.as_mut().unwrap();
    let options = types::ContainerOptions { init: true, ..Default::default() };
    container.options = Some(Box::new(options));
    let request = control::CreateServiceRequest { spec: Some(with_init), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    let update = async |options: Option<Box<types::ContainerOptions>>| {
        let current = get_web(&cluster).await;
        let mut sent = current.spec.unwrap();
        sent.task.as_mut().unwrap().container.as_mut().unwrap().options = options;
        let request = control::UpdateServiceRequest {
            id: current.id,
            version: current.version,
            spec: Some(sent),
            ..Default::default()
        };
        cluster.control(0).update_service(request).await.unwrap();
        let service = get_web(&cluster).await;
        let container = service.spec.clone().unwrap().task.unwrap().container.unwrap();
        (container.options.is_some_and(|options| options.init), service.revision)
    };
    assert_eq!(update(None).await, (true, 1));
    assert_eq!(update(Some(Box::default())).await, (false, 2));
}

#[tokio::test]
async fn logins_reach_only_workers_that_pull() {
    let cluster = TestCluster::new().await;
    let login = |registry: &str, password: Option<&str>| control::SetLoginRequest {
        registry: registry.into(),
        credentials: password.map(|password| control::Credentials {
            username: "me".into(),
            password: password.into(),
            ..Default::default()
        }),
    };
    for registry in ["docker.io", "ghcr.io"] {
        cluster.control(0).set_login(login(registry, Some("secret"))).await.unwrap();
    }
    let request = control::ListLoginsRequest::default();
    let listed = cluster.control(0).list_logins(request).await.unwrap().into_inner().logins;
    assert_eq!(listed.len(), 2);
    assert!(!format!("{listed:?}").contains("secret"));

    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let mut busy_session = worker_1.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    busy_session.wait_for("the login", |view| view.login_registries == ["docker.io"]).await;
    let idle_session = worker_2.connect(&cluster.managers[0]).await;
    assert_eq!(idle_session.view.login_registries, [""; 0]);
    // A removed login is withdrawn from the worker with the next update.
    cluster.control(0).set_login(login("docker.io", None)).await.unwrap();
    busy_session
        .wait_for("the login to be withdrawn", |view| view.login_registries.is_empty())
        .await;
}
