//! Builds a container spec from an assignment: image defaults, environment, mounts, and the container's `hostname`,
//! `hosts` and `resolv.conf` files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cluster_image::Image;
use cluster_model::branch;
use cluster_model::spec::{
    ATTACHED_LABEL, ContainerOptions, Mount as SpecMount, MountKind, OPEN_STDIN_LABEL, Resources,
};
use cluster_model::validate::{self, ValidationError};
use cluster_network::dns::task_hostname;
use cluster_runtime::{ContainerId, ContainerLimits, ContainerSpec, ImageRoot, Mount};
use cluster_volume::LocalVolumes;
use cluster_volume::error::MountError;
use cluster_volume::storage::attachments::{self, VolumeAttachment};

use crate::assignments::Assignment;
use crate::docker_socket;
use crate::node::atomic_file::{self, io_context};
use crate::node::{NetworkAttachment, Node};
use crate::probe::check::SHELL_LABEL;
use crate::probe::plan;
use crate::secrets::{self, SecretStore};
use crate::task::{dns_config, options, sandbox};
use crate::volumes;

/// The container label with the service's name. After a restart, the worker reads this label and the labels below from
/// its containers.
pub const SERVICE_LABEL: &str = "cluster.service-name";
pub const SLOT_LABEL: &str = "cluster.slot";
pub const STOP_SIGNAL_LABEL: &str = "cluster.stop-signal";
pub const STOP_GRACE_LABEL: &str = "cluster.stop-grace-ms";
pub const EXPOSED_PORTS_LABEL: &str = "cluster.exposed-ports";
/// Records the image's stop signal if it is not a recognized signal.
pub const UNKNOWN_SIGNAL_LABEL: &str = "cluster.unknown-stop-signal";
/// The smallest CPU limit that the kernel can enforce.
const CPU_NANOS_MIN: u64 = 10_000_000;
/// Files in `/etc` that the worker generates for each container.
const ETC_FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// A failure to build a container from an assignment.
#[derive(Debug, thiserror::Error)]
pub enum ContainerBuildError {
    #[error("mount {target}: the bind source {} does not exist on this node: make it there, or mount a volume", source_path.display())]
    BindSourceMissing { target: String, source_path: PathBuf },
    #[error("mount {target}: reading the bind source {}", source_path.display())]
    BindSourceUnreadable {
        target: String,
        source_path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "mount {target}: this node's worker does not allow binds from {}; it was started with \
         --allow-bind for other directories",
        source_path.display()
    )]
    BindNotAllowed { target: String, source_path: PathBuf },
    #[error("stop signal {text:?} is not a signal; try SIGTERM")]
    StopSignal { text: String },
    #[error("the task's id cannot name a container")]
    InvalidId(#[source] cluster_runtime::spec::InvalidSpec),
    #[error("{0}")]
    Isolation(ValidationError),
    #[error("a task in runsc needs a network of the cluster, but this node has no router")]
    SandboxWithoutRouter,
    #[error(transparent)]
    Options(#[from] options::SecurityOptionError),
    #[error(transparent)]
    Secrets(#[from] secrets::mounts::SecretMountError),
    #[error(transparent)]
    Volumes(#[from] MountError),
    #[error(transparent)]
    File(#[from] atomic_file::FileError),
}

/// Builds the container's spec and writes its files. Blocking.
pub fn build(
    node: &Node,
    volumes: &LocalVolumes,
    secrets: &SecretStore,
    assignment: &Assignment,
    image: &Image,
    network: &NetworkAttachment,
) -> Result<ContainerSpec, ContainerBuildError> {
    validate::isolation(&assignment.spec).map_err(ContainerBuildError::Isolation)?;
    let desired = &assignment.spec.container;
    let id =
        ContainerId::new(assignment.task.to_string()).map_err(ContainerBuildError::InvalidId)?;
    let default_hostname = || task_hostname(&assignment.service_name, &assignment.slot.to_string());
    let hostname = desired.hostname.clone().unwrap_or_else(default_hostname);
    let mut spec = ContainerSpec::new(id, ImageRoot::from(image));
    spec.stop_signal = match &desired.stop_signal {
        Some(text) => {
            Some(text.parse().map_err(|_| ContainerBuildError::StopSignal { text: text.clone() })?)
        }
        None => None,
    };
    spec.entrypoint = (!desired.entrypoint.is_empty()).then(|| desired.entrypoint.clone());
    spec.args = (!desired.args.is_empty()).then(|| desired.args.clone());
    spec.env = identity_env(node, assignment);
    spec.env.extend(resource_env(assignment));
    spec.env.extend(desired.env.iter().cloned());
    spec.workdir = desired.workdir.as_ref().map(PathBuf::from);
    spec.user.clone_from(&desired.user);
    spec.limits = limits(assignment.spec.limits, &desired.options);
    spec.log = options::log_rotation(&desired.options);
    spec.options = options::runtime_options(&desired.options)?;
    // Writable secrets and configs are copied into volumes only after the container is created.
    spec.options.filled_later = desired.options.files.iter().any(|file| file.writable);
    spec.options.waits_for_attach = desired.labels.contains_key(ATTACHED_LABEL);
    spec.options.has_low_cpu_weight = desired.labels.contains_key(branch::CONTAINER_LABEL.0);
    spec.options.open_stdin = desired.labels.contains_key(OPEN_STDIN_LABEL);
    spec.options.lease = volumes.leases.for_task(&assignment.volumes);
    spec.read_only_root = desired.read_only;
    spec.netns.clone_from(&network.netns);
    // Only tasks behind the router have service discovery.
    spec.options.hides_other_netns = network.discovery.is_some();
    spec.labels = desired.labels.clone();
    // The worker trusts these labels of a container, also where it sets none. The label of a branch only adds a limit.
    spec.labels.retain(|key, _| !key.starts_with("cluster.") || key == branch::CONTAINER_LABEL.0);
    add_labels(&mut spec, assignment, image, volumes::attachment(&node.data, assignment));
    if let Some(address) = network.ip.filter(|_| desired.options.is_sandboxed()) {
        network.discovery.as_ref().ok_or(ContainerBuildError::SandboxWithoutRouter)?;
        spec.labels.insert(sandbox::ADDRESS_LABEL.to_owned(), address.to_string());
    }
    if node.legacy_defaults {
        spec.labels.remove(plan::COMBINE_PROBES_LABEL);
    }
    spec.mounts = write_etc_files(node, assignment, &hostname, network)?;
    for mount in &desired.mounts {
        let runtime_mount = user_mount(node, volumes, secrets, assignment, mount)?;
        if let (Mount::Bind { source, .. }, MountKind::Bind { .. }) = (&runtime_mount, &mount.kind)
            && !node.allowed_binds.is_empty()
        {
            // Containers can write to the allowed directories, and could replace the source with a symlink that points
            // outside them. The runtime must therefore check the source when it mounts it.
            spec.options.checked_binds.push(source.clone());
        }
        if matches!(mount.kind, MountKind::Tmpfs { .. }) {
            mark_private(&mut spec, &runtime_mount);
        }
        spec.mounts.push(runtime_mount);
    }
    spec.mounts.extend(options::tmpfs_mounts(&desired.options));
    let user = spec.user.as_deref().or(spec.image.user.as_deref());
    options::apply_default_tmpfs_modes(&mut spec.mounts, user, node.legacy_defaults);
    // Secrets are mounted last, because their targets may be inside the user's mounts.
    let secret_files = secrets::mounts::write(secrets, &node.data, assignment)?;
    secret_files.mounts.iter().for_each(|mount| mark_private(&mut spec, mount));
    spec.mounts.extend(secret_files.mounts);
    if let Some(socket) = &desired.options.docker_socket {
        // The managers enforce the socket's `read_only` setting on its API requests. The mount itself is writable,
        // because some entrypoints change the socket's owner or mode, and exit if they cannot.
        let source = docker_socket::socket_path(node, assignment.task);
        spec.mounts.push(Mount::Bind { source, target: (&socket.target).into(), ro: false });
    }
    spec.options.secret_env = secret_files.variables;
    spec.options.owned_dirs = secret_files.owned_dirs;
    spec.hostname = Some(hostname);
    Ok(spec)
}

/// Lets the runtime give the in-memory files of a bind mount, which only this task has, to the users of its namespace.
fn mark_private(spec: &mut ContainerSpec, mount: &Mount) {
    if let (Mount::Bind { source, .. }, true) = (mount, spec.options.user_namespace) {
        spec.options.private_binds.push(source.clone());
    }
}

fn identity_env(node: &Node, assignment: &Assignment) -> Vec<(String, String)> {
    [
        ("CLUSTER_SERVICE_NAME", assignment.service_name.clone()),
        ("CLUSTER_SERVICE_ID", assignment.service.to_string()),
        ("CLUSTER_TASK_ID", assignment.task.to_string()),
        ("CLUSTER_TASK_SLOT", assignment.slot.to_string()),
        ("CLUSTER_NODE_ID", node.id.clone()),
        ("CLUSTER_NODE_NAME", node.name.clone()),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into()
}

/// Returns an environment variable for each kind of generic resource that the task reserved. The value lists the
/// assigned resource names, or is the count if the resources are unnamed.
fn resource_env(assignment: &Assignment) -> Vec<(String, String)> {
    let variable_name = |kind: &str| {
        let sanitize =
            |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("CLUSTER_RESOURCE_{}", kind.chars().map(sanitize).collect::<String>())
    };
    let assigned_names = |kind: &String| {
        let mut assigned = assignment.generic_resources.iter();
        assigned
            .find(|(assigned_kind, names)| assigned_kind == kind && !names.is_empty())
            .map(|(_, names)| names)
    };
    let reserved = assignment.spec.generic.iter();
    reserved
        .map(|(kind, count)| {
            let value =
                assigned_names(kind).map_or_else(|| count.to_string(), |names| names.join(","));
            (variable_name(kind), value)
        })
        .collect()
}

fn add_labels(
    spec: &mut ContainerSpec,
    assignment: &Assignment,
    image: &Image,
    attachment: Option<VolumeAttachment>,
) {
    let labels = [
        ("cluster.service", assignment.service.to_string()),
        (SERVICE_LABEL, assignment.service_name.clone()),
        (SLOT_LABEL, assignment.slot.to_string()),
        ("cluster.revision", assignment.revision.to_string()),
        ("cluster.image", image.manifest_digest.to_string()),
        (STOP_SIGNAL_LABEL, spec.effective_stop_signal().to_string()),
        (
            plan::HEALTHCHECK_LABEL,
            plan::healthcheck_label(
                image.config.healthcheck.as_ref(),
                &assignment.spec.container.options.image_check,
            ),
        ),
        (plan::COMBINE_PROBES_LABEL, "true".to_owned()),
        (EXPOSED_PORTS_LABEL, exposed_tcp_ports(&image.config.exposed_ports)),
        (STOP_GRACE_LABEL, assignment.spec.container.stop_grace_period_ms.to_string()),
    ];
    spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value)));
    let shell = Some(&image.config.shell).filter(|shell| !shell.is_empty());
    let shell = shell.and_then(|shell| serde_json::to_string(shell).ok());
    spec.labels.extend(shell.map(|shell| (SHELL_LABEL.to_owned(), shell)));
    let image_signal = image.config.stop_signal.clone();
    let unknown_signal =
        image_signal.filter(|_| spec.stop_signal.or(spec.image.stop_signal).is_none());
    spec.labels.extend(unknown_signal.map(|signal| (UNKNOWN_SIGNAL_LABEL.to_owned(), signal)));
    let attachment = attachment.and_then(|attachment| serde_json::to_string(&attachment).ok());
    spec.labels.extend(attachment.map(|attachment| (attachments::LABEL.to_owned(), attachment)));
}

/// Returns the TCP ports that the image exposes, separated by commas.
fn exposed_tcp_ports(ports: &[String]) -> String {
    let tcp = |port: &String| match port.split_once('/') {
        Some((port, "tcp")) => Some(port.to_owned()),
        Some(_) => None,
        None => Some(port.clone()),
    };
    ports.iter().filter_map(tcp).collect::<Vec<_>>().join(",")
}

pub(crate) fn limits(desired: Resources, options: &ContainerOptions) -> ContainerLimits {
    ContainerLimits {
        cpu_nanos: (desired.cpu_nanos > 0).then(|| desired.cpu_nanos.max(CPU_NANOS_MIN)),
        memory_bytes: (desired.memory_bytes > 0).then_some(desired.memory_bytes),
        pids: options::pids_limit(options),
    }
}

fn user_mount(
    node: &Node,
    volumes: &LocalVolumes,
    secrets: &SecretStore,
    assignment: &Assignment,
    desired: &SpecMount,
) -> Result<Mount, ContainerBuildError> {
    let target = PathBuf::from(&desired.target);
    let ro = desired.read_only;
    Ok(match &desired.kind {
        MountKind::Bind { source } => {
            let source = Path::new(source);
            let mount_options =
                assignment.spec.container.options.volume_mounts.get(&desired.target);
            // A missing source is not created on nodes that restrict binds to certain directories.
            if mount_options.is_some_and(|mount_options| mount_options.make_source)
                && node.allowed_binds.is_empty()
            {
                let result = fs::create_dir_all(source);
                // Not fatal: the source may already exist, for example as a file.
                if let Err(error) = result {
                    tracing::debug!(%error, source = %source.display(), "failed to create the bind source directory");
                }
            }
            let source = resolve_bind_source(node, &desired.target, source)?;
            Mount::Bind { source, target, ro }
        }
        MountKind::Volume { name } => {
            cluster_volume::mount::mount(volumes, volumes::task_volumes(assignment), name, desired)?
        }
        MountKind::Tmpfs { size_bytes } => {
            match secrets::mounts::prepare_tmpfs(secrets, &node.data, assignment, desired)? {
                Some(source) => Mount::Bind { source, target, ro },
                None => Mount::Tmpfs {
                    target,
                    size: (*size_bytes > 0).then_some(*size_bytes),
                    mode: None,
                    // Unlike in Docker, execution is allowed, because services stored by 0.2.0 rely on it.
                    options: Vec::new(),
                },
            }
        }
    })
}

/// Resolves symlinks in a bind source and checks that it is allowed. The checked path is the one that gets mounted.
fn resolve_bind_source(
    node: &Node,
    target: &str,
    source: &Path,
) -> Result<PathBuf, ContainerBuildError> {
    let resolved = source.canonicalize().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => ContainerBuildError::BindSourceMissing {
            target: target.into(),
            source_path: source.into(),
        },
        _ => ContainerBuildError::BindSourceUnreadable {
            target: target.into(),
            source_path: source.into(),
            source: error,
        },
    })?;
    let allowed = &node.allowed_binds;
    if !allowed.is_empty() && !allowed.iter().any(|dir| resolved.starts_with(dir)) {
        return Err(ContainerBuildError::BindNotAllowed {
            target: target.into(),
            source_path: source.into(),
        });
    }
    Ok(resolved)
}

/// Writes `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`, and returns their mounts. Skips any of these paths that
/// the user mounts explicitly.
fn write_etc_files(
    node: &Node,
    assignment: &Assignment,
    hostname: &str,
    network: &NetworkAttachment,
) -> Result<Vec<Mount>, ContainerBuildError> {
    let dir = node.data.task_dir(assignment.task);
    fs::create_dir_all(&dir).map_err(io_context("creating", &dir))?;
    let container = &assignment.spec.container;
    let options = &container.options;
    let contents = [
        format!("{hostname}\n"),
        dns_config::hosts_file(hostname, network, options),
        dns_config::resolv_conf(hostname, network, options, node.legacy_defaults),
    ];
    let mut mounts = Vec::new();
    for (name, content) in ETC_FILES.into_iter().zip(contents) {
        let target = PathBuf::from("/etc").join(name);
        if container.mounts.iter().any(|mount| Path::new(&mount.target) == target) {
            continue;
        }
        let source = dir.join(name);
        fs::write(&source, content).map_err(io_context("writing", &source))?;
        // All users in the container must be able to read the file, regardless of the worker's umask.
        fs::set_permissions(&source, fs::Permissions::from_mode(0o644))
            .map_err(io_context("making readable", &source))?;
        mounts.push(Mount::Bind { source, target, ro: container.read_only });
    }
    Ok(mounts)
}
