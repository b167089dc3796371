//! One container through either backend.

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

use super::error::{Context as _, ShimError};
use crate::cgroup::Hierarchies;
use crate::exec::TerminalSize;
use crate::process::ProcessId;
use crate::shim::device::{Given, filter};
use crate::shim::entering::Entry;
use crate::shim::executor::{Confinement, GuardedExecutor, Role};
use crate::shim::files::{Folder, write_json};
use crate::shim::group::Group;
use crate::shim::oci::{self, Template};
use crate::shim::places::{self, Places};
use crate::shim::protocol::{ExecRequest, TerminalRequest};
use crate::shim::terminal::Console;
use crate::shim::user::{Identity, Root};
use crate::shim::youki::{Stdio, Streams};
use crate::shim::{
    Backend, checked, helper, refusal, rootfs, runc,
    volume::{self, Fill},
    youki,
};
use crate::spec::{ContainerSpec, Mount};
use crate::{sys, within};

/// New volumes may get gigabytes of an image.
pub const VOLUMES_PATIENCE: Duration = Duration::from_secs(600);

/// What an exec brings.
static NO_DEVICES: Given = Given::none();

/// A container and what is needed to act on it.
pub struct Handle {
    /// Its folder, which is also the OCI bundle.
    pub folder: Folder,
    /// What the caller asked for.
    pub spec: ContainerSpec,
    /// Which backend.
    pub backend: Backend,
    /// Its name for the backend.
    pub runtime_id: String,
    /// Absolute cgroup path.
    pub cgroup: PathBuf,
    /// What this machine's cgroups can do.
    pub hierarchies: Hierarchies,
    /// Where a terminal is handed over, if it has one.
    pub console: PathBuf,
    /// Folders with the machine's descriptions of devices.
    pub cdi: Vec<PathBuf>,
}

impl Handle {
    /// Mounts the root and creates the container up to its command; gives the first process.
    pub fn create(&self, stdio: Stdio) -> Result<u32, ShimError> {
        let root = rootfs::mount_overlay(&self.folder, &self.spec.image.layers)
            .context("mount the image's layers")?;
        fs::create_dir(self.folder.join("rt")).context("make the backend's folder")?;
        if self.spec.makes_volumes() {
            helper::run_for(VOLUMES_PATIENCE, &[], || self.make_volumes(&root))?;
        }
        let console = self.spec.options.tty.then(|| Console::open(&self.console));
        let console = console.transpose().context("make a terminal")?;
        let output = stdio.stdout.try_clone().context("open the output")?;
        let created = self.create_in(&root, stdio, console.as_ref());
        checked::let_go(&self.held_binds());
        let pid = created?;
        if let Some(console) = console {
            console.copy_to(&self.folder, output).context("take over the terminal")?;
        }
        Ok(pid)
    }

    fn create_in(
        &self,
        root: &Path,
        stdio: Stdio,
        console: Option<&Console>,
    ) -> Result<u32, ShimError> {
        let keep = [stdio.stdin.as_raw_fd(), stdio.stdout.as_raw_fd(), stdio.stderr.as_raw_fd()];
        match self.backend {
            Backend::Libcontainer => helper::run(&keep, || {
                let (confinement, devices) = self.prepare(root, &stdio)?;
                let pid =
                    youki::create(&self.folder, &self.runtime_id, stdio, confinement, console)?;
                self.limit_devices(&devices).context("limit the container's devices")?;
                if self.spec.netns.is_none() && self.spec.options.beside.is_none() {
                    sys::raise_loopback(pid).context("bring up the container's loopback")?;
                }
                Ok(pid)
            }),
            Backend::Runc => {
                helper::run(&keep, || self.prepare(root, &stdio).map(drop))?;
                runc::create(&self.folder, &self.runtime_id, stdio, console)
            }
        }
    }

    /// Executes the command.
    pub fn start(&self) -> Result<(), ShimError> {
        match self.backend {
            Backend::Libcontainer => {
                helper::run(&[], || youki::start(&self.folder, &self.runtime_id))
            }
            Backend::Runc => runc::start(&self.folder, &self.runtime_id),
        }
    }

    /// Runs one more process in the container of `init`, in a cgroup of its own if one is given;
    /// gives its pid.
    pub fn exec(
        &self,
        init: &ProcessId,
        request: &ExecRequest,
        terminal: Option<&TerminalRequest>,
        stdio: Stdio,
        group: Option<&Group>,
    ) -> Result<u32, ShimError> {
        let console = terminal.map(|terminal| terminal.console.as_path());
        let size = terminal.map(|terminal| terminal.size);
        let door = group.map(Group::door).transpose();
        let door = door.context("open the cgroup of the exec")?;
        let mut keep =
            vec![stdio.stdin.as_raw_fd(), stdio.stdout.as_raw_fd(), stdio.stderr.as_raw_fd()];
        keep.extend(door.as_ref().map(AsRawFd::as_raw_fd));
        match self.backend {
            Backend::Libcontainer => helper::run(&keep, || {
                let (process, confinement) = self.process(init.pid, request, size, &stdio)?;
                let spec = json!({"ociVersion": "1.0.2", "process": process});
                let spec = serde_json::from_value(spec).context("describe the process")?;
                let role = if request.kept { Role::KeptExec } else { Role::Exec };
                let cgroup = self.hierarchies.at(&self.cgroup);
                let ulimits = &self.spec.options.ulimits;
                let entry = Entry { init, cgroup: &cgroup, door, ulimits };
                let executor = GuardedExecutor::new(confinement, role);
                entry.start(&spec, Streams { stdio, console }, &executor)
            }),
            Backend::Runc => {
                let path = self.folder.join("exec.json");
                let written = helper::run(&keep, || {
                    let (process, _) = self.process(init.pid, request, size, &stdio)?;
                    write_json(&path, &process, false).context("write the process file")
                });
                let started = written.and_then(|()| {
                    let streams = Streams { stdio, console };
                    runc::exec(&self.folder, &self.runtime_id, &path, streams, group)
                });
                let _ = fs::remove_file(&path);
                started
            }
        }
    }

    fn make_volumes(&self, root_path: &Path) -> Result<(), ShimError> {
        let root = open_root(root_path)?;
        let Ok(identity) = root.identify(self.user(None), &[]) else {
            // Refused soon, and no volume shall be somebody else's for it.
            return Ok(());
        };
        for mount in self.mounts() {
            let Mount::Volume { host_path, target, no_copy, .. } = mount else { continue };
            let fill = Fill {
                files: !no_copy,
                // The image's own volumes go with the container.
                durable: !host_path.starts_with(self.folder.path()),
                owner: (identity.uid, identity.gid),
                is_own: no_copy && self.spec.user.is_some(),
            };
            volume::make(&host_path, &target, &root, fill)
                .context(format_args!("make the volume for {}", target.display()))?;
        }
        self.make_places()
    }

    /// Folders in volumes that are mounted read-only, for what is mounted there: later they cannot be made.
    fn make_places(&self) -> Result<(), ShimError> {
        let mounts = self.mounts();
        for inner in &mounts {
            let around = mounts.iter().filter(|outer| inner.target() != outer.target()).filter_map(
                |outer| Some((outer, inner.target().strip_prefix(outer.target()).ok()?)),
            );
            let nearest = around.min_by_key(|(_, below)| below.components().count());
            let Some((Mount::Volume { host_path, ro: true, .. }, below)) = nearest else {
                continue;
            };
            let is_file = matches!(inner, Mount::Bind { source, .. } if source.is_file());
            if let Some(below) = below.to_str().filter(|_| !is_file) {
                within::open(host_path, below)
                    .context(format_args!("make a place for {}", inner.target().display()))?;
            }
        }
        Ok(())
    }

    /// Everything that needs the mounted root: the user, the working folder, the OCI spec.
    /// Also gives its rules about devices.
    fn prepare(&self, root_path: &Path, stdio: &Stdio) -> Result<(Confinement, Value), ShimError> {
        let root = open_root(root_path)?;
        let options = &self.spec.options;
        if (options.init || options.attended) && self.backend == Backend::Runc {
            return Err(ShimError::refused(
                "runc has no first process of its own; use libcontainer",
            ));
        }
        if !options.secret_env.is_empty() && self.backend == Backend::Runc {
            return Err(ShimError::refused(
                "runc has variables only from a file on the disk; use libcontainer",
            ));
        }
        refusal::find(&self.spec)?;
        let mut identity = root.identify(self.user(None), &options.groups)?;
        let devices = match options.privileged {
            true => Given::everything()?,
            false => Given::find(&options.devices, &self.cdi, (identity.uid, identity.gid))?,
        };
        identity.extra_gids.extend(&devices.groups);
        let (mut places, mut mounts) = (Places::of(root_path), self.mounts());
        checked::hold(&mut mounts, &options.checked_binds, &self.held_binds())?;
        let cwd = oci::working_folder(&self.spec);
        let action = format!("make the working folder {}", cwd.display());
        let folder = places.follow(&cwd).context(&action)?;
        root.make_folders(&folder).context(&action)?;
        root.make_mtab().context("make /etc/mtab")?;
        for mount in &mut mounts {
            places.settle(mount)?;
        }
        let by_libcontainer = self.backend == Backend::Libcontainer;
        let brings_dev = by_libcontainer && places::set_dev_aside(&mut mounts);
        give_streams(stdio, identity.uid)?;
        let template =
            Template { devices: &devices, ..self.template(&identity, root_path, &mounts) };
        let mut config = template.config();
        write_json(&self.folder.join("config.json"), &config, false)
            .context("write the OCI spec")?;
        let rules = config["linux"]["resources"]["devices"].take();
        Ok((Confinement { brings_dev, ..template.confinement()? }, rules))
    }

    /// Where libcontainer does not: it has that for version 1 alone.
    fn limit_devices(&self, rules: &Value) -> io::Result<()> {
        if !self.hierarchies.is_unified() || self.spec.options.privileged || !filter::works() {
            return Ok(());
        }
        let rules: Vec<LinuxDeviceCgroup> = Vec::deserialize(rules)?;
        match self.hierarchies.at(&self.cgroup).members() {
            Some((_, folder)) => filter::limit(&folder, &rules),
            None => Err(io::Error::new(io::ErrorKind::NotFound, "its cgroup is not there")),
        }
    }

    /// The process of an exec as the OCI describes it, and what it may do.
    fn process(
        &self,
        init: u32,
        request: &ExecRequest,
        terminal: Option<TerminalSize>,
        stdio: &Stdio,
    ) -> Result<(Value, Confinement), ShimError> {
        // The container's own view of its root, which also exists for a shim that adopted it.
        let root_path = PathBuf::from(format!("/proc/{init}/root"));
        let root = Root::open(&root_path).context("open the container's root")?;
        let identity =
            root.identify(self.user(request.user.as_deref()), &self.spec.options.groups)?;
        give_streams(stdio, identity.uid)?;
        if let Some(folder) = &request.workdir
            && !root.folder(folder).is_ok_and(|found| found.is_some())
        {
            return Err(ShimError::Refused(format!(
                "the container has no folder {}",
                folder.display()
            )));
        }
        let template = self.template(&identity, &root_path, &[]);
        Ok((template.exec_process(request, terminal), template.confinement()?))
    }

    fn user<'a>(&'a self, given: Option<&'a str>) -> &'a str {
        given.or(self.spec.user.as_deref()).or(self.spec.image.user.as_deref()).unwrap_or_default()
    }

    fn held_binds(&self) -> PathBuf {
        self.folder.join("held")
    }

    /// The image's volumes are in the container's own folder, and go with it.
    fn mounts(&self) -> Vec<Mount> {
        self.spec.all_mounts(&self.folder.join("vol"))
    }

    fn template<'a>(
        &'a self,
        identity: &'a Identity,
        root: &'a Path,
        mounts: &'a [Mount],
    ) -> Template<'a> {
        Template {
            spec: &self.spec,
            mounts,
            devices: &NO_DEVICES,
            identity,
            root,
            cgroup: &self.cgroup,
            backend: self.backend,
            hierarchies: &self.hierarchies,
            limits_devices: !self.hierarchies.is_unified() || filter::works(),
        }
    }
}

/// `/dev/stdout` of the container is opened through `/proc`, so its user must own the streams. Devices such as
/// `/dev/null` are the machine's.
fn give_streams(stdio: &Stdio, uid: u32) -> Result<(), ShimError> {
    for stream in [&stdio.stdin, &stdio.stdout, &stdio.stderr] {
        let given = fstat(stream).and_then(|stat| match stat.st_uid == uid || stat.st_rdev != 0 {
            true => Ok(()),
            false => fchown(stream, Some(Uid::from_raw(uid)), None),
        });
        given.context(format_args!("give the streams to user {uid}"))?;
    }
    Ok(())
}

fn open_root(path: &Path) -> Result<Root, ShimError> {
    Root::open(path).context("open the root filesystem")
}
