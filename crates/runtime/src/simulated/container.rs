//! A simulated container, with its lifecycle state and log output.

use std::sync::{Arc, Mutex};

use cluster_daemon::{lock, unix_time_ms};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::logs::{LogLine, LogQuery, LogStream, OutputStream};
use crate::spec::ContainerSpec;
use crate::status::{ContainerState, ObservedContainer};

pub struct SimulatedContainer {
    pub spec: ContainerSpec,
    pub pid: u32,
    pub created_unix_ms: u64,
    pub lifecycle: watch::Sender<ContainerLifecycle>,
    pub exit_timer: Mutex<Option<AbortHandle>>,
    /// Time at which the frozen container thaws, in milliseconds since the host booted.
    pub frozen_until_ms: Mutex<Option<u64>>,
}

#[derive(Clone, Copy)]
pub struct ContainerLifecycle {
    pub state: ContainerState,
    pub started_unix_ms: Option<u64>,
    pub removed: bool,
}

impl SimulatedContainer {
    pub fn new(spec: ContainerSpec, pid: u32) -> Self {
        let lifecycle = ContainerLifecycle {
            state: ContainerState::Created,
            started_unix_ms: None,
            removed: false,
        };
        Self {
            spec,
            pid,
            created_unix_ms: unix_time_ms(),
            lifecycle: watch::Sender::new(lifecycle),
            exit_timer: Mutex::default(),
            frozen_until_ms: Mutex::default(),
        }
    }

    /// Returns the container's log, which has one line once the container has started.
    pub fn logs(self: Arc<Self>, query: &LogQuery) -> LogStream {
        let started_nanos = self.lifecycle().started_unix_ms.map(|ms| ms.saturating_mul(1_000_000));
        let matching_nanos = started_nanos.filter(|nanos| {
            query.since_unix_nanos.is_none_or(|since| *nanos >= since) && query.tail != Some(0)
        });
        let line = matching_nanos.map(|unix_nanos| {
            let text = format!("simulated {} started", self.spec.id).into_bytes();
            Ok(LogLine {
                unix_nanos: unix_nanos.min(crate::process::unix_nanos()),
                stream: OutputStream::Stdout,
                text,
                partial: false,
            })
        });
        let lines = futures::stream::iter(line);
        if !query.follow {
            return lines.boxed();
        }
        let wait_for_exit = futures::stream::once(async move {
            let mut lifecycle = self.lifecycle.subscribe();
            let _ = lifecycle
                .wait_for(|lifecycle| lifecycle.state.exit().is_some() || lifecycle.removed)
                .await;
        });
        lines.chain(wait_for_exit.filter_map(|()| async { None })).boxed()
    }

    pub fn lifecycle(&self) -> ContainerLifecycle {
        *self.lifecycle.borrow()
    }

    pub fn to_observed(&self) -> ObservedContainer {
        let lifecycle = self.lifecycle();
        ObservedContainer {
            id: self.spec.id.clone(),
            state: lifecycle.state,
            pid: lifecycle.state.exit().is_none().then_some(self.pid),
            labels: self.spec.labels.clone(),
            created_unix_ms: self.created_unix_ms,
            started_unix_ms: lifecycle.started_unix_ms,
        }
    }
}

impl Drop for SimulatedContainer {
    fn drop(&mut self) {
        if let Some(exit_timer) = lock(&self.exit_timer).take() {
            exit_timer.abort();
        }
    }
}
