//! Lines from workers to readers.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::Code;
use tonic::Streaming;

use crate::harness::{Cluster, Session, eventually, hang_timeout, refusal};
use cluster_model::ClusterVersion;

fn lines(request: &pb::LogRequest, texts: &[(u64, &str)]) -> pb::PublishLogsRequest {
    let line = |(unix_nanos, text): &(u64, &str)| pb::LogLine {
        task_id: request.task_ids[0].clone(),
        stream: "stdout".into(),
        unix_nanos: *unix_nanos,
        text: text.as_bytes().to_vec(),
        ..Default::default()
    };
    pb::PublishLogsRequest {
        request_id: request.request_id.clone(),
        lines: texts.iter().map(line).collect(),
        notice: String::new(),
    }
}

async fn asked(session: &mut Session) -> pb::LogRequest {
    session.until("a log request", |known| !known.log_requests.is_empty()).await;
    session.heard.log_requests.remove(0)
}

async fn next(stream: &mut Streaming<control::LogsResponse>) -> Option<String> {
    let message = tokio::time::timeout(hang_timeout(), stream.message()).await;
    match message.expect("no line came").unwrap()?.item? {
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
async fn lines_of_all_workers_come_in_order_through_any_manager() {
    let cluster = Cluster::of(3).await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut first = one.ready(&cluster.managers[0]).await;
    let mut second = two.ready(&cluster.managers[1]).await;
    cluster.service("web", 2, 0).await;
    first.run(1).await;
    second.run(1).await;

    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(2).logs(request).await.unwrap().into_inner();
    for (session, texts) in
        [(&mut first, [(1, "a"), (3, "c")]), (&mut second, [(2, "b"), (4, "d")])]
    {
        let request = asked(session).await;
        assert!(!request.follow);
        session.publish().send(lines(&request, &texts)).await.unwrap();
    }
    let mut texts = String::new();
    while let Some(line) = next(&mut reader).await {
        texts.push_str(line.split(' ').next_back().unwrap());
    }
    assert_eq!(texts, "abcd");
}

#[tokio::test]
async fn following_goes_on_to_the_next_task_and_ends_when_lines_may_be_missing() {
    let cluster = Cluster::new().await;
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    let task = session.run(1).await.remove(0);

    let request =
        control::LogsRequest { service: "web".into(), follow: true, ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let request = asked(&mut session).await;
    let stream = session.publish();
    stream.send(lines(&request, &[(1, "first")])).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("web.1 worker-1 first"));
    stream.send(lines(&request, &[(2, "second")])).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("web.1 worker-1 second"));

    // The successor is followed from its first line on.
    session.becomes(&task, "failed").await;
    let request = asked(&mut session).await;
    assert_ne!(request.task_ids, std::slice::from_ref(&task));
    assert_eq!(request.tail, None);
    let later = 5_000_000_000;
    session.publish().send(lines(&request, &[(later, "third")])).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("web.1 worker-1 third"));
    let task_id = request.task_ids[0].clone();

    // When the worker is back only the reader knows what it has had.
    drop((stream, session));
    let mut session = worker.ready(&cluster.managers[0]).await;
    let ended = tokio::time::timeout(hang_timeout(), reader.message()).await.expect("it ends");
    assert_eq!(ended.unwrap_err().code(), tonic::Code::Unavailable);
    let request = control::LogsRequest {
        service: "web".into(),
        follow: true,
        tail: Some(0),
        after: vec![control::LogPosition { task_id: task_id.clone(), unix_nanos: later }],
        ..Default::default()
    };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let (one, two) = (asked(&mut session).await, asked(&mut session).await);
    let (request, other) = if one.task_ids == [task_id.as_str()] { (one, two) } else { (two, one) };
    assert_eq!((request.tail, request.since_ms), (None, 4_000), "with a second before it");
    assert_eq!((other.task_ids, other.tail), (vec![task], Some(0)));
    let stream = session.publish();
    stream.send(lines(&request, &[(later, "third"), (later, "fourth")])).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("web.1 worker-1 third"));

    // The reader goes: the worker's stream ends.
    drop(reader);
    tokio::time::timeout(hang_timeout(), stream.closed()).await.expect("nobody reads any more");
}

#[tokio::test]
async fn a_worker_that_does_not_answer_is_named() {
    let cluster = Cluster::new().await;
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    session.run(1).await;
    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    let notice = next(&mut reader).await.unwrap();
    assert_eq!(notice, "! worker worker-1 did not answer: its lines are missing");
    assert_eq!(next(&mut reader).await, None);
}

#[tokio::test]
async fn a_worker_that_cannot_search_is_named_and_not_asked() {
    let cluster = Cluster::of(3).await;
    let mut worker = cluster.worker("worker-1").await;
    worker.understands = ClusterVersion::V0_2;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    session.run(1).await;
    let search = |pattern: &str| control::LogsRequest {
        service: "web".into(),
        search: Some(control::LogSearch { pattern: pattern.into(), ..Default::default() }),
        ..Default::default()
    };
    let mut reader = cluster.control(1).logs(search("error")).await.unwrap().into_inner();
    let notice = next(&mut reader).await.unwrap();
    assert_eq!(notice, "! worker worker-1 is too old to search: its lines are missing");
    assert_eq!(next(&mut reader).await, None);
    let (code, message) = refusal(cluster.control(1).logs(search("(")).await);
    assert!(code == Code::InvalidField && message.contains("unclosed group"), "{message}");
}

#[tokio::test]
async fn of_two_keepers_the_one_with_the_newest_line_is_believed() {
    let cluster = Cluster::of(3).await;
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[0]).await;
    cluster.service("web", 1, 0).await;
    let task_id = session.run(1).await.remove(0);
    let mut keepers = Vec::new();
    for (name, manager) in [("worker-2", 1), ("worker-3", 2)] {
        keepers.push(cluster.worker(name).await.ready(&cluster.managers[manager]).await);
    }
    session.until("a keeper", |known| !known.keeper.node_id.is_empty()).await;
    drop(session);
    eventually("the node is down", async || {
        (cluster.node(1, "worker-1").await.state == "down").then_some(())
    })
    .await;

    let request = control::LogsRequest { task: task_id.clone(), ..Default::default() };
    let mut reader = cluster.control(1).logs(request).await.unwrap().into_inner();
    let second = 1_000_000_000;
    let texts = [[(1, "a"), (second, "b")], [(second, "b"), (2 * second, "c")]];
    for (keeper, texts) in keepers.iter_mut().zip(texts) {
        let request = asked(keeper).await;
        let (node_id, task_id) = (worker.id.clone(), task_id.clone());
        assert_eq!(request.kept, [pb::KeptTask { node_id, task_id: task_id.clone() }]);
        let mut answer = lines(&pb::LogRequest { task_ids: vec![task_id], ..request }, &texts);
        answer.lines.iter_mut().for_each(|line| line.kept_until_unix_nanos = texts[1].0);
        keeper.publish().send(answer).await.unwrap();
    }
    let notice =
        "! worker worker-1 is down: these lines are from worker-3, up to 1970-01-01 00:00:02 UTC";
    for expected in [notice, "web.1 worker-1 b", "web.1 worker-1 c"] {
        assert_eq!(next(&mut reader).await.as_deref(), Some(expected));
    }
    assert_eq!(next(&mut reader).await, None);
}

#[tokio::test]
async fn lines_beyond_the_reorder_buffer_are_in_order() {
    let cluster = Cluster::of(2).await;
    let (one, two) = (cluster.worker("worker-1").await, cluster.worker("worker-2").await);
    let mut newer = one.ready(&cluster.managers[0]).await;
    let mut older = two.ready(&cluster.managers[1]).await;
    cluster.service("web", 2, 0).await;
    newer.run(1).await;
    older.run(1).await;
    let request = control::LogsRequest { service: "web".into(), ..Default::default() };
    let mut reader = cluster.control(0).logs(request).await.unwrap().into_inner();
    // Each worker sends more than the 16 MiB that are buffered.
    for (session, times) in [(&mut newer, 41..=80), (&mut older, 1..=40)] {
        let (request, stream) = (asked(session).await, session.publish());
        tokio::spawn(async move {
            for time in times {
                stream.send(lines(&request, &[(time, &"x".repeat(500_000))])).await.unwrap();
            }
        });
    }
    let mut times = Vec::new();
    while let Some(Item::Line(line)) = reader.message().await.unwrap().and_then(|it| it.item) {
        times.push(line.unix_nanos);
    }
    assert_eq!(times, Vec::from_iter(1..=80));
}

#[tokio::test]
async fn a_silent_manager_is_named_only_if_a_worker_is_unaccounted_for() {
    let mut cluster = Cluster::with_lease(2, std::time::Duration::from_secs(10)).await;
    let spare = cluster.spare().await;
    let worker = cluster.worker("worker-1").await;
    let mut session = worker.ready(&cluster.managers[1]).await;
    cluster.service("web", 1, 0).await;
    session.run(1).await;
    let other = cluster.worker("worker-2").await;
    let mut hidden = other.ready(&cluster.managers[spare]).await;
    cluster.service("api", 1, 0).await;
    hidden.run(1).await;
    cluster.managers[spare].kill();
    let read = async |service: &str| {
        let request = control::LogsRequest { service: service.into(), ..Default::default() };
        cluster.control(0).logs(request).await.unwrap().into_inner()
    };
    let notice = next(&mut read("api").await).await.unwrap();
    assert!(notice.ends_with("are missing"), "{notice}");
    let mut reader = read("web").await;
    let request = asked(&mut session).await;
    session.publish().send(lines(&request, &[(1, "all")])).await.unwrap();
    assert_eq!(next(&mut reader).await.as_deref(), Some("web.1 worker-1 all"));
    assert_eq!(next(&mut reader).await, None);
}
