//! `Exec`: a program in a running task, for users who may change services.
//!
//! Who ran what, where and when is in this manager's log; values of the environment are not.
//!
//! The path of an `exec`: the client's stream goes to the manager that holds the worker's session (`dispatch/exec.rs`).
//! `worker/src/exec.rs` opens a separate connection for it, so a slow client delays only itself, and starts the program
//! through the shim.

use std::time::Duration;

use cluster_daemon::OnError;
use cluster_identity::{Peer, Role};
use cluster_model::ClusterVersion;
use cluster_model::event::{Event, Happened, Kind};
use cluster_model::{Observed, State, Task};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::copy_files::Action;
use cluster_wire::{Code, Failure};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::context::Context;
use crate::dispatch::exec::{self, QUEUE};
use crate::lookup;

/// Without a leader, a shell is wanted more than ever: then what is known here has to do.
const READ_MAX: Duration = Duration::from_secs(1);
/// Characters of a command that are logged.
const COMMAND_SHOWN: usize = 1000;

pub async fn run(
    context: &Context,
    caller: Peer,
    mut user: Streaming<pb::ExecRequest>,
) -> Result<ReceiverStream<Result<pb::ExecResponse, Status>>, Failure> {
    let first = exec::first(&mut user).await?;
    start(context, (caller.node_id, caller.role), first, user.boxed()).await
}

/// `caller`: the id and role in the certificate that asked for it.
pub(super) async fn start(
    context: &Context,
    (caller, role): (String, Role),
    start: pb::ExecStart,
    user: BoxStream<'static, Result<pb::ExecRequest, Status>>,
) -> Result<ReceiverStream<Result<pb::ExecResponse, Status>>, Failure> {
    let (field, args) = match &start.toolbox {
        Some(toolbox) => ("toolbox.args", &toolbox.args),
        None => ("args", &start.args),
    };
    let needs_no_args = start.copy.is_some() || start.own_command || only_looks(&start);
    if !needs_no_args && args.first().is_none_or(String::is_empty) {
        let problem = "names no program";
        return Err(Failure::invalid_field(format!("start.{field}"), problem));
    }
    let read = tokio::time::timeout(READ_MAX, context.read(false)).await;
    let view = read.ok().and_then(Result::ok).unwrap_or_else(|| context.raft.view());
    let task = find(&view.state, &start.target)?;
    let node = task.node.and_then(|id| view.state.node(id)).filter(|_| start.list_processes);
    if let Some(older) = node.filter(|node| !node.supports(ClusterVersion::V0_3)) {
        let message =
            format!("worker {} is of an older release, which lists no processes", older.name);
        return Err(Failure::new(Code::OlderWorker, message));
    }
    let place = context.dispatch.execs.place()?;
    let command = shown(&start);
    let command: String = command.chars().take(COMMAND_SHOWN).collect();
    let service = view.state.service(task.service).map(|service| service.spec.name.clone());
    let span = tracing::info_span!(
        "exec",
        caller,
        %role,
        task_id = %task.id,
        service = service.unwrap_or_default(),
        slot = task.slot,
        node_id = task.node.map(|node| node.to_string()).unwrap_or_default(),
        user = start.user,
        command,
    );
    let access = access(&start).and_then(|happened| {
        Event::of_task(&view.state, context.clock.now_ms(), Kind::Access, task, happened)
    });
    let line = context.dispatch.execs.open(task, start).await?;
    access.into_iter().for_each(|event| context.record_access(event));
    span.in_scope(|| tracing::info!("a user runs a program in a task"));
    let (out, receiver) = mpsc::channel(QUEUE);
    context.dispatch.calls.spawn("exec", OnError::Log, async move {
        let ended = exec::relay(user, line, out).await;
        let exit_code = ended.as_ref().and_then(|ended| ended.exit_code);
        let reason = ended.map_or_else(|| "one side left".to_owned(), |ended| ended.reason);
        span.in_scope(|| tracing::info!(exit_code, reason, "a user's program has ended"));
        drop(place);
    });
    Ok(ReceiverStream::new(receiver))
}

/// The worker answers by itself, and nothing runs in the task.
fn only_looks(start: &pb::ExecStart) -> bool {
    start.try_name.is_some() || start.list_processes
}

/// The command is left out: its arguments may hold secrets, and events reach more people than the log.
fn access(start: &pb::ExecStart) -> Option<Happened> {
    match start.copy.as_ref().map(|copy| &copy.action) {
        Some(Some(Action::Pack(_) | Action::Unpack(_))) => Some(Happened::Copied),
        Some(_) => None,
        None => (!only_looks(start)).then_some(Happened::Exec),
    }
}

/// What runs, as the log has it.
fn shown(start: &pb::ExecStart) -> String {
    if let Some(wanted) = &start.try_name {
        return format!("look up {}", wanted.name);
    }
    if start.list_processes && !start.check_ports.is_empty() {
        return "check the ports".to_owned();
    }
    if start.list_processes {
        return "list the processes".to_owned();
    }
    match (&start.copy, &start.toolbox) {
        (Some(copy), _) => copying(copy),
        (None, Some(toolbox)) => format!("{} of {}", toolbox.args.join(" "), toolbox.image),
        (None, None) if start.own_command => "the container's own".to_owned(),
        (None, None) => start.args.join(" "),
    }
}

fn copying(copy: &pb::CopyFiles) -> String {
    match &copy.action {
        Some(Action::Look(path)) => format!("look at {path}"),
        Some(Action::Pack(pack)) => format!("copy from {}", pack.path),
        Some(Action::Unpack(unpack)) => format!("copy into {}", unpack.folder),
        None => String::new(),
    }
}

/// The task that is meant by a service, `SERVICE.SLOT` or a task's id.
fn find<'a>(state: &'a State, text: &str) -> Result<&'a Task, Failure> {
    let of_slot = || {
        let (name, slot) = text.rsplit_once('.')?;
        let service = lookup::service_in_full(state, name)?;
        Some((service, slot.parse::<u32>().ok()?))
    };
    let tasks: Vec<&Task> = match lookup::service(state, text) {
        Ok(service) => state.tasks_of_service(service.id).collect(),
        Err(failure) if failure.code != Code::NotFound => return Err(failure),
        Err(_) => match of_slot() {
            Some((service, slot)) => state.tasks_of_slot(service.id, slot).collect(),
            // As logs name tasks: SERVICE.SLOT.ID.
            None => return by_id(state, text.rsplit('.').next().unwrap_or(text), text),
        },
    };
    let running = tasks.iter().filter(|task| may_have_container(task));
    // Not one that is being stopped, nor one that starts, if there is another; then the first slot, and there
    // the newest.
    let best = running.min_by_key(|task| {
        let is_up = task.status.state == Observed::Running;
        (!task.is_wanted(), !is_up, task.slot, u64::MAX - task.created_at_ms)
    });
    let none = || Failure::new(Code::NotNow, format!("no task of `{text}` runs"));
    best.copied().ok_or_else(none)
}

fn by_id<'a>(state: &'a State, id: &str, text: &str) -> Result<&'a Task, Failure> {
    let task = lookup::task(state, id).map_err(|failure| match failure.code {
        Code::NotFound => Failure::not_found("service or task", text),
        _ => failure,
    })?;
    if may_have_container(task) {
        return Ok(task);
    }
    Err(Failure::new(Code::NotNow, format!("task `{text}` does not run")))
}

/// While a task starts, its container may run already: a check may be why it does not get further.
fn may_have_container(task: &Task) -> bool {
    task.node.is_some() && matches!(task.status.state, Observed::Starting | Observed::Running)
}
