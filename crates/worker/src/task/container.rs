//! From an assignment to the container that runs it: image defaults, environment, mounts, the
//! files that name the container to itself.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cluster_image::Image;
use cluster_model::spec::{
    ATTENDED_LABEL, ContainerOptions, Mount as WantedMount, MountKind, OPEN_STDIN_LABEL, Resources,
};
use cluster_network::names::hostname;
use cluster_runtime::{ContainerId, ContainerSpec, ImageRoot, Limits, Mount};
use cluster_volume::Volumes;
use cluster_volume::error::MountError;
use cluster_volume::storage::attachments::{self, HeldData};

use crate::assignments::Assignment;
use crate::docker_socket;
use crate::node::durable::{self, at};
use crate::node::{Attached, Node};
use crate::probe::check::SHELL_LABEL;
use crate::probe::plan;
use crate::secrets::{self, Secrets};
use crate::task::{names, options};
use crate::volumes;

/// Labels that a later start of the worker reads.
pub const SERVICE_LABEL: &str = "cluster.service-name";
pub const SLOT_LABEL: &str = "cluster.slot";
pub const STOP_SIGNAL_LABEL: &str = "cluster.stop-signal";
pub const GRACE_LABEL: &str = "cluster.stop-grace-ms";
pub const EXPOSED_LABEL: &str = "cluster.exposed-ports";
/// The image's stop signal, if nobody knows it.
pub const UNKNOWN_SIGNAL_LABEL: &str = "cluster.unknown-stop-signal";
/// Least that the kernel can enforce.
const CPU_NANOS_MIN: u64 = 10_000_000;
/// Files that we write for a container.
const FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// Why no container can be made of an assignment.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("mount {target}: the bind source {} does not exist on this node: make it there, or mount a volume", source_path.display())]
    NoSource { target: String, source_path: PathBuf },
    #[error("mount {target}: reading the bind source {}", source_path.display())]
    Source {
        target: String,
        source_path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "mount {target}: this node's worker does not allow binds from {}; it was started with \
         --allow-bind for other folders",
        source_path.display()
    )]
    NotAllowed { target: String, source_path: PathBuf },
    #[error("stop signal {text:?} is not a signal; try SIGTERM")]
    StopSignal { text: String },
    #[error("the task's id cannot name a container")]
    Id(#[source] cluster_runtime::spec::InvalidSpec),
    #[error(transparent)]
    Options(#[from] options::Error),
    #[error(transparent)]
    Secrets(#[from] secrets::mounts::Error),
    #[error(transparent)]
    Volumes(#[from] MountError),
    #[error(transparent)]
    File(#[from] durable::Error),
}

/// Builds the container's spec and writes its files. Blocking.
pub fn build(
    node: &Node,
    volumes: &Volumes,
    secrets: &Secrets,
    assignment: &Assignment,
    image: &Image,
    attached: &Attached,
) -> Result<ContainerSpec, Error> {
    let wanted = &assignment.spec.container;
    let id = ContainerId::new(assignment.task.to_string()).map_err(Error::Id)?;
    let usual = || hostname(&assignment.service_name, &assignment.slot.to_string());
    let hostname = wanted.hostname.clone().unwrap_or_else(usual);
    let mut spec = ContainerSpec::new(id, ImageRoot::from(image));
    spec.stop_signal = match &wanted.stop_signal {
        Some(text) => Some(text.parse().map_err(|_| Error::StopSignal { text: text.clone() })?),
        None => None,
    };
    spec.entrypoint = (!wanted.entrypoint.is_empty()).then(|| wanted.entrypoint.clone());
    spec.args = (!wanted.args.is_empty()).then(|| wanted.args.clone());
    spec.env = identity_env(node, assignment);
    spec.env.extend(resource_env(assignment));
    spec.env.extend(wanted.env.iter().cloned());
    spec.workdir = wanted.workdir.as_ref().map(PathBuf::from);
    spec.user.clone_from(&wanted.user);
    spec.limits = limits(assignment.spec.limits, &wanted.options);
    spec.log = options::log(&wanted.options);
    spec.options = options::options(&wanted.options)?;
    spec.options.filled_later = wanted.options.files.iter().any(|using| using.writable);
    spec.options.attended = wanted.labels.contains_key(ATTENDED_LABEL);
    spec.options.open_stdin = wanted.labels.contains_key(OPEN_STDIN_LABEL);
    spec.options.lease = volumes.leases.of_task(&assignment.volumes);
    spec.read_only_root = wanted.read_only;
    spec.netns.clone_from(&attached.netns);
    spec.labels = wanted.labels.clone();
    label(&mut spec, assignment, image, volumes::attachment(&node.data, assignment));
    if node.legacy_defaults {
        spec.labels.remove(plan::BESIDE_LABEL);
    }
    spec.mounts = own_files(node, assignment, &hostname, attached)?;
    for mount in &wanted.mounts {
        let made = user_mount(node, volumes, secrets, assignment, mount)?;
        if let (Mount::Bind { source, .. }, MountKind::Bind { .. }) = (&made, &mount.kind)
            && !node.allowed_binds.is_empty()
        {
            // Containers may write in the allowed folders, and put a link there that leads out of them.
            spec.options.checked_binds.push(source.clone());
        }
        spec.mounts.push(made);
    }
    spec.mounts.extend(options::tmpfs(&wanted.options));
    let user = spec.user.as_deref().or(spec.image.user.as_deref());
    options::default_tmpfs_modes(&mut spec.mounts, user, node.legacy_defaults);
    // Last: they may be inside of what the user mounts.
    let given = secrets::mounts::write(secrets, &node.data, assignment)?;
    spec.mounts.extend(given.mounts);
    if let Some(socket) = &wanted.options.docker_socket {
        // Managers enforce `read_only`. Entrypoints change the socket's owner or mode, and give up if they cannot.
        let source = docker_socket::path(node, assignment.task);
        spec.mounts.push(Mount::Bind { source, target: (&socket.target).into(), ro: false });
    }
    spec.options.secret_env = given.variables;
    spec.hostname = Some(hostname);
    Ok(spec)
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

/// What the task reserved of generic resources: the names it holds, or how many where they have
/// none.
fn resource_env(assignment: &Assignment) -> Vec<(String, String)> {
    let variable = |kind: &str| {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("CLUSTER_RESOURCE_{}", kind.chars().map(plain).collect::<String>())
    };
    let named = |kind: &String| {
        let mut holds = assignment.generic.iter();
        holds.find(|(held, names)| held == kind && !names.is_empty()).map(|(_, names)| names)
    };
    let reserved = assignment.spec.generic.iter();
    reserved
        .map(|(kind, count)| {
            let value = named(kind).map_or_else(|| count.to_string(), |names| names.join(","));
            (variable(kind), value)
        })
        .collect()
}

fn label(spec: &mut ContainerSpec, assignment: &Assignment, image: &Image, held: Option<HeldData>) {
    let ours = [
        ("cluster.service", assignment.service.to_string()),
        (SERVICE_LABEL, assignment.service_name.clone()),
        (SLOT_LABEL, assignment.slot.to_string()),
        ("cluster.revision", assignment.revision.to_string()),
        ("cluster.image", image.manifest_digest.to_string()),
        (STOP_SIGNAL_LABEL, spec.effective_stop_signal().to_string()),
        (
            plan::LABEL,
            plan::label(
                image.config.healthcheck.as_ref(),
                &assignment.spec.container.options.image_check,
            ),
        ),
        (plan::BESIDE_LABEL, "true".to_owned()),
        (EXPOSED_LABEL, exposed(&image.config.exposed_ports)),
        (GRACE_LABEL, assignment.spec.container.stop_grace_period_ms.to_string()),
    ];
    spec.labels.extend(ours.map(|(key, value)| (key.to_owned(), value)));
    let shell = Some(&image.config.shell).filter(|shell| !shell.is_empty());
    let shell = shell.and_then(|shell| serde_json::to_string(shell).ok());
    spec.labels.extend(shell.map(|shell| (SHELL_LABEL.to_owned(), shell)));
    let of_image = image.config.stop_signal.clone();
    let unknown = of_image.filter(|_| spec.stop_signal.or(spec.image.stop_signal).is_none());
    spec.labels.extend(unknown.map(|signal| (UNKNOWN_SIGNAL_LABEL.to_owned(), signal)));
    let held = held.and_then(|held| serde_json::to_string(&held).ok());
    spec.labels.extend(held.map(|held| (attachments::LABEL.to_owned(), held)));
}

/// The ports that the image's programs listen on for TCP, as far as it says.
fn exposed(ports: &[String]) -> String {
    let tcp = |port: &String| match port.split_once('/') {
        Some((port, "tcp")) => Some(port.to_owned()),
        Some(_) => None,
        None => Some(port.clone()),
    };
    ports.iter().filter_map(tcp).collect::<Vec<_>>().join(",")
}

pub(crate) fn limits(wanted: Resources, more: &ContainerOptions) -> Limits {
    Limits {
        cpu_nanos: (wanted.cpu_nanos > 0).then(|| wanted.cpu_nanos.max(CPU_NANOS_MIN)),
        memory_bytes: (wanted.memory_bytes > 0).then_some(wanted.memory_bytes),
        pids: options::pids(more),
    }
}

fn user_mount(
    node: &Node,
    volumes: &Volumes,
    secrets: &Secrets,
    assignment: &Assignment,
    wanted: &WantedMount,
) -> Result<Mount, Error> {
    let target = PathBuf::from(&wanted.target);
    let ro = wanted.read_only;
    Ok(match &wanted.kind {
        MountKind::Bind { source } => {
            let source = Path::new(source);
            let how = assignment.spec.container.options.volume_mounts.get(&wanted.target);
            // Where only some folders may be mounted, none is made.
            if how.is_some_and(|how| how.make_source) && node.allowed_binds.is_empty() {
                let made = fs::create_dir_all(source);
                // It may be a file, or there already in another way.
                if let Err(error) = made {
                    tracing::debug!(%error, source = %source.display(), "no folder was made");
                }
            }
            let source = bind_source(node, &wanted.target, source)?;
            Mount::Bind { source, target, ro }
        }
        MountKind::Volume { name } => {
            cluster_volume::mount::mount(volumes, volumes::of_task(assignment), name, wanted)?
        }
        MountKind::Tmpfs { size_bytes } => {
            match secrets::mounts::tmpfs_folder(secrets, &node.data, assignment, wanted)? {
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

/// The bind's source with links resolved, so that what is checked is what is mounted.
fn bind_source(node: &Node, target: &str, source: &Path) -> Result<PathBuf, Error> {
    let resolved = source.canonicalize().map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => {
            Error::NoSource { target: target.into(), source_path: source.into() }
        }
        _ => Error::Source { target: target.into(), source_path: source.into(), source: error },
    })?;
    let allowed = &node.allowed_binds;
    if !allowed.is_empty() && !allowed.iter().any(|folder| resolved.starts_with(folder)) {
        return Err(Error::NotAllowed { target: target.into(), source_path: source.into() });
    }
    Ok(resolved)
}

/// Writes `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`, and gives the mounts of those that
/// the user does not mount otherwise.
fn own_files(
    node: &Node,
    assignment: &Assignment,
    hostname: &str,
    attached: &Attached,
) -> Result<Vec<Mount>, Error> {
    let dir = node.data.task(assignment.task);
    fs::create_dir_all(&dir).map_err(at("creating", &dir))?;
    let container = &assignment.spec.container;
    let more = &container.options;
    let contents = [
        format!("{hostname}\n"),
        names::hosts(hostname, attached, more),
        names::resolv_conf(hostname, attached, more, node.legacy_defaults),
    ];
    let mut mounts = Vec::new();
    for (name, content) in FILES.into_iter().zip(contents) {
        let target = PathBuf::from("/etc").join(name);
        if container.mounts.iter().any(|mount| Path::new(&mount.target) == target) {
            continue;
        }
        let source = dir.join(name);
        fs::write(&source, content).map_err(at("writing", &source))?;
        // Whatever our umask: the container's users read them.
        fs::set_permissions(&source, fs::Permissions::from_mode(0o644))
            .map_err(at("making readable", &source))?;
        mounts.push(Mount::Bind { source, target, ro: container.read_only });
    }
    Ok(mounts)
}
