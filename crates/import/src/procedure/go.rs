//! `import docker APPLICATION --go`: the five steps.
//!
//! The first three leave the application on Docker as it is, and are planned anew by each run; they skip what the
//! cluster has already. The last two follow the file that the third ends with.

use std::time::{Instant, SystemTime};

use cluster_client::{Error, Exit};
use cluster_values::stack::stack_of;

use super::context::{Move, line, since};
use super::plan::Plan;
use super::{back, checks, docker, files, helper_jobs, images, volumes};
use crate::moving::order;
use crate::moving::progress::{Phase, Progress, unix_ms};

pub async fn run(it: &mut Move<'_>, progress: Option<Progress>) -> Result<(), Error> {
    let mut progress = match progress {
        None => Box::pin(prepare(it)).await?,
        Some(progress) if progress.phase == Phase::Moved => {
            it.say(format!("{} has moved already", it.name));
            refuse_both_sides(it, &progress).await?;
            refuse_removed_stack(it, &progress).await?;
            tell_next(it, &progress);
            return it.frontend.result(it.name);
        }
        Some(progress) => {
            refuse_to_go_on(it, &progress).await?;
            it.say(format!("going on with the move of {}", it.name));
            progress
        }
    };
    match Box::pin(switch(it, &mut progress)).await {
        Ok(()) => {
            tell_next(it, &progress);
            Ok(())
        }
        // It has moved, and only its name could not be printed.
        Err(error) if error.exit == Exit::ReaderLeft => it.enter(&mut progress, Phase::Moved),
        Err(error) if matches!(error.exit, Exit::Interrupted(_)) => Err(error),
        Err(error) => {
            it.frontend.error(&error);
            it.say(format!("the move failed, so {} goes back to Docker", it.name));
            Box::pin(back::bring(it, progress, false)).await?;
            let message = format!("{} did not move, and runs on Docker again", it.name);
            let hint = "correct what failed above, and repeat the command";
            Err(Error { exit: error.exit, ..Error::refused(message).hint(hint) })
        }
    }
}

/// After a `stack rm`, the application runs nowhere.
async fn refuse_removed_stack(it: &mut Move<'_>, progress: &Progress) -> Result<(), Error> {
    let (name, back) = (it.name, it.command("--back"));
    let services = it.client.all_services(false).await?;
    if services.iter().any(|service| stack_of(service) == Some(name)) {
        return Ok(());
    }
    let deploy = line(progress.deploy.iter().map(String::as_str));
    Err(Error::refused(format!("the stack {name} was removed from the cluster"))
        .hint(format!("`clusterctl stack deploy {deploy}` starts it here, `{back}` on Docker")))
}

async fn refuse_to_go_on(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    let back = it.command("--back");
    if progress.phase.leads_back() {
        let message = format!("{} is on its way back to Docker", it.name);
        return Err(Error::refused(message).hint(format!("`{back}` completes that first")));
    }
    match docker::running(it, progress).await?.first() {
        Some(member) if progress.phase != Phase::Stopping => {
            let message = format!("{member} was started on Docker again, so its data has changed");
            Err(Error::refused(message).hint(format!("`{back}` ends this move; then begin anew")))
        }
        // Compose gives a container that it makes anew another id.
        _ => docker::refuse_other_writers(it, &progress.members, &progress.folders).await,
    }
}

/// A deploy job or a unit of systemd may have started it again.
async fn refuse_both_sides(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    // A service that was removed makes the question fail, and does not run.
    let running = docker::running(it, progress).await.unwrap_or_default();
    running.first().map_or(Ok(()), |member| {
        Err(Error::refused(format!("{member} runs on Docker again, with data of its own"))
            .hint("stop it there, and turn off what starts it"))
    })
}

/// Steps 1 to 3.
async fn prepare(it: &mut Move<'_>) -> Result<Progress, Error> {
    helper_jobs::sweep(it).await?;
    files::sweep(it).await?;
    let plan = Box::pin(checks::plan(it)).await?;
    plan.remarks.iter().for_each(|remark| it.say(format!("notice: {remark}")));
    let prepared = Box::pin(bring_over(it, &plan)).await;
    // Copying may have taken hours.
    let plan = match prepared {
        Ok(()) => Box::pin(checks::again(it, &plan)).await,
        Err(error) => Err(error),
    };
    let plan = plan.inspect_err(|_| it.say(format!("{} runs on Docker as before", it.name)))?;
    let mut progress = Progress {
        phase: Phase::Stopping,
        cluster: it.cluster_id.clone(),
        docker: it.docker_id(plan.application.kind).to_owned(),
        kind: plan.application.kind,
        node_id: crate::moving::text(&it.info["Swarm"]["NodeID"]).to_owned(),
        folders: plan.folders().cloned().collect(),
        services: plan.stack.services.iter().map(|member| member.spec.name.clone()).collect(),
        depends_on: order::dependencies(&plan.stack),
        members: plan.application.members,
        deploy: plan.deploy,
        digests: plan.digests,
        stopped_at_ms: None,
        kept_folders: Vec::new(),
    };
    it.enter(&mut progress, Phase::Stopping)?;
    Ok(progress)
}

async fn bring_over(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    it.say("step 1 of 5: secrets");
    Box::pin(files::secrets(it, plan)).await?;
    it.say("step 2 of 5: configs, networks and images");
    files::configs(it, plan).await?;
    files::networks(it, plan).await?;
    Box::pin(images::load(it, plan)).await?;
    Box::pin(helper_jobs::rehearse(it, plan)).await?;
    it.say(format!("step 3 of 5: data, while {} runs on Docker", it.name));
    Box::pin(volumes::begin(it, plan)).await
}

/// Steps 4 and 5, during which the application is away.
async fn switch(it: &mut Move<'_>, progress: &mut Progress) -> Result<(), Error> {
    if progress.phase == Phase::Stopping {
        it.say(format!("step 4 of 5: stopping {} on Docker", it.name));
        let begun = Instant::now();
        docker::stop(it, progress).await?;
        it.say(format!("it has stopped, after {}", since(begun)));
        progress.stopped_at_ms = Some(unix_ms(SystemTime::now()));
        it.enter(progress, Phase::Finishing)?;
    }
    it.say(format!("step 5 of 5: the rest of the data, and starting {} here", it.name));
    if progress.phase == Phase::Finishing {
        volumes::finish(it, &progress.folders).await?;
        it.enter(progress, Phase::Starting)?;
    }
    let mut words = progress.deploy.clone();
    words
        .extend(progress.digests.iter().flat_map(|file| ["-c".into(), file.display().to_string()]));
    words.push(format!("--wait-timeout={}ms", it.patience().as_millis()));
    it.frontend.deploy_stack(&words).await?;
    it.enter(progress, Phase::Moved)
}

fn tell_next(it: &mut Move<'_>, progress: &Progress) {
    let name = it.name;
    let deploy = line(progress.deploy.iter().map(String::as_str));
    it.say(format!(
        "{name} runs in the cluster. On Docker it is stopped, and its old data is still there."
    ));
    it.say(format!("  see it:     clusterctl stack ps {name}"));
    it.say(format!("  change it:  clusterctl stack deploy {deploy}"));
    it.say(format!("  go back:    {}", it.command("--back")));
}
