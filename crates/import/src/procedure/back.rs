//! `import docker APPLICATION --back`, and the way back of a move that failed.

use std::time::Instant;

use cluster_client::Error;
use cluster_pb::control::v1::RemoveServiceRequest;
use cluster_values::stack::{name_of, stack_of};

use super::context::{Move, since};
use super::helper_jobs::ChangedFolder;
use super::{docker, files, helper_jobs, images, volumes};
use crate::moving::order::stop_order;
use crate::moving::progress::{Phase, Progress, Stored as _};

pub async fn run(it: &mut Move<'_>, progress: Option<Progress>) -> Result<(), Error> {
    let Some(progress) = progress else {
        // A move that was killed early may have left them.
        helper_jobs::sweep(it).await?;
        files::sweep(it).await?;
        let (name, folder) = (it.name, it.folder.display().to_string());
        if it.client.all_services(false).await?.iter().any(|it| is_of(it, name)) {
            let message = format!("{folder} knows of no move of {name}");
            return Err(Error::refused(message)
                .hint("run this in the folder where you ran --go, or give the same --dir"));
        }
        it.say(format!(
            "{name} is not in the cluster, and {folder} knows of no move: nothing to do"
        ));
        return it.frontend.result(name);
    };
    Box::pin(bring(it, progress, it.options.keep_old_data)).await?;
    it.frontend.result(it.name)
}

fn is_of(service: &cluster_pb::types::v1::Service, stack: &str) -> bool {
    stack_of(service) == Some(stack)
}

pub async fn bring(
    it: &mut Move<'_>,
    mut progress: Progress,
    keeps_old: bool,
) -> Result<(), Error> {
    let (name, begun) = (it.name, Instant::now());
    let done = Box::pin(steps(it, &mut progress, keeps_old)).await;
    if done.is_err() && progress.phase != Phase::Moved {
        it.say(format!("{name} is not back on Docker yet; `{}` goes on", it.command("--back")));
    }
    done?;
    // Docker has the application from here on, whether its tasks come up or not.
    Progress::remove(&it.folder)?;
    let running = docker::await_running(it, &progress).await;
    if running.is_ok() {
        it.say(format!("{name} runs on Docker again, after {}", since(begun)));
    }
    Box::pin(images::unload_helper(it, &progress.folders)).await;
    running
}

async fn steps(it: &mut Move<'_>, progress: &mut Progress, keeps_old: bool) -> Result<(), Error> {
    let name = it.name;
    let copies = progress.phase.is_ahead() && !keeps_old && !progress.folders.is_empty();
    if copies {
        // For a move of 0.3.0, this is the time of the progress file, which the next phase would advance.
        progress.stopped_at_ms = Some(progress.stop_time_ms(&it.folder)?);
    }
    let since_ms = progress.stopped_at_ms.filter(|_| !it.options.overwrite_changes);
    helper_jobs::sweep(it).await?;
    let changed = Box::pin(check(it, progress, keeps_old, copies, since_ms)).await?;
    protect_changes(it, progress, changed)?;
    let folders = progress.folders_to_copy_back();
    if progress.phase.is_ahead() {
        it.say(format!("step 1 of 3: stopping {name} here"));
        if progress.phase != Phase::CopyingBack {
            // It may have got more since.
            let services = it.client.all_services(false).await?;
            let own = services.iter().filter(|it| is_of(it, name)).map(|it| name_of(it).to_owned());
            progress.services.extend(own);
            progress.services.sort();
            progress.services.dedup();
            it.enter(progress, Phase::Leaving)?;
        }
        volumes::tell_of_others(it, progress).await?;
        Box::pin(remove_dependents(it, progress)).await?;
        it.frontend.remove_stack(&mut it.client, name).await?;
        helper_jobs::await_end(it, |service| progress.services.iter().any(|own| own == service))
            .await?;
    }
    if copies {
        it.say("step 2 of 3: copying what was written here into Docker's folders");
        it.enter(progress, Phase::CopyingBack)?;
        Box::pin(volumes::copy_back(it, &folders, since_ms)).await?;
    }
    if progress.phase == Phase::Stopping {
        docker::settle(it, progress).await?;
    }
    if progress.phase != Phase::Restoring {
        volumes::release(it, &folders, copies || !progress.phase.is_ahead()).await?;
        it.enter(progress, Phase::Restoring)?;
    }
    it.say(format!("step 3 of 3: starting {name} on Docker"));
    docker::restore(it, progress).await
}

/// Makes `--back` refuse to overwrite changed files. The return from a failed `--go` must not leave the application
/// stopped, so it skips their folders instead, and the volumes keep the cluster's data.
fn protect_changes(
    it: &mut Move<'_>,
    progress: &mut Progress,
    changed: Vec<ChangedFolder>,
) -> Result<(), Error> {
    if !it.options.go && !changed.is_empty() {
        let causes = changed.into_iter().flat_map(|folder| folder.lines).collect();
        let message = "going back would overwrite or delete files that were changed after the move";
        let back = it.command("--back");
        return Err(Error { causes, ..Error::refused(message) }.hint(format!(
            "copy the ones that you need to another folder, then run `{back} --overwrite-changes`; \
             `{back} --keep-old-data` keeps them, but does not copy the cluster's data back"
        )));
    }
    for ChangedFolder { place, lines } in changed {
        it.say(format!(
            "warning: {place} does not get the cluster's data, because files in it were changed during the move: {}",
            lines.join(", ")
        ));
        progress.kept_folders.push(place);
    }
    Ok(())
}

/// Removes the services that depend on others and waits for their tasks, so that they can flush their last writes.
/// `stack rm` cannot do that for a stack that 0.3.0 deployed, whose services have no label with their dependencies.
async fn remove_dependents(it: &mut Move<'_>, progress: &Progress) -> Result<(), Error> {
    let stack = it.name;
    let mut groups = stop_order(&progress.members, &progress.depends_on);
    // The last group is removed with the stack.
    groups.pop();
    for group in groups {
        let names: Vec<String> =
            group.iter().map(|member| format!("{stack}_{}", member.key)).collect();
        let is_in_group = |name: &str| names.iter().any(|known| known == name);
        for service in it.client.all_services(false).await? {
            if is_of(&service, stack) && is_in_group(name_of(&service)) {
                let request = RemoveServiceRequest { service: service.id.clone(), version: None };
                it.client.remove_service(request).await?;
                it.say(format!("service {} is removed", name_of(&service)));
            }
        }
        helper_jobs::await_end(it, is_in_group).await?;
    }
    Ok(())
}

/// Makes all checks that are possible while the application still runs here. Returns the folders with changed files.
async fn check(
    it: &mut Move<'_>,
    progress: &Progress,
    keeps_old: bool,
    copies: bool,
    since_ms: Option<u64>,
) -> Result<Vec<ChangedFolder>, Error> {
    if keeps_old && progress.phase == Phase::CopyingBack {
        return Err(Error::refused("Docker's folders are partly overwritten already")
            .hint("leave out --keep-old-data, so that the copy is completed"));
    }
    docker::refuse_removed(it, progress).await?;
    if !copies {
        return Ok(Vec::new());
    }
    if let Some(member) = docker::running(it, progress).await?.first() {
        let message = format!("{member} runs on Docker, and its data would be overwritten");
        return Err(Error::refused(message).hint(
            "stop it there and add --overwrite-changes to get the cluster's data, or keep Docker's with --keep-old-data",
        ));
    }
    docker::refuse_other_writers(it, &progress.members, &progress.folders).await?;
    let present = it.frontend.read_cluster(&mut it.client).await?;
    volumes::refuse_unfit(&*present, it.name, &progress.folders)?;
    Box::pin(images::load_helper(it, &progress.folders)).await?;
    // An interrupted copy has changed files itself. The copy saves any that were changed after the first check.
    let since_ms = since_ms.filter(|_| progress.phase != Phase::CopyingBack);
    let folders = progress.folders_to_copy_back();
    Box::pin(helper_jobs::check_folders(it, &folders, since_ms)).await
}
