//! What a worker gets beside its tasks and endpoints: each kind whole, whenever it changed.

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::State;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_raft::View;
use cluster_wire::Failure;

use super::Outbound;
use crate::dispatch::{Dispatch, images, volumes};

impl Outbound<'_> {
    /// All that comes before assignments.
    pub(super) async fn settings(&mut self, view: &View, is_current: bool) -> Result<(), Failure> {
        self.managers(&view.state).await?;
        self.scraping(&view.state, is_current).await?;
        self.trust(&view.state).await?;
        self.logins(&view.state).await?;
        self.log_orders(view, is_current).await?;
        self.keeper(&view.state).await
    }

    /// Sends the managers' addresses, if they changed.
    async fn managers(&mut self, state: &State) -> Result<(), Failure> {
        let Some(cluster) = state.cluster() else { return Ok(()) };
        let addresses: Vec<String> =
            cluster.managers.values().map(|manager| manager.address.clone()).collect();
        if addresses == self.managers {
            return Ok(());
        }
        self.managers.clone_from(&addresses);
        self.send(Out::Managers(pb::Managers { addresses })).await
    }

    /// Sends who may read metrics, if that changed. A state that is behind could bring a revoked token back.
    async fn scraping(&mut self, state: &State, is_current: bool) -> Result<(), Failure> {
        if !is_current || self.abilities.understands < ClusterVersion::V0_3 {
            return Ok(());
        }
        let Dispatch { scraping, clock, .. } = self.dispatch;
        let Some(news) = scraping.news(state, &mut self.scraping, clock.now_ms()) else {
            return Ok(());
        };
        self.send(Out::Scraping(news)).await
    }

    /// Sends what the worker must know about certificates, if that changed.
    async fn trust(&mut self, state: &State) -> Result<(), Failure> {
        let version = state.security().map_or(0, |security| security.trust_version);
        if self.trust.is_some_and(|sent| sent >= version) {
            return Ok(());
        }
        self.trust = Some(version);
        let revoked = state.security().into_iter().flat_map(|security| security.revoked.keys());
        let confirm = state.ca_missing().any(|id| id == self.who.node);
        self.send(Out::Trust(pb::Trust {
            confirm,
            cas: state.trusted_cas(),
            cert_validity_s: state.cert_validity_s(),
            revoked: revoked.map(ToString::to_string).collect(),
        }))
        .await
    }

    /// Sends the credentials for images that the worker may have to pull, before the tasks that need them.
    async fn logins(&mut self, state: &State) -> Result<(), Failure> {
        let logins = images::logins_for_node(state, self.who.node, &self.dispatch.volumes);
        if logins == self.logins {
            return Ok(());
        }
        self.logins.clone_from(&logins);
        self.send(Out::Logins(logins)).await
    }

    /// Sends the log targets, if they changed. A worker forgets its places for those that an old state lacks.
    async fn log_orders(&mut self, view: &View, is_current: bool) -> Result<(), Failure> {
        let is_wanted = is_current && self.abilities.understands >= ClusterVersion::V0_3;
        let orders = self.dispatch.log_targets.orders(view).filter(|_| is_wanted);
        let Some(orders) = orders.filter(|orders| self.log_orders.as_ref() != Some(orders)) else {
            return Ok(());
        };
        self.log_orders = Some(orders.clone());
        self.send(Out::LogOrders(Arc::unwrap_or_clone(orders))).await
    }

    /// Sends who keeps the worker's last lines, if that changed.
    async fn keeper(&mut self, state: &State) -> Result<(), Failure> {
        let node = state.node(self.who.node).filter(|_| self.mailbox.knows.search);
        let keeper = node.map(|node| self.dispatch.logs.keepers.of(node));
        match keeper.filter(|new| self.keeper.replace(new.clone()).as_ref() != Some(new)) {
            Some(keeper) => self.send(Out::Keeper(keeper)).await,
            None => Ok(()),
        }
    }

    /// Sends what there is to do for volumes beside running tasks, if that changed.
    pub(super) async fn volume_work(&mut self, state: &State) -> Result<(), Failure> {
        if self.abilities.understands < ClusterVersion::V0_2 || !state.has_had_volumes() {
            return Ok(());
        }
        // Sent even when empty: the worker may still be doing what an earlier session asked for.
        let own = self.dispatch.volumes.of_node(state, self.who.node);
        let work = volumes::work(state, self.who.node, &own);
        if self.volume_work.as_ref() == Some(&work) {
            return Ok(());
        }
        self.footing.set_lease(work.ship.iter().any(|part| part.leased));
        self.volume_work = Some(work.clone());
        self.send(Out::VolumeWork(work)).await
    }
}
