use std::sync::atomic::AtomicUsize;

use anyhow::{Context, bail};
use tokio::sync::oneshot;

use super::*;

/// This timeout only stops a hung test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future).await.expect("the test timed out")
}

/// Returns a channel whose receiver completes when the task that holds the sender is dropped.
fn drop_detector() -> (oneshot::Sender<()>, oneshot::Receiver<()>) {
    oneshot::channel()
}

fn quick_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(1), Duration::from_millis(2))
}

#[tokio::test]
async fn drain_waits_for_tasks_of_child_scopes() {
    let root = Scope::root("test");
    let child = root.child("term 5");
    let (guard, dropped) = drop_detector();
    root.spawn("forever", OnError::Shutdown, std::future::pending::<()>());
    child.spawn("forever-too", OnError::Shutdown, async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    assert_eq!(root.running_task_kinds(), ["forever", "forever-too"]);
    assert_eq!(child.running_task_kinds(), ["forever-too"]);
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    assert!(root.running_task_kinds().is_empty() && child.running_task_kinds().is_empty());
    assert!(with_timeout(dropped).await.is_err());
    with_timeout(child.cancelled()).await;
}

#[tokio::test]
async fn dropping_child_scope_stops_only_its_tasks() {
    let root = Scope::root("test");
    let child = root.child("session");
    let (guard, dropped) = drop_detector();
    child.spawn("in-child", OnError::Log, async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    root.spawn("in-root", OnError::Log, std::future::pending::<()>());
    drop(child);
    with_timeout(dropped).await.unwrap_err();
    assert!(!root.token().is_cancelled());
    assert!(root.running_task_kinds().contains(&"in-root"));
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
}

#[tokio::test]
async fn shutdown_failure_reaches_root_with_causes() {
    let root = Scope::root("test");
    let child = root.child("raft");
    child.spawn("fine", OnError::Shutdown, async { anyhow::Ok(()) });
    child.spawn("log-only", OnError::Log, async { bail!("not important") });
    child.spawn("storage", OnError::Shutdown, async {
        Err::<(), _>(std::io::Error::other("disk full")).context("writing the log")
    });
    let failure = with_timeout(root.failed()).await;
    assert_eq!(
        failure,
        ScopeFailure {
            scope: "test/raft".into(),
            kind: "storage",
            error: "writing the log: disk full".into()
        }
    );
    // Every scope of the tree keeps reporting the first failure, even after later failures.
    child.spawn("second", OnError::Shutdown, async { bail!("consequence") });
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    assert_eq!(with_timeout(child.failed()).await.kind, "storage");
}

#[tokio::test]
async fn panic_fails_only_its_own_task() {
    let root = Scope::root("test");
    let (tx, rx) = oneshot::channel();
    root.spawn("panics-quietly", OnError::Log, async { panic!("one") });
    root.spawn("panics", OnError::Shutdown, async {
        tokio::task::yield_now().await;
        panic!("two {}", 2);
    });
    root.spawn("goes-on", OnError::Log, async move {
        let _ = tx.send(());
    });
    let failure = with_timeout(root.failed()).await;
    assert_eq!(failure.kind, "panics");
    assert!(failure.error.contains("panicked") && failure.error.contains("two 2"), "{failure}");
    with_timeout(rx).await.unwrap();
}

#[tokio::test]
async fn restarting_task_recovers_from_errors_and_panics() {
    let root = Scope::root("test");
    let runs = Arc::new(AtomicUsize::new(0));
    let (done_tx, done_rx) = oneshot::channel();
    let mut done_tx = Some(done_tx);
    let count = runs.clone();
    root.spawn_restarting("flaky", quick_backoff(), move || {
        let run = count.fetch_add(1, Ordering::SeqCst);
        assert!(run != 2, "the third run panics before it has a future");
        let done_tx = if run == 4 { done_tx.take() } else { None };
        async move {
            match run {
                0 => bail!("first"),
                1 => panic!("second"),
                _ => {}
            }
            match done_tx {
                Some(done_tx) => {
                    let _ = done_tx.send(());
                    Ok(())
                }
                None => bail!("not yet"),
            }
        }
    });
    with_timeout(done_rx).await.unwrap();
    assert_eq!(runs.load(Ordering::SeqCst), 5);
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    assert_eq!(runs.load(Ordering::SeqCst), 5);
}

#[tokio::test]
async fn cancel_stops_restarting_task_during_backoff() {
    let root = Scope::root("test");
    let (tx, rx) = oneshot::channel();
    let mut tx = Some(tx);
    let long_backoff = Backoff::new(Duration::from_secs(3600), Duration::from_secs(3600));
    root.spawn_restarting("slow", long_backoff, move || {
        let tx = tx.take();
        async move {
            if let Some(tx) = tx {
                let _ = tx.send(());
            }
            bail!("always")
        }
    });
    with_timeout(rx).await.unwrap();
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
}

#[tokio::test]
async fn cooperative_task_finishes_after_cancellation() {
    let root = Scope::root("test");
    let (tx, rx) = oneshot::channel();
    root.spawn_cooperative("flusher", OnError::Shutdown, |token| async move {
        token.cancelled().await;
        tokio::task::yield_now().await;
        let _ = tx.send("flushed");
    });
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    assert_eq!(with_timeout(rx).await.unwrap(), "flushed");
}

#[tokio::test]
async fn drain_aborts_and_reports_stuck_tasks() {
    let root = Scope::root("test");
    let (guard, dropped) = drop_detector();
    root.spawn_cooperative("stuck", OnError::Log, |_| async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    let error = root.drain(Duration::from_millis(20)).await.unwrap_err();
    assert_eq!(error.kinds, ["stuck"]);
    with_timeout(dropped).await.unwrap_err();
}

#[tokio::test]
async fn cancelled_scope_does_not_start_tasks() {
    let root = Scope::root("test");
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    let (guard, dropped) = drop_detector();
    root.spawn("late", OnError::Shutdown, async move {
        let _guard = guard;
        bail!("must not run")
    });
    with_timeout(dropped).await.unwrap_err();
    assert!(root.running_task_kinds().is_empty());
    assert!(root.inner.first_failure.borrow().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn finished_tasks_are_deregistered() {
    let root = Scope::root("test");
    let child = root.child("busy");
    let finished = Arc::new(AtomicUsize::new(0));
    for _ in 0..2000 {
        let finished = finished.clone();
        child.spawn("short", OnError::Log, async move {
            tokio::task::yield_now().await;
            finished.fetch_add(1, Ordering::SeqCst);
        });
    }
    with_timeout(async {
        while finished.load(Ordering::SeqCst) < 2000 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    with_timeout(root.drain(HANG_TIMEOUT)).await.unwrap();
    assert!(root.running_task_kinds().is_empty());
}
