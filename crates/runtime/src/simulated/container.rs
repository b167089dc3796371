//! One simulated container: how far its life has come, and its output.

use std::sync::{Arc, Mutex};

use cluster_daemon::{date_ms, lock};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::logs::{LogLine, LogQuery, LogStream, OutputStream};
use crate::observe::{Observed, State};
use crate::spec::ContainerSpec;

pub struct Container {
    pub spec: ContainerSpec,
    pub pid: u32,
    pub created_unix_ms: u64,
    pub life: watch::Sender<Life>,
    pub timer: Mutex<Option<AbortHandle>>,
    /// By the clock of leases.
    pub frozen_until_ms: Mutex<Option<u64>>,
}

#[derive(Clone, Copy)]
pub struct Life {
    pub state: State,
    pub started_unix_ms: Option<u64>,
    pub removed: bool,
}

impl Container {
    pub fn new(spec: ContainerSpec, pid: u32) -> Self {
        let life = Life { state: State::Created, started_unix_ms: None, removed: false };
        Self {
            spec,
            pid,
            created_unix_ms: date_ms(),
            life: watch::Sender::new(life),
            timer: Mutex::default(),
            frozen_until_ms: Mutex::default(),
        }
    }

    /// One line, once it was started.
    pub fn logs(self: Arc<Self>, query: &LogQuery) -> LogStream {
        let started = self.life().started_unix_ms.map(|ms| ms.saturating_mul(1_000_000));
        let wanted = started.filter(|nanos| {
            query.since_unix_nanos.is_none_or(|since| *nanos >= since) && query.tail != Some(0)
        });
        let line = wanted.map(|unix_nanos| {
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
        let end = futures::stream::once(async move {
            let mut life = self.life.subscribe();
            let _ = life.wait_for(|life| life.state.exit().is_some() || life.removed).await;
        });
        lines.chain(end.filter_map(|()| async { None })).boxed()
    }

    pub fn life(&self) -> Life {
        *self.life.borrow()
    }

    pub fn observed(&self) -> Observed {
        let life = self.life();
        Observed {
            id: self.spec.id.clone(),
            state: life.state,
            pid: life.state.exit().is_none().then_some(self.pid),
            labels: self.spec.labels.clone(),
            created_unix_ms: self.created_unix_ms,
            started_unix_ms: life.started_unix_ms,
        }
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Some(timer) = lock(&self.timer).take() {
            timer.abort();
        }
    }
}
