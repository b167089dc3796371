//! How ingress reaches tasks.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use cluster_network::mesh::TaskStream;
use cluster_network::{Backend, Endpoints, RoutedPort};
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::world::{World, loopback, until, within};

/// Routes lead to these, and `published` are behind a port as well. Only the first worker runs ingress.
async fn route(world: &mut World, backends: Vec<Backend>, published: Vec<Backend>) {
    let routed = vec![RoutedPort { service_id: "service".to_owned(), backends }];
    let snapshot = Endpoints { routed, ..Arc::unwrap_or_clone(world.snapshot(published)) };
    for (place, worker) in world.workers.iter().enumerate() {
        worker
            .mesh
            .apply(Arc::new(Endpoints { serves_routes: place == 0, ..snapshot.clone() }))
            .await;
    }
}

/// A connection on which the task has said its name.
async fn reach(world: &World, task: &str, port: u16) -> io::Result<TaskStream> {
    let mut stream = within(TaskStream::connect(&world.workers[0].ingress, task, port)).await?;
    let mut name = vec![0; task.len() + 1];
    within(stream.read_exact(&mut name)).await?;
    assert_eq!(name, format!("{task}\n").as_bytes());
    Ok(stream)
}

#[tokio::test]
async fn tasks_are_reached_here_and_elsewhere_at_the_port_that_their_node_knows() {
    let mut world = World::new(2).await;
    let tasks = [world.container(0, "here").await, world.container(1, "there").await];
    let backends = tasks.iter().map(|task| Backend { target_port: 0, ..world.backend(task) });
    let backends = backends.collect();
    route(&mut world, backends, Vec::new()).await;
    assert!(!world.workers[1].ingress.exists(), "it serves no routes");
    for task in &tasks {
        let mesh = &world.workers[task.worker].mesh;
        assert!(reach(&world, &task.task_id, 0).await.is_err(), "no default port is known");
        mesh.set_default_port(&task.task_id, task.addr.port());
        let mut stream = reach(&world, &task.task_id, 0).await.unwrap();
        stream.write_all(b"hello ").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut reply = String::new();
        within(stream.read_to_string(&mut reply)).await.unwrap();
        assert_eq!(reply, "hello bye");
        drop(stream);
        within(mesh.drained(&task.task_id)).await;
        within(world.workers[0].mesh.drained(&task.task_id)).await;
    }
}

#[tokio::test]
async fn only_ports_of_routes_are_opened_and_only_for_the_user_of_ingress() {
    let mut world = World::new(2).await;
    let (routed, published) = (world.container(0, "a").await, world.container(1, "b").await);
    let (a, b) = (world.backend(&routed), world.backend(&published));
    route(&mut world, vec![a.clone()], vec![b.clone()]).await;
    for (task, port) in [("b", b.target_port), ("a", 0), ("a", a.target_port ^ 1), ("c", 80)] {
        let refused = reach(&world, task, port).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::HostUnreachable, "{task}:{port}");
    }
    reach(&world, "a", a.target_port).await.unwrap();

    // Root may open any file, and is refused all the same.
    world.ingress_uid += 1;
    world.workers.clear();
    world.add_worker(super::world::quick()).await;
    let task = world.container(0, "a").await;
    let backends = vec![world.backend(&task)];
    route(&mut world, backends, Vec::new()).await;
    let refused = reach(&world, "a", task.addr.port()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotConnected);
}

#[tokio::test]
async fn a_withdrawn_task_waits_for_requests_but_not_for_other_clients() {
    for worker in [0, 1] {
        let mut world = World::new(2).await;
        let task = world.container(worker, "a").await;
        let backend = world.backend(&task);
        route(&mut world, vec![backend.clone()], vec![backend]).await;
        let mut request = reach(&world, "a", task.addr.port()).await.unwrap();
        let _idle = world.open(0).await.unwrap();
        route(&mut world, Vec::new(), Vec::new()).await;
        assert!(reach(&world, "a", task.addr.port()).await.is_err());
        request.write_u8(7).await.unwrap();
        assert_eq!(within(request.read_u8()).await.unwrap(), 7);

        let mesh = &world.workers[worker].mesh;
        assert!(mesh.requests_drained("a").now_or_never().is_none());
        drop(request);
        within(mesh.requests_drained("a")).await;
        assert!(mesh.drained("a").now_or_never().is_none());
    }
}

#[tokio::test]
async fn a_cut_is_an_error_for_ingress_not_an_end() {
    for worker in [0, 1] {
        let mut world = World::new(2).await;
        let task = world.container(worker, "a").await;
        let backends = vec![world.backend(&task)];
        route(&mut world, backends, Vec::new()).await;
        let mut stream = reach(&world, "a", task.addr.port()).await.unwrap();
        world.workers[worker].mesh.remove_local("a");
        let cut = within(stream.read_u8()).await.unwrap_err();
        assert_eq!(cut.kind(), ErrorKind::ConnectionReset, "on worker {worker}");
    }
}

#[tokio::test]
async fn a_task_that_refuses_and_a_silent_node_are_not_waited_for() {
    let mut world = World::new(2).await;
    let task = world.container(1, "a").await;
    let refusing = Backend { target_port: 1, ..world.backend(&task) };
    let never_accepts = TcpListener::bind((loopback(), 0)).await.unwrap();
    let silent = Backend {
        task_id: "b".to_owned(),
        node_id: "silent".to_owned(),
        node_mesh_addr: never_accepts.local_addr().unwrap(),
        target_port: 80,
    };
    route(&mut world, vec![refusing, silent], Vec::new()).await;
    assert_eq!(reach(&world, "a", 1).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    assert!(reach(&world, "b", 80).await.is_err());
    let counters = world.workers[0].mesh.counters();
    let dialled = counters.pool_misses.get();
    assert!(reach(&world, "b", 80).await.is_err());
    assert_eq!(counters.pool_misses.get(), dialled, "the silent node was dialled again");
    until("all are counted", || counters.ingress_refused.get() == 3).await;
}
