//! Tests of exec streams between users and workers.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::exec_response::Item as FromWorker;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::harness::{TestCluster, hang_timeout};

type ExecStreams = (mpsc::Sender<control::ExecRequest>, Streaming<control::ExecResponse>);

fn exec_request(item: FromUser) -> control::ExecRequest {
    control::ExecRequest { item: Some(item) }
}

/// Asks a manager to run a command in the service `web`.
async fn start_exec(cluster: &TestCluster, manager: usize) -> Result<ExecStreams, Status> {
    let (sender, receiver) = mpsc::channel(4);
    let args = vec!["ls".to_owned()];
    let start = control::ExecStart { target: "web".into(), args, ..Default::default() };
    sender.send(exec_request(FromUser::Start(start))).await.unwrap();
    let from_worker = cluster.control(manager).exec(ReceiverStream::new(receiver)).await?;
    Ok((sender, from_worker.into_inner()))
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(hang_timeout(), future).await.expect("timed out")
}

#[tokio::test]
async fn exec_is_relayed_across_managers_until_user_disconnects() {
    let cluster = TestCluster::with_managers(3).await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    let task = session.run_tasks(1).await.remove(0);
    for manager in [0, 2] {
        let (started, (to_user, mut from_user)) = with_timeout(async {
            tokio::join!(start_exec(&cluster, manager), session.accept_exec())
        })
        .await;
        let (to_worker, mut from_worker) = started.unwrap();
        let start = with_timeout(from_user.message()).await.unwrap().unwrap().item;
        let Some(FromUser::Start(start)) = start else { panic!("{start:?}") };
        assert_eq!(
            (start.target.as_str(), start.args.as_slice()),
            (&*task, &["ls".to_owned()][..])
        );

        to_worker.send(exec_request(FromUser::Input(b"in".to_vec()))).await.unwrap();
        let input = with_timeout(from_user.message()).await.unwrap().unwrap().item;
        assert_eq!(input, Some(FromUser::Input(b"in".to_vec())));
        let item = Some(FromWorker::Stdout(b"out".to_vec()));
        let response = Some(control::ExecResponse { item: item.clone() });
        to_user.send(pb::ServeExecRequest { response, ..Default::default() }).await.unwrap();
        assert_eq!(with_timeout(from_worker.message()).await.unwrap().unwrap().item, item);

        // The worker's stream ends when the user disconnects.
        drop((to_worker, from_worker));
        assert!(matches!(with_timeout(from_user.message()).await, Ok(None) | Err(_)));
    }
}

#[tokio::test]
async fn exec_ends_when_the_task_of_a_silent_worker_is_replaced() {
    let cluster = TestCluster::new().await;
    let mut lost = cluster.join_worker("worker-1").await.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    lost.run_tasks(1).await;
    let (started, _worker_streams) =
        with_timeout(async { tokio::join!(start_exec(&cluster, 0), lost.accept_exec()) }).await;
    let (_to_worker, mut from_worker) = started.unwrap();

    let mut other = cluster.join_worker("worker-2").await.connect(&cluster.managers[0]).await;
    lost.stop_heartbeats();
    other.run_tasks(1).await;
    assert_eq!(with_timeout(from_worker.message()).await.unwrap(), None);
}
