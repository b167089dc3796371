//! A k-way merge of sorted streams, which buffers one item for each stream.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep};

/// The total time for which endless streams may delay each other. Otherwise a busy stream whose clock is behind would
/// delay the others for ever.
const TOTAL_WAIT_MAX: Duration = Duration::from_secs(5);

/// Merges streams that are each sorted by `key`. For equal keys, the earlier stream comes first.
///
/// Without `idle_timeout`, the result is fully sorted, and it begins only when `streams` has ended. With it, streams may
/// be endless and may be added at any time: one that delays the others for that long is never waited for again.
pub fn merge_sorted<T: Send + 'static>(
    streams: BoxStream<'static, BoxStream<'static, T>>,
    key: fn(&T) -> u64,
    idle_timeout: Option<Duration>,
) -> BoxStream<'static, T> {
    let merge = Merge {
        streams: streams.enumerate().boxed().fuse(),
        key,
        idle_timeout,
        wait_left: TOTAL_WAIT_MAX,
        heads: BTreeMap::new(),
        awaited: FuturesUnordered::new(),
        idle: FuturesUnordered::new(),
    };
    stream::unfold(merge, |mut merge| async { Some((merge.next().await?, merge)) }).fuse().boxed()
}

/// A stream and its number.
type Source<T> = (usize, BoxStream<'static, T>);
type Read<T> = BoxFuture<'static, Option<(T, Source<T>)>>;

struct Merge<T> {
    streams: Fuse<BoxStream<'static, Source<T>>>,
    key: fn(&T) -> u64,
    idle_timeout: Option<Duration>,
    wait_left: Duration,
    /// The next item of each source that has one, and whether that source has been idle.
    heads: BTreeMap<(u64, usize), (T, Source<T>, bool)>,
    /// The reads that must finish before an item is returned.
    awaited: FuturesUnordered<Read<T>>,
    idle: FuturesUnordered<Read<T>>,
}

impl<T: Send + 'static> Merge<T> {
    async fn next(&mut self) -> Option<T> {
        loop {
            let has_head = !self.heads.is_empty();
            let expects_streams = self.idle_timeout.is_none() && !self.streams.is_done();
            let is_ready = has_head && self.awaited.is_empty() && !expects_streams;
            let timeout = self.idle_timeout.filter(|_| has_head).map(|it| it.min(self.wait_left));
            let started = Instant::now();
            tokio::select! {
                biased;
                source = self.streams.next(), if !self.streams.is_done() => self.awaited.extend(source.map(read)),
                Some(head) = self.awaited.next() => self.store(head, false),
                Some(head) = self.idle.next() => self.store(head, true),
                () = std::future::ready(()), if is_ready => break,
                () = async { sleep(timeout.unwrap_or_default()).await }, if timeout.is_some() => {
                    self.idle.extend(std::mem::take(&mut self.awaited));
                }
                else => return None,
            }
            if has_head {
                self.wait_left = self.wait_left.saturating_sub(started.elapsed());
            }
        }
        let (_, (item, source, is_idle)) = self.heads.pop_first()?;
        let reads = if is_idle { &self.idle } else { &self.awaited };
        reads.push(read(source));
        Some(item)
    }

    fn store(&mut self, head: Option<(T, Source<T>)>, is_idle: bool) {
        if let Some((item, source)) = head {
            self.heads.insert(((self.key)(&item), source.0), (item, source, is_idle));
        }
    }
}

fn read<T: Send + 'static>(mut source: Source<T>) -> Read<T> {
    async { Some((source.1.next().await?, source)) }.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn slow(
        items: impl Iterator<Item = u64> + Send + 'static,
        pause: Duration,
    ) -> BoxStream<'static, u64> {
        stream::iter(items).then(move |item| sleep(pause).map(move |()| item)).boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn finite_streams_are_sorted_however_late_they_are() {
        let streams = [
            stream::iter([1, 3, 5]).boxed(),
            stream::empty().boxed(),
            slow((0..5).step_by(2), TOTAL_WAIT_MAX),
        ];
        let streams = stream::iter(streams).then(|it| sleep(TOTAL_WAIT_MAX).map(|()| it));
        let merged: Vec<u64> = merge_sorted(streams.boxed(), |it| *it, None).collect().await;
        assert_eq!(merged, [0, 1, 2, 3, 4, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_of_endless_streams_is_sorted() {
        let streams = [stream::iter(20..22).boxed(), slow(0..20, TIMEOUT / 2)];
        let streams = stream::iter(streams.map(|it| it.chain(stream::pending()).boxed()));
        let merged =
            merge_sorted(streams.chain(stream::pending()).boxed(), |it| *it, Some(TIMEOUT));
        assert_eq!(merged.take(22).collect::<Vec<_>>().await, Vec::from_iter(0..22));
    }

    #[tokio::test(start_paused = true)]
    async fn busy_stream_with_a_slow_clock_does_not_block_the_others() {
        let streams = stream::iter([stream::iter([u64::MAX]).boxed(), slow(0.., TIMEOUT / 2)]);
        let merged = merge_sorted(streams.boxed(), |it| *it, Some(TIMEOUT));
        assert!(merged.take(200).collect::<Vec<_>>().await.contains(&u64::MAX));
    }
}
