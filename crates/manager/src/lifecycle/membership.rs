//! Makes a started manager a member of its Raft group, by bootstrapping or joining.

use anyhow::Context as _;
use cluster_daemon::Scope;
use cluster_model::Command;
use cluster_model::monitoring::MonitoringChange;
use cluster_pb::peer::v1::JoinGroupRequest;

use super::bootstrap::{self, BootstrapRecord};
use super::join;
use crate::cli::ManagerArgs;
use crate::context::ManagerContext;
use crate::credentials::ADMIN_CONTEXT_FILE;

/// Makes this manager a member of its group, if it is not one yet. Returns whether the membership is confirmed. It is
/// unconfirmed if the local state does not list this manager and there is no `--join` address to ask.
pub async fn ensure_member(
    cli: &ManagerArgs,
    name: &str,
    context: &ManagerContext,
    record: Option<BootstrapRecord>,
    scope: &Scope,
) -> anyhow::Result<bool> {
    if let Some(record) = record {
        let first_command = Command::Bootstrap(Box::new(record.cluster));
        match context.raft.bootstrap(first_command).await {
            Ok(_) => tracing::info!(context = ADMIN_CONTEXT_FILE, "cluster bootstrapped"),
            // An earlier start crashed after it had committed the first entry.
            Err(error) if is_already_bootstrapped(&error) => {}
            Err(error) => return Err(error).context("cannot bootstrap the cluster"),
        }
        // Start the event history before any node can join, so that it is complete.
        let (change, at_ms) = (MonitoringChange::BeginEvents, context.clock.now_ms());
        if let Err(failure) = context.propose(Command::ChangeMonitoring { change, at_ms }).await {
            tracing::debug!(reason = %failure, "failed to start the event history; the leader will retry");
        }
        bootstrap::remove_pending(&cli.data_dir)?;
        return Ok(true);
    }
    if is_member(context) {
        return Ok(true);
    }
    if cli.join.is_empty() {
        // The local log may only be behind. The leader knows whether this manager is a member.
        tracing::info!("not a member as far as this manager knows; waiting for the leader");
        return Ok(false);
    }
    let (node_id, address) = (context.node_id.to_string(), cli.advertised().to_string());
    let request = JoinGroupRequest {
        node_id,
        name: name.to_owned(),
        address,
        spare: cli.spare,
        version: cluster_model::ClusterVersion::CURRENT.into(),
    };
    // Try the configured managers and any that are discovered meanwhile, because the configured managers may be gone by
    // then.
    let addresses = || {
        let others = context.raft.members().into_iter().filter(|m| m.id != context.node_id);
        cli.join.iter().cloned().chain(others.map(|member| member.address)).collect()
    };
    let membership = join::request_membership(addresses, &context.identity, &request);
    let mut applied_states = context.raft.subscribe_applied();
    tokio::select! {
        result = membership => result.map(|()| true),
        // The leader died after it had made this manager a member, and before it could reply.
        Ok(_) = applied_states.wait_for(|_| is_member(context)) => Ok(true),
        failure = scope.failed() => Err(anyhow::anyhow!("{failure}")),
        reason = context.raft.wait_for_failure() => Err(anyhow::anyhow!("{reason}")),
    }
}

fn is_already_bootstrapped(error: &cluster_raft::BootstrapError) -> bool {
    matches!(
        error,
        cluster_raft::BootstrapError::FirstCommand(cluster_raft::ProposeError::Refused(
            cluster_model::ApplyError::AlreadyBootstrapped
        ))
    )
}

fn is_member(context: &ManagerContext) -> bool {
    let state = context.raft.view().state;
    state.cluster().is_some_and(|cluster| cluster.managers.contains_key(&context.node_id))
}
