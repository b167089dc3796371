//! Preflight checks: inspects Docker and the cluster, builds the migration plan, and fails early, before anything is
//! created or stopped. A *member* is one of the application's Swarm services or plain containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_compose::stack::{self, ExternalKind};
use cluster_pb::types::v1 as pb;
use cluster_values::stack::stack_of;
use cluster_wire::states::{HasState, NodeRole, NodeState};

use super::context::MigrationContext;
use super::plan::MigrationPlan;
use super::{docker, images, objects, volumes};
use crate::engine::{DockerEndpoint, percent_encode};
use crate::migration::instances::{self, ClusterWorker, ContainerInstance, DockerEnvironment};
use crate::migration::overrides::compute_overrides;
use crate::migration::progress::{self, io_error};
use crate::migration::volume_plan::{self, DataDir, NO_SOURCE, PlannedVolume, VolumePlanInput};
use crate::migration::{helper_image, json_array, json_str, specs};
use crate::{Application, Finding, Severity, uid_remap_reason};

const OVERRIDES_FILE: &str = "additions.yaml";
const DIGESTS_FILE: &str = "digests.yaml";

pub async fn build_plan(ctx: &mut MigrationContext<'_>) -> Result<MigrationPlan, Error> {
    let application = review_application(ctx).await?;
    let cluster = ctx.frontend.read_cluster(&mut ctx.client).await?;
    let mut choices: BTreeMap<String, String> = ctx.options.data_from.iter().cloned().collect();
    let is_volume = |name: &&String| cluster.has_object(ExternalKind::Volume, name);
    let existing = ctx.options.use_existing.iter().filter(is_volume);
    choices.extend(existing.map(|name| (name.clone(), NO_SOURCE.to_owned())));
    let mut notices = check_findings(&application, &choices)?;
    let env = inspect_environment(ctx, &application).await?;
    let instances = instances::list_instances(&application, &env);
    ensure_stoppable(ctx, &application, &env, &instances)?;
    let nodes = ctx.client.all_nodes(false).await?;
    let workers = ready_workers(ctx, &nodes);
    if cluster.services().iter().any(|service| stack_of(service) == Some(ctx.name)) {
        let message = format!("the cluster has a stack `{}` already", ctx.name);
        return Err(Error::refused(message).hint(format!(
            "if an earlier --go made it, give the --dir of that move; else `clusterctl stack rm {}` removes it",
            ctx.name
        )));
    }

    let mut deploy_args = stack_deploy_args(&application)?;
    let base_stack = cluster.read_stack(&deploy_args)?;
    let overrides =
        compute_overrides(&base_stack, &instances, env.only_possible_host().as_ref(), &workers)?;
    notices.extend(overrides.notices());
    let comment = "What Docker did without being told. Give this file to each deploy, or merge it into yours.";
    deploy_args.extend(compose_file_args(
        write_or_remove(ctx, OVERRIDES_FILE, overrides.to_compose_file(comment))?.as_deref(),
    ));
    let sources = Box::pin(images::resolve_sources(ctx, &base_stack, &application)).await?;
    let comment = "The images that ran on Docker. Only the move uses this file.";
    let digests_file =
        write_or_remove(ctx, DIGESTS_FILE, sources.digest_pins.to_compose_file(comment))?;
    let mut stack = cluster
        .read_stack(&[deploy_args.clone(), compose_file_args(digests_file.as_deref())].concat())?;

    let (instances, workers, choices) = (&instances, &workers, &choices);
    let input =
        VolumePlanInput { application: &application, instances, stack: &stack, workers, choices };
    let volumes = volume_plan::plan_volumes(&input)?;
    ensure_no_uid_remap(ctx, &application, &volumes)?;

    let externals = stack.externals.clone();
    stack.externals.retain(|external| !is_created_by_migration(&application, &volumes, external));
    cluster.check_stack(&mut ctx.client, &mut stack).await?;
    stack.externals = externals;
    let unpublished_images = sources.unpublished;
    let mut plan = MigrationPlan {
        application,
        stack,
        deploy_args,
        digests_file,
        unpublished_images,
        volumes,
        cluster,
        notices,
    };
    objects::ensure_copyable(ctx, &plan).await?;
    volumes::ensure_no_conflicts(ctx, &plan)?;
    let dirs: Vec<DataDir> = plan.data_dirs().cloned().collect();
    docker::ensure_no_other_writers(ctx, &plan.application.members, &dirs).await?;
    ensure_app_dir_not_copied(ctx, &dirs, env.local_host().find_worker(workers))?;
    plan.notices.extend(architecture_notices(&dirs, &nodes));
    Ok(plan)
}

/// Builds the plan again, and fails if the new plan needs an image or data that was not copied under the `earlier`
/// plan.
pub async fn revalidate_plan(
    ctx: &mut MigrationContext<'_>,
    earlier: &MigrationPlan,
) -> Result<MigrationPlan, Error> {
    let current = Box::pin(build_plan(ctx)).await?;
    let member_specs = |plan: &MigrationPlan| -> Vec<serde_json::Value> {
        let members = plan.application.members.iter();
        members.map(|member| serde_json::json!([member.id, member.json["Spec"]])).collect()
    };
    if let Some(name) = current
        .unpublished_images
        .keys()
        .find(|name| !earlier.unpublished_images.contains_key(*name))
    {
        let message = format!("image {name} is no longer found in its registry");
        return Err(Error::refused(message)
            .hint("repeat the command; copies that are still valid are reused"));
    }
    if current.data_dirs().eq(earlier.data_dirs())
        && member_specs(&current) == member_specs(earlier)
    {
        return Ok(current);
    }
    let message = format!("{} has changed on Docker while its data was copied", ctx.name);
    Err(Error::refused(message).hint("repeat the command; copies that are still valid are reused"))
}

async fn review_application(ctx: &MigrationContext<'_>) -> Result<Application, Error> {
    // Check for a migration in progress first. The review below would regenerate the Compose files from the specs of
    // the stopped services, which have no ports or replicas.
    for service in docker::list_services(ctx).await? {
        let namespace = &service["Spec"]["Labels"][stack::STACK_LABEL];
        let is_in_app = *namespace == ctx.name || service["Spec"]["Name"] == ctx.name;
        if let Some(dir) = specs::migration_dir(&service).filter(|_| is_in_app) {
            let message = format!("{} was stopped by a move whose files are in {dir}", ctx.name);
            return Err(Error::refused(message).hint("pass its parent directory as --dir"));
        }
    }
    let reviewed = ctx.frontend.write_and_review(&ctx.docker).await?;
    let reviewed = reviewed
        .ok_or_else(|| Error::refused(format!("Docker has no application {}", ctx.name)))?;
    if reviewed.name == ctx.name {
        Ok(reviewed)
    } else {
        Err(Error::usage(format!("here this application is called {}", reviewed.name))
            .hint("repeat the command with that name"))
    }
}

/// Fails if an unresolved finding blocks the migration. Otherwise returns the findings that need the user's attention.
fn check_findings(
    application: &Application,
    choices: &BTreeMap<String, String>,
) -> Result<Vec<String>, Error> {
    let format_finding =
        |finding: &Finding| format!("{}:{}: {}", finding.file, finding.line, finding.text);
    let unresolved =
        || application.findings.iter().filter(|finding| !finding.is_resolved_by(choices));
    let causes: Vec<String> =
        unresolved().filter(|finding| finding.blocks).map(format_finding).collect();
    if causes.is_empty() {
        return Ok(unresolved()
            .filter(|finding| finding.severity == Severity::ActionRequired)
            .map(format_finding)
            .collect());
    }
    Err(Error { causes, ..Error::refused(format!("{} cannot move as it is", application.name)) })
}

async fn inspect_environment(
    ctx: &MigrationContext<'_>,
    application: &Application,
) -> Result<DockerEnvironment, Error> {
    let mut env = DockerEnvironment { info: ctx.info.clone(), ..DockerEnvironment::default() };
    if !application.kind.is_swarm() {
        return Ok(env);
    }
    env.nodes = json_array(&ctx.docker.get("/nodes").await?).to_vec();
    for task in application.members.iter().flat_map(instances::tasks_with_data) {
        let (id, image) =
            (instances::task_container_id(task), json_str(&task["Spec"]["ContainerSpec"]["Image"]));
        if task["NodeID"] == ctx.info["Swarm"]["NodeID"] {
            let inspected = ctx
                .docker
                .get_optional(&format!("/containers/{}/json", percent_encode(id)))
                .await?;
            env.containers.extend(inspected.map(|json| (id.to_owned(), json)));
        }
        if !env.images.contains_key(image) {
            let inspected = images::inspect(ctx, image).await?;
            env.images.extend(inspected.map(|json| (image.to_owned(), json)));
        }
    }
    Ok(env)
}

/// Fails if the application cannot be stopped safely: containers would keep running, or data would be lost.
fn ensure_stoppable(
    ctx: &MigrationContext<'_>,
    application: &Application,
    env: &DockerEnvironment,
    instances: &[ContainerInstance],
) -> Result<(), Error> {
    for member in &application.members {
        let name = &member.name;
        let active_tasks = || member.tasks.iter().filter(|task| specs::is_task_active(task));
        let is_unreachable = |node: &&serde_json::Value| {
            node["Status"]["State"] != "ready"
                && active_tasks().any(|task| task["NodeID"] == node["ID"])
        };
        let (message, hint) = if member.json["HostConfig"]["AutoRemove"] == true {
            (
                format!(
                    "container {name} was started with --rm, so Docker would remove it when it stops"
                ),
                "start it without --rm first".to_owned(),
            )
        } else if specs::is_job(&member.json) && active_tasks().next().is_some() {
            (format!("job {name} still runs on Docker"), "wait until it has ended".to_owned())
        } else if let Some(node) = env.nodes.iter().find(is_unreachable) {
            let node = json_str(&node["Description"]["Hostname"]);
            (
                format!("service {name} has a task on {node}, which the Swarm cannot reach"),
                format!("bring {node} back, or remove it with `docker node rm`"),
            )
        } else if instances
            .iter()
            .any(|candidate| candidate.member_id == member.id && !candidate.all_mounts_known)
        {
            let image = json_str(&member.json["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]);
            (
                format!(
                    "this machine lacks the image of service {name}, which declares its data directories"
                ),
                format!("`docker pull {image}`, or `docker load` it here"),
            )
        } else {
            continue;
        };
        return Err(Error::refused(message).hint(hint));
    }
    if instances.iter().all(|instance| !instance.is_running) && !application.kind.is_swarm() {
        return Err(Error::refused(format!("nothing of {} runs on Docker", ctx.name)).hint(
            "start it first; if an earlier --go has stopped it, give the --dir of that move",
        ));
    }
    Ok(())
}

/// Fails if data would be copied from a Docker that remaps user IDs. Containers in the cluster could not read the copy,
/// or would create files that are unreadable on Docker after a rollback.
fn ensure_no_uid_remap(
    ctx: &MigrationContext<'_>,
    application: &Application,
    volumes: &[PlannedVolume],
) -> Result<(), Error> {
    let copied = volumes.iter().find(|volume| volume.source.is_some());
    let Some((reason, PlannedVolume { name, .. })) =
        uid_remap_reason(&ctx.info, application).zip(copied)
    else {
        return Ok(());
    };
    let message =
        format!("Docker {reason}, so the files of volume {name} would have the wrong owners here");
    Err(Error::refused(message).hint(format!(
        "pack them with `tar` in a container, fill a volume of that name here, and add `--use-existing {name}`; \
         `--data-from {name}={NO_SOURCE}` gives them up"
    )))
}

fn ready_workers(ctx: &MigrationContext<'_>, nodes: &[pb::Node]) -> Vec<ClusterWorker> {
    // The Docker socket may be forwarded from another host, so compare the hostnames as well.
    let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let is_docker_local =
        matches!(ctx.docker.host(), DockerEndpoint::Unix(_)) && ctx.info["Name"] == hostname.trim();
    let is_local_address = |address: &str| {
        address.parse::<IpAddr>().is_ok_and(|address| UdpSocket::bind((address, 0)).is_ok())
    };
    let to_worker = |node: &pb::Node| {
        let address = node.description.as_ref()?.address.clone();
        let is_local = is_docker_local && is_local_address(&address);
        Some(ClusterWorker { name: node.name.clone(), address, is_local })
    };
    nodes
        .iter()
        .filter(|node| node.is(NodeRole::Worker) && node.is(NodeState::Ready))
        .filter_map(to_worker)
        .collect()
}

/// Returns the arguments for `stack deploy`. Paths are absolute, because a later run may have another working
/// directory.
fn stack_deploy_args(application: &Application) -> Result<Vec<String>, Error> {
    let mut args = vec![application.name.clone()];
    let paths = [("-c", &application.files), ("--env-file", &application.env_files)];
    for (flag, path) in
        paths.iter().flat_map(|(flag, paths)| paths.iter().map(move |entry| (flag, entry)))
    {
        let absolute_path = std::path::absolute(path).map_err(io_error("finding", path))?;
        args.extend([(*flag).to_owned(), absolute_path.display().to_string()]);
    }
    args.extend(application.profiles.iter().map(|profile| format!("--profile={profile}")));
    Ok(args)
}

fn compose_file_args(file: Option<&Path>) -> Vec<String> {
    file.into_iter().flat_map(|file| ["-c".to_owned(), file.display().to_string()]).collect()
}

/// Writes a file in the application's directory. If `text` is `None`, removes the file that an earlier attempt may have
/// left.
fn write_or_remove(
    ctx: &MigrationContext<'_>,
    name: &str,
    text: Option<String>,
) -> Result<Option<PathBuf>, Error> {
    let path = ctx.app_dir.join(name);
    match text {
        Some(text) => progress::write_atomically(&path, &text).map(|()| Some(path)),
        None => progress::remove_if_exists(&path).map(|()| None),
    }
}

/// Whether the migration itself creates an external object that the Compose files refer to.
fn is_created_by_migration(
    application: &Application,
    volumes: &[PlannedVolume],
    external: &stack::ExternalObject,
) -> bool {
    match external.kind {
        ExternalKind::Volume => volumes.iter().any(|volume| volume.name == external.name),
        kind => objects::objects_of_kind(application, kind)
            .iter()
            .any(|object| object.name == external.name),
    }
}

/// Fails if the application's directory is inside a copied directory, because a rollback would overwrite the progress
/// file.
fn ensure_app_dir_not_copied(
    ctx: &MigrationContext<'_>,
    dirs: &[DataDir],
    local_worker: Option<&str>,
) -> Result<(), Error> {
    let contains_app_dir = |dir: &&DataDir| {
        let path = Path::new(&dir.path).canonicalize();
        Some(dir.node.as_str()) == local_worker
            && path.is_ok_and(|path| ctx.app_dir.starts_with(path))
    };
    dirs.iter().find(contains_app_dir).map_or(Ok(()), |dir| {
        let message = format!("{} is within {}, which is copied", ctx.app_dir.display(), dir.path);
        Err(Error::refused(message).hint("choose another directory with --dir"))
    })
}

fn architecture_notices(dirs: &[DataDir], nodes: &[pb::Node]) -> Vec<String> {
    let data_nodes: BTreeSet<&str> = dirs.iter().map(|dir| dir.node.as_str()).collect();
    let notice = |node: &pb::Node| {
        let architecture = &node.description.as_ref()?.arch;
        let is_mismatch = node.is(NodeRole::Worker) && architecture != helper_image::architecture();
        (is_mismatch && data_nodes.contains(node.name.as_str())).then(|| {
            format!("only a clusterctl for {architecture} can copy data back to {}", node.name)
        })
    };
    nodes.iter().filter_map(notice).collect()
}
