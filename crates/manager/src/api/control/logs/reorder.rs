//! A bounded reorder buffer behind the merge. It repairs sources that are not sorted: workers and managers before 0.4.0,
//! and tasks whose machine's clock was set back.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::dispatch::logs::{LogItem, LogSender, notice, time_of};

pub const LINES_MAX: usize = 100_000;
const BYTES_MAX: usize = 16 * 1024 * 1024;
/// When following, lines are buffered only for this long after the start.
const FIRST_LINES: Duration = Duration::from_millis(300);
const UNSORTED: &str = "some lines are out of order; --timestamps shows their times, and --since or --tail selects fewer";

pub async fn run(input: mpsc::Receiver<LogItem>, out: LogSender, follow: bool, lines_max: usize) {
    tokio::select! {
        _ = forward(input, &out, follow, lines_max) => {}
        () = out.closed() => {}
    }
}

/// Returns `None` if the reader has gone.
async fn forward(
    mut input: mpsc::Receiver<LogItem>,
    out: &LogSender,
    follow: bool,
    mut lines_max: usize,
) -> Option<()> {
    let size = |item: &LogItem| item.as_ref().map_or(0, |response| response.encoded_len());
    let mut buffer = BTreeMap::new();
    let (mut bytes, mut sent_until, mut warns) = (0, 0, !follow);
    let mut first_lines = std::pin::pin!(sleep(FIRST_LINES));
    let mut error = None;
    for sequence in 0_u64.. {
        tokio::select! {
            item = input.recv() => match item {
                Some(item @ Ok(_)) => {
                    bytes += size(&item);
                    buffer.insert((time_of(&item), sequence), item);
                }
                end => {
                    error = end;
                    break;
                }
            },
            () = &mut first_lines, if follow && lines_max > 0 => lines_max = 0,
        }
        if warns && buffer.range((1, 0)..).next().is_some_and(|((time, _), _)| *time < sent_until) {
            warns = false;
            out.send(notice(UNSORTED.to_owned())).await.ok()?;
        }
        while (buffer.len() > lines_max || bytes > BYTES_MAX)
            && let Some(((time, _), item)) = buffer.pop_first()
        {
            bytes -= size(&item);
            sent_until = time.max(sent_until);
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

    /// The times after a buffer of two lines. A notice has the time 0.
    async fn reordered(times: &[u64]) -> Vec<u64> {
        let ((sender, input), (out, mut receiver)) = (mpsc::channel(16), mpsc::channel(16));
        for &unix_nanos in times {
            let item = Some(Item::Line(LogLine { unix_nanos, ..Default::default() }));
            sender.try_send(Ok(LogsResponse { item })).unwrap();
        }
        drop(sender);
        run(input, out, false, 2).await;
        std::iter::from_fn(|| receiver.try_recv().ok()).map(|item| time_of(&item)).collect()
    }

    #[tokio::test]
    async fn disorder_is_repaired_or_reported_once() {
        assert_eq!(reordered(&[2, 1, 4, 3, 6, 5]).await, [1, 2, 3, 4, 5, 6]);
        assert_eq!(reordered(&[3, 4, 5, 1, 2]).await, [3, 0, 1, 2, 4, 5]);
    }
}
