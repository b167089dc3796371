//! Looking at both sides, and refusing all that can be refused before anything is made or stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_compose::stack::{self, ExternalKind};
use cluster_pb::types::v1 as pb;
use cluster_values::stack::stack_of;
use cluster_wire::states::{HasState, NodeRole, NodeState};

use super::context::Move;
use super::plan::Plan;
use super::{docker, files, images, volumes};
use crate::engine::{Host, escaped};
use crate::moving::additions::additions;
use crate::moving::data::{self, Folder, NONE, Sides, Wanted};
use crate::moving::instances::{self, Around, Instance, Worker};
use crate::moving::progress::{self, failed};
use crate::moving::{helper, items, specs, text};
use crate::{Application, Finding, Weight, shifts_owners};

const ADDITIONS: &str = "additions.yaml";
const DIGESTS: &str = "digests.yaml";

pub async fn plan(it: &mut Move<'_>) -> Result<Plan, Error> {
    let application = application(it).await?;
    let present = it.frontend.read_cluster(&mut it.client).await?;
    let mut choices: BTreeMap<String, String> = it.options.data_from.iter().cloned().collect();
    let is_volume = |name: &&String| present.has(ExternalKind::Volume, name);
    let existing = it.options.use_existing.iter().filter(is_volume);
    choices.extend(existing.map(|name| (name.clone(), NONE.to_owned())));
    let mut remarks = findings(&application, &choices)?;
    let around = around(it, &application).await?;
    let instances = instances::instances(&application, &around);
    refuse_unstoppable(it, &application, &around, &instances)?;
    let nodes = it.client.all_nodes(false).await?;
    let workers = workers(it, &nodes);
    if present.services().iter().any(|service| stack_of(service) == Some(it.name)) {
        let message = format!("the cluster has a stack `{}` already", it.name);
        return Err(Error::refused(message).hint(format!(
            "if an earlier --go made it, give the --dir of that move; else `clusterctl stack rm {}` removes it",
            it.name
        )));
    }

    let mut deploy = words(&application)?;
    let plain = present.read_stack(&deploy)?;
    let added = additions(&plain, &instances, around.only_machine().as_ref(), &workers)?;
    remarks.extend(added.lines());
    let comment = "What Docker did without being told. Give this file to each deploy, or merge it into yours.";
    deploy.extend(naming(keep(it, ADDITIONS, added.file(comment))?.as_deref()));
    let origins = Box::pin(images::origins(it, &plain, &application)).await?;
    let comment = "The images that ran on Docker. Only the move uses this file.";
    let digests = keep(it, DIGESTS, origins.digests.file(comment))?;
    let mut stack = present.read_stack(&[deploy.clone(), naming(digests.as_deref())].concat())?;

    let (instances, workers, choices) = (&instances, &workers, &choices);
    let sides = Sides { application: &application, instances, stack: &stack, workers, choices };
    let volumes = data::volumes(&sides)?;
    refuse_shifted_owners(it, &application, &volumes)?;

    let externals = stack.externals.clone();
    stack.externals.retain(|external| !is_brought(&application, &volumes, external));
    present.check_stack(&mut it.client, &mut stack).await?;
    stack.externals = externals;
    let unpublished = origins.unpublished;
    let mut plan =
        Plan { application, stack, deploy, digests, unpublished, volumes, present, remarks };
    files::refuse_taken(it, &plan).await?;
    volumes::refuse_taken(it, &plan)?;
    let folders: Vec<Folder> = plan.folders().cloned().collect();
    docker::refuse_other_writers(it, &plan.application.members, &folders).await?;
    refuse_folder_within(it, &folders, around.local().worker(workers))?;
    plan.remarks.extend(other_architectures(&folders, &nodes));
    Ok(plan)
}

/// The plan as it is now, which must need nothing that `earlier` has not brought over.
pub async fn again(it: &mut Move<'_>, earlier: &Plan) -> Result<Plan, Error> {
    let now = Box::pin(plan(it)).await?;
    let specs = |plan: &Plan| -> Vec<serde_json::Value> {
        let members = plan.application.members.iter();
        members.map(|member| serde_json::json!([member.id, member.json["Spec"]])).collect()
    };
    if let Some(name) = now.unpublished.keys().find(|name| !earlier.unpublished.contains_key(*name))
    {
        let message = format!("image {name} is no longer found in its registry");
        return Err(Error::refused(message).hint("repeat the command; it keeps what still fits"));
    }
    if now.folders().eq(earlier.folders()) && specs(&now) == specs(earlier) {
        return Ok(now);
    }
    let message = format!("{} has changed on Docker while its data was copied", it.name);
    Err(Error::refused(message).hint("repeat the command; it keeps what still fits"))
}

async fn application(it: &Move<'_>) -> Result<Application, Error> {
    // Before the files are written anew, without ports and replicas.
    for service in docker::services(it).await? {
        let namespace = &service["Spec"]["Labels"][stack::LABEL];
        let is_own = *namespace == it.name || service["Spec"]["Name"] == it.name;
        if let Some(folder) = specs::stopped_by(&service).filter(|_| is_own) {
            let message = format!("{} was stopped by a move whose files are in {folder}", it.name);
            return Err(Error::refused(message).hint("name the folder around that one with --dir"));
        }
    }
    let found = it.frontend.review(&it.docker).await?;
    let found =
        found.ok_or_else(|| Error::refused(format!("Docker has no application {}", it.name)))?;
    match found.name == it.name {
        true => Ok(found),
        false => Err(Error::usage(format!("here this application is called {}", found.name))
            .hint("repeat the command with that name")),
    }
}

/// Refuses what the report says cannot move. Returns what the user has to see to.
fn findings(
    application: &Application,
    choices: &BTreeMap<String, String>,
) -> Result<Vec<String>, Error> {
    let told = |finding: &Finding| format!("{}:{}: {}", finding.file, finding.line, finding.text);
    let open = || application.findings.iter().filter(|finding| !finding.is_settled_by(choices));
    let causes: Vec<String> = open().filter(|finding| finding.blocks).map(told).collect();
    if causes.is_empty() {
        return Ok(open().filter(|finding| finding.weight == Weight::NeedsYou).map(told).collect());
    }
    Err(Error { causes, ..Error::refused(format!("{} cannot move as it is", application.name)) })
}

async fn around(it: &Move<'_>, application: &Application) -> Result<Around, Error> {
    let mut around = Around { info: it.info.clone(), ..Around::default() };
    if !application.kind.is_of_swarm() {
        return Ok(around);
    }
    around.nodes = items(&it.docker.get("/nodes").await?).to_vec();
    for task in application.members.iter().flat_map(instances::telling_tasks) {
        let (id, image) =
            (instances::container_of(task), text(&task["Spec"]["ContainerSpec"]["Image"]));
        if task["NodeID"] == it.info["Swarm"]["NodeID"] {
            let found = it.docker.find(&format!("/containers/{}/json", escaped(id))).await?;
            around.containers.extend(found.map(|json| (id.to_owned(), json)));
        }
        if !around.images.contains_key(image) {
            let found = images::inspect(it, image).await?;
            around.images.extend(found.map(|json| (image.to_owned(), json)));
        }
    }
    Ok(around)
}

/// What a stop would not end, or would destroy.
fn refuse_unstoppable(
    it: &Move<'_>,
    application: &Application,
    around: &Around,
    instances: &[Instance],
) -> Result<(), Error> {
    for member in &application.members {
        let name = &member.name;
        let living = || member.tasks.iter().filter(|task| specs::lives(task));
        let is_away = |node: &&serde_json::Value| {
            node["Status"]["State"] != "ready" && living().any(|task| task["NodeID"] == node["ID"])
        };
        let (message, hint) = if member.json["HostConfig"]["AutoRemove"] == true {
            (
                format!(
                    "container {name} was started with --rm, so Docker would remove it when it stops"
                ),
                "start it without --rm first".to_owned(),
            )
        } else if specs::is_job(&member.json) && living().next().is_some() {
            (format!("job {name} still runs on Docker"), "wait until it has ended".to_owned())
        } else if let Some(node) = around.nodes.iter().find(is_away) {
            let node = text(&node["Description"]["Hostname"]);
            (
                format!("service {name} has a task on {node}, which the Swarm cannot reach"),
                format!("bring {node} back, or remove it with `docker node rm`"),
            )
        } else if instances.iter().any(|it| it.member == member.id && !it.is_known) {
            let image = text(&member.json["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]);
            (
                format!(
                    "this machine lacks the image of service {name}, which says where it keeps data"
                ),
                format!("`docker pull {image}`, or `docker load` it here"),
            )
        } else {
            continue;
        };
        return Err(Error::refused(message).hint(hint));
    }
    if instances.iter().all(|instance| !instance.is_running) && !application.kind.is_of_swarm() {
        return Err(Error::refused(format!("nothing of {} runs on Docker", it.name)).hint(
            "start it first; if an earlier --go has stopped it, give the --dir of that move",
        ));
    }
    Ok(())
}

/// The programs could not read such a copy, or would give it owners that the way back makes unreadable on Docker.
fn refuse_shifted_owners(
    it: &Move<'_>,
    application: &Application,
    volumes: &[Wanted],
) -> Result<(), Error> {
    let copied = volumes.iter().find(|volume| volume.from.is_some());
    let Some((how, Wanted { name, .. })) = shifts_owners(&it.info, application).zip(copied) else {
        return Ok(());
    };
    let message =
        format!("Docker {how}, so the files of volume {name} would have the wrong owners here");
    Err(Error::refused(message).hint(format!(
        "pack them with `tar` in a container, fill a volume of that name here, and add `--use-existing {name}`; \
         `--data-from {name}={NONE}` gives them up"
    )))
}

fn workers(it: &Move<'_>, nodes: &[pb::Node]) -> Vec<Worker> {
    // A socket may be forwarded from another machine.
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let is_here = matches!(it.docker.host(), Host::Unix(_)) && it.info["Name"] == hostname.trim();
    let is_own = |address: &str| {
        address.parse::<IpAddr>().is_ok_and(|address| UdpSocket::bind((address, 0)).is_ok())
    };
    let worker = |node: &pb::Node| {
        let address = node.description.as_ref()?.address.clone();
        let is_local = is_here && is_own(&address);
        Some(Worker { name: node.name.clone(), address, is_local })
    };
    nodes
        .iter()
        .filter(|node| node.is(NodeRole::Worker) && node.is(NodeState::Ready))
        .filter_map(worker)
        .collect()
}

/// With absolute paths: a later run may begin in another folder.
fn words(application: &Application) -> Result<Vec<String>, Error> {
    let mut words = vec![application.name.clone()];
    let paths = [("-c", &application.files), ("--env-file", &application.env_files)];
    for (flag, path) in
        paths.iter().flat_map(|(flag, paths)| paths.iter().map(move |it| (flag, it)))
    {
        let whole = std::path::absolute(path).map_err(failed("finding", path))?;
        words.extend([(*flag).to_owned(), whole.display().to_string()]);
    }
    words.extend(application.profiles.iter().map(|profile| format!("--profile={profile}")));
    Ok(words)
}

fn naming(file: Option<&Path>) -> Vec<String> {
    file.into_iter().flat_map(|file| ["-c".to_owned(), file.display().to_string()]).collect()
}

/// Writes a file of the application's folder, or removes that of an earlier attempt.
fn keep(it: &Move<'_>, name: &str, text: Option<String>) -> Result<Option<PathBuf>, Error> {
    let path = it.folder.join(name);
    match text {
        Some(text) => progress::write(&path, &text).map(|()| Some(path)),
        None => progress::remove(&path).map(|()| None),
    }
}

/// Whether the move makes an object that the files expect.
fn is_brought(application: &Application, volumes: &[Wanted], external: &stack::External) -> bool {
    match external.kind {
        ExternalKind::Volume => volumes.iter().any(|volume| volume.name == external.name),
        kind => files::objects(application, kind).iter().any(|object| object.name == external.name),
    }
}

/// The way back would overwrite the file that says how far it is.
fn refuse_folder_within(
    it: &Move<'_>,
    folders: &[Folder],
    local: Option<&str>,
) -> Result<(), Error> {
    let has_it = |folder: &&Folder| {
        let path = Path::new(&folder.path).canonicalize();
        Some(folder.node.as_str()) == local && path.is_ok_and(|path| it.folder.starts_with(path))
    };
    folders.iter().find(has_it).map_or(Ok(()), |folder| {
        let message = format!("{} is within {}, which is copied", it.folder.display(), folder.path);
        Err(Error::refused(message).hint("choose another folder with --dir"))
    })
}

fn other_architectures(folders: &[Folder], nodes: &[pb::Node]) -> Vec<String> {
    let names: BTreeSet<&str> = folders.iter().map(|folder| folder.node.as_str()).collect();
    let remark = |node: &pb::Node| {
        let architecture = &node.description.as_ref()?.arch;
        let is_other = node.is(NodeRole::Worker) && architecture != helper::architecture();
        (is_other && names.contains(node.name.as_str())).then(|| {
            format!("only a clusterctl for {architecture} can copy data back to {}", node.name)
        })
    };
    nodes.iter().filter_map(remark).collect()
}
