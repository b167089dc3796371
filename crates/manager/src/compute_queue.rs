//! Limits the concurrency of expensive user requests, so that hundreds of them cannot starve the planner, which shares
//! their threads.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cluster_wire::{ApiError, Code};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Maximum time that a computation waits in its queue.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of list requests that are computed concurrently.
const MAX_CONCURRENT_LISTS: usize = 2;

/// Concurrency limits for the expensive requests of one manager.
pub struct ComputeLimits {
    /// Dry runs, each of which plans on a copy of the whole state.
    pub dry_runs: ComputeQueue,
    /// Scheduling explanations, each of which examines all nodes for up to 200 slots.
    pub explanations: ComputeQueue,
    /// Usage queries, each of which examines all tasks. They are separate from `scrapes`, so that users who watch the
    /// usage cannot delay a scrape.
    pub usage_queries: ComputeQueue,
    pub scrapes: ComputeQueue,
    /// Snapshots and state hashes, each of which encodes the whole state.
    pub encoding_permits: Arc<Semaphore>,
    list_permits: Semaphore,
    /// Cache of the last state hash, as log index and hash.
    pub state_hash_cache: Mutex<Option<(u64, String)>>,
}

impl Default for ComputeLimits {
    fn default() -> Self {
        Self {
            dry_runs: ComputeQueue::new("dry runs"),
            explanations: ComputeQueue::new("explanations"),
            usage_queries: ComputeQueue::new("sums"),
            scrapes: ComputeQueue::new("metrics"),
            encoding_permits: Arc::new(Semaphore::new(1)),
            list_permits: Semaphore::new(MAX_CONCURRENT_LISTS),
            state_hash_cache: Mutex::default(),
        }
    }
}

impl ComputeLimits {
    /// Runs the handler of an RPC. While a list handler computes, another thread serves the connections, so that pings
    /// and other requests are not blocked. A handler holds no permit while it waits, for example for a worker.
    pub async fn handle<T>(
        &self,
        rpc: &str,
        mut handler: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
    ) -> T {
        let is_list = rpc.starts_with("list_") || rpc == "get_cluster";
        if !is_list || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return handler.await;
        }
        loop {
            let permit = self.list_permits.acquire().await;
            let poll = std::future::poll_fn(|cx| {
                let mut result = Poll::Pending;
                block_in_place(&mut || result = handler.as_mut().poll(cx));
                Poll::Ready(result)
            });
            if let Poll::Ready(response) = poll.await {
                return response;
            }
            drop(permit);
            // The handler has registered this task's waker.
            futures::pending!();
        }
    }
}

/// A wrapper that is not generic, so that Tokio's `block_in_place` is not compiled once for each RPC.
fn block_in_place(work: &mut dyn FnMut()) {
    tokio::task::block_in_place(work);
}

/// Runs computations of one kind, one at a time.
pub struct ComputeQueue {
    /// Name of the computations, for error messages.
    label: &'static str,
    semaphore: Arc<Semaphore>,
}

impl ComputeQueue {
    fn new(label: &'static str) -> Self {
        Self { label, semaphore: Arc::new(Semaphore::new(1)) }
    }

    /// Waits for the permit and runs `work` on a blocking thread. The permit is held until the computation finishes,
    /// even if the caller was cancelled.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let stopping = "this manager is stopping";
        let permit =
            match tokio::time::timeout(QUEUE_TIMEOUT, self.semaphore.clone().acquire_owned()).await
            {
                Ok(Ok(permit)) => permit,
                Ok(Err(_)) => return Err(ApiError::new(Code::Stopping, stopping)),
                Err(_) => {
                    let label = self.label;
                    let message =
                        format!("other {label} are being computed here; try again shortly");
                    return Err(ApiError::new(Code::Busy, message));
                }
            };
        let result = cluster_daemon::run_blocking(move || {
            let _permit = permit;
            work()
        });
        result.await.map_err(|_| ApiError::new(Code::Stopping, stopping))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_requests_are_served_while_a_list_is_computed() {
        let list = async {
            tokio::task::yield_now().await;
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(30))
        };
        let call =
            async { ComputeLimits::default().handle("list_files", std::pin::pin!(list)).await };
        assert_eq!(tokio::spawn(call).await.unwrap(), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn permit_is_held_after_caller_is_cancelled() {
        let queue = ComputeQueue::new("sums");
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let (started_tx, mut started_rx) = tokio::sync::mpsc::channel(1);
        let first = queue.run(move || {
            started_tx.blocking_send(()).unwrap();
            release_rx.recv().unwrap();
        });
        tokio::select! {
            _ = first => panic!("the computation finished before it was released"),
            Some(()) = started_rx.recv() => {}
        }
        // The first caller was cancelled, but the second still has to wait.
        let second = queue.run(|| 2);
        tokio::pin!(second);
        assert!(futures::poll!(&mut second).is_pending());
        assert_eq!(queue.semaphore.available_permits(), 0);
        release_tx.send(()).unwrap();
        assert_eq!(second.await.ok(), Some(2));
    }
}
