//! A program of another image beside a task's container, for images that have no shell of their own.
//!
//! *Flow*: the image is pulled if it is not here, and a container made of it with the processes, the
//! network and the IPC of the task. Its command is the user's program, which the user's exec starts.
//! *On failure* of this worker the container ends with the program; what is left of it is cleared away at
//! the next start.

use std::sync::atomic::{AtomicU32, Ordering};

use cluster_daemon::chain;
use cluster_image::{Image, Phase, Progress, Reference};
use cluster_model::TaskId;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{ExecEnded, ExecStart};
use cluster_runtime::{ContainerId, ContainerSpec, ImageRoot, Mount, Options, State};
use tokio::sync::watch;

use super::User;
use super::program::{refused, variable};
use crate::node::{Node, container_id};

/// Names of these containers begin so; no task's does.
const PREFIX: &str = "toolbox-";
/// Needed for looking at another's files below `/proc`.
const CAPABILITY: &str = "SYS_PTRACE";
/// Of a task's own files, those that say how to reach others.
const FILES: [&str; 2] = ["hosts", "resolv.conf"];

pub struct Toolbox {
    id: ContainerId,
    /// Keeps its layers.
    _image: Image,
}

impl Toolbox {
    /// Makes the container and starts it; its command waits for the user. Not to be dropped half-way.
    pub async fn make(
        node: &Node,
        task: TaskId,
        image: Image,
        args: Vec<String>,
        start: &ExecStart,
    ) -> Result<Self, ExecEnded> {
        let runtime = &node.parts.runtime;
        let seen = runtime.inspect(&container_id(task)).await.map_err(|error| refused(&error))?;
        let running = seen.filter(|container| container.state == State::Running);
        let Some(beside) = running.and_then(|container| container.pid) else {
            return Err(unknown("the task's container has ended"));
        };
        let spec = spec(node, task, &image, args, start, beside)?;
        let toolbox = Self { id: spec.id.clone(), _image: image };
        let made = async {
            runtime.create(&spec).await?;
            runtime.start(&toolbox.id).await
        };
        match node.health.watch(format!("start of {}", toolbox.id), made).await {
            Ok(_) => Ok(toolbox),
            Err(error) => {
                toolbox.close(node).await;
                Err(refused(&error))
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

/// Removes the container if it is a toolbox that an earlier run of this worker left.
pub async fn clear(node: &Node, id: &ContainerId) -> bool {
    let is_ours = id.as_str().starts_with(PREFIX);
    if is_ours {
        remove(node, id).await;
    }
    is_ours
}

async fn remove(node: &Node, id: &ContainerId) {
    if let Err(error) = node.parts.runtime.remove(id, true).await {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(container = %id, error, "a toolbox stays until the worker starts again");
    }
}

/// The image; the user is notified when that takes a pull. Safe to stop waiting for.
pub(super) async fn fetch(node: &Node, image: &str, user: &User) -> Result<Image, ExecEnded> {
    let reference: &Reference = &image.parse().map_err(|error| unknown(chain(&error)))?;
    let (sender, mut progress) = watch::channel(Progress::default());
    let ensure = node.parts.images.ensure(reference, sender);
    let send = async {
        let pulls = |progress: &Progress| progress.phase == Phase::Pulling;
        if progress.wait_for(pulls).await.is_ok() {
            let text = format!("{} pulls {reference}\n", node.name);
            // One who has left is noticed elsewhere.
            let _ = user.send(ToUser::Stderr(text.into_bytes())).await;
        }
        std::future::pending().await
    };
    let fetched = tokio::select! {
        fetched = ensure => fetched,
        never = send => never,
    };
    fetched.map_err(|error| unknown(chain(&error)))
}

fn unknown(reason: impl Into<String>) -> ExecEnded {
    ExecEnded { exit_code: None, reason: reason.into() }
}

fn spec(
    node: &Node,
    task: TaskId,
    image: &Image,
    args: Vec<String>,
    start: &ExecStart,
    beside: u32,
) -> Result<ContainerSpec, ExecEnded> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let id = format!("{PREFIX}{task}-{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let id = ContainerId::new(id).map_err(|error| unknown(error.to_string()))?;
    let root = ImageRoot { volumes: Vec::new(), ..ImageRoot::from(image) };
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let files = FILES.map(|name| (node.data.task(task).join(name), name));
    let files = files.into_iter().filter(|(source, _)| source.exists());
    Ok(ContainerSpec {
        entrypoint: Some(args),
        env: start.env.iter().map(|entry| variable(entry)).collect(),
        // What root may look at, a plain user of some image may not.
        user: Some(given(&start.user).unwrap_or_else(|| "0".to_owned())),
        workdir: given(&start.workdir).map(Into::into),
        hostname: Some("toolbox".to_owned()),
        mounts: files
            .map(|(source, name)| Mount::Bind {
                source,
                target: format!("/etc/{name}").into(),
                ro: true,
            })
            .collect(),
        options: Options {
            attended: true,
            beside: Some(beside),
            cap_add: vec![CAPABILITY.to_owned()],
            ..Options::default()
        },
        ..ContainerSpec::new(id, root)
    })
}
