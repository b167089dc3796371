//! Wakes a sleeping service for a command that needs one of its tasks.

use std::sync::Arc;
use std::time::Duration;

use cluster_model::{ServiceId, Task};

use crate::context::ManagerContext;

/// Time that a sleeping service gets to start its task.
const WAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Wakes the service, and waits until it has a usable task. The service stays awake while the result exists.
///
/// A timeout is not an error here: the caller then finds no task, and reports that.
pub(super) async fn wake_and_wait(
    context: &ManagerContext,
    service: ServiceId,
    is_usable: fn(&Task) -> bool,
) -> Arc<ServiceId> {
    let guard = context.dispatch.request_loads.keep_awake(service);
    let mut applied = context.raft.subscribe_applied();
    let has_usable_task = || context.raft.view().state.tasks_of_service(service).any(is_usable);
    let started = async { while !has_usable_task() && applied.changed().await.is_ok() {} };
    let _ = tokio::time::timeout(WAKE_TIMEOUT, started).await;
    guard
}
