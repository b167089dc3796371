//! `stack deploy [STACK]`
//!
//! *Flow.* The command first reads and validates all input. It then creates networks, secrets and configs, updates
//! volumes, and finally deploys the services (see `steps`).

mod board;
mod change_set;
mod order;
mod record;
mod revisions;
mod steps;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::stack::branch::read_policy;
use cluster_compose::stack::{ResolvePolicy, Stack, StackService, StoredFile};
use cluster_model::deploy_record::DeployRecord;
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_values::duration::millis_or_off;
use cluster_values::secrets::file_kind_number;
use cluster_wire::Code;
use cluster_wire::ingress::route_from_pb;

use self::steps::StackDeployment;
use super::branch::deploy::BranchDeployArgs;
use super::cluster_objects::{
    ClusterObjects, changed_configs, name_of, stack_of, uncompared_secrets_notice,
};
use super::compare::{
    add_role_constraint, notices, orphaned_services, reject_orphan_conflicts,
    validate_against_cluster,
};
use super::files::ComposeProject;
use super::files::{ComposeFileArgs, fail_if_missing, usage_error};
use super::{branch, build, forecast, protection, queue, routes, teardown};
use crate::commands::proposal::ProposeArgs;
use crate::commands::service::converge::{ConvergenceOutcome, WaitArgs};
use crate::commands::service::dry_run::{self, DryRun};
use crate::commands::service::warnings::print_warnings;
use crate::compat::{CompatLevel, Release};
use crate::flags;
use crate::invocation::Invocation;
use crate::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  clusterctl stack deploy                      # compose.yaml of this directory\n  \
                   clusterctl stack deploy -c prod.yaml shop    # another file, and a name for the stack\n  \
                   clusterctl stack deploy --branch pr-12       # a temporary copy at its own address\n  \
                   clusterctl stack deploy --dry-run            # show which tasks would start and stop",
    after_help = "Changes only what differs from the file: the same file again restarts nothing. The managers start and \
                  update services after those that they depend on; if one fails, its dependents stay as they were. \
                  Ctrl-C and --detach only end the wait; `clusterctl stack cancel` withdraws what has not begun. \
                  Volumes and their data are never removed, except with a branch.",
    mut_arg("output", |arg| arg.requires(clap::builder::Resettable::<clap::Id>::Reset).help_heading(None)
        .help("Output format; without --dry-run, `json` prints the stack's name and addresses, and the expiry of a branch"))
)]
pub struct StackDeployArgs {
    #[command(flatten)]
    files: ComposeFileArgs,

    /// Also build the services that have both `build` and `image`; services with only `build` are always built, with
    /// this machine's Docker, Podman or Buildah [env: CLUSTERCTL_BUILDER]
    #[arg(long)]
    build: bool,

    /// Remove services of the stack that the file does not have any more
    #[arg(long)]
    prune: bool,

    /// When to look up what an image's tag leads to: at each deploy, for a new or changed image, or never. A service's
    /// `pull_policy` may ask for less
    #[arg(long, value_name = "WHEN", default_value = "always", value_parser = flags::resolve_image_parser())]
    resolve_image: ResolvePolicy,

    /// Send this machine's Docker logins for the images' registries to the workers that pull them
    #[arg(long)]
    with_registry_auth: bool,

    /// Even with --detach, wait until every service is created or updated, and fail if a dependency fails
    #[arg(
        long,
        env = "CLUSTERCTL_LEGACY_DEFAULTS",
        hide_env_values = true,
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    wait_queued: bool,

    /// Stop waiting for a job that other services depend on after this long; `off` waits until it ends [default: an
    /// explicit --wait-timeout, else off]
    #[arg(long, value_name = "DURATION", value_parser = millis_or_off)]
    job_timeout: Option<u64>,

    #[command(flatten)]
    branch: BranchDeployArgs,

    #[command(flatten)]
    propose: ProposeArgs,

    #[command(flatten)]
    dry_run: DryRun,

    #[command(flatten)]
    wait: WaitArgs,
}

impl StackDeployArgs {
    /// Returns how long to wait for a running job. By default there is no limit, because a migration may take hours.
    fn job_timeout(&self, compat: CompatLevel) -> Option<Duration> {
        match self.job_timeout {
            Some(0) => None,
            Some(ms) => Some(Duration::from_millis(ms)),
            None => self.wait.explicit_timeout().filter(|_| !compat.expects(Release::V0_3)),
        }
    }

    /// Returns the arguments with a longer default wait timeout, if the branch's data is still being copied.
    fn with_timeout_for_data(&self, branch: Option<&control::Branch>) -> Self {
        let mut args = self.clone();
        if branch.is_some_and(|branch| branch.data.iter().any(|data| !data.ready)) {
            args.wait = self.wait.with_default_timeout(branch::deploy::DATA_TIMEOUT);
        }
        args
    }

    /// Exempts jobs from `--wait-timeout`, for callers whose user did not choose that timeout for jobs.
    pub(super) fn without_job_timeout(self) -> Self {
        Self { job_timeout: Some(0), ..self }
    }
}

/// Cancels the changes that earlier deploys have queued. Fails if a later deploy has overtaken this one during its builds.
async fn supersede_earlier_deploys(
    stack: &Stack,
    started_ms: u64,
    cluster: &mut ClusterObjects,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    if stack.services.iter().any(|member| member.build.is_some()) {
        let queue = queue::list_for_stack(client, &stack.name, false).await?;
        let services = client.all_services(false).await?;
        let specs = services
            .iter()
            .filter(|service| stack_of(service) == Some(&stack.name))
            .flat_map(|service| &service.spec);
        let applied = specs
            .filter_map(|spec| DeployRecord::from_labels(&spec.labels))
            .map(|record| record.started_ms);
        if applied
            .chain(queue.iter().map(|queued| queued.deploy_started_ms))
            .any(|other_ms| other_ms > started_ms)
        {
            return Err(revisions::superseded_error(
                "this deploy has changed no service",
                &stack.name,
            ));
        }
        // An earlier deploy may have ended during the builds.
        *cluster = ClusterObjects::read(client, false).await?;
    }
    let withdrawn = queue::withdraw_all(client, &stack.name).await?;
    if !withdrawn.is_empty() {
        // One of these changes may have been applied since the services were read.
        cluster.reload_services(client).await?;
    }
    for queued in withdrawn.iter().filter(|queued| queued.failure.is_empty()) {
        if stack.services.iter().all(|member| member.spec.name != queued.service) {
            let status = queue::describe_skipped(&queued.service, !queued.creates);
            invocation
                .printer
                .message(&format!("notice: {status}: only an earlier deploy had queued it"));
        }
    }
    Ok(())
}

/// Keeps `--reset-data` from removing a branch whose deploy would then be refused.
async fn check_before_reset(
    args: &StackDeployArgs,
    project: &mut ComposeProject,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    if !args.branch.reset_data {
        return Ok(());
    }
    let mut client = invocation.client()?;
    let cluster = ClusterObjects::read(&mut client, false).await?;
    project.set_cluster_objects(&cluster, invocation.global.compat);
    let stack = project.to_stack()?;
    match change_set::check_rights(args, &stack, &cluster, (&[], &None), &mut client).await {
        Err(error) if error.code == Some(Code::NotPermitted) => Err(error),
        // The removal may resolve any other problem.
        _ => Ok(()),
    }
}

pub async fn run(args: &StackDeployArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let started = Instant::now();
    args.propose.reject_flag("--with-registry-auth", args.with_registry_auth)?;
    args.propose.reject_flag("--branch", args.files.branch.name.is_some())?;
    let mut project = args.files.load_project()?;
    project.builds_images = args.build;
    Box::pin(args.files.branch.convert(&mut project, invocation)).await?;
    // Report errors in the file before contacting a manager.
    let missing = project.to_stack_without_cluster()?.missing_prerequisites;
    if !args.dry_run.dry_run {
        fail_if_missing(&missing)?;
    }
    let policy = read_policy(&project.loaded.root, &project.name).map_err(usage_error);
    let policy = if project.branch.is_some() { None } else { policy? };
    Box::pin(check_before_reset(args, &mut project, invocation)).await?;
    Box::pin(args.branch.prepare_data(&project, invocation)).await?;
    let mut client = invocation.client()?;
    let mut cluster = ClusterObjects::read(&mut client, false).await?;
    let started_ms = client.clock().now_ms();
    crate::hosts::require_managers_of_0_3(&client, "`stack deploy`")?;
    args.files.reject_file_as_name(&cluster, invocation.global.compat)?;
    project.prunes_orphans = args.prune;
    project.set_cluster_objects(&cluster, invocation.global.compat);
    project.check_cluster_features(&mut client).await?;
    let mut stack = project.to_stack_with_notices(invocation)?;
    for member in &mut stack.services {
        if let Some(notice) = add_role_constraint(member, &cluster) {
            invocation.printer.message(&format!("notice: {notice}"));
        }
    }
    let volume_updates = protection::take_volume_updates(&mut stack, &cluster);
    stack.branch.iter_mut().for_each(|request| args.branch.add_lifetime(request));
    let new_policy =
        Box::pin(branch::deploy::policy_change(&stack, policy.as_ref(), &mut client)).await?;
    Box::pin(change_set::check_rights(
        args,
        &stack,
        &cluster,
        (&volume_updates, &new_policy),
        &mut client,
    ))
    .await?;
    validate_against_cluster(&stack, &cluster)?;
    if !args.prune {
        reject_orphan_conflicts(&stack, &cluster)?;
    }
    print_notices(&stack, &cluster, &volume_updates, &mut client, invocation).await;
    if new_policy.is_some() && (args.dry_run.dry_run || args.propose.is_set()) {
        invocation
            .printer
            .message("notice: `x-branches` has changed, which only a direct deploy stores");
    }
    if args.dry_run.dry_run {
        return Box::pin(show_dry_run(
            args,
            stack,
            &cluster,
            &volume_updates,
            &mut client,
            invocation,
        ))
        .await;
    }
    // Check the local files again. The first conversion to a stack, without the cluster's objects, may have replaced a
    // Traefik service by routes. This conversion may keep that service, which then needs its local files.
    fail_if_missing(&stack.missing_prerequisites)?;
    dry_run::validate_changes(&mut client, forecast::changes_without_removals(&stack, &cluster))
        .await?;
    let source = record::source(&project, &mut invocation.printer);
    build::build_images(&mut stack, &cluster, &mut client, invocation).await?;
    if args.propose.is_set() {
        let changes = change_set::build(args, &stack, &cluster, &volume_updates, started_ms);
        let changes = control::ChangeSet { source: Some(source), ..changes };
        return Box::pin(args.propose.submit(invocation, &mut client, changes, &args.wait)).await;
    }
    supersede_earlier_deploys(&stack, started_ms, &mut cluster, &mut client, invocation).await?;
    let branch = Box::pin(branch::deploy::begin(&stack, invocation)).await?;
    Box::pin(prune_orphans(args, &stack, &cluster, &mut client, invocation)).await?;
    create_networks(&stack, &mut cluster, &mut client, invocation).await?;
    let file_versions = store_files(&stack, &cluster, &mut client, invocation).await?;
    protection::apply(&volume_updates, &args.wait, &mut client, invocation).await?;
    Box::pin(branch::deploy::store_policy(&stack, policy.as_ref(), &mut client, invocation))
        .await?;
    let args = &args.with_timeout_for_data(branch.as_ref());
    let deploy =
        StackDeployment::new(args, &stack, source, cluster, file_versions, client, started_ms)?;
    Box::pin(deploy_services(args, (&stack, branch), deploy, started, invocation)).await
}

async fn prune_orphans(
    args: &StackDeployArgs,
    stack: &Stack,
    cluster: &ClusterObjects,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let orphans: Vec<&pb::Service> = orphaned_services(stack, cluster).collect();
    if args.prune {
        return teardown::remove_services(orphans, client, invocation).await;
    }
    for name in orphans.into_iter().map(name_of) {
        let line = format!("notice: service {name} is not in the file; --prune removes it");
        invocation.printer.message(&line);
    }
    Ok(())
}

/// Prints the effects of a deploy that are not evident from the Compose file.
pub(super) async fn print_notices(
    stack: &Stack,
    cluster: &ClusterObjects,
    volume_updates: &[protection::VolumeUpdate],
    client: &mut Client,
    invocation: &mut Invocation,
) {
    let mut lines = notices(stack, cluster);
    lines.extend(protection::notices(volume_updates));
    lines.extend(Box::pin(record::undo_warnings(stack, cluster, client)).await);
    lines.iter().for_each(|line| invocation.printer.message(line));
}

/// Writes the services, and shows their progress until they run.
async fn deploy_services(
    args: &StackDeployArgs,
    (stack, mut branch): (&Stack, Option<control::Branch>),
    mut deploy: StackDeployment<'_>,
    started: Instant,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let names = stack.services.iter().map(|member| member.spec.name.clone());
    let shows_progress = !args.wait.is_detached() && !args.wait.is_quiet();
    let board = shows_progress.then(|| invocation.printer.start_board(names)).flatten();
    let (poll_client, data_client) = (invocation.client()?, invocation.client()?);
    let result = tokio::select! {
        result = Box::pin(async {
            deploy.write_all(invocation).await?;
            deploy.finish(invocation).await
        }) => result,
        never = Box::pin(board::poll_services(board, poll_client)) => match never {},
        error = Box::pin(branch::deploy::wait_for_failure(branch.as_ref(), data_client)) => Err(error),
    };
    invocation.printer.end_board();
    let summary = match result.map_err(|error| deploy.add_lasting_effects(error))? {
        ConvergenceOutcome::Reached => {
            format!("stack {}: finished in {:.0} s", stack.name, started.elapsed().as_secs_f64())
        }
        ConvergenceOutcome::Interrupted => {
            format!(
                "stack {}: the deploy continues in the cluster; `clusterctl stack rollback` undoes it",
                stack.name
            )
        }
    };
    if branch.is_some() {
        branch =
            branch::find(&mut invocation.client()?, &stack.name).await.ok().flatten().or(branch);
    }
    let lines = branch
        .iter()
        .flat_map(|branch| branch::deploy::describe(branch, invocation.clock.now_ms()));
    Vec::from_iter(lines).iter().for_each(|line| invocation.printer.message(line));
    if args.dry_run.output == OutputFormat::Table {
        return invocation.printer.print_result(&stack.name, &summary);
    }
    let routes = stack.services.iter().flat_map(|member| &member.routing.routes);
    let urls = routes.filter_map(|route| Some(route_from_pb(route.clone()).ok()?.url()));
    invocation.printer.json(&serde_json::json!({
        "stack": stack.name,
        "urls": Vec::from_iter(urls),
        "expires_at_ms": branch.map(|branch| branch.expires_at_ms),
    }))
}

async fn show_dry_run(
    args: &StackDeployArgs,
    mut stack: Stack,
    cluster: &ClusterObjects,
    volume_updates: &[protection::VolumeUpdate],
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    if stack.branch.is_some() && branch::find(client, &stack.name).await?.is_none() {
        let names = Vec::from_iter(stack.services.iter().map(|member| member.spec.name.as_str()))
            .join(", ");
        invocation
            .printer
            .message(&format!("the branch would be created, with these services: {names}"));
        return fail_if_missing(&stack.missing_prerequisites);
    }
    build::assume_deployed_images(&mut stack, cluster)
        .iter()
        .for_each(|line| invocation.printer.message(line));
    uncompared_secrets_notice(&stack, cluster)
        .iter()
        .for_each(|line| invocation.printer.message(line));
    queue::warn_about_queued(client, &stack.name, invocation).await?;
    let changed = changed_configs(&stack, cluster, client, &mut invocation.printer).await?;
    let changes = forecast::all_changes(&stack, cluster, &changed, args.prune);
    let routes = routes::changes(&stack, cluster, args.prune);
    let volumes = volume_updates.iter().flat_map(|update| update.changes()).collect();
    let plan = dry_run::DryRunPlan { changes, routes, volumes };
    dry_run::show_plan(invocation, client, &args.dry_run, plan).await?;
    fail_if_missing(&stack.missing_prerequisites)
}

/// Returns when the managers look up the tag of a service's image.
fn resolve_policy(args: &StackDeployArgs, member: &StackService) -> ResolvePolicy {
    match (&member.build, member.resolve_policy, args.resolve_image) {
        // A locally built image is in no registry, or its name refers to a different image there.
        (Some(_), ..) => ResolvePolicy::Never,
        (None, Some(from_file), ResolvePolicy::Always) => from_file,
        (None, _, from_flag) => from_flag,
    }
}

async fn create_networks(
    stack: &Stack,
    cluster: &mut ClusterObjects,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    for request in &stack.networks {
        if cluster.networks.iter().any(|existing| existing.name == request.name) {
            continue;
        }
        match client.create_network(request.clone()).await {
            Ok(created) => {
                invocation.printer.message(&format!("network {} is created", request.name));
                print_warnings(invocation, &created.warnings);
            }
            // A concurrent deploy, possibly of a different file, created the network first.
            Err(error) if error.code == Some(Code::NameTaken) => {
                let request = control::ListNetworksRequest { stale: false };
                cluster.networks = client.list_networks(request).await?.networks;
                validate_against_cluster(stack, cluster)?;
            }
            Err(error) => {
                let message = format!("network {}: {error}", request.name);
                return Err(Error { message, ..error });
            }
        }
    }
    Ok(())
}

/// Stores the stack's secrets and configs, and returns their versions by kind number and name. A service switches to a
/// new version only with its next update.
async fn store_files(
    stack: &Stack,
    cluster: &ClusterObjects,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<BTreeMap<(i32, String), u32>, Error> {
    let mut versions = BTreeMap::new();
    for file in &stack.files {
        let StoredFile { kind, name, content, is_template: template, location } = file.clone();
        let (kind_name, kind_id) = (kind.name(), file_kind_number(kind));
        let add_context = |error: Error| Error {
            message: format!("{location}: {kind_name} {name}: {error}"),
            ..error
        };
        let latest =
            cluster.secret_or_config(kind, &name).and_then(|latest| latest.versions.last());
        if latest.is_none() {
            let request = control::CreateFileRequest {
                kind: kind_id,
                name: name.clone(),
                labels: stack.labels.clone(),
                content: content.clone(),
                template,
            };
            match client.create_file(request).await {
                Ok(_) => {
                    invocation.printer.message(&format!("{kind_name} {name} is created"));
                    versions.insert((kind_id, name), 1);
                    continue;
                }
                // A concurrent deploy created the file first, possibly with different content.
                Err(error) if error.code == Some(Code::NameTaken) => {}
                Err(error) => return Err(add_context(error)),
            }
        }
        let request = control::UpdateFileRequest {
            kind: kind_id,
            name: name.clone(),
            content,
            keep_services: true,
        };
        let version = client.update_file(request).await.map_err(add_context)?.version;
        if latest != Some(&version) {
            invocation.printer.message(&format!("{kind_name} {name} has a new version"));
        }
        versions.insert((kind_id, name), version);
    }
    Ok(versions)
}
