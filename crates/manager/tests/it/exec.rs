//! Programs between users and workers.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::exec_request::Item as Say;
use cluster_pb::control::v1::exec_response::Item as Heard;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::harness::{Cluster, hang_timeout};

type User = (mpsc::Sender<control::ExecRequest>, Streaming<control::ExecResponse>);

fn say(item: Say) -> control::ExecRequest {
    control::ExecRequest { item: Some(item) }
}

/// Asks a manager for a program in the service `web`.
async fn begin(cluster: &Cluster, manager: usize) -> Result<User, Status> {
    let (out, receiver) = mpsc::channel(4);
    let args = vec!["ls".to_owned()];
    let start = control::ExecStart { target: "web".into(), args, ..Default::default() };
    out.send(say(Say::Start(start))).await.unwrap();
    let heard = cluster.control(manager).exec(ReceiverStream::new(receiver)).await?;
    Ok((out, heard.into_inner()))
}

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(hang_timeout(), what).await.expect("it did not come in time")
}

#[tokio::test]
async fn user_and_worker_are_joined_across_managers_and_part_together() {
    let cluster = Cluster::of(3).await;
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    let task = session.run(1).await.remove(0);
    for manager in [0, 2] {
        let (user, (answers, mut told)) =
            soon(async { tokio::join!(begin(&cluster, manager), session.stand_by()) }).await;
        let (user, mut heard) = user.unwrap();
        let start = soon(told.message()).await.unwrap().unwrap().item;
        let Some(Say::Start(start)) = start else { panic!("{start:?}") };
        assert_eq!(
            (start.target.as_str(), start.args.as_slice()),
            (&*task, &["ls".to_owned()][..])
        );

        user.send(say(Say::Input(b"in".to_vec()))).await.unwrap();
        let input = soon(told.message()).await.unwrap().unwrap().item;
        assert_eq!(input, Some(Say::Input(b"in".to_vec())));
        let item = Some(Heard::Stdout(b"out".to_vec()));
        let response = Some(control::ExecResponse { item: item.clone() });
        answers.send(pb::ServeExecRequest { response, ..Default::default() }).await.unwrap();
        assert_eq!(soon(heard.message()).await.unwrap().unwrap().item, item);

        // The worker hears that the user has left.
        drop((user, heard));
        assert!(matches!(soon(told.message()).await, Ok(None) | Err(_)));
    }
}

#[tokio::test]
async fn a_worker_of_an_older_release_is_named() {
    let cluster = Cluster::of(3).await;
    let mut worker = cluster.worker("worker-1").await;
    worker.knows_exec = false;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    session.run(1).await;
    for manager in [0, 1] {
        let refused = soon(begin(&cluster, manager)).await.map(drop).unwrap_err();
        assert_eq!(code_of(&refused), Some(Code::OlderWorker), "{refused}");
        assert!(refused.message().contains("worker-1"), "{refused}");
    }
}
