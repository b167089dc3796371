//! Stopping the application on Docker, and starting it there again. Nothing of it is removed.

use std::path::Path;
use std::time::Duration;

use cluster_client::Error;
use futures::future::join_all;
use serde_json::{Value, json};

use super::context::{Move, Wait};
use crate::Member;
use crate::engine::{Engine, escaped};
use crate::moving::data::{Anonymous, Folder};
use crate::moving::order::stop_order;
use crate::moving::progress::Progress;
use crate::moving::{LABEL, items, specs, text};

/// So often a service may change between reading and writing it.
const CONFLICTS_MAX: u32 = 10;
/// What Docker gives a container to stop, unless it has a time of its own.
const GRACE: Duration = Duration::from_secs(10);
/// For ports that the cluster still holds, and containers whose namespaces others use.
const START_WITHIN: Duration = Duration::from_secs(15);

/// None, unless this Docker manages a Swarm.
pub async fn services(it: &Move<'_>) -> Result<Vec<Value>, Error> {
    if it.info["Swarm"]["ControlAvailable"] != true {
        return Ok(Vec::new());
    }
    Ok(items(&it.docker.get("/services").await?).to_vec())
}

fn time_to_stop(it: &Move<'_>, progress: &Progress) -> Duration {
    let grace = |member: &Member| {
        let of_service = &member.json["Spec"]["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"];
        let of_container = member.json["Config"]["StopTimeout"].as_u64().map(Duration::from_secs);
        of_service.as_u64().map(Duration::from_nanos).or(of_container).unwrap_or(GRACE)
    };
    it.patience() + progress.members.iter().map(grace).max().unwrap_or(GRACE)
}

/// Returns when all containers of the application have stopped. A service stops before its dependencies, so that
/// it can flush its last writes.
pub async fn stop(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    let bound = time_to_stop(it, progress);
    let docker = &it.docker.waiting(bound);
    for volume in anonymous(progress) {
        hold(it, progress, volume).await?;
    }
    let folder = &it.folder.display().to_string();
    let stop = async |member: &Member| match progress.kind.is_of_swarm() {
        true => update(docker, member, |service| specs::stopped(service, folder)).await,
        false => {
            // Else it would come back with the next start of Docker.
            set_restart(docker, member, &json!({ "Name": "no" })).await?;
            docker.post(&path(false, member, "/stop"), &Value::Null).await?;
            Ok(())
        }
    };
    let mut stopped: Vec<&str> = Vec::new();
    for group in stop_order(&progress.members, &progress.depends_on) {
        stopped.extend(group.iter().copied().map(|member| member.name.as_str()));
        let mut stops = Vec::new();
        for member in group {
            stops.push(stop(member));
        }
        join_all(stops).await.into_iter().collect::<Result<(), Error>>()?;
        let wait = Wait::at_most(bound);
        loop {
            let names = running(it, progress).await?;
            let Some(member) = names.iter().find(|name| stopped.contains(name)) else { break };
            wait.more(|| format!("{member} still runs on Docker")).await?;
        }
    }
    Ok(())
}

/// After a stop that broke off: waits for the containers that Docker is still stopping. Else a service would get a
/// second task on the same data, and a container would stop after it was started.
pub async fn settle(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    if !progress.kind.is_of_swarm() {
        // Docker does not say which ones it is stopping. If this fails, starting them is still worth a try.
        let _ = stop(it, progress).await;
        return Ok(());
    }
    let wait = Wait::at_most(time_to_stop(it, progress));
    let services = services(it).await?;
    let is_stopped = |name: &&str| {
        services.iter().any(|it| it["Spec"]["Name"] == *name && specs::stopped_by(it).is_some())
    };
    while let Some(member) = running(it, progress).await?.into_iter().find(is_stopped) {
        wait.more(|| format!("{member} is still stopping on Docker")).await?;
    }
    Ok(())
}

/// The names of the members that have a container which runs.
pub async fn running<'a>(it: &Move<'_>, progress: &'a Progress) -> Result<Vec<&'a str>, Error> {
    let mut names = Vec::new();
    if progress.kind.is_of_swarm() {
        let tasks = tasks(it, progress).await?;
        let lives = |member: &&Member| {
            tasks.iter().any(|task| task["ServiceID"] == member.id && specs::lives(task))
        };
        names.extend(progress.members.iter().filter(lives).map(|member| member.name.as_str()));
        return Ok(names);
    }
    for member in &progress.members {
        let container = it.docker.find(&path(false, member, "/json")).await?;
        names.extend(container.filter(specs::runs).map(|_| member.name.as_str()));
    }
    Ok(names)
}

async fn tasks(it: &Move<'_>, progress: &Progress) -> Result<Vec<Value>, Error> {
    let ids: Vec<&str> = progress.members.iter().map(|member| member.id.as_str()).collect();
    let filter = escaped(&json!({ "service": ids }).to_string());
    Ok(items(&it.docker.get(&format!("/tasks?filters={filter}")).await?).to_vec())
}

/// Gives each member its old spec.
pub async fn restore(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    let docker = &it.docker.waiting(it.patience());
    let restore = async |member: &Member| {
        if progress.kind.is_of_swarm() {
            let kept: Vec<&Anonymous> =
                anonymous(progress).filter(|it| it.service == member.id).collect();
            // The stop may not have got to it.
            let spec = |now: &Value| match specs::stopped_by(now) {
                Some(_) => {
                    let mut spec = specs::restored(&member.json, &kept, &progress.node_id);
                    if let Some(node) = home(it, progress, member) {
                        specs::constrain(&mut spec, &format!("node.id=={node}"));
                    }
                    spec
                }
                None => now["Spec"].clone(),
            };
            return update(docker, member, spec).await;
        }
        set_restart(docker, member, &member.json["HostConfig"]["RestartPolicy"]).await?;
        if !specs::runs(&member.json) {
            return Ok(());
        }
        let wait = Wait::at_most(START_WITHIN);
        while let Err(error) = docker.post(&path(false, member, "/start"), &Value::Null).await {
            if wait.more(String::new).await.is_err() {
                return Err(error.into());
            }
        }
        Ok(())
    };
    // Dependencies start first. A member that fails does not keep the others from starting.
    let mut results = Vec::new();
    for group in stop_order(&progress.members, &progress.depends_on).into_iter().rev() {
        let mut starts = Vec::new();
        for member in group {
            starts.push(restore(member));
        }
        results.extend(join_all(starts).await);
    }
    results.into_iter().collect::<Result<(), Error>>()?;
    for volume in anonymous(progress) {
        remove(docker, &format!("/containers/{}", holder(volume))).await?;
    }
    Ok(())
}

fn home<'a>(it: &Move<'_>, progress: &Progress, member: &'a Member) -> Option<&'a str> {
    specs::home(member, &progress.folders).filter(|_| it.info["Swarm"]["Nodes"] != 1)
}

/// Until each service that had a running task has one.
pub async fn await_running(it: &mut Move<'_>, progress: &Progress) -> Result<(), Error> {
    if !progress.kind.is_of_swarm() {
        return Ok(());
    }
    for volume in anonymous(progress) {
        let (name, target) = (&volume.name, &volume.target);
        it.say(format!(
            "notice: to keep its data at {target}, a service now names the volume {name}"
        ));
    }
    for member in &progress.members {
        if let Some(node) = home(it, progress, member) {
            let name = &member.name;
            it.say(format!(
                "notice: to keep its data, {name} now has the constraint node.id=={node}"
            ));
        }
    }
    let runs = |task: &Value| task["Status"]["State"] == "running";
    let wait = Wait::at_most(it.patience());
    loop {
        let tasks = tasks(it, progress).await?;
        let is_missing = |member: &&Member| {
            let runs_now = tasks.iter().any(|task| task["ServiceID"] == member.id && runs(task));
            member.tasks.iter().any(runs) && !runs_now
        };
        let Some(member) = progress.members.iter().find(is_missing) else { return Ok(()) };
        let name = &member.name;
        let waited =
            wait.more(|| format!("service {name} is back on Docker, but does not run")).await;
        waited.map_err(|error| error.hint(format!("`docker service ps {name}` says why")))?;
    }
}

pub async fn refuse_removed(it: &Move<'_>, progress: &Progress) -> Result<(), Error> {
    let is_service = progress.kind.is_of_swarm();
    for member in &progress.members {
        let path = path(is_service, member, if is_service { "" } else { "/json" });
        if it.docker.find(&path).await?.is_none() {
            let message =
                format!("{} was removed from Docker, so there is no way back", member.name);
            return Err(Error::refused(message).hint(
                "deploy the application on Docker anew, and fetch its data with `clusterctl cp`",
            ));
        }
    }
    Ok(())
}

/// Their writes would be missed by the copy, and undone by the way back.
pub async fn refuse_other_writers(
    it: &Move<'_>,
    members: &[Member],
    folders: &[Folder],
) -> Result<(), Error> {
    let is_own = |id: &Value| members.iter().any(|member| *id == member.id);
    let mut writers: Vec<(String, String)> = Vec::new();
    for container in items(&it.docker.get("/containers/json").await?) {
        if !is_own(&container["Id"]) && !is_own(&container["Labels"]["com.docker.swarm.service.id"])
        {
            let name =
                format!("container {}", text(&container["Names"][0]).trim_start_matches('/'));
            let written = items(&container["Mounts"]).iter().filter(|mount| mount["RW"] == true);
            writers.extend(written.map(|mount| (name.clone(), folder_of(it, mount, "Name"))));
        }
    }
    for service in services(it).await?.iter().filter(|service| !is_own(&service["ID"])) {
        let spec = &service["Spec"];
        if spec["Mode"]["Replicated"]["Replicas"] != 0 && specs::stopped_by(service).is_none() {
            let name = format!("service {}", text(&spec["Name"]));
            let mounts = items(&spec["TaskTemplate"]["ContainerSpec"]["Mounts"]).iter();
            let written = mounts.filter(|mount| mount["ReadOnly"] != true);
            writers.extend(written.map(|mount| (name.clone(), folder_of(it, mount, "Source"))));
        }
    }
    for Folder { volume, path, .. } in folders {
        if let Some((name, _)) = writers.iter().find(|(_, it)| Path::new(it).starts_with(path)) {
            let message =
                format!("{name} on Docker writes {path} too, the data of volume {volume}");
            return Err(Error::refused(message).hint("stop it first"));
        }
    }
    Ok(())
}

/// `key` has the name, if the mount is of a volume.
fn folder_of(it: &Move<'_>, mount: &Value, key: &str) -> String {
    match mount["Type"] == "volume" {
        true => format!("{}/volumes/{}/_data", text(&it.info["DockerRootDir"]), text(&mount[key])),
        false => text(&mount["Source"]).to_owned(),
    }
}

async fn update(
    docker: &Engine,
    member: &Member,
    spec: impl Fn(&Value) -> Value,
) -> Result<(), Error> {
    if specs::is_job(&member.json) {
        return Ok(());
    }
    let mut conflicts = 0;
    loop {
        let now = docker.get(&path(true, member, "")).await?;
        let wanted = spec(&now);
        if wanted == now["Spec"] {
            return Ok(());
        }
        let update = path(true, member, &format!("/update?version={}", now["Version"]["Index"]));
        match docker.post(&update, &wanted).await {
            Err(error)
                if error.to_string().ends_with("out of sequence") && conflicts < CONFLICTS_MAX =>
            {
                conflicts += 1;
            }
            done => return Ok(done.map(drop)?),
        }
    }
}

async fn set_restart(docker: &Engine, member: &Member, policy: &Value) -> Result<(), Error> {
    docker.post(&path(false, member, "/update"), &json!({ "RestartPolicy": policy })).await?;
    Ok(())
}

fn path(is_service: bool, member: &Member, rest: &str) -> String {
    format!("/{}/{}{rest}", if is_service { "services" } else { "containers" }, escaped(&member.id))
}

fn anonymous(progress: &Progress) -> impl Iterator<Item = &Anonymous> {
    progress.folders.iter().filter_map(|folder| folder.anonymous.as_ref())
}

fn holder(volume: &Anonymous) -> String {
    format!("clusterctl-keeps-{}", volume.name.chars().take(12).collect::<String>())
}

/// A Swarm removes the anonymous volumes of a task with it, unless another container has them. This one never runs.
async fn hold(it: &Move<'_>, progress: &Progress, volume: &Anonymous) -> Result<(), Error> {
    let name = holder(volume);
    if it.docker.find(&format!("/containers/{name}/json")).await?.is_some() {
        return Ok(());
    }
    // Docker would make an empty one of this name.
    it.docker.get(&format!("/volumes/{}", escaped(&volume.name))).await?;
    let filter = escaped(&json!({ "volume": [volume.name] }).to_string());
    let users = it.docker.get(&format!("/containers/json?all=1&filters={filter}")).await?;
    let own = anonymous(progress).filter(|other| other.service == volume.service);
    let mounts: Vec<Value> =
        own.map(|it| json!({ "Type": "volume", "Source": it.name, "Target": it.target })).collect();
    let container = json!({
        "Image": users[0]["ImageID"],
        "Entrypoint": ["/never-runs"],
        "Labels": { LABEL: it.name },
        "HostConfig": { "Mounts": mounts, "NetworkMode": "none" },
    });
    it.docker.post(&format!("/containers/create?name={name}"), &container).await?;
    Ok(())
}

/// Of what a move has made. Fine if it is gone.
pub async fn remove(docker: &Engine, path: &str) -> Result<(), Error> {
    match docker.delete(path).await {
        Err(error) if error.status() != Some(404) => Err(error.into()),
        _ => Ok(()),
    }
}
