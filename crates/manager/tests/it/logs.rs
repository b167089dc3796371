//! Tests of log streaming from workers to clients. A *keeper* is a worker that stores the last log lines of another
//! worker's tasks, so that they stay readable when that other worker goes down.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::Code;
use tonic::Streaming;

use crate::harness::{TestCluster, WorkerSession, eventually, expect_error, hang_timeout};

fn log_batch(request: &pb::LogRequest, entries: &[(u64, &str)]) -> pb::PublishLogsRequest {
    let line = |(unix_nanos, text): &(u64, &str)| pb::LogLine {
        task_id: request.task_ids[0].clone(),
        stream: "stdout".into(),
        unix_nanos: *unix_nanos,
        text: text.as_bytes().to_vec(),
        ..Default::default()
    };
    pb::PublishLogsRequest {
        request_id: request.request_id.clone(),
        lines: entries.iter().map(line).collect(),
        ..Default::default()
    }
}

async fn next_log_request(session: &mut WorkerSession) -> pb::LogRequest {
    session.wait_for("a log request", |view| !view.log_requests.is_empty()).await;
    session.view.log_requests.remove(0)
}

async fn next_line(stream: &mut Streaming<control::LogsResponse>) -> Option<String> {
    let message = tokio::time::timeout(hang_timeout(), stream.message()).await;
    match message.expect("timed out waiting for a line").unwrap()?.item? {
        Item::Line(line) => Some(format!(
            "{}.{} {} {}",
            line.service_name,
            line.slot,
            line.node_name,
            String::from_utf8(line.text).unwrap()
        )),
        Item::Notice(text) => Some(format!("! {text}")),
    }
}

#[tokio::test]
async fn lines_are_merged_in_order_through_any_manager() {
    let cluster = TestCluster::with_managers(3).await;
    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let mut first = worker_1.connect(&cluster.managers[0]).await;
    let mut second = worker_2.connect(&cluster.managers[1]).await;
    cluster.create_service("web", 2, 0).await;
    first.run_tasks(1).await;
    second.run_tasks(1).await;

    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(2).logs(request).await.unwrap().into_inner();
    for (session, entries) in
        [(&mut first, [(1, "a"), (3, "c")]), (&mut second, [(2, "b"), (4, "d")])]
    {
        let request = next_log_request(session).await;
        assert!(!request.follow);
        session.publish_logs().send(log_batch(&request, &entries)).await.unwrap();
    }
    let mut texts = String::new();
    while let Some(line) = next_line(&mut reader).await {
        texts.push_str(line.split(' ').next_back().unwrap());
    }
    assert_eq!(texts, "abcd");
}

#[tokio::test]
async fn follow_continues_with_next_task_and_ends_on_gap() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    let task = session.run_tasks(1).await.remove(0);

    let request =
        control::LogsRequest { service: "web".into(), follow: true, ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let request = next_log_request(&mut session).await;
    let publisher = session.publish_logs();
    publisher.send(log_batch(&request, &[(1, "first")])).await.unwrap();
    assert_eq!(next_line(&mut reader).await.as_deref(), Some("web.1 worker-1 first"));
    publisher.send(log_batch(&request, &[(2, "second")])).await.unwrap();
    assert_eq!(next_line(&mut reader).await.as_deref(), Some("web.1 worker-1 second"));

    // The task that replaces a failed one is followed from its first line on.
    session.set_task_state(&task, "failed").await;
    let request = next_log_request(&mut session).await;
    assert_ne!(request.task_ids, std::slice::from_ref(&task));
    assert_eq!(request.tail, None);
    let later_nanos = 5_000_000_000;
    session.publish_logs().send(log_batch(&request, &[(later_nanos, "third")])).await.unwrap();
    assert_eq!(next_line(&mut reader).await.as_deref(), Some("web.1 worker-1 third"));
    let task_id = request.task_ids[0].clone();

    // The stream ends when the worker reconnects, because only the client knows which lines it has received.
    drop((publisher, session));
    let mut session = worker.connect(&cluster.managers[0]).await;
    let ended = tokio::time::timeout(hang_timeout(), reader.message())
        .await
        .expect("the stream should end");
    assert_eq!(ended.unwrap_err().code(), tonic::Code::Unavailable);
    let request = control::LogsRequest {
        service: "web".into(),
        follow: true,
        tail: Some(0),
        after: vec![control::LogPosition { task_id: task_id.clone(), unix_nanos: later_nanos }],
        ..Default::default()
    };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let (request_a, request_b) =
        (next_log_request(&mut session).await, next_log_request(&mut session).await);
    let (request, old_task_request) = if request_a.task_ids == [task_id.as_str()] {
        (request_a, request_b)
    } else {
        (request_b, request_a)
    };
    assert_eq!((request.tail, request.since_ms), (None, 4_000), "resumes one second earlier");
    assert_eq!((old_task_request.task_ids, old_task_request.tail), (vec![task], Some(0)));
    let publisher = session.publish_logs();
    publisher
        .send(log_batch(&request, &[(later_nanos, "third"), (later_nanos, "fourth")]))
        .await
        .unwrap();
    assert_eq!(next_line(&mut reader).await.as_deref(), Some("web.1 worker-1 third"));

    // When the client disconnects, the worker's stream is closed.
    drop(reader);
    tokio::time::timeout(hang_timeout(), publisher.closed())
        .await
        .expect("the stream should be closed");
}

#[tokio::test]
async fn notice_names_a_worker_that_stops_early() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    session.run_tasks(1).await;
    for closes_stream in [true, false] {
        let request = control::LogsRequest { service: "web".into(), ..Default::default() };
        let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
        let batch = log_batch(&next_log_request(&mut session).await, &[(1, "first")]);
        let publisher = session.publish_logs();
        publisher.send(pb::PublishLogsRequest { has_more: true, ..batch }).await.unwrap();
        if closes_stream {
            drop(publisher);
        } else {
            session.stop_heartbeats();
        }
        // A notice may overtake lines.
        let mut output =
            [next_line(&mut reader).await.unwrap(), next_line(&mut reader).await.unwrap()];
        output.sort();
        let notice = "! worker worker-1 disconnected: further lines may be missing";
        assert_eq!(output, [notice, "web.1 worker-1 first"]);
        assert_eq!(next_line(&mut reader).await, None);
    }
}

#[tokio::test]
async fn notice_names_unresponsive_worker() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    session.run_tasks(1).await;
    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let notice = next_line(&mut reader).await.unwrap();
    assert_eq!(notice, "! worker worker-1 did not answer: its lines are missing");
    assert_eq!(next_line(&mut reader).await, None);
}

#[tokio::test]
async fn invalid_search_pattern_is_refused() {
    let cluster = TestCluster::new().await;
    cluster.create_service("web", 1, 0).await;
    let request = control::LogsRequest {
        service: "web".into(),
        search: Some(control::LogSearch { pattern: "(".into(), ..Default::default() }),
        ..Default::default()
    };
    let (code, message) = expect_error(cluster.control(0).logs(request).await);
    assert!(code == Code::InvalidField && message.contains("unclosed group"), "{message}");
}

#[tokio::test]
async fn keeper_with_the_newest_line_is_used() {
    let cluster = TestCluster::with_managers(3).await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    let task_id = session.run_tasks(1).await.remove(0);
    let mut keepers = Vec::new();
    for (name, manager) in [("worker-2", 1), ("worker-3", 2)] {
        keepers.push(cluster.join_worker(name).await.connect(&cluster.managers[manager]).await);
    }
    session.wait_for("a keeper", |view| !view.keeper.node_id.is_empty()).await;
    drop(session);
    eventually("the node is down", async || {
        (cluster.node(1, "worker-1").await.state == "down").then_some(())
    })
    .await;

    let request = control::LogsRequest { task: task_id.clone(), ..Default::default() };
    let mut reader = cluster.control(1).logs(request).await.unwrap().into_inner();
    let second_nanos = 1_000_000_000;
    let entries = [[(1, "a"), (second_nanos, "b")], [(second_nanos, "b"), (2 * second_nanos, "c")]];
    for (keeper, entries) in keepers.iter_mut().zip(entries) {
        let request = next_log_request(keeper).await;
        let (node_id, task_id) = (worker.id.clone(), task_id.clone());
        assert_eq!(request.kept, [pb::KeptTask { node_id, task_id: task_id.clone() }]);
        let mut batch = log_batch(&pb::LogRequest { task_ids: vec![task_id], ..request }, &entries);
        batch.lines.iter_mut().for_each(|line| line.kept_until_unix_nanos = entries[1].0);
        keeper.publish_logs().send(batch).await.unwrap();
    }
    let notice =
        "! worker worker-1 is down: these lines are from worker-3, up to 1970-01-01 00:00:02 UTC";
    for expected in [notice, "web.1 worker-1 b", "web.1 worker-1 c"] {
        assert_eq!(next_line(&mut reader).await.as_deref(), Some(expected));
    }
    assert_eq!(next_line(&mut reader).await, None);
}

#[tokio::test]
async fn lines_beyond_the_reorder_buffer_are_in_order() {
    let cluster = TestCluster::with_managers(2).await;
    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let mut newer_session = worker_1.connect(&cluster.managers[0]).await;
    let mut older_session = worker_2.connect(&cluster.managers[1]).await;
    cluster.create_service("web", 2, 0).await;
    newer_session.run_tasks(1).await;
    older_session.run_tasks(1).await;
    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    // Each worker sends more than the 16 MiB that are buffered.
    for (session, times) in [(&mut newer_session, 41..=80), (&mut older_session, 1..=40)] {
        let (request, publisher) = (next_log_request(session).await, session.publish_logs());
        tokio::spawn(async move {
            for time in times {
                publisher.send(log_batch(&request, &[(time, &"x".repeat(500_000))])).await.unwrap();
            }
        });
    }
    let mut times = Vec::new();
    while let Some(Item::Line(line)) =
        reader.message().await.unwrap().and_then(|response| response.item)
    {
        times.push(line.unix_nanos);
    }
    assert_eq!(times, Vec::from_iter(1..=80));
}

#[tokio::test]
async fn unreachable_manager_causes_notice_only_if_worker_is_missing() {
    let mut cluster = TestCluster::with_lease(2, std::time::Duration::from_secs(10)).await;
    let spare = cluster.add_spare().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[1]).await;
    cluster.create_service("web", 1, 0).await;
    session.run_tasks(1).await;
    let other = cluster.join_worker("worker-2").await;
    let mut on_spare = other.connect(&cluster.managers[spare]).await;
    cluster.create_service("api", 1, 0).await;
    on_spare.run_tasks(1).await;
    cluster.managers[spare].kill();
    let open_logs = async |service: &str| {
        let request = control::LogsRequest { service: service.into(), ..Default::default() };
        cluster.control(0).logs(request).await.unwrap().into_inner()
    };
    let notice = next_line(&mut open_logs("api").await).await.unwrap();
    assert!(notice.ends_with("are missing"), "{notice}");
    let mut reader = open_logs("web").await;
    let request = next_log_request(&mut session).await;
    session.publish_logs().send(log_batch(&request, &[(1, "all")])).await.unwrap();
    assert_eq!(next_line(&mut reader).await.as_deref(), Some("web.1 worker-1 all"));
    assert_eq!(next_line(&mut reader).await, None);
}
