//! The steps of `stack deploy` that store a branch policy, and that create a branch and follow the copying of its data.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_compose::stack::Stack;
use cluster_model::branch::BranchPolicy;
use cluster_pb::control::v1::{Branch, DeployBranchRequest, SetBranchPolicyRequest};
use cluster_values::duration::milliseconds;
use cluster_wire::branch::policy_to_pb;
use cluster_wire::time::format_time_ago;

use super::{describe_expiry, find, remove};
use crate::commands::service::warnings::print_warnings;
use crate::commands::stack::cluster_objects::ClusterObjects;
use crate::commands::stack::files::ComposeProject;
use crate::commands::volume::backups::back_up_now;
use crate::invocation::Invocation;
use crate::text::format_bytes;

/// The default wait timeout while data is copied, during which no task makes progress.
pub const DATA_TIMEOUT: Duration = Duration::from_secs(3600);
const LIST_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first attempts of a mask can fail because a database without a health check is still starting.
const FAILURES_MAX: usize = 3;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Branches")]
pub struct BranchDeployArgs {
    /// Remove the branch this long after this deploy (default and maximum: `expires` in the stack's `x-branches`)
    #[arg(long, value_name = "DURATION", value_parser = milliseconds, requires = "branch")]
    expires: Option<u64>,

    /// Remove the branch with all its data first, so that the data is copied and masked again
    #[arg(long, requires = "branch", conflicts_with = "dry_run")]
    pub reset_data: bool,

    /// Back up the stack's volumes before their data is copied; needs the role operator for the stack itself
    #[arg(long, requires = "branch", conflicts_with = "dry_run")]
    fresh: bool,
}

impl BranchDeployArgs {
    /// Makes the backups for `--fresh`, and then removes the branch for `--reset-data`.
    pub async fn prepare_data(
        &self,
        project: &ComposeProject,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Some(target) = &project.branch else { return Ok(()) };
        let max_ms = target.policy.lifetime_ms;
        if self.expires.is_some_and(|ms| !(1..=max_ms).contains(&ms)) {
            let max = humantime::format_duration(Duration::from_millis(max_ms));
            return Err(Error::usage(format!(
                "--expires: write a time of up to {max}, as the policy permits"
            )));
        }
        if !self.fresh && !self.reset_data {
            return Ok(());
        }
        let mut client = invocation.client()?;
        let exists = find(&mut client, &project.name).await?.is_some();
        if self.fresh && exists && !self.reset_data {
            return Err(Error::usage("the branch exists, and keeps its data")
                .hint("add --reset-data, or leave --fresh out"));
        }
        let rules = target.policy.data.values().filter(|_| self.fresh);
        let cluster = ClusterObjects::read(&mut client, false).await?;
        let mut parts = Vec::new();
        for name in rules.map(|rule| &rule.volume) {
            let volume = cluster.volume(name).ok_or_else(|| {
                Error::refused(format!(
                    "--fresh cannot back up {name}, which is missing or outside the user's stacks"
                ))
            })?;
            let spec = volume.spec.clone().unwrap_or_default();
            if spec.protection.is_some_and(|protection| protection.backup_stop) {
                return Err(Error::refused(format!(
                    "--fresh would stop the tasks of {name}, which has `backup-stop`"
                )));
            }
            parts.push(format!("{name}/{}", if spec.per == "all" { "all" } else { "1" }));
        }
        for part in parts {
            Box::pin(back_up_now(part, invocation)).await?;
        }
        if exists && self.reset_data {
            remove(&mut client, &project.name).await?;
            invocation.printer.message(&format!("branch {} is removed with its data", target.name));
        }
        Ok(())
    }

    pub fn add_lifetime(&self, request: &mut DeployBranchRequest) {
        request.lifetime_ms = self.expires.unwrap_or(0);
    }
}

/// Returns the request that stores or removes the file's branch policy, if the cluster has another one. Fails if the
/// stack is a branch, but is not deployed as one.
pub async fn policy_change(
    stack: &Stack,
    policy: Option<&BranchPolicy>,
    client: &mut Client,
) -> Result<Option<SetBranchPolicyRequest>, Error> {
    if stack.branch.is_some() {
        return Ok(None);
    }
    let stack = stack.name.clone();
    if let Some(Branch { origin, name, .. }) = find(client, &stack).await? {
        return Err(Error::refused(format!("{stack} is a branch of {origin}"))
            .hint(format!("deploy it with `clusterctl stack deploy {origin} --branch {name}`")));
    }
    let policy = policy.map(policy_to_pb);
    let is_changed =
        client.branches(&stack, false).await?.policy != policy && client.knows_branches();
    Ok(is_changed.then_some(SetBranchPolicyRequest { stack, policy }))
}

/// Compares the policy again, because `--prune` removes it together with the stack's last service.
pub async fn store_policy(
    stack: &Stack,
    policy: Option<&BranchPolicy>,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    if policy.is_some() && !client.knows_branches() {
        invocation.printer.message(
            "warning: `x-branches` is not stored, because the managers run an earlier release",
        );
    }
    let Some(request) = policy_change(stack, policy, client).await? else { return Ok(()) };
    let action = if request.policy.is_some() { "stored" } else { "removed" };
    let warnings = client.set_branch_policy(request).await?.warnings;
    invocation.printer.message(&format!("the branch policy is {action}"));
    print_warnings(invocation, &warnings);
    Ok(())
}

/// If the stack is a branch, creates it or moves its expiry.
pub async fn begin(stack: &Stack, invocation: &mut Invocation) -> Result<Option<Branch>, Error> {
    let Some(request) = stack.branch.clone() else { return Ok(None) };
    // The managers may have to read the lists of backups.
    let mut client =
        invocation.client()?.with_timeout(invocation.global.timeout.saturating_add(LIST_TIMEOUT));
    let response = client.deploy_branch(request).await?;
    print_warnings(invocation, &response.warnings);
    let branch = response.branch.unwrap_or_default();
    for data in branch.data.iter().filter(|data| !data.ready) {
        invocation
            .printer
            .message(&format!("{}: copying the data of {}", data.volume, data.source_volume));
    }
    Ok(Some(branch))
}

/// Returns only if the data of the branch has repeatedly failed to be restored or masked.
pub async fn wait_for_failure(branch: Option<&Branch>, mut client: Client) -> Error {
    if let Some(branch) = branch.filter(|branch| branch.data.iter().any(|data| !data.ready)) {
        // A failure before this deploy does not count.
        let earlier = BTreeSet::from_iter(branch.data.iter().map(|data| data.failed_at_ms));
        let mut failures = BTreeSet::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = find(&mut client, &branch.stack).await.ok().flatten();
            let failed = current
                .into_iter()
                .flat_map(|branch| branch.data)
                .filter(|data| !data.error.is_empty());
            for data in failed.filter(|data| !earlier.contains(&data.failed_at_ms)) {
                failures.insert((data.volume.clone(), data.failed_at_ms));
                if failures.iter().filter(|(volume, _)| *volume == data.volume).count()
                    >= FAILURES_MAX
                {
                    return Error::refused(format!("the data of {} is not ready: {}", data.volume, data.error))
                        .hint("the cluster retries, and keeps clients away until then; to correct a mask, deploy the stack itself, and then the branch");
                }
            }
        }
    }
    std::future::pending().await
}

/// Describes the branch's data and its expiry.
pub fn describe(branch: &Branch, now_ms: u64) -> Vec<String> {
    let data = branch.data.iter().map(|data| {
        let state = match (data.ready, data.has_mask) {
            (false, _) => "is still being copied",
            (true, true) => "is masked",
            (true, false) => "is not masked",
        };
        let (size, age) = (format_bytes(data.bytes), format_time_ago(data.backup_at_ms, now_ms));
        format!("{}: the data ({size}, backed up {age}) {state}", data.volume)
    });
    data.chain([describe_expiry(branch)]).collect()
}
