//! Starts the simulated cluster, and provides helpers that wait for a condition or for a client request.

use anyhow::{Context as _, ensure};
use cluster_identity::Context as ContextFile;
use cluster_identity::net::NetTransport;

use super::{SETUP_TIMEOUT, Simulation};
use crate::client::AdminAccess;
use crate::manager::{JoinConfig, ManagerHost};
use crate::trace::seconds;

impl Simulation {
    /// Starts the initial voters, all workers and the client, and waits until all nodes have joined.
    pub(super) fn set_up(&mut self) -> anyhow::Result<()> {
        let deadline = self.now + SETUP_TIMEOUT;
        self.managers[0].start(self.now)?;
        self.step_until(deadline, "the first manager bootstraps the cluster", |sim| {
            let is_bootstrapped = |context: &cluster_manager::context::ManagerContext| {
                context.raft.view().state.cluster().is_some()
            };
            sim.leader() == Some(0)
                && sim.managers[0].context().is_some_and(|c| is_bootstrapped(&c))
        })?;
        let client = self.managers.len() + self.workers.len();
        let net = NetTransport::custom(self.network.for_host(client));
        let context = ContextFile::load(&self.managers[0].admin_context())?;
        let addresses: Vec<String> = self.managers.iter().map(ManagerHost::address).collect();
        let access = AdminAccess::new(&context, addresses.clone(), &net)?;
        self.access = Some(access.clone());
        self.client.start(self.now, std::future::pending())?;
        self.manager_token = self.run_on_client(deadline, {
            let access = access.clone();
            async move { access.token("manager").await }
        })?;
        let worker_token =
            self.run_on_client(deadline, async move { access.token("worker").await })?;
        for number in 1..self.managers.len() {
            let is_voter = number < self.topology.voters;
            let spare = !is_voter && (self.topology.drill.is_some() || self.rng.chance(60));
            let (managers, token) = (vec![addresses[0].clone()], self.manager_token.clone());
            self.managers[number].join_with(JoinConfig { managers, token, spare });
            if is_voter {
                self.managers[number].start(self.now)?;
            }
        }
        for worker in &mut self.workers {
            worker.join_with(addresses.clone(), worker_token.clone());
            worker.start(self.now)?;
        }
        let (managers, workers) = (self.topology.voters, self.workers.len());
        self.step_until(deadline, "all managers and workers are members", |sim| {
            sim.managers[..managers].iter().all(|manager| {
                let Some(context) = manager.context() else { return false };
                let voters = context.raft.status().members.iter().filter(|m| m.voter).count();
                let state = context.raft.view().state;
                let ready = state.nodes().filter(|node| node.accepts_tasks()).count();
                voters == managers && ready == workers
            })
        })
    }

    /// Runs `request` on the client host and returns its result. Fails if it has not finished by `deadline`.
    pub(super) fn run_on_client<T: Send + 'static>(
        &mut self,
        deadline: u64,
        request: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        let handle = self.client.spawn(request).context("the client host is not running")?;
        let mut handle = Some(handle);
        self.step_until(deadline, "the client's request finishes", |_| {
            handle.as_ref().is_some_and(tokio::task::JoinHandle::is_finished)
        })?;
        let result = handle.take().and_then(futures::FutureExt::now_or_never);
        result.context("the client's task has no result")??
    }

    pub(super) fn step_until(
        &mut self,
        deadline: u64,
        description: &str,
        condition: impl Fn(&Self) -> bool,
    ) -> anyhow::Result<()> {
        let started_at = self.now;
        while !condition(self) {
            let timeout = seconds(deadline.saturating_sub(started_at));
            ensure!(self.now < deadline, "not within {timeout:.0} s: {description}");
            self.step()?;
        }
        Ok(())
    }
}
