//! What is said of a task that runs, where people look for the reason: published ports on which nothing
//! listens, processes that the kernel killed for lack of memory while the first one went on, and zombies.

use std::time::Duration;

use cluster_model::Observed;
use cluster_model::spec::Protocol;
use cluster_runtime::Stats;
use tokio::time::Instant;

use super::Supervisor;
use crate::task::container::UNKNOWN_SIGNAL_LABEL;
use crate::task::ports::describe_closed;
use crate::task::status::StatusMessage;

/// Most programs listen by then.
const FIRST_LOOK: Duration = Duration::from_secs(5);
/// How often a task with a remark is checked again, or one with a memory limit.
const LOOK_AGAIN: Duration = Duration::from_secs(15);
/// A task with a closed port may be starting, so it is checked more often while it is young, but not more often than this.
const CLOSED_PORT_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// How often one that seemed well.
const LOOK_AT_QUIET: Duration = Duration::from_secs(60);
/// Fewer may be collected later.
const ZOMBIES_MIN: u64 = 20;

/// When to check, and the last remark.
pub(super) struct Remarks {
    pub at: Instant,
    started: Instant,
    message: Option<StatusMessage>,
    /// The ports at the start or at the last check.
    ports: Vec<u16>,
}

impl Supervisor {
    /// The container runs.
    pub(super) fn expect_remarks(&mut self) {
        let (at, ports) = (Instant::now() + FIRST_LOOK, self.published());
        self.remarks = Some(Remarks { at, started: Instant::now(), message: None, ports });
    }

    /// Routes change while a task runs, and whoever has changed one is waiting to hear of its port.
    pub(super) fn look_at_new_ports(&mut self) {
        let published = self.published();
        if let Some(remarks) = &mut self.remarks
            && remarks.ports != published
        {
            remarks.at = Instant::now();
        }
    }

    /// The last remark, if there was one.
    pub(super) fn remark(&self) -> Option<StatusMessage> {
        self.remarks.as_ref()?.message.clone()
    }

    /// Ports of the container that others are sent to.
    pub(super) fn published(&self) -> Vec<u16> {
        let Some(assignment) = &self.assignment else { return Vec::new() };
        // Whether a program receives datagrams cannot be seen.
        let streams =
            assignment.spec.host_ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        let of_host = streams.map(|port| port.target);
        let resolve = |port: &u16| self.resolve_port(*port);
        assignment.target_ports.iter().map(resolve).chain(of_host).collect()
    }

    fn has_memory_limit(&self) -> bool {
        self.assignment.as_ref().is_some_and(|assignment| assignment.spec.limits.memory_bytes > 0)
    }

    pub(super) async fn look_for_remarks(&mut self) {
        // A task that is being stopped closes its ports, which is no fault.
        if !self.runs_on() {
            self.remarks.iter_mut().for_each(|it| it.at = Instant::now() + LOOK_AT_QUIET);
            return;
        }
        let before = self.remark();
        self.update_remark().await;
        if self.reported == Observed::Running && self.remark() != before {
            self.report_running(self.record.ready.unwrap_or(true));
        }
    }

    pub(super) async fn update_remark(&mut self) {
        let Some(mut remarks) = self.remarks.take() else { return };
        remarks.ports = self.published();
        let targets = self.assignment.as_ref().map_or(&[][..], |it| &it.target_ports);
        let closed = match self.closed_ports(&remarks.ports).await {
            Ok(closed) => describe_closed(&closed, targets, self.default_port()),
            Err(error) => Some(StatusMessage::plain(format!(
                "failed to list the container's sockets: {error}"
            ))),
        };
        let has_closed_port = closed.is_some();
        let stats = self.stats().await;
        let signal = self.labels.get(UNKNOWN_SIGNAL_LABEL).map(|signal| {
            format!(
                "the image's stop signal {signal} is unknown, so SIGTERM is sent: --stop-signal names another"
            )
        });
        let told = [
            signal.map(StatusMessage::plain),
            closed,
            stats
                .as_ref()
                .filter(|stats| stats.oom_kills > 0)
                .map(|stats| StatusMessage::oom_kills(stats.oom_kills)),
            stats.as_ref().and_then(|stats| zombies(stats.zombies)).map(StatusMessage::plain),
        ];
        remarks.message = told.into_iter().flatten().reduce(StatusMessage::and);
        let often = remarks.message.is_some() || self.has_memory_limit();
        let interval = match (has_closed_port, often) {
            (true, _) => {
                (remarks.started.elapsed() / 10).clamp(CLOSED_PORT_INTERVAL_MIN, LOOK_AGAIN)
            }
            (false, true) => LOOK_AGAIN,
            (false, false) => LOOK_AT_QUIET,
        };
        remarks.at = Instant::now() + interval;
        self.remarks = Some(remarks);
    }

    pub(super) async fn stats(&self) -> Option<Stats> {
        let stats = self.node.parts.runtime.stats(Some(&self.id));
        let stats = self.node.health.watch(format!("stats of {}", self.id), stats).await;
        // One that ended meanwhile says more itself.
        stats.ok()?.into_iter().next()
    }
}

fn zombies(count: u64) -> Option<String> {
    let told = || {
        format!("has {count} zombie processes, which its command does not collect: --init helps")
    };
    (count >= ZOMBIES_MIN).then(told)
}
