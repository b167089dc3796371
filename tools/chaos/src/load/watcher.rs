//! Watchers, each of which watches one service, reconnects when its stream ends, and checks every message.

use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1 as pb;
use tonic::Streaming;

use super::LoadState;
use super::client::ChaosClient;
use crate::check::RuleViolation;
use crate::check::slots::DesiredService;
use crate::check::watches::{WatchChecker, WatchMessage};
use crate::history::{ObjectKind, ObjectSnapshot, OpOutcome, OpRequest, WatchEvent};

const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(mut client: ChaosClient, name: String) {
    let mut watcher = ServiceWatcher {
        checker: WatchChecker::new(name.as_str()),
        shared: client.shared.clone(),
        name: name.clone(),
        previous: None,
        changes: 0,
    };
    while !client.shared.is_finished() {
        watcher.checker.on_reopen();
        if let Some((index, mut control)) = client.pick_manager().await {
            let request = pb::WatchServiceRequest { service: name.clone() };
            let opened = tokio::time::timeout(OPEN_TIMEOUT, control.watch_service(request)).await;
            match opened {
                Ok(Ok(stream)) => watcher.read_stream(&client, stream.into_inner()).await,
                // An error status is a valid response, for example if the service does not exist.
                Ok(Err(_)) => {}
                Err(_) => client.drop_connection(index),
            }
            if !client.shared.is_finished() {
                client.drop_connection(index);
            }
        }
        client.shared.lock().watched_versions.insert(name.clone(), None);
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

struct ServiceWatcher {
    checker: WatchChecker,
    shared: Arc<LoadState>,
    name: String,
    previous: Option<pb::WatchServiceResponse>,
    /// Number of content changes so far, which serves as the digest of the current view.
    changes: u64,
}

impl ServiceWatcher {
    async fn read_stream(
        &mut self,
        client: &ChaosClient,
        mut stream: Streaming<pb::WatchServiceResponse>,
    ) {
        while !self.shared.is_finished() {
            match tokio::time::timeout(STOP_POLL_INTERVAL, stream.message()).await {
                Ok(Ok(Some(message))) => self.handle_message(client, message),
                Ok(Ok(None) | Err(_)) => return,
                Err(_) => {}
            }
        }
    }

    fn handle_message(&mut self, client: &ChaosClient, message: pb::WatchServiceResponse) {
        let Some(service) = message.service.clone() else { return };
        let (at, index) = (self.shared.now(), message.index);
        let write_id = client.write_id_of(&service);
        let content = pb::WatchServiceResponse { index: 0, ..message };
        if self.previous.as_ref() != Some(&content) {
            self.changes += 1;
        }
        let tasks = content.tasks.iter();
        let entry = WatchMessage {
            index,
            id: service.id.clone(),
            version: service.version,
            tasks: tasks
                .map(|task| (task.id.clone(), task.version, task.observed_state.clone()))
                .collect(),
            digest: self.changes,
        };
        self.previous = Some(content);
        let violations = self.checker.check_message(entry);
        let state =
            ObjectSnapshot { id: service.id.clone(), version: service.version, write_id, index };
        let mut records = self.shared.lock();
        records.violations.extend(violations);
        records.history.watch_events.push(WatchEvent { at, state });
        records.watched_versions.insert(self.name.clone(), Some((service.id, service.version)));
    }
}

/// Returns a violation for each existing service whose watcher has not received the version that was last read.
pub(super) fn gaps(shared: &LoadState, desired: &[DesiredService]) -> Vec<RuleViolation> {
    let records = shared.lock();
    let mut gaps = Vec::new();
    let exists = |name: &str| desired.iter().any(|service| service.service == name);
    for (name, watched) in records.watched_versions.iter().filter(|(name, _)| exists(name)) {
        let last =
            records.history.ops.iter().rev().find_map(|op| match (&op.request, &op.outcome) {
                (
                    OpRequest::Read { kind: ObjectKind::Service, name: read },
                    OpOutcome::Found(state),
                ) if read == name => Some(state),
                _ => None,
            });
        let Some(state) = last else { continue };
        if watched.as_ref() != Some(&(state.id.clone(), state.version)) {
            let detail =
                format!("watch of {name}: it holds {watched:?}, the last state is {state:?}");
            gaps.push(RuleViolation::new("watch", detail));
        }
    }
    gaps
}
