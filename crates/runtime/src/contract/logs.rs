//! Contract cases for container logs: capturing, filtering, following and rotation.

use std::fmt::Write;
use std::fs;
use std::sync::Arc;

use futures::StreamExt;

use crate::contract::bench::{RuntimeFixture, container_id, shell_spec};
use crate::contract::process::run_container;
use crate::contract::{case_list, within};
use crate::error::RuntimeError;
use crate::logs::{LogLine, LogQuery, MAX_TEXT_BYTES, OutputStream};
use crate::spec::{ContainerId, ContainerSpec, LogRotation, Signal};

case_list! {
    |caps| caps.real_processes => [
        stdout_and_stderr_are_captured, tail_and_since_filter_lines, follow_ends_when_container_exits,
        follow_continues_across_rotation, long_and_unterminated_lines_are_marked_partial,
    ],
    |_| true => [logs_of_unknown_ids_fail],
}

/// Returns the container's output so far, with stdout and stderr interleaved in log order.
pub async fn read_log_text(bench: &dyn RuntimeFixture, id: &ContainerId) -> String {
    let mut text = String::new();
    for line in read_log_lines(bench, id, LogQuery::default()).await {
        let _ = write!(text, "{}", String::from_utf8_lossy(&line.text));
        if !line.partial {
            text.push('\n');
        }
    }
    text
}

async fn read_log_lines(
    bench: &dyn RuntimeFixture,
    id: &ContainerId,
    query: LogQuery,
) -> Vec<LogLine> {
    let lines: Vec<_> = within("logs", bench.runtime().logs(id, query).collect()).await;
    lines.into_iter().map(|line| line.expect("log line")).collect()
}

fn line_texts(lines: &[LogLine]) -> Vec<String> {
    lines.iter().map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect()
}

async fn stdout_and_stderr_are_captured(bench: Arc<dyn RuntimeFixture>) {
    let spec = shell_spec(&*bench, "streams", "echo out; echo err >&2; echo; printf 'a  b \\n'");
    run_container(&*bench, &spec).await;
    let lines = read_log_lines(&*bench, &spec.id, LogQuery::default()).await;
    let stream_texts = |stream| {
        line_texts(&lines.iter().filter(|line| line.stream == stream).cloned().collect::<Vec<_>>())
    };
    assert_eq!(stream_texts(OutputStream::Stdout), ["out", "", "a  b "]);
    assert_eq!(stream_texts(OutputStream::Stderr), ["err"]);
    assert!(lines.iter().all(|line| !line.partial && line.unix_nanos > 1_500_000_000_000_000_000));
}

async fn tail_and_since_filter_lines(bench: Arc<dyn RuntimeFixture>) {
    let spec =
        shell_spec(&*bench, "tail", "for i in 1 2 3 4 5 6 7 8 9; do echo $i; sleep 0.01; done");
    run_container(&*bench, &spec).await;
    let all = read_log_lines(&*bench, &spec.id, LogQuery::default()).await;
    assert_eq!(line_texts(&all), ["1", "2", "3", "4", "5", "6", "7", "8", "9"]);
    let tail = |tail| LogQuery { tail: Some(tail), ..LogQuery::default() };
    assert_eq!(line_texts(&read_log_lines(&*bench, &spec.id, tail(2)).await), ["8", "9"]);
    assert_eq!(read_log_lines(&*bench, &spec.id, tail(0)).await.len(), 0);
    assert_eq!(read_log_lines(&*bench, &spec.id, tail(100)).await, all);
    let since = LogQuery { since_unix_nanos: Some(all[6].unix_nanos), ..LogQuery::default() };
    assert_eq!(read_log_lines(&*bench, &spec.id, since).await, all[6..]);
    assert_eq!(
        read_log_lines(&*bench, &spec.id, LogQuery { tail: Some(2), ..since }).await,
        all[7..]
    );
}

async fn follow_ends_when_container_exits(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    let spec = shell_spec(
        &*bench,
        "follow",
        "echo first; trap 'echo last; exit 0' TERM; while :; do echo more; sleep 0.02; done",
    );
    runtime.create(&spec).await.expect("create");
    let mut follower = runtime.logs(&spec.id, LogQuery { follow: true, ..LogQuery::default() });
    runtime.start(&spec.id).await.expect("start");
    let first = within("the first line", follower.next()).await.expect("line").expect("logs");
    assert_eq!(first.text, b"first");
    let mut late_follower =
        runtime.logs(&spec.id, LogQuery { follow: true, tail: Some(0), since_unix_nanos: None });
    // With `tail: 0`, the stream starts at the end of the log as of its first poll. Poll it before the container exits,
    // or it would miss the last line.
    within("a new line", late_follower.next()).await.expect("line").expect("logs");
    let late_collector = tokio::spawn(late_follower.collect::<Vec<_>>());
    // The trap is installed after the first line, so resend the signal until the container exits.
    within("exit", async {
        while runtime
            .inspect(&spec.id)
            .await
            .expect("inspect")
            .is_some_and(|observed| observed.state.exit().is_none())
        {
            runtime.signal(&spec.id, Signal::TERM).await.expect("signal");
            tokio::task::yield_now().await;
        }
    })
    .await;
    let rest: Vec<_> = within("the end of the stream", follower.collect()).await;
    assert_eq!(rest.last().expect("a last line").as_ref().expect("logs").text, b"last");
    let late_lines = within("the other stream's end", late_collector).await.expect("join");
    assert_eq!(late_lines.last().expect("a last line").as_ref().expect("logs").text, b"last");
}

async fn follow_continues_across_rotation(bench: Arc<dyn RuntimeFixture>) {
    let runtime = bench.runtime();
    // Write about 900 KB through four files of 128 KiB. A follower that lags by more than these files loses lines, so
    // the script pauses after each third until the test has read it and sends a signal.
    let script = "trap 'may=$((may+3000))' USR1; may=3000; i=0; while [ $i -lt 9000 ]; do \
        while [ $i -ge $may ]; do sleep 0.01; done; \
        echo $i aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa; i=$((i+1)); done";
    let log = LogRotation { max_bytes: 128 << 10, max_files: 4 };
    let spec = ContainerSpec { log, ..shell_spec(&*bench, "rotate", script) };
    runtime.create(&spec).await.expect("create");
    let mut follower = runtime.logs(&spec.id, LogQuery { follow: true, ..LogQuery::default() });
    runtime.start(&spec.id).await.expect("start");
    let mut followed_lines = Vec::new();
    for _ in 0..2 {
        followed_lines.extend(
            within("a third of the lines", follower.by_ref().take(3000).collect::<Vec<_>>()).await,
        );
        runtime.signal(&spec.id, Signal::USR1).await.expect("signal");
    }
    followed_lines.extend(within("the end of the stream", follower.collect::<Vec<_>>()).await);
    let line_number = |line: &LogLine| {
        String::from_utf8_lossy(&line.text)
            .split(' ')
            .next()
            .and_then(|word| word.parse::<u32>().ok())
    };
    let numbers: Vec<_> =
        followed_lines.iter().map(|line| line_number(line.as_ref().expect("logs"))).collect();
    assert_eq!(numbers, (0..9000).map(Some).collect::<Vec<_>>());
    let total_bytes: u64 = (0..10)
        .filter_map(|age| {
            fs::metadata(bench.container_dir(&spec.id).join(if age == 0 {
                "log".to_owned()
            } else {
                format!("log.{age}")
            }))
            .ok()
        })
        .map(|file| file.len())
        .sum();
    assert!(total_bytes <= 4 * (128 << 10), "{total_bytes}");
    let remaining = read_log_lines(&*bench, &spec.id, LogQuery::default()).await;
    assert_eq!(remaining.last().and_then(line_number), Some(8999));
    assert!(remaining.len() < 9000, "old files are dropped");
    let tail =
        read_log_lines(&*bench, &spec.id, LogQuery { tail: Some(3000), ..LogQuery::default() })
            .await;
    assert_eq!(tail.len(), 3000.min(remaining.len()), "a tail may span files");
}

async fn long_and_unterminated_lines_are_marked_partial(bench: Arc<dyn RuntimeFixture>) {
    let script = "head -c 40000 /dev/zero | tr '\\0' x; echo; printf 'no end'";
    let spec = shell_spec(&*bench, "long", script);
    run_container(&*bench, &spec).await;
    let lines = read_log_lines(&*bench, &spec.id, LogQuery::default()).await;
    let lengths: Vec<_> = lines.iter().map(|line| (line.text.len(), line.partial)).collect();
    assert_eq!(
        lengths,
        [
            (MAX_TEXT_BYTES, true),
            (MAX_TEXT_BYTES, true),
            (40000 - 2 * MAX_TEXT_BYTES, false),
            (6, true)
        ]
    );
}

async fn logs_of_unknown_ids_fail(bench: Arc<dyn RuntimeFixture>) {
    let mut lines = bench
        .runtime()
        .logs(&container_id("nobody"), LogQuery { follow: true, ..LogQuery::default() });
    let first = within("the error", lines.next()).await.expect("one item");
    assert!(matches!(first, Err(RuntimeError::NotFound { .. })));
    assert!(within("the end of the stream", lines.next()).await.is_none());
}
