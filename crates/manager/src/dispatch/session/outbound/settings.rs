//! Sends a worker's settings other than tasks and endpoints. Each kind is sent in full whenever it changes.

use std::sync::Arc;

use cluster_model::State;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_raft::StateView;
use cluster_wire::ApiError;

use super::OutboundHandler;
use crate::dispatch::{DispatchState, images, volumes};

impl OutboundHandler<'_> {
    /// Sends all settings that must precede assignments.
    pub(super) async fn send_settings(
        &mut self,
        view: &StateView,
        is_current: bool,
    ) -> Result<(), ApiError> {
        self.send_managers(&view.state).await?;
        self.send_scrape_config(&view.state, is_current).await?;
        self.send_trust(&view.state).await?;
        self.send_logins(&view.state).await?;
        self.send_log_targets(view, is_current).await?;
        self.send_keeper(&view.state).await
    }

    /// Sends the managers' addresses, if they changed.
    async fn send_managers(&mut self, state: &State) -> Result<(), ApiError> {
        let Some(cluster) = state.cluster() else { return Ok(()) };
        let addresses: Vec<String> =
            cluster.managers.values().map(|manager| manager.address.clone()).collect();
        if addresses == self.sent_managers {
            return Ok(());
        }
        self.sent_managers.clone_from(&addresses);
        self.send(ToWorker::Managers(pb::Managers { addresses })).await
    }

    /// Sends the metrics tokens and certificates, if they changed. Nothing is sent from a stale state, which could
    /// restore a revoked token.
    async fn send_scrape_config(
        &mut self,
        state: &State,
        is_current: bool,
    ) -> Result<(), ApiError> {
        if !is_current {
            return Ok(());
        }
        let DispatchState { scraping, clock, .. } = self.dispatch;
        let Some(config) =
            scraping.config_if_changed(state, &mut self.sent_scrape_versions, clock.now_ms())
        else {
            return Ok(());
        };
        self.send(ToWorker::Scraping(config)).await
    }

    /// Sends the trusted CAs and the revocations, if they changed.
    async fn send_trust(&mut self, state: &State) -> Result<(), ApiError> {
        let version = state.security().map_or(0, |security| security.trust_version);
        if self.sent_trust_version.is_some_and(|sent| sent >= version) {
            return Ok(());
        }
        self.sent_trust_version = Some(version);
        let revoked = state.security().into_iter().flat_map(|security| security.revoked.keys());
        // During a CA rotation, the worker must confirm that it trusts the CAs.
        let confirm = state.ca_unconfirmed_members().any(|id| id == self.worker.node);
        self.send(ToWorker::Trust(pb::Trust {
            confirm,
            cas: state.trusted_cas(),
            cert_validity_s: state.cert_validity_s(),
            revoked: revoked.map(ToString::to_string).collect(),
        }))
        .await
    }

    /// Sends the credentials for images that the worker may have to pull, before the tasks that need them.
    async fn send_logins(&mut self, state: &State) -> Result<(), ApiError> {
        let logins = images::logins_for_node(state, self.worker.node, &self.dispatch.volumes);
        if logins == self.sent_logins {
            return Ok(());
        }
        self.sent_logins.clone_from(&logins);
        self.send(ToWorker::Logins(logins)).await
    }

    /// Sends the log targets, if they changed. Nothing is sent from a stale state: it could lack a target, and the
    /// worker would then discard its read positions for that target.
    async fn send_log_targets(
        &mut self,
        view: &StateView,
        is_current: bool,
    ) -> Result<(), ApiError> {
        let targets = self.dispatch.log_targets.to_pb(view).filter(|_| is_current);
        let Some(targets) =
            targets.filter(|targets| self.sent_log_targets.as_ref() != Some(targets))
        else {
            return Ok(());
        };
        self.sent_log_targets = Some(targets.clone());
        self.send(ToWorker::LogOrders(Arc::unwrap_or_clone(targets))).await
    }

    /// Sends the worker's keeper (another worker that stores its last log lines), if it changed.
    async fn send_keeper(&mut self, state: &State) -> Result<(), ApiError> {
        let node = state.node(self.worker.node);
        let keeper = node.map(|node| self.dispatch.logs.keepers.keeper_for(node));
        match keeper.filter(|new| self.sent_keeper.replace(new.clone()).as_ref() != Some(new)) {
            Some(keeper) => self.send(ToWorker::Keeper(keeper)).await,
            None => Ok(()),
        }
    }

    /// Sends the worker's volume work (moves, replication, backups and so on), if it changed.
    pub(super) async fn send_volume_work(&mut self, state: &State) -> Result<(), ApiError> {
        if !state.has_had_volumes() {
            return Ok(());
        }
        // Sent even when empty: the worker may still be doing work from an earlier session.
        let node_volumes = self.dispatch.volumes.for_node(state, self.worker.node);
        let work = volumes::build_work(state, self.worker.node, &node_volumes);
        if self.sent_volume_work.as_ref() == Some(&work) {
            return Ok(());
        }
        // The containers of a leased part (replicated volume data) stop when neither a manager nor the replica
        // responds.
        self.shared.set_has_leased_part(work.ship.iter().any(|part| part.leased));
        self.sent_volume_work = Some(work.clone());
        self.send(ToWorker::VolumeWork(work)).await
    }
}
