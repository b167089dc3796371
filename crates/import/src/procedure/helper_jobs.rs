//! Jobs that a move runs in the cluster.
//!
//! Their containers wait for somebody to ask for their command. So a job that nobody asks shows that its container can
//! be made, and runs nothing. A command that this program runs in a job's container ends with this program.

use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_client::Error;
use cluster_compose::stack::StackService;
use cluster_model::spec::ATTENDED_LABEL;
use cluster_pb::control::v1::{CreateServiceRequest, ExecStart, RemoveServiceRequest};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::stack::name_of;
use cluster_wire::states::{HasState, Observed, is_over};

use super::context::{Move, Wait};
use super::helper_protocol::{CHANGED, CHANGED_MAX, MIRROR, OVERWRITE, WAIT, WORD};
use super::plan::Plan;
use crate::moving::data::Folder;
use crate::moving::progress::{is_written_by_move, progress_files_within, unix_ms};
use crate::moving::{LABEL, helper};

/// The job of a run that was killed ends after so long, and is removed a moment later.
const RUN_MAX: Duration = Duration::from_secs(24 * 3600);
const TTL_MS: u64 = 60_000;
/// The managers make the tasks of a global job at once, if any node fits.
const PLACED_WITHIN: Duration = Duration::from_secs(5);
/// A job's container exits with this code if no command is run in it for a minute.
const EXIT_CODE_UNUSED: i32 = 124;

/// An application's name as a part of other names, whatever its length and its characters.
pub fn short(name: &str) -> String {
    let sum =
        name.bytes().fold(0, |sum: u32, byte| sum.wrapping_mul(257).wrapping_add(byte.into()));
    let plain: String = name.chars().filter(char::is_ascii_alphanumeric).take(20).collect();
    format!("{plain}-{sum:08x}")
}

fn prefix(it: &Move<'_>) -> String {
    format!("import-{}-", short(it.name))
}

/// Removes the jobs, also those of a run that was killed, and waits for their end.
pub async fn sweep(it: &mut Move<'_>) -> Result<(), Error> {
    for service in it.client.all_services(false).await? {
        let labels = service.spec.as_ref().map(|spec| &spec.labels);
        let is_own = labels.and_then(|labels| labels.get(LABEL)).is_some_and(|of| of == it.name);
        if is_own && name_of(&service).starts_with("import-") {
            it.client
                .remove_service(RemoveServiceRequest { service: service.id, version: None })
                .await?;
        }
    }
    let prefix = prefix(it);
    await_end(it, |service| service.starts_with(&prefix)).await
}

/// Until no task of these services has a container that runs.
pub async fn await_end(it: &mut Move<'_>, is_meant: impl Fn(&str) -> bool) -> Result<(), Error> {
    let wait = Wait::at_most(it.patience());
    loop {
        let tasks = it.client.all_tasks("", "", false).await?;
        let runs = |task: &&pb::Task| {
            is_meant(&task.service_name) && !task.node_id.is_empty() && !is_over(task)
        };
        let Some(task) = tasks.iter().find(runs) else { return Ok(()) };
        wait.more(|| {
            format!("a task of {} on {} has not ended", task.service_name, task.node_name)
        })
        .await?;
    }
}

/// Makes each service's container on the nodes that may run it. That pulls its image while the application still runs
/// on Docker, and finds what would keep it from starting: no node that fits, no login, no such user or folder.
pub async fn rehearse(it: &mut Move<'_>, plan: &Plan) -> Result<(), Error> {
    let members =
        plan.stack.services.iter().filter(|member| member.is_global() || member.spec.replicas > 0);
    let jobs = members
        .map(|member| (format!("service {} cannot run here", member.key), rehearsal(member, plan)));
    let done = start(it, Mode::GlobalJob, jobs.collect()).await;
    let swept = sweep(it).await;
    done.and(swept)
}

fn rehearsal(member: &StackService, plan: &Plan) -> pb::TaskSpec {
    let task = member.spec.task.clone().unwrap_or_default();
    let mut container = task.container.unwrap_or_default();
    let is_used =
        |folder: &&Folder| container.mounts.iter().any(|mount| mount.source == folder.volume);
    let home = plan.folders().find(is_used).filter(|_| member.spec.replicas == 1);
    let constraints =
        task.constraints.into_iter().chain(home.map(|folder| on(&folder.node))).collect();
    container.mounts.retain(|mount| mount.kind() == Kind::Bind);
    let options = container.options.take().unwrap_or_default();
    let options = pb::ContainerOptions {
        devices: options.devices,
        privileged: options.privileged,
        cap_add: options.cap_add,
        security_opts: options.security_opts,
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

fn on(node: &str) -> String {
    format!("node.hostname=={node}")
}

/// A folder of Docker in which files were changed after the move.
pub struct ChangedFolder {
    pub place: String,
    /// The changed paths, as lines for the user.
    pub lines: Vec<String>,
}

/// Refuses if a folder of Docker is gone or cannot be mounted. Returns the folders with files that changed after
/// `since_ms`, a time of this machine's clock.
pub async fn check_folders(
    it: &mut Move<'_>,
    folders: &[Folder],
    since_ms: Option<u64>,
) -> Result<Vec<ChangedFolder>, Error> {
    let changed = Box::pin(run_checks(it, folders, since_ms)).await;
    let swept = sweep(it).await;
    changed.and_then(|changed| swept.map(|()| changed))
}

async fn run_checks(
    it: &mut Move<'_>,
    folders: &[Folder],
    since_ms: Option<u64>,
) -> Result<Vec<ChangedFolder>, Error> {
    let mut all = Vec::new();
    for folder in folders {
        let (place, task) = (folder.place(), helper_task(it, folder, false));
        let service = start_alone(it, format!("{place} cannot be written"), task).await?;
        let Some(since_ms) = since_ms else { continue };
        let age_ms = age_argument(since_ms);
        let args =
            [helper::PROGRAM, WORD, CHANGED, "/to", age_ms.as_str()].map(str::to_owned).into();
        let exec = ExecStart { target: service, args, ..Default::default() };
        let changed = it.frontend.exec(&mut it.client, exec).await.map_err(|error| Error {
            message: format!("looking for changed files in {place}: {error}"),
            ..error
        })?;
        let root = Path::new(&folder.path);
        let paths =
            changed.lines().filter(|path| !is_written_by_move(&root.join(path), &it.folder));
        let mut lines: Vec<String> = paths.map(|path| format!("{place}/{path}")).collect();
        if changed.lines().count() >= CHANGED_MAX {
            lines.push(format!("{place} may have more changed files"));
        }
        if !lines.is_empty() {
            all.push(ChangedFolder { place, lines });
        }
    }
    Ok(all)
}

/// The worker's clock may differ from this machine's, so it gets an age rather than a time. Call this only when the
/// container runs, because any delay shortens the period that is checked.
fn age_argument(since_ms: u64) -> String {
    unix_ms(SystemTime::now()).saturating_sub(since_ms).to_string()
}

/// Makes each folder equal to its volume, which is on the same node. Files that changed after `since_ms`, a time of
/// this machine's clock, are saved first.
pub async fn mirror(
    it: &mut Move<'_>,
    folders: &[Folder],
    since_ms: Option<u64>,
) -> Result<(), Error> {
    let done = Box::pin(run_copiers(it, folders, since_ms)).await;
    let swept = sweep(it).await;
    done.and(swept)
}

async fn run_copiers(
    it: &mut Move<'_>,
    folders: &[Folder],
    since_ms: Option<u64>,
) -> Result<(), Error> {
    let failure =
        |folder: &Folder| format!("volume {} was not copied to {}", folder.volume, folder.place());
    for folder in folders {
        let task = helper_task(it, folder, true);
        let service = start_alone(it, failure(folder), task).await?;
        let mut args: Vec<String> =
            [helper::PROGRAM, WORD, MIRROR, "/from", "/to"].map(str::to_owned).into();
        args.push(since_ms.map_or_else(|| OVERWRITE.to_owned(), age_argument));
        let excluded = progress_files_within(Path::new(&folder.path), &it.folder);
        args.extend(excluded.iter().map(|file| file.display().to_string()));
        let exec = ExecStart { target: service, args, ..Default::default() };
        let said = it.frontend.exec(&mut it.client, exec).await.map_err(|error| {
            let causes = std::iter::once(error.message).chain(error.causes).collect();
            Error { message: failure(folder), causes, ..error }
        })?;
        let (place, mut lines) = (folder.place(), said.lines());
        let summary = lines.next().unwrap_or_default();
        it.say(format!("volume {} is copied to {place}: {summary}", folder.volume));
        let saved: Vec<&str> = lines.collect();
        for path in &saved {
            it.say(format!(
                "warning: files that were changed after the move are saved in {place}/{path}; take what you \
                 need, and remove that folder"
            ));
        }
        if saved.len() >= CHANGED_MAX {
            it.say(format!("warning: {place} may have more folders with saved files"));
        }
    }
    Ok(())
}

/// A task that runs this program with Docker's folder at `/to` and, if requested, the volume at `/from`.
fn helper_task(it: &Move<'_>, folder: &Folder, with_volume: bool) -> pb::TaskSpec {
    let mount = |kind: Kind, source: &str, target: &str| pb::Mount {
        kind: kind.into(),
        source: source.to_owned(),
        target: target.to_owned(),
        ..Default::default()
    };
    let volume = pb::Mount {
        read_only: true,
        no_copy: true,
        ..mount(Kind::Volume, &folder.volume, "/from")
    };
    let old = mount(Kind::Bind, &folder.path, "/to");
    let container = pb::ContainerSpec {
        image: helper::name(it.name),
        args: [WORD, WAIT].map(str::to_owned).into(),
        mounts: std::iter::once(old).chain(with_volume.then_some(volume)).collect(),
        ..Default::default()
    };
    pb::TaskSpec {
        container: Some(container),
        constraints: vec![on(&folder.node)],
        ..Default::default()
    }
}

/// Replaces the earlier jobs with one, and returns its id. A job that waited for its turn would end after a minute.
async fn start_alone(
    it: &mut Move<'_>,
    failure: String,
    task: pb::TaskSpec,
) -> Result<String, Error> {
    sweep(it).await?;
    Ok(start(it, Mode::ReplicatedJob, vec![(failure, task)]).await?.remove(0))
}

/// Starts jobs, each with what to say if it fails. Returns their ids, once all their containers wait.
async fn start(
    it: &mut Move<'_>,
    mode: Mode,
    jobs: Vec<(String, pb::TaskSpec)>,
) -> Result<Vec<String>, Error> {
    let mut started = Vec::new();
    for (number, (failure, task)) in jobs.into_iter().enumerate() {
        let spec = Some(job(it, number, mode, task));
        match it.client.create_service(CreateServiceRequest { spec, ..Default::default() }).await {
            Ok(created) => started.push((failure, created.id)),
            Err(error) => return Err(Error { message: format!("{failure}: {error}"), ..error }),
        }
    }
    for (failure, id) in &started {
        let waited = await_start(it, id).await;
        waited.map_err(|error| Error { message: format!("{failure}: {error}"), ..error })?;
    }
    Ok(started.into_iter().map(|(_, id)| id).collect())
}

fn job(it: &Move<'_>, number: usize, mode: Mode, mut task: pb::TaskSpec) -> pb::ServiceSpec {
    let container = task.container.get_or_insert_default();
    container.labels.insert(ATTENDED_LABEL.to_owned(), "true".to_owned());
    container.stop_grace_period_ms = Some(0);
    task.restart =
        Some(pb::RestartPolicy { condition: Condition::None.into(), ..Default::default() });
    task.health = Some(pb::Health { ignore_image: true, ..Default::default() });
    let run_max_ms = RUN_MAX.as_secs() * 1000;
    // The jobs of a rehearsal are checked in turn, so one that has ended must remain while an earlier one still pulls.
    let ttl_ms = if mode == Mode::GlobalJob { run_max_ms } else { TTL_MS };
    let policy = pb::JobPolicy {
        ttl_after_finished_ms: Some(ttl_ms),
        max_run_duration_ms: Some(run_max_ms),
        ..Default::default()
    };
    pb::ServiceSpec {
        name: format!("{}{number}", prefix(it)),
        labels: [(LABEL.to_owned(), it.name.to_owned())].into(),
        mode: mode.into(),
        replicas: u32::from(mode == Mode::ReplicatedJob),
        task: Some(task),
        job: Some(policy),
        ..Default::default()
    }
}

/// The container may have ended again while another node or job still pulled its image.
fn has_started(task: &pb::Task) -> bool {
    task.is(Observed::Running) || task.exit_code == Some(EXIT_CODE_UNUSED)
}

async fn await_start(it: &mut Move<'_>, service: &str) -> Result<(), Error> {
    let (placed, mut wait, mut last) =
        (Wait::at_most(PLACED_WITHIN), Wait::at_most(it.patience()), String::new());
    loop {
        let tasks = it.client.all_tasks(service, "", false).await?;
        let told = |task: &pb::Task| {
            let why = if task.error.is_empty() { &task.message } else { &task.error };
            format!("its task is {} on {}: {why}", task.observed_state, task.node_name)
        };
        if tasks.is_empty() {
            placed.more(String::new).await.map_err(|_| {
                Error::refused("no worker meets its constraints").hint(
                    "it starts on the machine with its data; `clusterctl node update --label-add` gives workers \
                     the labels of the Swarm's nodes",
                )
            })?;
            continue;
        }
        let waiting = tasks.iter().filter(|task| !has_started(task));
        if let Some(task) = waiting.clone().find(|task| is_over(task)) {
            return Err(Error::refused(told(task)));
        }
        let now = waiting.map(told).collect::<Vec<_>>().join("; ");
        if now.is_empty() {
            return Ok(());
        }
        // A pull that gets on says so.
        if now != last {
            (wait, last) = (Wait::at_most(it.patience()), now);
        }
        wait.more(|| last.clone()).await?;
    }
}
