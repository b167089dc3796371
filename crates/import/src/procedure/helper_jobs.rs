//! The helper jobs that a migration runs in the cluster. They test whether the services can start, check Docker's data
//! directories for changes, and copy data back into these directories.
//!
//! Their containers wait for a client to attach before they run their command. A job to which no client attaches
//! therefore proves that its container can be created, without running anything. A command that this process executes
//! in a job's container is terminated when this process exits.

use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_client::Error;
use cluster_compose::stack::StackService;
use cluster_model::spec::ATTACHED_LABEL;
use cluster_pb::control::v1::{CreateServiceRequest, ExecStart, RemoveServiceRequest};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::stack::name_of;
use cluster_wire::states::{HasState, ObservedState, is_terminal};

use super::context::{BoundedPoller, MigrationContext};
use super::helper_protocol::{CHANGED, HELPER_COMMAND, MAX_PRINTED_PATHS, MIRROR, OVERWRITE, WAIT};
use super::plan::MigrationPlan;
use crate::migration::progress::{is_progress_path, progress_files_within, unix_ms};
use crate::migration::volume_plan::DataDir;
use crate::migration::{IMPORT_LABEL, helper_image};

/// Maximum run time of a job. It ensures that the jobs of a killed run stop and are then removed.
const MAX_JOB_DURATION: Duration = Duration::from_secs(24 * 3600);
const FINISHED_JOB_TTL_MS: u64 = 60_000;
/// Timeout for a job's first task to appear. Managers create the tasks of a global job immediately if any node is
/// eligible.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// A job's container exits with this code if no command is run in it for a minute.
const EXIT_CODE_IDLE_TIMEOUT: i32 = 124;

/// Returns a short identifier for an application name of any length and with any characters. The identifier can be
/// embedded in service names.
pub fn short_id(name: &str) -> String {
    let hash =
        name.bytes().fold(0, |hash: u32, byte| hash.wrapping_mul(257).wrapping_add(byte.into()));
    let alphanumeric: String = name.chars().filter(char::is_ascii_alphanumeric).take(20).collect();
    format!("{alphanumeric}-{hash:08x}")
}

fn job_name_prefix(ctx: &MigrationContext<'_>) -> String {
    format!("import-{}-", short_id(ctx.name))
}

/// Removes the application's helper jobs, including leftovers of a killed run, and waits for their tasks to stop.
pub async fn remove_jobs(ctx: &mut MigrationContext<'_>) -> Result<(), Error> {
    for service in ctx.client.all_services(false).await? {
        let labels = service.spec.as_ref().map(|spec| &spec.labels);
        let is_app_job = labels
            .and_then(|labels| labels.get(IMPORT_LABEL))
            .is_some_and(|value| value == ctx.name);
        if is_app_job && name_of(&service).starts_with("import-") {
            ctx.client
                .remove_service(RemoveServiceRequest { service: service.id, version: None })
                .await?;
        }
    }
    let prefix = job_name_prefix(ctx);
    await_tasks_stopped(ctx, |service| service.starts_with(&prefix)).await
}

/// Waits until no task of the services that `is_selected` accepts by name has a running container.
pub async fn await_tasks_stopped(
    ctx: &mut MigrationContext<'_>,
    is_selected: impl Fn(&str) -> bool,
) -> Result<(), Error> {
    let poller = BoundedPoller::new(ctx.wait_timeout());
    loop {
        let tasks = ctx.client.all_tasks("", "", false).await?;
        let is_active = |task: &&pb::Task| {
            is_selected(&task.service_name) && !task.node_id.is_empty() && !is_terminal(task)
        };
        let Some(task) = tasks.iter().find(is_active) else { return Ok(()) };
        poller
            .sleep_or_time_out(|| {
                format!("a task of {} on {} has not ended", task.service_name, task.node_name)
            })
            .await?;
    }
}

/// Creates each service's container on its eligible nodes as a dry run. This pulls the image while the application
/// still runs on Docker, and detects start failures early: no eligible node, or a missing registry login, user or
/// directory.
pub async fn dry_run_services(
    ctx: &mut MigrationContext<'_>,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let services = plan
        .stack
        .services
        .iter()
        .filter(|service| service.is_global() || service.spec.replicas > 0);
    for service in services.clone() {
        require_runtime(ctx, service, plan).await?;
    }
    let jobs = services.map(|service| {
        (format!("service {} cannot run here", service.key), dry_run_task(service, plan))
    });
    let result = start_jobs(ctx, Mode::GlobalJob, jobs.collect()).await;
    let cleanup = remove_jobs(ctx).await;
    result.and(cleanup)
}

/// Fails unless a node that the service may use offers its runtime. A dry run cannot show that, because only the built-in
/// runtime can create a container that waits for a client.
async fn require_runtime(
    ctx: &mut MigrationContext<'_>,
    service: &StackService,
    plan: &MigrationPlan,
) -> Result<(), Error> {
    let container = service.spec.task.as_ref().and_then(|task| task.container.as_ref());
    let runtime = container.and_then(|container| Some(&container.options.as_ref()?.runtime));
    let Some(runtime) = runtime.filter(|name| !name.is_empty()) else { return Ok(()) };
    let data_node = node_with_data(service, plan);
    let is_suitable = |node: &pb::Node| {
        let probe = node.description.as_ref().and_then(|it| it.runtimes.as_ref()?.oci.get(runtime));
        data_node.is_none_or(|name| name == node.name) && probe.is_some_and(|probe| probe.works)
    };
    if ctx.client.all_nodes(false).await?.iter().any(is_suitable) {
        return Ok(());
    }
    let key = &service.key;
    Err(Error::refused(format!(
        "service {key} cannot run here: its worker has no working runtime {runtime}"
    ))
    .hint("`clusterctl node inspect NODE` lists the runtimes of a worker"))
}

/// Returns the hostname of the node to which its imported data ties the service.
fn node_with_data<'a>(service: &StackService, plan: &'a MigrationPlan) -> Option<&'a str> {
    let mounts = &service.spec.task.as_ref()?.container.as_ref()?.mounts;
    let is_used = |dir: &&DataDir| mounts.iter().any(|mount| mount.source == dir.volume);
    plan.data_dirs()
        .find(is_used)
        .filter(|_| service.spec.replicas == 1)
        .map(|dir| dir.node.as_str())
}

fn dry_run_task(service: &StackService, plan: &MigrationPlan) -> pb::TaskSpec {
    let task = service.spec.task.clone().unwrap_or_default();
    let mut container = task.container.unwrap_or_default();
    let data_constraint = node_with_data(service, plan).map(hostname_constraint);
    let constraints = task.constraints.into_iter().chain(data_constraint).collect();
    container.mounts.retain(|mount| mount.kind() == Kind::Bind);
    let options = container.options.take().unwrap_or_default();
    let options = pb::ContainerOptions {
        devices: options.devices,
        privileged: options.privileged,
        cap_add: options.cap_add,
        security_opts: options.security_opts,
        userns: options.userns,
        ..Default::default()
    };
    let container = pb::ContainerSpec {
        image: container.image,
        entrypoint: container.entrypoint,
        args: container.args,
        env: container.env,
        user: container.user,
        mounts: container.mounts,
        options: Some(Box::new(options)),
        ..Default::default()
    };
    pb::TaskSpec { container: Some(container), constraints, ..Default::default() }
}

fn hostname_constraint(node: &str) -> String {
    format!("node.hostname=={node}")
}

/// A Docker data directory in which files were changed after the migration.
pub struct ChangedDir {
    pub location: String,
    /// The changed paths, as lines for the user.
    pub lines: Vec<String>,
}

/// Fails if a Docker data directory is missing or cannot be mounted. Returns the directories with files that changed
/// after `since_ms`, a timestamp from the local clock.
pub async fn check_dirs(
    ctx: &mut MigrationContext<'_>,
    dirs: &[DataDir],
    since_ms: Option<u64>,
) -> Result<Vec<ChangedDir>, Error> {
    let changed = Box::pin(run_checks(ctx, dirs, since_ms)).await;
    let cleanup = remove_jobs(ctx).await;
    changed.and_then(|changed| cleanup.map(|()| changed))
}

async fn run_checks(
    ctx: &mut MigrationContext<'_>,
    dirs: &[DataDir],
    since_ms: Option<u64>,
) -> Result<Vec<ChangedDir>, Error> {
    let mut changed_dirs = Vec::new();
    for dir in dirs {
        let (location, task) = (dir.location(), helper_task(ctx, dir, false));
        let service_id =
            start_single_job(ctx, format!("{location} cannot be written"), task).await?;
        let Some(since_ms) = since_ms else { continue };
        let age_arg = age_argument(since_ms);
        let args = [helper_image::BINARY_PATH, HELPER_COMMAND, CHANGED, "/to", age_arg.as_str()]
            .map(str::to_owned)
            .into();
        let exec = ExecStart { target: service_id, args, ..Default::default() };
        let output = ctx.frontend.exec(&mut ctx.client, exec).await.map_err(|error| Error {
            message: format!("looking for changed files in {location}: {error}"),
            ..error
        })?;
        let root = Path::new(&dir.path);
        let paths = output.lines().filter(|path| !is_progress_path(&root.join(path), &ctx.app_dir));
        let mut lines: Vec<String> = paths.map(|path| format!("{location}/{path}")).collect();
        if output.lines().count() >= MAX_PRINTED_PATHS {
            lines.push(format!("{location} may have more changed files"));
        }
        if !lines.is_empty() {
            changed_dirs.push(ChangedDir { location, lines });
        }
    }
    Ok(changed_dirs)
}

/// Converts a local timestamp to an age, because the worker's clock may differ from the local clock. The helper
/// subtracts the age from its own current time, so any delay before it runs would hide the earliest changes. Call this
/// only after the container has started.
fn age_argument(since_ms: u64) -> String {
    unix_ms(SystemTime::now()).saturating_sub(since_ms).to_string()
}

/// Mirrors each volume to its Docker directory, which must be on the same node. Files that changed after `since_ms`, a
/// timestamp from the local clock, are backed up first.
pub async fn mirror(
    ctx: &mut MigrationContext<'_>,
    dirs: &[DataDir],
    since_ms: Option<u64>,
) -> Result<(), Error> {
    let result = Box::pin(run_mirror_jobs(ctx, dirs, since_ms)).await;
    let cleanup = remove_jobs(ctx).await;
    result.and(cleanup)
}

async fn run_mirror_jobs(
    ctx: &mut MigrationContext<'_>,
    dirs: &[DataDir],
    since_ms: Option<u64>,
) -> Result<(), Error> {
    let error_context =
        |dir: &DataDir| format!("volume {} was not copied to {}", dir.volume, dir.location());
    for dir in dirs {
        let task = helper_task(ctx, dir, true);
        let service_id = start_single_job(ctx, error_context(dir), task).await?;
        let mut args: Vec<String> =
            [helper_image::BINARY_PATH, HELPER_COMMAND, MIRROR, "/from", "/to"]
                .map(str::to_owned)
                .into();
        args.push(since_ms.map_or_else(|| OVERWRITE.to_owned(), age_argument));
        let excluded = progress_files_within(Path::new(&dir.path), &ctx.app_dir);
        args.extend(excluded.iter().map(|file| file.display().to_string()));
        let exec = ExecStart { target: service_id, args, ..Default::default() };
        let output = ctx.frontend.exec(&mut ctx.client, exec).await.map_err(|error| {
            let causes = std::iter::once(error.message).chain(error.causes).collect();
            Error { message: error_context(dir), causes, ..error }
        })?;
        let (location, mut lines) = (dir.location(), output.lines());
        let summary = lines.next().unwrap_or_default();
        ctx.print_progress(format!("volume {} is copied to {location}: {summary}", dir.volume));
        let backup_dirs: Vec<&str> = lines.collect();
        for path in &backup_dirs {
            ctx.print_progress(format!(
                "warning: files that were changed after the move are saved in {location}/{path}; take what you \
                 need, and remove that directory"
            ));
        }
        if backup_dirs.len() >= MAX_PRINTED_PATHS {
            ctx.print_progress(format!(
                "warning: {location} may have more directories with saved files"
            ));
        }
    }
    Ok(())
}

/// Builds a task that runs the helper image with Docker's directory at `/to` and, if requested, the volume at `/from`.
fn helper_task(ctx: &MigrationContext<'_>, dir: &DataDir, with_volume: bool) -> pb::TaskSpec {
    let mount = |kind: Kind, source: &str, target: &str| pb::Mount {
        kind: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        ..Default::default()
    };
    let volume =
        pb::Mount { read_only: true, no_copy: true, ..mount(Kind::Volume, &dir.volume, "/from") };
    let docker_dir = mount(Kind::Bind, &dir.path, "/to");
    let container = pb::ContainerSpec {
        image: helper_image::image_name(ctx.name),
        args: [HELPER_COMMAND, WAIT].map(str::to_owned).into(),
        mounts: std::iter::once(docker_dir).chain(with_volume.then_some(volume)).collect(),
        ..Default::default()
    };
    pb::TaskSpec {
        container: Some(container),
        constraints: vec![hostname_constraint(&dir.node)],
        ..Default::default()
    }
}

/// Removes earlier jobs, starts one job and returns its ID. Jobs are started one at a time, because a job's container
/// exits if it waits a minute for a command, as it might while another job is in use.
async fn start_single_job(
    ctx: &mut MigrationContext<'_>,
    error_context: String,
    task: pb::TaskSpec,
) -> Result<String, Error> {
    remove_jobs(ctx).await?;
    Ok(start_jobs(ctx, Mode::ReplicatedJob, vec![(error_context, task)]).await?.remove(0))
}

/// Starts jobs, each paired with the context for its error message. Returns their IDs once all their containers have
/// started.
async fn start_jobs(
    ctx: &mut MigrationContext<'_>,
    mode: Mode,
    jobs: Vec<(String, pb::TaskSpec)>,
) -> Result<Vec<String>, Error> {
    let mut started = Vec::new();
    for (index, (error_context, task)) in jobs.into_iter().enumerate() {
        let spec = Some(job_spec(ctx, index, mode, task));
        match ctx.client.create_service(CreateServiceRequest { spec, ..Default::default() }).await {
            Ok(created) => started.push((error_context, created.id)),
            Err(error) => {
                return Err(Error { message: format!("{error_context}: {error}"), ..error });
            }
        }
    }
    for (error_context, id) in &started {
        let result = await_start(ctx, id).await;
        result.map_err(|error| Error { message: format!("{error_context}: {error}"), ..error })?;
    }
    Ok(started.into_iter().map(|(_, id)| id).collect())
}

fn job_spec(
    ctx: &MigrationContext<'_>,
    index: usize,
    mode: Mode,
    mut task: pb::TaskSpec,
) -> pb::ServiceSpec {
    let container = task.container.get_or_insert_default();
    container.labels.insert(ATTACHED_LABEL.to_owned(), "true".to_owned());
    container.stop_grace_period_ms = Some(0);
    task.restart =
        Some(pb::RestartPolicy { condition: Condition::None.into(), ..Default::default() });
    task.health = Some(pb::Health { ignore_image: true, ..Default::default() });
    let run_max_ms = MAX_JOB_DURATION.as_secs() * 1000;
    // Global jobs are the dry runs. They are checked one after another, so a finished job must be retained while an
    // earlier job still pulls its image.
    let ttl_ms = if mode == Mode::GlobalJob { run_max_ms } else { FINISHED_JOB_TTL_MS };
    let policy = pb::JobPolicy {
        ttl_after_finished_ms: Some(ttl_ms),
        max_run_duration_ms: Some(run_max_ms),
        ..Default::default()
    };
    pb::ServiceSpec {
        name: format!("{}{index}", job_name_prefix(ctx)),
        labels: [(IMPORT_LABEL.to_owned(), ctx.name.to_owned())].into(),
        mode: mode.into(),
        replicas: u32::from(mode == Mode::ReplicatedJob),
        task: Some(task),
        job: Some(policy),
        ..Default::default()
    }
}

/// Whether the task's container was started. It may already have exited with the idle timeout while another node or job
/// was still pulling its image.
fn has_started(task: &pb::Task) -> bool {
    task.is(ObservedState::Running) || task.exit_code == Some(EXIT_CODE_IDLE_TIMEOUT)
}

async fn await_start(ctx: &mut MigrationContext<'_>, service_id: &str) -> Result<(), Error> {
    let (placement_poller, mut poller, mut last_status) = (
        BoundedPoller::new(PLACEMENT_TIMEOUT),
        BoundedPoller::new(ctx.wait_timeout()),
        String::new(),
    );
    loop {
        let tasks = ctx.client.all_tasks(service_id, "", false).await?;
        let describe = |task: &pb::Task| {
            let reason = if task.error.is_empty() { &task.message } else { &task.error };
            format!("its task is {} on {}: {reason}", task.observed_state, task.node_name)
        };
        if tasks.is_empty() {
            placement_poller.sleep_or_time_out(String::new).await.map_err(|_| {
                Error::refused("no worker meets its constraints").hint(
                    "it starts on the machine with its data; `clusterctl node update --label-add` gives workers \
                     the labels of the Swarm's nodes",
                )
            })?;
            continue;
        }
        let waiting = tasks.iter().filter(|task| !has_started(task));
        if let Some(task) = waiting.clone().find(|task| is_terminal(task)) {
            return Err(Error::refused(describe(task)));
        }
        let status = waiting.map(describe).collect::<Vec<_>>().join("; ");
        if status.is_empty() {
            return Ok(());
        }
        // A pull that makes progress updates the task's message, which resets the timeout.
        if status != last_status {
            (poller, last_status) = (BoundedPoller::new(ctx.wait_timeout()), status);
        }
        poller.sleep_or_time_out(|| last_status.clone()).await?;
    }
}
