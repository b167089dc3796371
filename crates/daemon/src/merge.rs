//! A k-way merge of sorted streams, which buffers one item for each stream.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};

/// Maximum total time for which the merge holds back buffered items to wait for endless streams. Without this limit, a
/// busy stream whose keys lag behind (such as timestamps from a slow clock) would always come first, and starve the
/// other streams.
const MAX_TOTAL_WAIT: Duration = Duration::from_secs(5);

/// Merges streams that are each sorted by `key`. For equal keys, the earlier stream comes first.
///
/// Without `idle_timeout`, the output is fully sorted, and starts only after `streams` has ended. With `idle_timeout`,
/// streams may be endless and may be added at any time. A stream that delays the output for that long is marked idle,
/// and the merge never waits for it again.
pub fn merge_sorted<T: Send + 'static>(
    streams: BoxStream<'static, BoxStream<'static, T>>,
    key: fn(&T) -> u64,
    idle_timeout: Option<Duration>,
) -> BoxStream<'static, T> {
    let merge = MergeState {
        streams: streams.enumerate().boxed().fuse(),
        key,
        idle_timeout,
        wait_budget: MAX_TOTAL_WAIT,
        heads: BTreeMap::new(),
        active_reads: FuturesUnordered::new(),
        idle_reads: FuturesUnordered::new(),
    };
    stream::unfold(merge, |mut merge| async { Some((merge.next().await?, merge)) }).fuse().boxed()
}

/// A stream and its index.
type IndexedStream<T> = (usize, BoxStream<'static, T>);
type PendingRead<T> = BoxFuture<'static, Option<(T, IndexedStream<T>)>>;

struct MergeState<T> {
    streams: Fuse<BoxStream<'static, IndexedStream<T>>>,
    key: fn(&T) -> u64,
    idle_timeout: Option<Duration>,
    /// The remainder of [`MAX_TOTAL_WAIT`].
    wait_budget: Duration,
    /// The buffered next item of each stream, and whether that stream is marked idle, by sort key and stream index.
    heads: BTreeMap<(u64, usize), (T, IndexedStream<T>, bool)>,
    /// The reads that must finish before an item is returned.
    active_reads: FuturesUnordered<PendingRead<T>>,
    /// The reads of streams that are marked idle. The merge does not wait for them.
    idle_reads: FuturesUnordered<PendingRead<T>>,
}

impl<T: Send + 'static> MergeState<T> {
    async fn next(&mut self) -> Option<T> {
        loop {
            let has_head = !self.heads.is_empty();
            let awaits_more_streams = self.idle_timeout.is_none() && !self.streams.is_done();
            let is_ready = has_head && self.active_reads.is_empty() && !awaits_more_streams;
            let timeout =
                self.idle_timeout.filter(|_| has_head).map(|limit| limit.min(self.wait_budget));
            let started = Instant::now();
            tokio::select! {
                biased;
                source = self.streams.next(), if !self.streams.is_done() => self.active_reads.extend(source.map(read_next)),
                Some(head) = self.active_reads.next() => self.store_head(head, false),
                Some(head) = self.idle_reads.next() => self.store_head(head, true),
                () = std::future::ready(()), if is_ready => break,
                () = async { sleep(timeout.unwrap_or_default()).await }, if timeout.is_some() => {
                    self.idle_reads.extend(std::mem::take(&mut self.active_reads));
                }
                else => return None,
            }
            if has_head {
                self.wait_budget = self.wait_budget.saturating_sub(started.elapsed());
            }
        }
        let (_, (item, source, is_idle)) = self.heads.pop_first()?;
        let reads = if is_idle { &self.idle_reads } else { &self.active_reads };
        reads.push(read_next(source));
        Some(item)
    }

    fn store_head(&mut self, head: Option<(T, IndexedStream<T>)>, is_idle: bool) {
        if let Some((item, source)) = head {
            self.heads.insert(((self.key)(&item), source.0), (item, source, is_idle));
        }
    }
}

fn read_next<T: Send + 'static>(mut source: IndexedStream<T>) -> PendingRead<T> {
    async { Some((source.1.next().await?, source)) }.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn slow_stream(
        items: impl Iterator<Item = u64> + Send + 'static,
        delay: Duration,
    ) -> BoxStream<'static, u64> {
        stream::iter(items).then(move |item| sleep(delay).map(move |()| item)).boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn finite_streams_are_sorted_despite_delays() {
        let streams = [
            stream::iter([1, 3, 5]).boxed(),
            stream::empty().boxed(),
            slow_stream((0..5).step_by(2), MAX_TOTAL_WAIT),
        ];
        let streams = stream::iter(streams).then(|source| sleep(MAX_TOTAL_WAIT).map(|()| source));
        let merged: Vec<u64> = merge_sorted(streams.boxed(), |item| *item, None).collect().await;
        assert_eq!(merged, [0, 1, 2, 3, 4, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_of_endless_streams_is_sorted() {
        let streams = [stream::iter(20..22).boxed(), slow_stream(0..20, TIMEOUT / 2)];
        let streams = stream::iter(streams.map(|source| source.chain(stream::pending()).boxed()));
        let merged =
            merge_sorted(streams.chain(stream::pending()).boxed(), |item| *item, Some(TIMEOUT));
        assert_eq!(merged.take(22).collect::<Vec<_>>().await, Vec::from_iter(0..22));
    }

    #[tokio::test(start_paused = true)]
    async fn stream_with_slow_clock_cannot_starve_others() {
        let streams =
            stream::iter([stream::iter([u64::MAX]).boxed(), slow_stream(0.., TIMEOUT / 2)]);
        let merged = merge_sorted(streams.boxed(), |item| *item, Some(TIMEOUT));
        assert!(merged.take(200).collect::<Vec<_>>().await.contains(&u64::MAX));
    }
}
