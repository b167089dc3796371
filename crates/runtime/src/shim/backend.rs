//! Creates, starts and execs into one container, using either libcontainer or an external runtime.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use libcontainer::oci_spec::runtime::LinuxDeviceCgroup;
use nix::sys::stat::fstat;
use nix::unistd::{Uid, fchown};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{ErrorContext as _, ShimError};
use crate::cgroup::CgroupHierarchies;
use crate::exec::TerminalSize;
use crate::process::ProcessId;
use crate::shim::device::{ContainerDevices, filter};
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::executor::{ConfiningExecutor, ProcessConfinement, ProcessRole};
use crate::shim::external::{ExecPids, ExternalContainer};
use crate::shim::files::{ContainerDir, write_json};
use crate::shim::mount_targets::{self, MountResolver};
use crate::shim::nsenter::ExecLauncher;
use crate::shim::oci::{self, OciTemplate};
use crate::shim::protocol::{ExecRequest, TerminalRequest};
use crate::shim::terminal::ConsoleSocket;
use crate::shim::user::{RootFs, UserIdentity};
use crate::shim::youki::{ExecStreams, StdioFds};
use crate::shim::{
    OciBackend, checked_binds, helper, preflight, rootfs, sandbox, userns,
    volume::{self, PopulateOptions},
    youki,
};
use crate::spec::{ContainerSpec, Mount};
use crate::{safe_path, sys};

/// Timeout for creating volumes. It is long because a new volume may receive gigabytes of files from the image.
pub const VOLUME_CREATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The directory with a sandbox's passwd and group files, as they were when the container was created.
const USER_FILES_DIR: &str = "users";

/// The empty device set. An exec adds no devices to the container.
static NO_DEVICES: ContainerDevices = ContainerDevices::empty();

/// Holds the spec, paths and backend that the shim needs to operate on its container.
pub struct ContainerHandle {
    /// The container's state directory, which is also libcontainer's OCI bundle.
    pub dir: ContainerDir,
    /// The spec that the caller requested.
    pub spec: ContainerSpec,
    /// The external runtime that runs the container, or `None` for libcontainer.
    pub external: Option<ExternalContainer>,
    /// The host's ID for the container's root, if the container has a user namespace.
    pub first_host_id: Option<u32>,
    /// The ID under which the backend knows the container.
    pub oci_container_id: String,
    /// Absolute cgroup path.
    pub cgroup_path: PathBuf,
    /// The host's cgroup hierarchies and their features.
    pub hierarchies: CgroupHierarchies,
    /// Socket on which the backend sends the PTY master, if the container has a terminal.
    pub console_socket: PathBuf,
    /// Directories with the host's CDI (Container Device Interface) files.
    pub cdi_dirs: Vec<PathBuf>,
}

impl ContainerHandle {
    /// Returns the kind of runtime that runs the container.
    pub fn backend(&self) -> OciBackend {
        match &self.external {
            None => OciBackend::Libcontainer,
            Some(external) if external.command.is_sandbox => OciBackend::Sandbox,
            Some(_) => OciBackend::Native,
        }
    }

    fn bundle_dir(&self) -> &Path {
        self.external.as_ref().map_or(self.dir.path(), |external| &external.bundle)
    }

    /// Mounts the root filesystem and creates the container without starting its command. Returns the PID of the init
    /// process.
    pub fn create(&self, stdio: StdioFds) -> Result<u32, ShimError> {
        let root = rootfs::mount_overlay(&self.dir, &self.spec.image.layers)
            .context("mount the image's layers")?;
        let mut private_dirs = fs::DirBuilder::new();
        let created = private_dirs.recursive(true).mode(0o700).create(self.bundle_dir().join("rt"));
        created.context("create the backend's directory")?;
        if self.spec.creates_volumes() {
            helper::run_with_timeout(VOLUME_CREATION_TIMEOUT, &[], || self.create_volumes(&root))?;
        }
        let console = self.spec.options.tty.then(|| ConsoleSocket::open(&self.console_socket));
        let console = console.transpose().context("create a terminal")?;
        let output = stdio.stdout.try_clone().context("open the output")?;
        let create_result = self.create_with_root(&root, stdio, console.as_ref());
        checked_binds::unpin_sources(&self.pinned_binds_dir());
        let pid = create_result?;
        if let Some(console) = console {
            console.spawn_copier(&self.dir, output).context("receive the terminal")?;
        }
        Ok(pid)
    }

    fn create_with_root(
        &self,
        root: &Path,
        stdio: StdioFds,
        console: Option<&ConsoleSocket>,
    ) -> Result<u32, ShimError> {
        let keep_fds =
            [stdio.stdin.as_raw_fd(), stdio.stdout.as_raw_fd(), stdio.stderr.as_raw_fd()];
        match &self.external {
            None => helper::run(&keep_fds, || {
                let (confinement, devices) = self.prepare_bundle(root, &stdio)?;
                let pid =
                    youki::create(&self.dir, &self.oci_container_id, stdio, confinement, console)?;
                self.attach_device_filter(&devices).context("limit the container's devices")?;
                // `join_namespaces_of` is set if the container joins the namespaces of another container.
                if self.spec.netns.is_none() && self.spec.options.join_namespaces_of.is_none() {
                    sys::bring_up_loopback(pid).context("bring up the container's loopback")?;
                }
                Ok(pid)
            }),
            Some(external) => helper::run(&keep_fds, || {
                // The program may have been replaced since the worker probed it.
                external.command.checked_version()?;
                self.prepare_bundle(root, &stdio)?;
                external.create(stdio, console)
            }),
        }
    }

    /// Starts the command of the created container.
    pub fn start(&self) -> Result<(), ShimError> {
        helper::run(&[], || match &self.external {
            None => youki::start(&self.dir, &self.oci_container_id),
            Some(external) => external.start(),
        })
    }

    /// Lets an external runtime release the exited container. This happens at once and not when the container is removed,
    /// because the runtime kills the PIDs that it has recorded, which other processes may have by then.
    pub fn release(&self) -> Result<(), ShimError> {
        let Some(external) = &self.external else { return Ok(()) };
        let deleted = helper::run(&[], || external.delete());
        fs::remove_dir_all(&external.bundle).context("remove the bundle")?;
        deleted
    }

    /// Starts an additional process in the container of `init`, inside `exec_cgroup` if one is given.
    pub fn exec(
        &self,
        init: &ProcessId,
        request: &ExecRequest,
        terminal: Option<&TerminalRequest>,
        stdio: StdioFds,
        exec_cgroup: Option<&ExecCgroup>,
    ) -> Result<ExecPids, ShimError> {
        let console = terminal.map(|terminal| terminal.console.as_path());
        let size = terminal.map(|terminal| terminal.size);
        let procs_file = exec_cgroup.map(ExecCgroup::open_procs_file).transpose();
        let procs_file = procs_file.context("open the cgroup of the exec")?;
        let mut keep_fds =
            vec![stdio.stdin.as_raw_fd(), stdio.stdout.as_raw_fd(), stdio.stderr.as_raw_fd()];
        keep_fds.extend(procs_file.as_ref().map(AsRawFd::as_raw_fd));
        match &self.external {
            None => helper::run(&keep_fds, || {
                let (process, confinement) = self.describe_exec(init.pid, request, size, &stdio)?;
                let spec = json!({"ociVersion": "1.0.2", "process": process});
                let spec = serde_json::from_value(spec).context("describe the process")?;
                let role = if request.reap_descendants {
                    ProcessRole::ExecWithReaper
                } else {
                    ProcessRole::Exec
                };
                let cgroup = self.hierarchies.cgroup(&self.cgroup_path);
                let ulimits = &self.spec.options.ulimits;
                let launcher = ExecLauncher {
                    init,
                    cgroup: &cgroup,
                    procs_file,
                    ulimits,
                    has_user_namespace: self.first_host_id.is_some(),
                };
                let executor = ConfiningExecutor::new(confinement, role);
                let streams = ExecStreams { stdio, console_socket: console };
                Ok(ExecPids { host: launcher.start(&spec, streams, &executor)?, sandboxed: None })
            }),
            Some(external) => {
                let path = external.bundle.join("exec.json");
                let result = helper::run(&keep_fds, || {
                    let (mut process, confinement) =
                        self.describe_exec(init.pid, request, size, &stdio)?;
                    oci::add_secret_variables(&mut process, &confinement.secret_env)?;
                    write_json(&path, &process, false).context("write the process file")?;
                    if self.first_host_id.is_some() {
                        userns::prepare_external_exec(init)?;
                    }
                    external.exec(
                        &path,
                        ExecStreams { stdio, console_socket: console },
                        exec_cgroup,
                    )
                });
                let _ = fs::remove_file(&path);
                result
            }
        }
    }

    fn create_volumes(&self, root_path: &Path) -> Result<(), ShimError> {
        let root = open_root(root_path)?;
        let Ok(identity) = root.resolve_user(self.effective_user(None), &[]) else {
            // `prepare_bundle` is about to reject this user. Do not create volumes with the wrong owner in the
            // meantime.
            return Ok(());
        };
        for mount in self.mounts() {
            let Mount::Volume { host_path, target, no_copy, .. } = mount else { continue };
            let options = PopulateOptions {
                copy_files: !no_copy,
                // Volumes declared by the image are removed with the container, so they need no sync.
                durable: !host_path.starts_with(self.dir.path()),
                default_owner: (identity.uid, identity.gid),
                force_owner: no_copy && self.spec.user.is_some(),
            };
            volume::create(&host_path, &target, &root, options)
                .context(format_args!("create the volume for {}", target.display()))?;
        }
        self.create_nested_mount_points()
    }

    /// Creates the mount points of mounts that are nested in a read-only volume. They cannot be created once the volume
    /// is mounted.
    fn create_nested_mount_points(&self) -> Result<(), ShimError> {
        let mounts = self.mounts();
        for inner in &mounts {
            let parents =
                mounts.iter().filter(|outer| inner.target() != outer.target()).filter_map(
                    |outer| Some((outer, inner.target().strip_prefix(outer.target()).ok()?)),
                );
            let nearest = parents.min_by_key(|(_, relative)| relative.components().count());
            let Some((Mount::Volume { host_path, ro: true, .. }, relative)) = nearest else {
                continue;
            };
            let is_file = matches!(inner, Mount::Bind { source, .. } if source.is_file());
            if let Some(relative) = relative.to_str().filter(|_| !is_file) {
                safe_path::open_or_create_dir(host_path, relative).context(format_args!(
                    "create the mount point for {}",
                    inner.target().display()
                ))?;
            }
        }
        Ok(())
    }

    /// Performs the steps that need the mounted root: resolves the user, creates the working directory and writes the
    /// OCI spec. Returns the confinement and the spec's device cgroup rules.
    fn prepare_bundle(
        &self,
        root_path: &Path,
        stdio: &StdioFds,
    ) -> Result<(ProcessConfinement, Value), ShimError> {
        let root = open_root(root_path)?;
        let options = &self.spec.options;
        if let Some(external) =
            self.external.as_ref().filter(|_| options.init || options.waits_for_attach)
        {
            let name = &external.command.name;
            return Err(ShimError::Refused(format!(
                "{name} has no init process; only the built-in runtime has one"
            )));
        }
        if self.backend() == OciBackend::Sandbox {
            root.copy_user_files(&self.dir.join(USER_FILES_DIR))
                .context("copy the image's users")?;
        }
        preflight::check_spec(&self.spec)?;
        let mut identity = root.resolve_user(self.effective_user(None), &options.groups)?;
        let devices = if options.privileged {
            ContainerDevices::all_host_devices()?
        } else {
            ContainerDevices::resolve(
                &options.devices,
                &self.cdi_dirs,
                (identity.uid, identity.gid),
            )?
        };
        identity.extra_gids.extend(&devices.groups);
        let (mut resolver, mut mounts) = (MountResolver::new(root_path), self.mounts());
        checked_binds::pin_sources(&mut mounts, &options.checked_binds, &self.pinned_binds_dir())?;
        let cwd = oci::working_dir(&self.spec);
        let action = format!("create the working directory {}", cwd.display());
        let resolved_cwd = resolver.resolve_path(&cwd).context(&action)?;
        root.create_dir_all(&resolved_cwd, None).context(&action)?;
        root.create_mtab().context("create /etc/mtab")?;
        for mount in &mut mounts {
            resolver.resolve_mount(mount)?;
        }
        for dir in &options.owned_dirs {
            let action = format!("create the directory {}", dir.path.display());
            let path = resolver.resolve_path(&dir.path).context(&action)?;
            root.create_owned_dir(&path, dir.owner, &mounts).context(&action)?;
        }
        drop(root);
        if self.backend() == OciBackend::Sandbox {
            let is_read_only = self.spec.read_only_root;
            sandbox::keep_image_tmp(root_path, is_read_only, &mut mounts)
                .context("prepare /tmp")?;
        }
        let has_custom_dev =
            self.external.is_none() && mount_targets::stage_custom_dev(&mut mounts);
        self.chown_stdio(stdio, identity.uid)?;
        let root_path = match self.first_host_id {
            Some(first) => userns::prepare(&self.dir, &self.spec, first, &mut mounts)?,
            None => root_path.to_owned(),
        };
        let template =
            OciTemplate { devices: &devices, ..self.oci_template(&identity, &root_path, &mounts) };
        let (mut config, confinement) = (template.to_config_json(), template.confinement()?);
        if self.external.is_some() {
            oci::add_secret_variables(&mut config["process"], &confinement.secret_env)?;
        }
        write_json(&self.bundle_dir().join("config.json"), &config, false)
            .context("write the OCI spec")?;
        let rules = config["linux"]["resources"]["devices"].take();
        Ok((ProcessConfinement { has_custom_dev, ..confinement }, rules))
    }

    /// Enforces the device rules on cgroup v2. libcontainer enforces them only on cgroup v1.
    fn attach_device_filter(&self, rules: &Value) -> io::Result<()> {
        if !self.hierarchies.is_unified() || self.spec.options.privileged || !filter::is_supported()
        {
            return Ok(());
        }
        let rules: Vec<LinuxDeviceCgroup> = Vec::deserialize(rules)?;
        match self.hierarchies.cgroup(&self.cgroup_path).membership_dir() {
            Some((_, dir)) => filter::attach(&dir, &rules),
            None => Err(io::Error::new(io::ErrorKind::NotFound, "its cgroup does not exist")),
        }
    }

    /// Returns the OCI process description and the confinement of an exec.
    fn describe_exec(
        &self,
        init_pid: u32,
        request: &ExecRequest,
        terminal_size: Option<TerminalSize>,
        stdio: &StdioFds,
    ) -> Result<(Value, ProcessConfinement), ShimError> {
        // Use the container's root below `/proc`. Unlike the overlay's mount point, this path also works in a shim that
        // adopted the container. The host cannot see a sandbox's root, so runsc checks the working directory itself.
        let is_sandbox = self.backend() == OciBackend::Sandbox;
        let root_path = if is_sandbox {
            self.dir.join(USER_FILES_DIR)
        } else {
            format!("/proc/{init_pid}/root").into()
        };
        let root = RootFs::open(&root_path).context("open the container's root")?;
        let identity = root.resolve_user(
            self.effective_user(request.user.as_deref()),
            &self.spec.options.groups,
        )?;
        self.chown_stdio(stdio, identity.uid)?;
        if let Some(dir) = &request.workdir
            && !is_sandbox
            && !root.open_dir(dir).is_ok_and(|fd| fd.is_some())
        {
            return Err(ShimError::Refused(format!(
                "the container has no directory {}",
                dir.display()
            )));
        }
        let template = self.oci_template(&identity, &root_path, &[]);
        Ok((template.exec_process(request, terminal_size), template.confinement()?))
    }

    fn effective_user<'a>(&'a self, requested: Option<&'a str>) -> &'a str {
        requested
            .or(self.spec.user.as_deref())
            .or(self.spec.image.user.as_deref())
            .unwrap_or_default()
    }

    fn pinned_binds_dir(&self) -> PathBuf {
        self.dir.join("held")
    }

    /// Returns all mounts. Volumes declared by the image are stored in the container's directory and removed with that
    /// directory.
    fn mounts(&self) -> Vec<Mount> {
        self.spec.all_mounts(&self.dir.join("vol"))
    }

    fn oci_template<'a>(
        &'a self,
        identity: &'a UserIdentity,
        root: &'a Path,
        mounts: &'a [Mount],
    ) -> OciTemplate<'a> {
        OciTemplate {
            spec: &self.spec,
            mounts,
            devices: &NO_DEVICES,
            identity,
            root,
            cgroup: &self.cgroup_path,
            backend: self.backend(),
            first_host_id: self.first_host_id,
            hierarchies: &self.hierarchies,
            enforces_device_rules: !self.hierarchies.is_unified() || filter::is_supported(),
        }
    }

    /// Makes the container's user the owner of the standard streams. Opening `/dev/stdout` reopens the stream through
    /// `/proc`, which checks permissions, so it would fail for a non-root user. Devices such as `/dev/null` belong to the
    /// host and are skipped.
    fn chown_stdio(&self, stdio: &StdioFds, uid: u32) -> Result<(), ShimError> {
        let host_uid = match self.first_host_id {
            None => uid,
            Some(first) if uid < userns::IDS_PER_CONTAINER => first + uid,
            Some(_) => {
                let last = userns::IDS_PER_CONTAINER - 1;
                return Err(ShimError::Refused(format!(
                    "a user namespace has the users 0 to {last}, but not {uid}"
                )));
            }
        };
        for stream in [&stdio.stdin, &stdio.stdout, &stdio.stderr] {
            let result = fstat(stream).and_then(|stat| {
                if stat.st_uid == host_uid || stat.st_rdev != 0 {
                    Ok(())
                } else {
                    fchown(stream, Some(Uid::from_raw(host_uid)), None)
                }
            });
            result.context(format_args!("chown the standard streams to user {uid}"))?;
        }
        Ok(())
    }
}

fn open_root(path: &Path) -> Result<RootFs, ShimError> {
    RootFs::open(path).context("open the root filesystem")
}
