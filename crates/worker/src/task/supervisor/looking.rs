//! The container's state according to the runtime.

use std::time::Duration;

use cluster_daemon::date_ms;
use cluster_runtime::{Exit, State};
use cluster_volume::storage::attachments::{self, HeldData};

use super::Supervisor;
use crate::task::container::{GRACE_LABEL, STOP_SIGNAL_LABEL};
use crate::task::ending::Ending;
use crate::task::machine::Container;
use crate::task::shared_networks;

impl Supervisor {
    pub(super) async fn ended(&mut self, ended: cluster_runtime::Result<Exit>) {
        match ended {
            Ok(exit) => {
                self.exit = Some(exit);
                self.facts.container = Container::Exited;
                self.probing = None;
                self.awaited = None;
                self.deadline = None;
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "lost sight of a container"
                );
                self.look().await;
            }
        }
    }

    /// Asks the runtime what is, as often as it takes.
    pub(super) async fn look(&mut self) {
        loop {
            let inspect = self.node.parts.runtime.inspect(&self.id);
            match self.node.health.watch(format!("inspect of {}", self.id), inspect).await {
                Ok(Some(container)) => {
                    self.see(&container);
                    // A runtime that answers this but not what was asked before is not asked in
                    // a tight loop.
                    tokio::time::sleep(self.retry.next_delay()).await;
                    return;
                }
                Ok(None) => {
                    self.facts.container = Container::Absent;
                    if !self.facts.settled && self.record.created {
                        let vanished = Ending::vanished(self.record.is_of_another_boot());
                        self.conclude(vanished, date_ms()).await;
                    }
                    return;
                }
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot look at a container"
                    );
                    tokio::time::sleep(self.retry.next_delay()).await;
                }
            }
        }
    }

    pub(super) fn see(&mut self, container: &cluster_runtime::Observed) {
        self.started |= container.started_unix_ms.is_some();
        self.started_unix_ms = container.started_unix_ms;
        self.labels.clone_from(&container.labels);
        self.facts.container = match container.state {
            State::Created => Container::Created,
            State::Running => Container::Running,
            State::Exited(exit) => {
                self.exit = Some(exit);
                Container::Exited
            }
        };
        self.started |= container.state == State::Running;
        let held = HeldData::from_label(container.labels.get(attachments::LABEL));
        // Also of one that ended while no worker was there: what it had is given up when that is settled.
        if let Some(held) = held.filter(|_| !self.facts.settled) {
            self.claims = held.claim(&self.shared.volumes.claims, self.task);
        }
        let label = |key: &str| container.labels.get(key);
        self.network_owner = label(shared_networks::LABEL).and_then(|task| task.parse().ok());
        if let Some(signal) = label(STOP_SIGNAL_LABEL).and_then(|text| text.parse().ok()) {
            self.stop_with.0 = signal;
        }
        if let Some(grace) = label(GRACE_LABEL).and_then(|text| text.parse().ok()) {
            self.stop_with.1 = Duration::from_millis(grace);
        }
    }
}
