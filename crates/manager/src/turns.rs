//! Long computations for users come in turns, so that hundreds of them at once cannot take the
//! processor from the planner, which shares their threads.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use cluster_wire::{Code, Failure};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// How long a computation waits for its turn.
const TURN_MAX: Duration = Duration::from_secs(5);
/// The number of lists that are computed concurrently.
const LISTS_MAX: usize = 2;

/// What limits the expensive requests of one manager.
pub struct Computations {
    /// Each plans on a copy of the whole state.
    pub forecasts: Turns,
    /// Each looks at all nodes for each of up to 200 slots.
    pub explanations: Turns,
    /// Each looks at all tasks. Apart, so that users who watch cannot keep a scrape waiting.
    pub sums: Turns,
    pub scrapes: Turns,
    /// Snapshots and hashes: each encodes the whole state.
    pub encodings: Arc<Semaphore>,
    lists: Semaphore,
    /// The last hash of the state, after its index.
    pub state_hash: Mutex<Option<(u64, String)>>,
}

impl Default for Computations {
    fn default() -> Self {
        Self {
            forecasts: Turns::of("dry runs"),
            explanations: Turns::of("explanations"),
            sums: Turns::of("sums"),
            scrapes: Turns::of("metrics"),
            encodings: Arc::new(Semaphore::new(1)),
            lists: Semaphore::new(LISTS_MAX),
            state_hash: Mutex::default(),
        }
    }
}

impl Computations {
    /// Runs the handler of an RPC. While one that visits all objects computes, another thread serves the connections,
    /// so that pings and other requests are answered. A handler that waits, as for a worker, holds no turn.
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
            let turn = self.lists.acquire().await;
            let poll = std::future::poll_fn(|task| {
                let mut result = Poll::Pending;
                block_in_place(&mut || result = handler.as_mut().poll(task));
                Poll::Ready(result)
            });
            if let Poll::Ready(response) = poll.await {
                return response;
            }
            drop(turn);
            // The handler has registered this task's waker.
            futures::pending!();
        }
    }
}

/// This is not generic, so that it is not compiled once for each RPC.
fn block_in_place(work: &mut dyn FnMut()) {
    tokio::task::block_in_place(work);
}

pub struct Turns {
    /// What is computed, for people.
    what: &'static str,
    turn: Arc<Semaphore>,
}

impl Turns {
    fn of(what: &'static str) -> Self {
        Self { what, turn: Arc::new(Semaphore::new(1)) }
    }

    /// Computes without blocking other requests. The turn lasts as long as the computation, even if the caller has
    /// left.
    pub async fn take<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let stopping = "this manager is stopping";
        let turn = match tokio::time::timeout(TURN_MAX, self.turn.clone().acquire_owned()).await {
            Ok(Ok(turn)) => turn,
            Ok(Err(_)) => return Err(Failure::new(Code::Stopping, stopping)),
            Err(_) => {
                let what = self.what;
                let why = format!("other {what} are being computed here; try again shortly");
                return Err(Failure::new(Code::Busy, why));
            }
        };
        let computed = cluster_daemon::blocking(move || {
            let _turn = turn;
            work()
        });
        computed.await.map_err(|_| Failure::new(Code::Stopping, stopping))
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
            async { Computations::default().handle("list_files", std::pin::pin!(list)).await };
        assert_eq!(tokio::spawn(call).await.unwrap(), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_is_computed_at_a_time_and_its_turn_outlasts_who_asked() {
        let turns = Turns::of("sums");
        let (release, released) = mpsc::channel::<()>();
        let (begun, mut begins) = tokio::sync::mpsc::channel(1);
        let first = turns.take(move || {
            begun.blocking_send(()).unwrap();
            released.recv().unwrap();
        });
        tokio::select! {
            _ = first => panic!("it was not released"),
            Some(()) = begins.recv() => {}
        }
        // The first caller has left; the second waits all the same.
        let second = turns.take(|| 2);
        tokio::pin!(second);
        assert!(futures::poll!(&mut second).is_pending());
        assert_eq!(turns.turn.available_permits(), 0);
        release.send(()).unwrap();
        assert_eq!(second.await.ok(), Some(2));
    }
}
