//! What managers ask of workers about images, and the logins they hand out.

use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::types::v1 as types;

use crate::harness::{Cluster, Session, spec};

const ONE: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";
const TWO: &str = "sha256:2222222222222222222222222222222222222222222222222222222222222222";

fn digest(digest: &str) -> pb::ImageReply {
    pb::ImageReply { digest: digest.into(), ..Default::default() }
}

async fn service(cluster: &Cluster) -> types::Service {
    let request = control::GetServiceRequest { service: "web".into(), stale: false };
    cluster.control(0).get_service(request).await.unwrap().into_inner().service.unwrap()
}

fn pinned(service: &types::Service) -> Option<String> {
    let container = service.spec.clone()?.task?.container?;
    container.options?.image_digest
}

/// Nothing was loaded under the name, and a registry has it.
async fn from_registry(session: &mut Session, answer: pb::ImageReply) {
    let loaded = session.answer(pb::ImageReply::default()).await;
    assert_eq!(loaded.ask, Some(Ask::Loaded("web:1".into())));
    let resolved = session.answer(answer).await;
    assert_eq!(resolved.ask, Some(Ask::Resolve("web:1".into())));
}

/// Sends an update of the service as it was read, and lets the worker answer what is asked.
async fn update(
    cluster: &Cluster,
    session: &mut Session,
    look_up_tag: bool,
    answer: Option<pb::ImageReply>,
) -> control::UpdateServiceResponse {
    let read = service(cluster).await;
    let request = control::UpdateServiceRequest {
        id: read.id,
        version: read.version,
        spec: read.spec,
        look_up_tag,
        ..Default::default()
    };
    let mut control = cluster.control(0);
    let updating = control.update_service(request);
    let answering = async {
        if let Some(answer) = answer {
            from_registry(session, answer).await;
        }
    };
    tokio::join!(updating, answering).0.unwrap().into_inner()
}

#[tokio::test]
async fn a_revision_runs_the_content_that_its_tag_had() {
    let cluster = Cluster::of(2).await;
    let mut worker = cluster.worker("worker-1").await;
    worker.has_images = true;
    // The manager that is asked finds the worker through the other one.
    let mut session = worker.ready(&cluster.managers[1]).await;
    let request =
        control::CreateServiceRequest { spec: Some(spec("web", 1, 0)), ..Default::default() };
    let mut control = cluster.control(0);
    let asked = from_registry(&mut session, digest(ONE));
    let (created, ()) = tokio::join!(control.create_service(request), asked);
    assert_eq!(created.unwrap().into_inner().warnings, [""; 0]);
    let first = service(&cluster).await;
    assert_eq!(pinned(&first).as_deref(), Some(ONE));

    // An update that is not about the image asks nobody.
    update(&cluster, &mut session, false, None).await;
    assert_eq!(service(&cluster).await.revision, first.revision);
    // The tag moved: the same text is another revision, and a rollback goes back.
    update(&cluster, &mut session, true, Some(digest(TWO))).await;
    let second = service(&cluster).await;
    assert_eq!((pinned(&second).as_deref(), second.revision), (Some(TWO), first.revision + 1));
    let back = control::RollBackServiceRequest { id: second.id, version: second.version, to: 0 };
    cluster.control(0).roll_back_service(back).await.unwrap();
    assert_eq!(pinned(&service(&cluster).await).as_deref(), Some(ONE));
    // Left to the workers: nothing of the image before remains.
    let read = service(&cluster).await;
    let mut other = read.spec.unwrap();
    other.task.as_mut().unwrap().container.as_mut().unwrap().image = "other:1".into();
    let request = control::UpdateServiceRequest {
        id: read.id,
        version: read.version,
        spec: Some(other),
        keep_tag: true,
        ..Default::default()
    };
    cluster.control(0).update_service(request).await.unwrap();
    let read = service(&cluster).await;
    assert_eq!(pinned(&read), None);
    let back = control::RollBackServiceRequest { id: read.id, version: read.version, to: 0 };
    cluster.control(0).roll_back_service(back).await.unwrap();

    // A registry that does not answer changes nothing, and that is said.
    let down = pb::ImageReply { error: "the registry is down".into(), ..Default::default() };
    let warnings = update(&cluster, &mut session, true, Some(down)).await.warnings;
    assert!(warnings[0].contains("the registry is down"), "{warnings:?}");
    assert_eq!(pinned(&service(&cluster).await).as_deref(), Some(ONE));
}

/// Docker Hub may have somebody else's image under the name.
#[tokio::test]
async fn what_any_worker_has_loaded_is_meant_and_no_registry_is_asked() {
    let cluster = Cluster::of(2).await;
    let mut sessions = Vec::new();
    for (name, manager) in [("worker-1", 0), ("worker-2", 1), ("worker-3", 1), ("worker-4", 0)] {
        let mut worker = cluster.worker(name).await;
        worker.has_images = true;
        sessions.push(worker.ready(&cluster.managers[manager]).await);
    }
    let request =
        control::CreateServiceRequest { spec: Some(spec("web", 1, 0)), ..Default::default() };
    let mut control = cluster.control(0);
    // Two were away when another archive was loaded, and one has joined since.
    let loaded = |at_ms, of| pb::ImageReply { loaded_at_ms: Some(at_ms), ..digest(of) };
    let answers = [loaded(5, ONE), loaded(6, ONE), loaded(7, TWO), pb::ImageReply::default()];
    let answering = sessions.iter_mut().zip(answers).map(|(session, reply)| session.answer(reply));
    let (created, asked) =
        tokio::join!(control.create_service(request), futures::future::join_all(answering));
    let warnings = created.unwrap().into_inner().warnings;
    assert!(warnings[0].contains("another image on worker-1, worker-2 than"), "{warnings:?}");
    assert!(asked.iter().all(|request| request.ask == Some(Ask::Loaded("web:1".into()))));
    assert_eq!(pinned(&service(&cluster).await).as_deref(), Some(TWO));
}

/// Each worker's answer fits into a message of the usual size, and all that another manager has heard does not.
#[tokio::test]
async fn workers_of_another_manager_may_have_many_images() {
    let cluster = Cluster::of(2).await;
    let mut sessions = Vec::new();
    for name in ["worker-1", "worker-2"] {
        let mut worker = cluster.worker(name).await;
        worker.has_images = true;
        sessions.push(worker.ready(&cluster.managers[1]).await);
    }
    let image = |number| control::StoredImage {
        name: format!("registry.example.com/shop/service:{number}"),
        digest: ONE.into(),
        size_bytes: 200 << 20,
    };
    let images: Vec<_> = (0..25_000).map(image).collect();
    let reply = pb::ImageReply { images, ..Default::default() };
    let answering = sessions.iter_mut().map(|session| session.answer(reply.clone()));
    // As much as `clusterctl` takes.
    let mut control = cluster.control(0).max_decoding_message_size(64 << 20);
    let list = control.list_images(control::ListImagesRequest::default());
    let (listed, _) = tokio::join!(list, futures::future::join_all(answering));
    let nodes = listed.unwrap().into_inner().nodes;
    let told: Vec<_> = nodes.iter().map(|node| (node.images.len(), node.error.as_str())).collect();
    assert_eq!(told, [(25_000, ""); 2]);
}

#[tokio::test]
async fn a_load_fails_for_a_worker_that_restarts_within_its_lease() {
    let cluster = Cluster::with_lease(1, std::time::Duration::from_secs(3600)).await;
    let mut worker = cluster.worker("worker-1").await;
    worker.has_images = true;
    let mut session = worker.ready(&cluster.managers[0]).await;
    let upload = control::LoadImagesRequest { chunk: b"archive".to_vec(), ..Default::default() };
    let loading = cluster.control(0).load_images(tokio_stream::iter([upload])).await;
    let mut results = loading.unwrap().into_inner();
    session.until("the request", |known| !known.image_requests.is_empty()).await;
    worker.boot += 1;
    let _restarted = worker.ready(&cluster.managers[0]).await;
    let result = tokio::time::timeout(crate::harness::hang_timeout(), results.message()).await;
    let node = result.expect("the load hangs").unwrap().unwrap().node.unwrap();
    assert!(node.error.contains("restarted"), "{node:?}");
}

/// A client of 0.1.0 reads a service, changes something and sends back what it knows.
#[tokio::test]
async fn an_older_client_takes_no_options_away() {
    let cluster = Cluster::new().await;
    let mut wanted = spec("web", 1, 0);
    let container = wanted.task.as_mut().unwrap().container.as_mut().unwrap();
    let options = types::ContainerOptions { init: true, ..Default::default() };
    container.options = Some(Box::new(options));
    let request = control::CreateServiceRequest { spec: Some(wanted), ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap();
    let update = async |options: Option<Box<types::ContainerOptions>>| {
        let read = service(&cluster).await;
        let mut sent = read.spec.unwrap();
        sent.task.as_mut().unwrap().container.as_mut().unwrap().options = options;
        let request = control::UpdateServiceRequest {
            id: read.id,
            version: read.version,
            spec: Some(sent),
            ..Default::default()
        };
        cluster.control(0).update_service(request).await.unwrap();
        let service = service(&cluster).await;
        let container = service.spec.clone().unwrap().task.unwrap().container.unwrap();
        (container.options.is_some_and(|options| options.init), service.revision)
    };
    assert_eq!(update(None).await, (true, 1));
    assert_eq!(update(Some(Box::default())).await, (false, 2));
}

#[tokio::test]
async fn logins_go_to_workers_that_pull_and_to_no_others() {
    let cluster = Cluster::new().await;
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
    let logins = control::ListLoginsRequest::default();
    let listed = cluster.control(0).list_logins(logins).await.unwrap().into_inner().logins;
    assert_eq!(listed.len(), 2);
    assert!(!format!("{listed:?}").contains("secret"));

    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut busy = one.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    busy.until("the login", |known| known.logins == ["docker.io"]).await;
    let idle = two.ready(&cluster.managers[0]).await;
    assert_eq!(idle.heard.logins, [""; 0]);
    // Gone with the next change.
    cluster.control(0).set_login(login("docker.io", None)).await.unwrap();
    busy.until("the login to be taken back", |known| known.logins.is_empty()).await;
}
