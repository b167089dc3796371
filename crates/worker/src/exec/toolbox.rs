//! A toolbox is a debug container that runs a command from another image next to a task's container, for images that
//! have no shell.
//!
//! *Flow*: the image is pulled if it is missing. The container shares the task's PID, network and IPC namespaces. Its
//! main process is the user's command, which starts when the user's exec attaches to the container.
//!
//! *On failure*: if the worker dies, the container exits with the command, and the restarted worker removes the
//! container.

use std::sync::atomic::{AtomicU32, Ordering};

use cluster_daemon::error_chain;
use cluster_image::{Image, ImageReference, PullPhase, PullProgress};
use cluster_model::TaskId;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{ExecEnded, ExecStart};
use cluster_runtime::{
    ContainerId, ContainerSpec, ContainerState, ImageRoot, Mount, RuntimeOptions,
};
use tokio::sync::watch;

use super::UserSender;
use super::command::{parse_env_entry, runtime_error_to_pb};
use crate::node::{Node, container_id};

/// Prefix of the IDs of toolbox containers. No task's container has it.
const ID_PREFIX: &str = "toolbox-";
/// The capability that is needed to access another process's files under `/proc`.
const PTRACE_CAPABILITY: &str = "SYS_PTRACE";
/// The task's name resolution files, which are also mounted into the toolbox.
const RESOLVER_FILES: [&str; 2] = ["hosts", "resolv.conf"];

pub struct Toolbox {
    id: ContainerId,
    /// Holding the image prevents the removal of its layers.
    _image: Image,
}

impl Toolbox {
    /// Creates and starts the container, whose command waits for the user to attach. Not cancel-safe.
    pub async fn create(
        node: &Node,
        task: TaskId,
        image: Image,
        args: Vec<String>,
        start: &ExecStart,
    ) -> Result<Self, ExecEnded> {
        let runtime = &node.drivers.runtime;
        let inspected = runtime
            .inspect(&container_id(task))
            .await
            .map_err(|error| runtime_error_to_pb(&error))?;
        let running = inspected.filter(|container| container.state == ContainerState::Running);
        let Some(task_pid) = running.and_then(|container| container.pid) else {
            return Err(failure_result("the task's container has ended"));
        };
        let spec = container_spec(node, task, &image, args, start, task_pid)?;
        let toolbox = Self { id: spec.id.clone(), _image: image };
        let started = async {
            runtime.create(&spec).await?;
            runtime.start(&toolbox.id).await
        };
        match node.health.track_call(format!("start of {}", toolbox.id), started).await {
            Ok(_) => Ok(toolbox),
            Err(error) => {
                toolbox.close(node).await;
                Err(runtime_error_to_pb(&error))
            }
        }
    }

    pub fn id(&self) -> &ContainerId {
        &self.id
    }

    pub async fn close(self, node: &Node) {
        remove(node, &self.id).await;
    }
}

/// Removes the container if it is a toolbox, which an earlier worker process has left behind. Returns whether the
/// container was a toolbox.
pub async fn remove_if_leftover(node: &Node, id: &ContainerId) -> bool {
    let is_toolbox = id.as_str().starts_with(ID_PREFIX);
    if is_toolbox {
        remove(node, id).await;
    }
    is_toolbox
}

async fn remove(node: &Node, id: &ContainerId) {
    if let Err(error) = node.drivers.runtime.remove(id, true).await {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(container = %id, error, "failed to remove a toolbox; retrying at the next start");
    }
}

/// Returns the image, and notifies the user if it has to be pulled. Cancel-safe.
pub(super) async fn ensure_image(
    node: &Node,
    image: &str,
    user: &UserSender,
) -> Result<Image, ExecEnded> {
    let reference: &ImageReference =
        &image.parse().map_err(|error| failure_result(error_chain(&error)))?;
    let (sender, mut progress) = watch::channel(PullProgress::default());
    let ensure = node.drivers.images.ensure(reference, sender);
    let notify = async {
        let is_pulling = |progress: &PullProgress| progress.phase == PullPhase::Pulling;
        if progress.wait_for(is_pulling).await.is_ok() {
            let text = format!("{} pulls {reference}\n", node.name);
            // Ignore errors: the caller detects a disconnected user.
            let _ = user.send(ToUser::Stderr(text.into_bytes())).await;
        }
        std::future::pending().await
    };
    let fetched = tokio::select! {
        fetched = ensure => fetched,
        never = notify => never,
    };
    fetched.map_err(|error| failure_result(error_chain(&error)))
}

fn failure_result(reason: impl Into<String>) -> ExecEnded {
    ExecEnded { exit_code: None, reason: reason.into() }
}

fn container_spec(
    node: &Node,
    task: TaskId,
    image: &Image,
    args: Vec<String>,
    start: &ExecStart,
    task_pid: u32,
) -> Result<ContainerSpec, ExecEnded> {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    let id = format!("{ID_PREFIX}{task}-{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
    let id = ContainerId::new(id).map_err(|error| failure_result(error.to_string()))?;
    let root = ImageRoot { volumes: Vec::new(), ..ImageRoot::from(image) };
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let resolver_files = RESOLVER_FILES.map(|name| (node.data.task_dir(task).join(name), name));
    let resolver_files = resolver_files.into_iter().filter(|(source, _)| source.exists());
    Ok(ContainerSpec {
        entrypoint: Some(args),
        env: start.env.iter().map(|entry| parse_env_entry(entry)).collect(),
        // Default to root: the image's own user may lack permission to inspect the task.
        user: Some(non_empty(&start.user).unwrap_or_else(|| "0".to_owned())),
        workdir: non_empty(&start.workdir).map(Into::into),
        hostname: Some("toolbox".to_owned()),
        mounts: resolver_files
            .map(|(source, name)| Mount::Bind {
                source,
                target: format!("/etc/{name}").into(),
                ro: true,
            })
            .collect(),
        options: RuntimeOptions {
            // The command starts only when the user attaches.
            waits_for_attach: true,
            // Share the namespaces of the task's process.
            join_namespaces_of: Some(task_pid),
            cap_add: vec![PTRACE_CAPABILITY.to_owned()],
            ..RuntimeOptions::default()
        },
        ..ContainerSpec::new(id, root)
    })
}
