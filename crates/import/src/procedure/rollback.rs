//! Moves an application from the cluster back to Docker: implements `import docker APPLICATION --back`, and the
//! automatic rollback of a failed migration (`--go`). A *member* is one of the application's Swarm services or plain
//! containers.

use std::time::Instant;

use cluster_client::Error;
use cluster_pb::control::v1::RemoveServiceRequest;
use cluster_values::stack::{name_of, stack_of};

use super::context::{MigrationContext, format_elapsed};
use super::helper_jobs::ChangedDir;
use super::{docker, helper_jobs, images, objects, volumes};
use crate::migration::order::stop_order;
use crate::migration::progress::{MigrationPhase, MigrationProgress, StateFile as _};

pub async fn run(
    ctx: &mut MigrationContext<'_>,
    progress: Option<MigrationProgress>,
) -> Result<(), Error> {
    let Some(progress) = progress else {
        // A migration that was killed early may have left helper jobs or the secret reader behind.
        helper_jobs::remove_jobs(ctx).await?;
        objects::remove_secret_reader(ctx).await?;
        let (name, dir) = (ctx.name, ctx.app_dir.display().to_string());
        if ctx.client.all_services(false).await?.iter().any(|service| is_in_stack(service, name)) {
            let message = format!("{dir} knows of no move of {name}");
            return Err(Error::refused(message)
                .hint("run this in the directory where you ran --go, or give the same --dir"));
        }
        ctx.print_progress(format!(
            "{name} is not in the cluster, and {dir} knows of no move: nothing to do"
        ));
        return ctx.frontend.print_result(name);
    };
    Box::pin(roll_back(ctx, progress, ctx.options.keep_old_data)).await?;
    ctx.frontend.print_result(ctx.name)
}

fn is_in_stack(service: &cluster_pb::types::v1::Service, stack: &str) -> bool {
    stack_of(service) == Some(stack)
}

pub async fn roll_back(
    ctx: &mut MigrationContext<'_>,
    mut progress: MigrationProgress,
    keep_old_data: bool,
) -> Result<(), Error> {
    let (name, started) = (ctx.name, Instant::now());
    let result = Box::pin(run_steps(ctx, &mut progress, keep_old_data)).await;
    if result.is_err() && progress.phase != MigrationPhase::Moved {
        ctx.print_progress(format!(
            "{name} is not back on Docker yet; `{}` resumes the rollback",
            ctx.command_with_flag("--back")
        ));
    }
    result?;
    // From this point the application belongs to Docker again, whether or not its tasks start.
    MigrationProgress::remove(&ctx.app_dir)?;
    let running = docker::await_running(ctx, &progress).await;
    if running.is_ok() {
        ctx.print_progress(format!(
            "{name} runs on Docker again, after {}",
            format_elapsed(started)
        ));
    }
    Box::pin(images::unload_helper(ctx, &progress.data_dirs)).await;
    running
}

async fn run_steps(
    ctx: &mut MigrationContext<'_>,
    progress: &mut MigrationProgress,
    keep_old_data: bool,
) -> Result<(), Error> {
    let name = ctx.name;
    let needs_copy = progress.phase.cluster_may_have_newer_data()
        && !keep_old_data
        && !progress.data_dirs.is_empty();
    if needs_copy {
        // Release 0.3.0 did not record the stop time, so the progress file's mtime is used in its place. Record that
        // time now, because the next phase rewrites the file and changes its mtime.
        progress.stopped_at_ms = Some(progress.stop_time_ms(&ctx.app_dir)?);
    }
    let since_ms = progress.stopped_at_ms.filter(|_| !ctx.options.overwrite_changes);
    helper_jobs::remove_jobs(ctx).await?;
    let changed =
        Box::pin(run_preflight_checks(ctx, progress, keep_old_data, needs_copy, since_ms)).await?;
    guard_changed_dirs(ctx, progress, changed)?;
    let dirs = progress.dirs_to_copy_back();
    if progress.phase.cluster_may_have_newer_data() {
        ctx.print_progress(format!("step 1 of 3: stopping {name} here"));
        if progress.phase != MigrationPhase::CopyingBack {
            // Services may have been added to the stack since the migration.
            let services = ctx.client.all_services(false).await?;
            let stack_services = services
                .iter()
                .filter(|listed| is_in_stack(listed, name))
                .map(|listed| name_of(listed).to_owned());
            progress.services.extend(stack_services);
            progress.services.sort();
            progress.services.dedup();
            ctx.enter_phase(progress, MigrationPhase::RemovingStack)?;
        }
        volumes::report_uncopied_volumes(ctx, progress).await?;
        Box::pin(remove_dependents(ctx, progress)).await?;
        ctx.frontend.remove_stack(&mut ctx.client, name).await?;
        helper_jobs::await_tasks_stopped(ctx, |service| {
            progress.services.iter().any(|known| known == service)
        })
        .await?;
    }
    if needs_copy {
        ctx.print_progress(
            "step 2 of 3: copying the data that was written here into Docker's directories",
        );
        ctx.enter_phase(progress, MigrationPhase::CopyingBack)?;
        Box::pin(volumes::copy_back(ctx, &dirs, since_ms)).await?;
    }
    if progress.phase == MigrationPhase::Stopping {
        docker::finish_interrupted_stop(ctx, progress).await?;
    }
    if progress.phase != MigrationPhase::Restoring {
        volumes::mark_replaceable(
            ctx,
            &dirs,
            needs_copy || !progress.phase.cluster_may_have_newer_data(),
        )
        .await?;
        ctx.enter_phase(progress, MigrationPhase::Restoring)?;
    }
    ctx.print_progress(format!("step 3 of 3: starting {name} on Docker"));
    docker::restore(ctx, progress).await
}

/// Handles the Docker directories in which files were changed after the migration. `--back` fails instead of
/// overwriting them. The automatic rollback of a failed `--go` must not leave the application stopped, so it skips
/// these directories instead, and the cluster's data stays in the volumes.
fn guard_changed_dirs(
    ctx: &mut MigrationContext<'_>,
    progress: &mut MigrationProgress,
    changed: Vec<ChangedDir>,
) -> Result<(), Error> {
    if !ctx.options.go && !changed.is_empty() {
        let causes = changed.into_iter().flat_map(|dir| dir.lines).collect();
        let message = "going back would overwrite or delete files that were changed after the move";
        let back_command = ctx.command_with_flag("--back");
        return Err(Error { causes, ..Error::refused(message) }.hint(format!(
            "copy the ones that you need to another directory, then run `{back_command} --overwrite-changes`; \
             `{back_command} --keep-old-data` keeps them, but does not copy the cluster's data back"
        )));
    }
    for ChangedDir { location, lines } in changed {
        ctx.print_progress(format!(
            "warning: {location} does not get the cluster's data, because files in it were changed during the move: {}",
            lines.join(", ")
        ));
        progress.skipped_dirs.push(location);
    }
    Ok(())
}

/// Removes the services that depend on others and waits for their tasks, so that they can flush their last writes.
/// `stack rm` cannot keep this order for a stack that release 0.3.0 deployed, whose services have no label with their
/// dependencies.
async fn remove_dependents(
    ctx: &mut MigrationContext<'_>,
    progress: &MigrationProgress,
) -> Result<(), Error> {
    let stack = ctx.name;
    let mut groups = stop_order(&progress.members, &progress.depends_on);
    // The last group is removed with the stack.
    groups.pop();
    for group in groups {
        let names: Vec<String> =
            group.iter().map(|member| format!("{stack}_{}", member.key)).collect();
        let is_in_group = |name: &str| names.iter().any(|known| known == name);
        for service in ctx.client.all_services(false).await? {
            if is_in_stack(&service, stack) && is_in_group(name_of(&service)) {
                let request = RemoveServiceRequest { service: service.id.clone(), version: None };
                ctx.client.remove_service(request).await?;
                ctx.print_progress(format!("service {} is removed", name_of(&service)));
            }
        }
        helper_jobs::await_tasks_stopped(ctx, is_in_group).await?;
    }
    Ok(())
}

/// Runs all checks that are possible while the application still runs in the cluster. Returns the directories with
/// changed files.
async fn run_preflight_checks(
    ctx: &mut MigrationContext<'_>,
    progress: &MigrationProgress,
    keep_old_data: bool,
    needs_copy: bool,
    since_ms: Option<u64>,
) -> Result<Vec<ChangedDir>, Error> {
    if keep_old_data && progress.phase == MigrationPhase::CopyingBack {
        return Err(Error::refused("Docker's directories are partly overwritten already")
            .hint("leave out --keep-old-data, so that the copy is completed"));
    }
    docker::ensure_members_exist(ctx, progress).await?;
    if !needs_copy {
        return Ok(Vec::new());
    }
    if let Some(member) = docker::running_members(ctx, progress).await?.first() {
        let message = format!("{member} runs on Docker, and its data would be overwritten");
        return Err(Error::refused(message).hint(
            "stop it there and add --overwrite-changes to get the cluster's data, or keep Docker's with --keep-old-data",
        ));
    }
    docker::ensure_no_other_writers(ctx, &progress.members, &progress.data_dirs).await?;
    let cluster = ctx.frontend.read_cluster(&mut ctx.client).await?;
    volumes::ensure_can_copy_back(&*cluster, ctx.name, &progress.data_dirs)?;
    Box::pin(images::load_helper(ctx, &progress.data_dirs)).await?;
    // After an interrupted copy, do not scan for changed files, because the copy has changed files itself. The resumed
    // copy still backs up files that were changed after the first attempt's scan.
    let since_ms = since_ms.filter(|_| progress.phase != MigrationPhase::CopyingBack);
    let dirs = progress.dirs_to_copy_back();
    Box::pin(helper_jobs::check_dirs(ctx, &dirs, since_ms)).await
}
