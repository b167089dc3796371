//! Tracks the conditions that make the node unhealthy: hung container runtime calls, assignments that cannot be saved,
//! and a full disk.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::lock;
use tokio::time::Instant;

/// A runtime call that takes longer than this makes the node unhealthy.
const HUNG_CALL_THRESHOLD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct NodeHealth {
    calls: Mutex<RuntimeCalls>,
    /// The reason why the assignments cannot be saved.
    save_error: Mutex<Option<String>>,
    /// The current disk space problem, if any.
    disk_error: Mutex<Option<String>>,
}

#[derive(Debug, Default)]
struct RuntimeCalls {
    next_id: u64,
    /// The start time and operation of each call in progress, by call id.
    running: BTreeMap<u64, (Instant, String)>,
}

impl NodeHealth {
    /// Runs a runtime call that should be short, and marks the node unhealthy while the call hangs.
    pub async fn track_call<T>(
        &self,
        operation: impl Into<String>,
        call: impl Future<Output = T>,
    ) -> T {
        let _guard = self.register_call(operation.into());
        call.await
    }

    fn register_call(&self, operation: String) -> CallGuard<'_> {
        let mut calls = lock(&self.calls);
        let id = calls.next_id;
        calls.next_id += 1;
        calls.running.insert(id, (Instant::now(), operation));
        CallGuard { health: self, id }
    }

    /// Records that the assignments cannot be saved. Returns whether the reason changed.
    pub fn set_save_error(&self, reason: &str) -> bool {
        let mut save_error = lock(&self.save_error);
        save_error.replace(reason.to_owned()).as_deref() != Some(reason)
    }

    /// Records that the assignments were saved. Returns whether an error was cleared.
    pub fn clear_save_error(&self) -> bool {
        lock(&self.save_error).take().is_some()
    }

    /// Sets or clears the disk space problem.
    pub fn set_disk_error(&self, error: Option<String>) {
        *lock(&self.disk_error) = error;
    }

    /// Returns a human-readable reason if the node is unhealthy.
    pub fn unhealthy_reason(&self) -> Option<String> {
        let save_error = lock(&self.save_error).clone();
        let disk_error = || lock(&self.disk_error).clone();
        save_error.or_else(disk_error).or_else(|| self.hung_call_reason())
    }

    fn hung_call_reason(&self) -> Option<String> {
        let calls = lock(&self.calls);
        // Ids increase monotonically, so the first entry is the oldest call.
        let (started_at, operation) = calls.running.values().next()?;
        let age = started_at.elapsed();
        (age > HUNG_CALL_THRESHOLD).then(|| {
            format!("the container runtime does not answer: {operation} takes {} s", age.as_secs())
        })
    }
}

struct CallGuard<'a> {
    health: &'a NodeHealth,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let mut calls = lock(&self.health.calls);
        calls.running.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_call_is_reported_until_it_returns() {
        let health = NodeHealth::default();
        let hung_call =
            health.track_call("create of x", tokio::time::sleep(Duration::from_secs(30)));
        tokio::pin!(hung_call);
        let before_threshold =
            tokio::time::timeout(Duration::from_secs(9), hung_call.as_mut()).await;
        assert!(before_threshold.is_err() && health.unhealthy_reason().is_none());
        let after_threshold =
            tokio::time::timeout(Duration::from_secs(3), hung_call.as_mut()).await;
        assert!(after_threshold.is_err());
        assert!(health.unhealthy_reason().unwrap().contains("create of x takes 12 s"));
        hung_call.await;
        assert_eq!(health.unhealthy_reason(), None);
    }

    #[test]
    fn errors_are_reported_until_cleared() {
        let health = NodeHealth::default();
        assert!(!health.clear_save_error());
        assert!(health.set_save_error("disk full") && !health.set_save_error("disk full"));
        assert_eq!(health.unhealthy_reason().as_deref(), Some("disk full"));
        assert!(health.set_save_error("read-only"));
        health.set_disk_error(Some("no room".to_owned()));
        assert!(health.clear_save_error() && !health.clear_save_error());
        assert_eq!(health.unhealthy_reason().as_deref(), Some("no room"));
        health.set_disk_error(None);
        assert_eq!(health.unhealthy_reason(), None);
    }
}
