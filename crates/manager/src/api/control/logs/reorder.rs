//! A bounded reorder buffer for the merged stream of log lines. It sorts the lines of unsorted sources: workers and
//! managers before 0.4.0, and tasks on a host whose clock was set back.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::dispatch::logs::{LogItem, LogSender, item_timestamp, notice};

pub const LINES_MAX: usize = 100_000;
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// In follow mode, lines are buffered only for this long after the start.
const INITIAL_BUFFER_PERIOD: Duration = Duration::from_millis(300);
const UNSORTED_NOTICE: &str = "some lines are out of order; --timestamps shows their times, and --since or --tail selects fewer";

pub async fn run(input: mpsc::Receiver<LogItem>, out: LogSender, follow: bool, lines_max: usize) {
    tokio::select! {
        _ = forward(input, &out, follow, lines_max) => {}
        () = out.closed() => {}
    }
}

/// Returns `None` if the client has disconnected.
async fn forward(
    mut input: mpsc::Receiver<LogItem>,
    out: &LogSender,
    follow: bool,
    mut lines_max: usize,
) -> Option<()> {
    let size = |item: &LogItem| item.as_ref().map_or(0, |response| response.encoded_len());
    let mut buffer = BTreeMap::new();
    let (mut bytes, mut latest_sent_time, mut should_warn) = (0, 0, !follow);
    let mut buffer_timer = std::pin::pin!(sleep(INITIAL_BUFFER_PERIOD));
    let mut error = None;
    for sequence in 0_u64.. {
        tokio::select! {
            item = input.recv() => match item {
                Some(item @ Ok(_)) => {
                    bytes += size(&item);
                    buffer.insert((item_timestamp(&item), sequence), item);
                }
                end => {
                    error = end;
                    break;
                }
            },
            () = &mut buffer_timer, if follow && lines_max > 0 => lines_max = 0,
        }
        // The range skips notices, whose timestamp is 0.
        if should_warn
            && buffer.range((1, 0)..).next().is_some_and(|((time, _), _)| *time < latest_sent_time)
        {
            should_warn = false;
            out.send(notice(UNSORTED_NOTICE.to_owned())).await.ok()?;
        }
        while (buffer.len() > lines_max || bytes > BYTES_MAX)
            && let Some(((time, _), item)) = buffer.pop_first()
        {
            bytes -= size(&item);
            latest_sent_time = time.max(latest_sent_time);
            out.send(item).await.ok()?;
        }
    }
    for item in buffer.into_values().chain(error) {
        out.send(item).await.ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::logs_response::Item;
    use cluster_pb::control::v1::{LogLine, LogsResponse};

    use super::*;

    /// Returns the timestamps after they have passed through a buffer of two lines. A notice has the timestamp 0.
    async fn reordered(times: &[u64]) -> Vec<u64> {
        let ((sender, input), (out, mut receiver)) = (mpsc::channel(16), mpsc::channel(16));
        for &unix_nanos in times {
            let item = Some(Item::Line(LogLine { unix_nanos, ..Default::default() }));
            sender.try_send(Ok(LogsResponse { item })).unwrap();
        }
        drop(sender);
        run(input, out, false, 2).await;
        std::iter::from_fn(|| receiver.try_recv().ok()).map(|item| item_timestamp(&item)).collect()
    }

    #[tokio::test]
    async fn unsorted_lines_are_sorted_or_reported_once() {
        assert_eq!(reordered(&[2, 1, 4, 3, 6, 5]).await, [1, 2, 3, 4, 5, 6]);
        assert_eq!(reordered(&[3, 4, 5, 1, 2]).await, [3, 0, 1, 2, 4, 5]);
    }
}
