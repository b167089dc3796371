//! Deploys the services of a stack in dependency order.
//!
//! *Flow.* All services are sent at once. Changes that depend on other services are queued, and the managers apply them
//! in order; from then on the command only shows progress. Services that are up to date are not modified.
//! *On failure* of a service, its dependents stay unchanged and the other services continue. Ctrl-C, a closed terminal
//! or a lost connection only stop the wait. The exception is a service that takes over a port or route from another
//! service, because it cannot be queued. From that service on, the command waits for dependencies itself, and the
//! remaining services are not deployed if it exits.
//! *Concurrency.* If two deploys of a stack overlap, the later one wins and the earlier one stops.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

mod follow;
mod route_handover;
mod summary;
mod wait;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_compose::stack::{DependencyCondition, Stack, StackService};
use cluster_model::deploy_record::DeployRecord;
use cluster_pb::control::v1::{RecordDeployRequest, StackSource};
use futures::FutureExt as _;
use tokio::signal::unix::SignalKind;

use self::wait::interrupted_error;
use self::write::AcceptedChange;
use super::StackDeployArgs;
use super::order::{self, UnfinishedService};
use super::revisions::DeployedRevisions;
use crate::commands::service::converge::ConvergenceGoal;
use crate::commands::stack::cluster_objects::{ClusterObjects, name_of};
use crate::commands::stack::queue::describe_skipped;
use crate::compat::Release;
use crate::invocation::Invocation;
use crate::output::ServiceStage;
use crate::signals::SignalListener;

/// The state of a deploy in progress. Services are identified by their keys in the Compose file.
pub struct StackDeployment<'a> {
    args: &'a StackDeployArgs,
    stack: &'a Stack,
    /// The Compose files, until they are recorded.
    source: Option<StackSource>,
    /// Whether the managers have accepted a change of a service.
    has_written: bool,
    /// The names of the services that were neither sent nor found unchanged.
    unsent: BTreeSet<&'a str>,
    /// The index of each service in `stack.services`.
    service_indexes: BTreeMap<&'a str, usize>,
    cluster: ClusterObjects,
    /// The versions of the secrets and configs that this deploy stored, by kind number and name.
    file_versions: BTreeMap<(i32, String), u32>,
    /// The cluster's time at the start of the deploy, which identifies the deploy.
    started_ms: u64,
    client: Client,
    signals: SignalListener,
    /// The goal of each service that the deploy has to wait for, and the time at which the goal was recorded.
    goals: BTreeMap<String, (ConvergenceGoal, Instant)>,
    /// The results of finished waits, by dependency and condition: the error if the condition was not met.
    wait_results: BTreeMap<(String, DependencyCondition), Option<Error>>,
    /// The maximum time that each service's health check needs to report the service as unhealthy.
    health_check_timeouts: BTreeMap<String, Duration>,
    /// Services that the deploy no longer processes, because they or their dependencies failed or timed out.
    skipped: BTreeSet<String>,
    /// Services whose tasks this deploy replaces.
    updated: BTreeSet<String>,
    /// Services that were sent but have not converged, so that later services may have to wait for them.
    unfinished: BTreeMap<String, UnfinishedService>,
    /// Changes that the managers have queued and that are not known to be applied yet.
    queued: BTreeMap<String, AcceptedChange>,
    /// The services in `skipped` that did not fail, but exceeded the wait timeout.
    timed_out: BTreeSet<String>,
    /// A signal that arrived while services were being sent.
    pending_signal: Option<SignalKind>,
    revisions: DeployedRevisions,
    /// The first failure of a service. It is returned at the end, so that the other services continue.
    first_error: Option<Error>,
}

impl<'a> StackDeployment<'a> {
    pub fn new(
        args: &'a StackDeployArgs,
        stack: &'a Stack,
        source: StackSource,
        cluster: ClusterObjects,
        file_versions: BTreeMap<(i32, String), u32>,
        client: Client,
        started_ms: u64,
    ) -> Result<Self, Error> {
        Ok(Self {
            args,
            stack,
            source: Some(source),
            has_written: false,
            unsent: stack.services.iter().map(|member| member.spec.name.as_str()).collect(),
            service_indexes: stack
                .services
                .iter()
                .map(|member| member.key.as_str())
                .zip(0..)
                .collect(),
            cluster,
            file_versions,
            started_ms,
            client,
            // From here on, signals are handled only between changes, so that no signal interrupts a write and each
            // write's result can be reported.
            signals: SignalListener::listen()?,
            goals: BTreeMap::new(),
            wait_results: BTreeMap::new(),
            health_check_timeouts: BTreeMap::new(),
            skipped: BTreeSet::new(),
            updated: BTreeSet::new(),
            unfinished: BTreeMap::new(),
            queued: BTreeMap::new(),
            timed_out: BTreeSet::new(),
            pending_signal: None,
            revisions: DeployedRevisions::default(),
            first_error: None,
        })
    }

    pub async fn write_all(&mut self, invocation: &mut Invocation) -> Result<(), Error> {
        let mut remaining: VecDeque<&StackService> = self.stack.services.iter().collect();
        let Err(error) = self.write_each(&mut remaining, invocation).await else { return Ok(()) };
        if self.has_written {
            self.record_source(invocation).await;
        }
        Box::pin(self.prune_dequeued()).await;
        let is_queued = |member: &&StackService| {
            self.queued.contains_key(&member.key) && !self.skipped.contains(&member.key)
        };
        let queued: Vec<_> = self.stack.services.iter().filter(is_queued).collect();
        if matches!(error.exit, Exit::Interrupted(_)) && remaining.is_empty() && !queued.is_empty()
        {
            let error =
                self.flush_first_error(Error { message: String::new(), ..error }, invocation);
            invocation.printer.end_board();
            invocation.printer.message(&self.describe_continuation(&queued));
            return Err(error);
        }
        queued
            .into_iter()
            .chain(remaining)
            .for_each(|member| self.skip_service(member, invocation));
        Err(self.flush_first_error(error, invocation))
    }

    /// Writes the services, and removes each from `remaining` before it is sent.
    async fn write_each(
        &mut self,
        remaining: &mut VecDeque<&'a StackService>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        self.send_services(remaining, invocation).await?;
        if remaining.is_empty() {
            self.record_source(invocation).await;
        }
        let waits_for_queue =
            self.args.wait_queued || invocation.global.compat.expects(Release::V0_2);
        if waits_for_queue || !(self.args.wait.is_detached() && remaining.is_empty()) {
            for member in &self.stack.services {
                Box::pin(self.follow_queued_change(member, invocation)).await?;
            }
        }
        if let Some(next) = remaining.front()
            && let Some(owner) = self.conflicting_services(next).first()
        {
            invocation.printer.message(&format!(
                "notice: service {} takes over from {}, so this command has to wait for dependencies itself",
                next.spec.name,
                name_of(owner)
            ));
        }
        while let Some(member) = remaining.front().copied() {
            let dependencies_met = self.wait_for_dependencies(member, invocation).await?;
            remaining.pop_front();
            if dependencies_met {
                Box::pin(self.write_unqueued(member, invocation)).await?
            } else {
                self.skip_service(member, invocation)
            }
        }
        self.record_source(invocation).await;
        if self.pending_signal.is_some() { Ok(()) } else { self.fail_if_superseded().await }
    }

    /// Stores the Compose files once, unless the deploy has failed before it changed anything.
    async fn record_source(&mut self, invocation: &mut Invocation) {
        let is_deployed = self.has_written || self.first_error.is_none();
        if let source @ Some(_) = self.source.take()
            && is_deployed
            && !self.stack.services.is_empty()
            && self.client.records_deploys()
            && let Err(error) = Box::pin(self.record_unless_superseded(source)).await
        {
            let line =
                format!("warning: the Compose files were not stored in the cluster: {error}");
            invocation.printer.message(&line);
        }
    }

    /// A superseded deploy must not look like the latest one.
    async fn record_unless_superseded(&mut self, source: Option<StackSource>) -> Result<(), Error> {
        let services = self.client.all_services(false).await?;
        let specs = services.iter().filter_map(|service| service.spec.as_ref());
        let own = specs.filter(|spec| {
            spec.labels.get(cluster_values::stack::STACK_LABEL) == Some(&self.stack.name)
        });
        if own
            .filter_map(|spec| DeployRecord::from_labels(&spec.labels))
            .all(|record| record.started_ms <= self.started_ms)
        {
            let defined: BTreeSet<&str> =
                self.stack.services.iter().map(|member| member.spec.name.as_str()).collect();
            let others = self
                .cluster
                .stack_services(&self.stack.name)
                .map(name_of)
                .filter(|name| !defined.contains(name));
            let unsent_services =
                others.chain(self.unsent.iter().copied()).map(str::to_owned).collect();
            self.client.record_deploy(RecordDeployRequest { source, unsent_services }).await?;
        }
        Ok(())
    }

    /// Sends services until it reaches one that has to wait and that the managers cannot queue. Only a second signal
    /// aborts the loop, so that a closed terminal does not leave the stack half deployed.
    async fn send_services(
        &mut self,
        remaining: &mut VecDeque<&'a StackService>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        while let Some(member) = remaining.front().copied() {
            if let Some(signal) = self.signals.next().now_or_never() {
                // When a terminal closes, the kernel and the shell each send a SIGHUP, so SIGHUP does not count as a
                // second signal.
                if self.pending_signal.replace(signal).is_some() && signal != SignalKind::hangup() {
                    return Err(interrupted_error(signal, "interrupted", &self.stack.name));
                }
                invocation
                    .printer
                    .message("sending the remaining services first; interrupt again to stop");
            }
            let keys = member
                .dependencies
                .iter()
                .map(|dependency| &dependency.service)
                .chain(self.queued.keys());
            let positions: BTreeSet<_> =
                keys.filter_map(|key| self.service_indexes.get(key.as_str())).collect();
            let candidates = positions.into_iter().map(|position| &self.stack.services[*position]);
            let waits_for =
                order::dependencies(member, candidates, &self.cluster, &self.unfinished);
            // A service that takes over a port or route cannot be queued: the old owner releases the port or route
            // first, which would then be unserved for as long as the change waits in the queue.
            if !waits_for.is_empty() && !self.conflicting_services(member).is_empty() {
                break;
            }
            remaining.pop_front();
            if waits_for.is_empty() {
                Box::pin(self.write_unqueued(member, invocation)).await?;
            } else {
                Box::pin(self.write_service(member, &waits_for, invocation)).await?;
            }
        }
        Ok(())
    }

    /// Excludes the service from the rest of the deploy, and prints the state in which the service is left.
    fn skip_service(&mut self, member: &StackService, invocation: &mut Invocation) {
        let name = &member.spec.name;
        let is_queued = self.queued.contains_key(&member.key);
        let line = if is_queued {
            format!(
                "service {name} stays queued; `clusterctl stack cancel {}` withdraws it",
                self.stack.name
            )
        } else {
            describe_skipped(name, self.cluster.service(name).is_some())
        };
        invocation.printer.update_board(name, |row| {
            (row.stage, row.status) =
                (ServiceStage::Waiting, if is_queued { "queued" } else { "skipped" }.into())
        });
        invocation.printer.message(&line);
        self.skipped.insert(member.key.clone());
    }

    /// Prints the deferred first error, if it differs from `error`, so that it is not lost. Returns `error`.
    fn flush_first_error(&mut self, error: Error, invocation: &mut Invocation) -> Error {
        match self.first_error.take() {
            Some(first) if first.message != error.message => invocation.printer.error(&first),
            _ => {}
        }
        error
    }

    async fn fail_if_superseded(&mut self) -> Result<(), Error> {
        let services = self.client.all_services(false).await?;
        self.revisions.fail_if_changed(&services, &self.stack.name, self.started_ms)
    }
}
