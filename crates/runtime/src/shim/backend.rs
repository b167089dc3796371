//! Creates, starts and execs into one container, using either libcontainer or runc.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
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
use crate::shim::files::{ContainerDir, write_json};
use crate::shim::mount_targets::{self, MountResolver};
use crate::shim::nsenter::ExecLauncher;
use crate::shim::oci::{self, OciTemplate};
use crate::shim::protocol::{ExecRequest, TerminalRequest};
use crate::shim::terminal::ConsoleSocket;
use crate::shim::user::{RootFs, UserIdentity};
use crate::shim::youki::{ExecStreams, StdioFds};
use crate::shim::{
    OciBackend, checked_binds, helper, preflight, rootfs, runc,
    volume::{self, PopulateOptions},
    youki,
};
use crate::spec::{ContainerSpec, Mount};
use crate::{safe_path, sys};

/// Timeout for creating volumes. It is long because a new volume may receive gigabytes of files from the image.
pub const VOLUME_CREATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The empty device set. An exec adds no devices to the container.
static NO_DEVICES: ContainerDevices = ContainerDevices::empty();

/// Holds the spec, paths and backend that the shim needs to operate on its container.
pub struct ContainerHandle {
    /// The container's state directory, which is also the OCI bundle.
    pub dir: ContainerDir,
    /// The spec that the caller requested.
    pub spec: ContainerSpec,
    /// The backend that runs the container.
    pub backend: OciBackend,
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
    /// Mounts the root filesystem and creates the container without starting its command. Returns the PID of the init
    /// process.
    pub fn create(&self, stdio: StdioFds) -> Result<u32, ShimError> {
        let root = rootfs::mount_overlay(&self.dir, &self.spec.image.layers)
            .context("mount the image's layers")?;
        fs::create_dir(self.dir.join("rt")).context("create the backend's directory")?;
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
        match self.backend {
            OciBackend::Libcontainer => helper::run(&keep_fds, || {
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
            OciBackend::Runc => {
                helper::run(&keep_fds, || self.prepare_bundle(root, &stdio).map(drop))?;
                runc::create(&self.dir, &self.oci_container_id, stdio, console)
            }
        }
    }

    /// Starts the command of the created container.
    pub fn start(&self) -> Result<(), ShimError> {
        match self.backend {
            OciBackend::Libcontainer => {
                helper::run(&[], || youki::start(&self.dir, &self.oci_container_id))
            }
            OciBackend::Runc => runc::start(&self.dir, &self.oci_container_id),
        }
    }

    /// Starts an additional process in the container of `init`, inside `exec_cgroup` if one is given. Returns its PID.
    pub fn exec(
        &self,
        init: &ProcessId,
        request: &ExecRequest,
        terminal: Option<&TerminalRequest>,
        stdio: StdioFds,
        exec_cgroup: Option<&ExecCgroup>,
    ) -> Result<u32, ShimError> {
        let console = terminal.map(|terminal| terminal.console.as_path());
        let size = terminal.map(|terminal| terminal.size);
        let procs_file = exec_cgroup.map(ExecCgroup::open_procs_file).transpose();
        let procs_file = procs_file.context("open the cgroup of the exec")?;
        let mut keep_fds =
            vec![stdio.stdin.as_raw_fd(), stdio.stdout.as_raw_fd(), stdio.stderr.as_raw_fd()];
        keep_fds.extend(procs_file.as_ref().map(AsRawFd::as_raw_fd));
        match self.backend {
            OciBackend::Libcontainer => helper::run(&keep_fds, || {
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
                let launcher = ExecLauncher { init, cgroup: &cgroup, procs_file, ulimits };
                let executor = ConfiningExecutor::new(confinement, role);
                launcher.start(&spec, ExecStreams { stdio, console_socket: console }, &executor)
            }),
            OciBackend::Runc => {
                let path = self.dir.join("exec.json");
                let write_result = helper::run(&keep_fds, || {
                    let (process, _) = self.describe_exec(init.pid, request, size, &stdio)?;
                    write_json(&path, &process, false).context("write the process file")
                });
                let exec_result = write_result.and_then(|()| {
                    let streams = ExecStreams { stdio, console_socket: console };
                    runc::exec(&self.dir, &self.oci_container_id, &path, streams, exec_cgroup)
                });
                let _ = fs::remove_file(&path);
                exec_result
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
        if (options.init || options.waits_for_attach) && self.backend == OciBackend::Runc {
            return Err(ShimError::refused("runc has no built-in init process; use libcontainer"));
        }
        if !options.secret_env.is_empty() && self.backend == OciBackend::Runc {
            return Err(ShimError::refused(
                "runc reads environment variables only from a file on disk; use libcontainer",
            ));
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
        let is_libcontainer = self.backend == OciBackend::Libcontainer;
        let has_custom_dev = is_libcontainer && mount_targets::stage_custom_dev(&mut mounts);
        chown_stdio(stdio, identity.uid)?;
        let template =
            OciTemplate { devices: &devices, ..self.oci_template(&identity, root_path, &mounts) };
        let mut config = template.to_config_json();
        write_json(&self.dir.join("config.json"), &config, false).context("write the OCI spec")?;
        let rules = config["linux"]["resources"]["devices"].take();
        Ok((ProcessConfinement { has_custom_dev, ..template.confinement()? }, rules))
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
        // adopted the container.
        let root_path = PathBuf::from(format!("/proc/{init_pid}/root"));
        let root = RootFs::open(&root_path).context("open the container's root")?;
        let identity = root.resolve_user(
            self.effective_user(request.user.as_deref()),
            &self.spec.options.groups,
        )?;
        chown_stdio(stdio, identity.uid)?;
        if let Some(dir) = &request.workdir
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
            backend: self.backend,
            hierarchies: &self.hierarchies,
            enforces_device_rules: !self.hierarchies.is_unified() || filter::is_supported(),
        }
    }
}

/// Makes the container's user the owner of the standard streams. Opening `/dev/stdout` reopens the stream through
/// `/proc`, which checks permissions, so it would fail for a non-root user. Devices such as `/dev/null` belong to the
/// host and are skipped.
fn chown_stdio(stdio: &StdioFds, uid: u32) -> Result<(), ShimError> {
    for stream in [&stdio.stdin, &stdio.stdout, &stdio.stderr] {
        let result = fstat(stream).and_then(|stat| {
            if stat.st_uid == uid || stat.st_rdev != 0 {
                Ok(())
            } else {
                fchown(stream, Some(Uid::from_raw(uid)), None)
            }
        });
        result.context(format_args!("chown the standard streams to user {uid}"))?;
    }
    Ok(())
}

fn open_root(path: &Path) -> Result<RootFs, ShimError> {
    RootFs::open(path).context("open the root filesystem")
}
