//! What is sent to a worker: where the managers are, what to run, where published ports lead, which of its reports
//! are recorded, whose output is wanted.

mod assignments;
mod settings;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use cluster_model::ClusterVersion;
use cluster_model::{ServiceId, State, StatusReport, TaskId};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_wire::held::HeldTask;
use cluster_wire::{Code, Failure};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::answers::Footing;
use super::receipts::Receipts;
use super::{Abilities, SEND_TIMEOUT, Sender, Who};
use crate::dispatch::endpoints::Delta;
use crate::dispatch::table::Mailbox;
use crate::dispatch::{Dispatch, scraping, secrets};

type Revision = (ServiceId, u32);

pub(super) struct Outbound<'a> {
    dispatch: &'a Dispatch,
    who: Who,
    mailbox: Arc<Mailbox>,
    out: Sender,
    /// Of the last assignments message.
    sequence: u64,
    receipts: Receipts,
    /// The managers' addresses as last sent.
    managers: Vec<String>,
    /// The version of the trusted CAs and revocations that was sent last.
    trust: Option<u64>,
    scraping: Option<scraping::Versions>,
    /// The logins for registries that the worker has.
    logins: pb::Logins,
    /// Secrets and configs that the worker has.
    secrets: BTreeSet<secrets::FileKey>,
    /// What it has to do for volumes, as last sent.
    volume_work: Option<pb::VolumeWork>,
    log_orders: Option<Arc<pb::LogOrders>>,
    /// Who keeps its last lines, as last sent.
    keeper: Option<pb::Keeper>,
    /// The withdrawn version that was sent last.
    withdrawn: u64,
    /// Later ones that tasks here wait for.
    awaited: BTreeSet<u64>,
    /// What the worker knows of its tasks.
    sent: BTreeMap<TaskId, HeldTask>,
    /// Specs the worker holds: those of tasks it knows.
    specs: HashSet<Revision>,
    abilities: Abilities,
    footing: &'a Footing,
    /// It gets routes and the keys of their certificates.
    serves_routes: bool,
    /// See [`pb::Endpoints::ingress_address`].
    ingress_address: String,
    /// On behalf of a worker that understands too little, to be recorded.
    refusals: Vec<StatusReport>,
}

impl<'a> Outbound<'a> {
    pub fn new(
        dispatch: &'a Dispatch,
        who: Who,
        mailbox: Arc<Mailbox>,
        out: Sender,
        abilities: Abilities,
        footing: &'a Footing,
    ) -> Self {
        Self {
            dispatch,
            who,
            mailbox,
            out,
            sequence: 0,
            receipts: Receipts::new(),
            managers: Vec::new(),
            trust: None,
            scraping: None,
            logins: pb::Logins::default(),
            secrets: BTreeSet::new(),
            volume_work: None,
            log_orders: None,
            keeper: None,
            withdrawn: 0,
            awaited: BTreeSet::new(),
            sent: BTreeMap::new(),
            specs: HashSet::new(),
            abilities,
            footing,
            serves_routes: false,
            ingress_address: String::new(),
            refusals: Vec::new(),
        }
    }

    pub async fn run(
        mut self,
        held: Vec<u8>,
        mut endpoints: broadcast::Receiver<Delta>,
        mut recorded: watch::Receiver<u64>,
        mut requests: mpsc::Receiver<Out>,
    ) -> Result<(), Failure> {
        let mut withdrawn = self.dispatch.endpoints.watch_withdrawn();
        Box::pin(self.begin(held)).await?;
        loop {
            tokio::select! {
                () = self.mailbox.wake.notified() => Box::pin(self.changed()).await?,
                delta = endpoints.recv() => match delta {
                    Ok(delta) => self.endpoints((*delta).clone()).await?,
                    Err(broadcast::error::RecvError::Lagged(_)) => self.all_endpoints().await?,
                    Err(broadcast::error::RecvError::Closed) => return Ok(()),
                },
                changed = withdrawn.changed() => {
                    if changed.is_err() { return Ok(()) }
                    withdrawn.mark_unchanged();
                    self.withdrawn().await?;
                }
                changed = recorded.changed() => {
                    if changed.is_err() { return Ok(()) }
                    let sequence = *recorded.borrow_and_update();
                    let sessions = self.dispatch.endpoints.subscribers();
                    if self.receipts.recorded(sequence, Instant::now(), sessions) {
                        self.acknowledge().await?;
                    }
                }
                () = sleep_until(self.receipts.at()), if self.receipts.are_owed() => {
                    self.acknowledge().await?;
                }
                Some(request) = requests.recv() => self.send(request).await?,
            }
        }
    }

    /// All that the worker has to know first.
    async fn begin(&mut self, held: Vec<u8>) -> Result<(), Failure> {
        let stopping = |_| Failure::new(Code::Stopping, "this manager is stopping");
        let _turn = self.dispatch.openings.acquire().await.map_err(stopping)?;
        let is_current = self.footing.is_current();
        // Taken now: one that is kept keeps alive what changes after it.
        let view = self.dispatch.raft.view();
        self.welcome(&view.state).await?;
        self.settings(&view, is_current).await?;
        self.full_set(&view, &held).await?;
        if is_current {
            self.volume_work(&view.state).await?;
        }
        self.update_ingress_role(&view.state);
        self.all_endpoints().await?;
        // The worker does not know what was reached before this session.
        let version = self.dispatch.endpoints.withdrawn();
        self.send_withdrawn(version).await
    }

    async fn acknowledge(&mut self) -> Result<(), Failure> {
        let sequence = self.receipts.take();
        self.push(Out::Reported(pb::Reported { sequence })).await
    }

    /// Sends the version of endpoints that all workers follow, if a task here waits for it.
    async fn withdrawn(&mut self) -> Result<(), Failure> {
        let version = self.dispatch.endpoints.withdrawn();
        if self.awaited.first().is_none_or(|awaited| *awaited > version) {
            return Ok(());
        }
        self.send_withdrawn(version).await
    }

    async fn send_withdrawn(&mut self, version: u64) -> Result<(), Failure> {
        self.awaited.retain(|awaited| *awaited > version);
        self.withdrawn = version;
        self.send(Out::Withdrawn(pb::Withdrawn { version })).await
    }

    async fn welcome(&mut self, state: &State) -> Result<(), Failure> {
        let Some(cluster) = state.cluster() else {
            return Err(Failure::new(Code::Bootstrapped, "the cluster is not bootstrapped yet"));
        };
        let name = state.node(self.who.node).map(|node| node.name.clone()).unwrap_or_default();
        self.send(Out::Welcome(pb::Welcome {
            heartbeat_period_ms: cluster.heartbeat_period_ms,
            lease_ms: cluster.lease_ms,
            node_name: name,
            session_id: TaskId(self.mailbox.session).to_string(),
            now_ms: self.dispatch.clock.date_ms(),
        }))
        .await
    }

    /// Something of this node or of the cluster changed: sends what is new.
    async fn changed(&mut self) -> Result<(), Failure> {
        // Taken first and looked at second: what changes in between is looked at twice.
        let (dirty, is_current) = (self.mailbox.take_dirty(), self.footing.is_current());
        let view = self.dispatch.raft.view();
        self.who.standing(&view.state)?;
        self.settings(&view, is_current).await?;
        if is_current {
            self.volume_work(&view.state).await?;
        }
        if self.update_ingress_role(&view.state) {
            self.all_endpoints().await?;
        }
        self.changed_tasks(&view, dirty).await
    }

    /// Returns whether the worker needs a full set of endpoints.
    fn update_ingress_role(&mut self, state: &State) -> bool {
        let node = state.node(self.who.node).filter(|node| {
            self.abilities.understands >= ClusterVersion::V0_3 && state.is_ingress_node(node)
        });
        let has_peers = self.dispatch.endpoints.has_several_ingress_nodes.load(SeqCst);
        let address = node.filter(|_| has_peers).map_or("", |node| &node.description.address);
        let has_changed = self.serves_routes != node.is_some()
            || self.ingress_address != address && state.has_routes();
        self.serves_routes = node.is_some();
        address.clone_into(&mut self.ingress_address);
        has_changed
    }

    async fn all_endpoints(&mut self) -> Result<(), Failure> {
        self.endpoints(self.dispatch.endpoints.full()).await
    }

    async fn endpoints(&mut self, messages: Vec<pb::Endpoints>) -> Result<(), Failure> {
        for mut message in messages {
            if !self.abilities.has_router {
                message.networks = None;
            }
            message.serves_routes = self.serves_routes;
            message.ingress_address.clone_from(&self.ingress_address);
            if !self.serves_routes {
                message.ingress = None;
            }
            self.send(Out::Endpoints(message)).await?;
        }
        Ok(())
    }

    async fn send(&mut self, item: Out) -> Result<(), Failure> {
        self.push(item).await?;
        if self.receipts.are_owed() {
            self.acknowledge().await?;
        }
        Ok(())
    }

    async fn push(&self, item: Out) -> Result<(), Failure> {
        let message = Ok(pb::ManagerMessage { item: Some(item) });
        match timeout(SEND_TIMEOUT, self.out.send(message)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Failure::new(Code::Stopping, "the worker closed the session")),
            Err(_) => Err(Failure::new(Code::Busy, "the worker does not read its messages")),
        }
    }
}
