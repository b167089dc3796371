//! Describes a whole deploy as one request: to check the user's rights before anything changes, and for `--propose`.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

use std::collections::BTreeMap;

use cluster_client::{Client, Error};
use cluster_compose::stack::{ResolvePolicy, Stack, StackService};
use cluster_model::deploy_record::DeployRecord;
use cluster_model::rights::UserRole;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::file_kind_number;
use cluster_wire::Code;

use super::order::{self, UnfinishedService};
use super::{StackDeployArgs, resolve_policy};
use crate::commands::proposal::change_set;
use crate::commands::service::routing::{for_request, routing_if_changed};
use crate::commands::stack::cluster_objects::ClusterObjects;
use crate::commands::stack::compare::{desired_spec, orphaned_services};
use crate::commands::stack::forecast::removal_change;
use crate::commands::stack::immutable::needs_recreate;
use crate::commands::stack::protection::VolumeUpdate;
use crate::commands::stack::service_status::is_failed_job;

/// Fails with everything that the user's rights lack for this deploy, so that a stack is never half deployed.
pub async fn check_rights(
    args: &StackDeployArgs,
    stack: &Stack,
    cluster: &ClusterObjects,
    (volume_updates, policy): (&[VolumeUpdate], &Option<control::SetBranchPolicyRequest>),
    client: &mut Client,
) -> Result<(), Error> {
    let changes = || control::ChangeSet {
        branch: stack.branch.clone(),
        branch_policy: policy.clone(),
        ..build(args, stack, cluster, volume_updates, 0)
    };
    // The policy applies to admins too.
    if stack.branch.is_some() {
        client.check_changes(changes()).await.map_err(|error| match error.code {
            Some(Code::NotPermitted) => error.hint(
                "compose.branch.yaml changes the file for branches, and variables in your environment replace those of `.env`",
            ),
            _ => error,
        })?;
    }
    let caller = client.caller().await;
    let is_deployer = caller.as_ref().is_ok_and(|(_, rights)| rights.role == UserRole::Deployer);
    if args.propose.is_set() || args.dry_run.dry_run && !is_deployer {
        return Ok(());
    }
    let (name, rights) = caller?;
    if rights.is_admin() {
        return Ok(());
    }
    let refuse = |action: &str, hint: &str| {
        Err(Error {
            code: Some(Code::NotPermitted),
            ..Error::refused(format!("user {name} may not do this: {action}")).hint(hint)
        })
    };
    if args.with_registry_auth {
        return refuse(
            "--with-registry-auth needs the role admin, because logins serve all stacks",
            "leave it out, and have an admin run `clusterctl registry login` once",
        );
    }
    if stack.branch.is_some() {
        return Ok(());
    }
    if !rights.covers_stack(Some(&stack.name)) {
        return refuse(
            &format!("{} is not a stack of yours", stack.name),
            &format!("an admin can run `clusterctl user update {name} --stack-add {}`", stack.name),
        );
    }
    if rights.role < UserRole::Deployer {
        return refuse(
            "deploying a stack needs the role deployer",
            "from the role proposer on, --propose REASON asks another user to approve it",
        );
    }
    match client.check_changes(changes()).await {
        // The later checks explain these errors better, and they come before any change too.
        Err(error) if error.code == Some(Code::InvalidField) => Ok(()),
        result => result.map(drop),
    }
}

pub fn build(
    args: &StackDeployArgs,
    stack: &Stack,
    cluster: &ClusterObjects,
    volume_updates: &[VolumeUpdate],
    started_ms: u64,
) -> control::ChangeSet {
    let mut changes: Vec<Change> =
        orphaned_services(stack, cluster).filter(|_| args.prune).map(removal_change).collect();
    let mut earlier = BTreeMap::new();
    for member in &stack.services {
        let after = order::dependencies(member, stack.services.iter(), cluster, &earlier);
        earlier.insert(
            member.key.clone(),
            UnfinishedService { write_version: 0, is_queued: !after.is_empty() },
        );
        changes.push(service_change(
            args,
            stack,
            member,
            cluster.service(&member.spec.name),
            after,
            started_ms,
        ));
    }
    let is_new = |request: &&control::CreateNetworkRequest| {
        cluster.networks.iter().all(|existing| existing.name != request.name)
    };
    let files = stack.files.iter().map(|file| control::CreateFileRequest {
        kind: file_kind_number(file.kind),
        name: file.name.clone(),
        labels: stack.labels.clone(),
        content: file.content.clone(),
        template: file.is_template,
    });
    control::ChangeSet {
        networks: stack.networks.iter().filter(is_new).cloned().collect(),
        files: files.collect(),
        volumes: volume_updates.iter().map(VolumeUpdate::request).collect(),
        ..change_set(changes)
    }
}

fn service_change(
    args: &StackDeployArgs,
    stack: &Stack,
    member: &StackService,
    existing: Option<&pb::Service>,
    after: Vec<control::Dependency>,
    started_ms: u64,
) -> Change {
    // The stack's own secrets and configs get version 0, which selects the version that this deploy stores.
    let is_external = |used: &pb::FileUse| {
        stack
            .files
            .iter()
            .all(|file| (file_kind_number(file.kind), &file.name) != (used.kind, &used.name))
    };
    let mut spec = desired_spec(member, existing, is_external);
    if member.is_job() && existing.is_some_and(is_failed_job) {
        spec.task.get_or_insert_default().force_update += 1;
    }
    let resolve = resolve_policy(args, member);
    let keep_tag = resolve == ResolvePolicy::Never;
    match existing {
        Some(service) if !needs_recreate(service, &spec) => {
            Change::Update(control::UpdateServiceRequest {
                id: service.id.clone(),
                version: service.version,
                spec: Some(spec),
                look_up_tag: resolve == ResolvePolicy::Always,
                keep_tag,
                after,
                routing: Some(for_request(&member.routing)),
                deploy_started_ms: started_ms,
                ..Default::default()
            })
        }
        old => {
            DeployRecord { started_ms, previous_revision: 0 }.write_to(&mut spec.labels);
            Change::Create(control::CreateServiceRequest {
                spec: Some(spec),
                keep_tag,
                replaces: old.map(|old| control::ReplacedService {
                    id: old.id.clone(),
                    version: old.version,
                }),
                after,
                routing: routing_if_changed(None, &member.routing),
            })
        }
    }
}
