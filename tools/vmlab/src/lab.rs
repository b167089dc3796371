//! The lifecycle of a lab: start-up, power control of its machines, and teardown.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::accelerator::{self, QemuAccelerator};
use crate::base_image::BaseImage;
use crate::error::{Result, VmLabError};
use crate::exec::run;
use crate::machine::{self, VirtualMachine};
use crate::state::{self, LabDir, LabState, create_dir, remove};
use crate::system::{GuestArchitecture, GuestSystem};
use crate::{network, qemu, ssh};

/// Base timeout for a boot. Physical hardware needs about a tenth of it.
const BOOT_TIMEOUT: Duration = Duration::from_secs(60);

/// The requested configuration of a lab.
#[derive(Clone, Debug)]
pub struct VmLabOptions {
    /// Absolute path of the directory that contains all files of the lab.
    pub dir: PathBuf,
    pub managers: usize,
    pub workers: usize,
    /// How many of the workers are arm64 machines.
    pub arm_workers: usize,
    pub memory_mb: u32,
    /// Virtual CPUs of each machine.
    pub cpus: u32,
    pub system: GuestSystem,
    /// The accelerator to use. If `None`, a test boot selects it.
    pub accelerator: Option<QemuAccelerator>,
    /// The Debian package mirror. If `None`, mmdebstrap uses its default.
    pub mirror: Option<String>,
}

/// The power state of one machine.
#[derive(Clone, Debug)]
pub struct MachineStatus {
    pub machine: VirtualMachine,
    /// Process id of the machine's QEMU, or `None` if the machine is off.
    pub pid: Option<i32>,
}

/// A running lab.
#[derive(Debug)]
pub struct VmLab {
    dir: LabDir,
    state: LabState,
    machines: Vec<VirtualMachine>,
}

impl VmLab {
    /// Builds the base images unless they are up to date. [`VmLab::up`] also does this.
    pub fn prepare(options: &VmLabOptions, log: &mut dyn FnMut(&str)) -> Result<()> {
        let dir = LabDir::new(&options.dir);
        let _lock = dir.lock()?;
        // The disks of existing machines are overlays of the current image, so it must not change.
        if dir.load()?.is_some() {
            return Ok(());
        }
        ensure_base_images(&dir, options, log)
    }

    /// Starts all parts of the lab that are not running, and returns when every machine accepts SSH logins. Progress
    /// messages go to `log`. If starting a new lab fails, the lab is torn down, but the console logs are kept.
    pub fn up(options: &VmLabOptions, log: &mut dyn FnMut(&str)) -> Result<Self> {
        let dir = LabDir::new(&options.dir);
        let _lock = dir.lock()?;
        state::claim(dir.root())?;
        let machines = machine::all(options.managers, options.workers, options.arm_workers)?;
        let existing = dir.load()?;
        if existing.is_none() {
            // Remove the leftovers of an interrupted start, which are unusable without a state file.
            tear_down(&dir)?;
            state::claim(dir.root())?;
        }
        let outcome = Self::bring_up(options, dir.clone(), machines, existing.clone(), log);
        if outcome.is_err() && existing.is_none() {
            let _ = save_logs(&dir);
            tear_down(&dir)?;
        }
        outcome
    }

    fn bring_up(
        options: &VmLabOptions,
        dir: LabDir,
        machines: Vec<VirtualMachine>,
        existing: Option<LabState>,
        log: &mut dyn FnMut(&str),
    ) -> Result<Self> {
        let state = if let Some(state) = existing {
            let requested = LabState {
                managers: options.managers,
                workers: options.workers,
                memory_mb: options.memory_mb,
                cpus: options.cpus,
                arm_workers: options.arm_workers,
                system: options.system,
                ..state.clone()
            };
            if requested != state {
                return Err(VmLabError::SizeMismatch {
                    actual: state.describe_size(),
                    requested: requested.describe_size(),
                });
            }
            state
        } else {
            ensure_base_images(&dir, options, log)?;
            let base = BaseImage::new(&dir, options.system, GuestArchitecture::Amd64);
            create_dir(&dir.run_dir())?;
            let accelerator = match options.accelerator {
                Some(accelerator) => accelerator,
                None => accelerator::probe(&base, &dir.run_dir())?,
            };
            log(&format!("machines use {}", accelerator.description()));
            LabState {
                managers: options.managers,
                workers: options.workers,
                memory_mb: options.memory_mb,
                cpus: options.cpus,
                arm_workers: options.arm_workers,
                system: options.system,
                accelerator,
                id: rand::random(),
            }
        };
        dir.store(&state)?;
        network::create(&machines)?;
        ssh::write_config(&dir, state.system, &machines)?;
        let lab = Self { dir, state, machines };
        let start = Instant::now();
        for machine in &lab.machines {
            if qemu::pid(&lab.dir, &machine.name()).is_none() {
                qemu::create_disk(&lab.dir, &lab.base_image(machine), &machine.name())?;
                qemu::start(&lab.dir, &lab.base_image(machine), &lab.state, machine)?;
            }
        }
        for machine in &lab.machines {
            lab.wait_for_ssh(&machine.name())?;
            lab.set_resolver(&machine.name())?;
            log(&format!(
                "{} at {} accepts SSH logins after {:.0} s",
                machine.name(),
                machine.address(),
                start.elapsed().as_secs_f64()
            ));
        }
        Ok(lab)
    }

    /// Opens the running lab.
    pub fn open(dir: &Path) -> Result<Self> {
        let dir = LabDir::new(dir);
        let state = dir.load()?.ok_or(VmLabError::NotUp)?;
        let machines = state.machines()?;
        Ok(Self { dir, state, machines })
    }

    /// Removes the lab, whatever state it is in, and returns a list of everything that could not be removed.
    pub fn down(dir: &Path, with_base: bool) -> Result<Vec<String>> {
        let dir = LabDir::new(dir);
        let lock = dir.lock()?;
        tear_down(&dir)?;
        if with_base {
            remove(&dir.images())?;
            remove(&dir.logs())?;
        }
        drop(lock);
        Ok(leftovers(&dir))
    }

    /// Like `down`, but for use while this process is still starting the lab. The caller must not use the lab
    /// afterwards.
    pub fn abort_start(dir: &Path) -> Result<()> {
        let dir = LabDir::new(dir);
        tear_down(&dir)?;
        // The concurrent start may have launched one more machine, but cannot launch any once the directory is gone.
        if leftovers(&dir).is_empty() { Ok(()) } else { tear_down(&dir) }
    }

    pub fn machines(&self) -> &[VirtualMachine] {
        &self.machines
    }

    pub fn machine(&self, name: &str) -> Result<&VirtualMachine> {
        self.machines.iter().find(|machine| machine.name() == name).ok_or_else(|| {
            let known: Vec<_> = self.machines.iter().map(VirtualMachine::name).collect();
            VmLabError::NoSuchMachine { name: name.to_owned(), known: known.join(", ") }
        })
    }

    fn base_image(&self, machine: &VirtualMachine) -> BaseImage {
        BaseImage::new(&self.dir, self.state.system, machine.architecture)
    }

    pub fn system(&self) -> GuestSystem {
        self.state.system
    }

    /// Returns the accelerator of the slowest machine. An arm64 machine is always emulated.
    pub fn accelerator(&self) -> QemuAccelerator {
        if self.state.arm_workers > 0 { QemuAccelerator::Emulation } else { self.state.accelerator }
    }

    /// Returns the directory that `down` removes. Callers may store their own files in it.
    pub fn run_dir(&self) -> PathBuf {
        self.dir.run_dir()
    }

    /// Returns the OpenSSH configuration with which `ssh` reaches the machines by name.
    pub fn ssh_config(&self) -> PathBuf {
        self.dir.ssh_config()
    }

    pub fn status(&self) -> Vec<MachineStatus> {
        let status = |machine: &VirtualMachine| MachineStatus {
            machine: machine.clone(),
            pid: qemu::pid(&self.dir, &machine.name()),
        };
        self.machines.iter().map(status).collect()
    }

    /// Cuts the power without a shutdown. Does nothing if the machine is already off.
    pub fn power_off(&self, name: &str) -> Result<()> {
        self.machine(name)?;
        // The shared SSH connection would take minutes to time out. Closing it first does not warn the machine, because
        // it looks like a user closing a terminal.
        ssh::disconnect(&self.dir, name);
        qemu::power_off(&self.dir, name)
    }

    /// Replaces the machine with a new one that has the same name and address, and waits until it accepts logins.
    pub fn replace(&self, name: &str) -> Result<()> {
        self.power_off(name)?;
        let disk = self.dir.disk(name);
        std::fs::remove_file(&disk)
            .map_err(|source| VmLabError::file("removing", &disk, source))?;
        qemu::create_disk(&self.dir, &self.base_image(self.machine(name)?), name)?;
        // The new machine has another host key. `ssh` learns the keys of the other machines again.
        let keys = self.dir.known_hosts();
        std::fs::write(&keys, "").map_err(|source| VmLabError::file("emptying", &keys, source))?;
        self.power_on(name)?;
        self.wait_for_ssh(name)?;
        self.set_resolver(name)
    }

    /// Makes the next power-on use the newest kernel on the machine's disk, as a boot loader would.
    pub fn select_installed_kernel(&self, name: &str) -> Result<()> {
        for (link, target) in
            ["vmlinuz", "initrd.img"].into_iter().zip(self.dir.own_boot_files(name))
        {
            let file = fs::File::create(&target)
                .map_err(|source| VmLabError::file("creating", &target, source))?;
            run(self.ssh(name, Some(&format!("cat /{link}")))?.stdout(file))?;
        }
        Ok(())
    }

    /// `doctor` expects a name server. None listens there, so lookups fail at once.
    fn set_resolver(&self, name: &str) -> Result<()> {
        self.script(name, &format!("echo nameserver {} >/etc/resolv.conf", machine::gateway()))
            .map(drop)
    }

    /// Returns the address at which the machines reach programs that [`Self::command`] runs.
    pub fn host_address(&self) -> std::net::Ipv4Addr {
        machine::gateway()
    }

    /// Powers the machine on with its existing disk, without waiting for the boot.
    pub fn power_on(&self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        if qemu::pid(&self.dir, name).is_some() {
            return Ok(());
        }
        qemu::start(&self.dir, &self.base_image(machine), &self.state, machine)
    }

    /// Starts an orderly reboot; does not wait.
    pub fn reboot(&self, name: &str) -> Result<()> {
        self.schedule_shutdown(name, "reboot")
    }

    /// Starts an orderly shutdown; does not wait.
    pub fn shut_down(&self, name: &str) -> Result<()> {
        self.schedule_shutdown(name, "poweroff")
    }

    fn schedule_shutdown(&self, name: &str, verb: &str) -> Result<()> {
        // The delay lets ssh return, and the shared connection end, before the network goes down.
        let delayed = "systemd-run --quiet --on-active=2 --timer-property=AccuracySec=1";
        self.script(name, &format!("{delayed} systemctl {verb}"))?;
        ssh::disconnect(&self.dir, name);
        Ok(())
    }

    /// Returns the machine's serial console output from all boots.
    pub fn console(&self, name: &str) -> Result<String> {
        self.machine(name)?;
        let path = self.dir.console(name);
        let bytes = fs::read(&path).map_err(|source| VmLabError::file("reading", path, source))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits until the machine accepts SSH logins.
    pub fn wait_for_ssh(&self, name: &str) -> Result<()> {
        let machine = self.machine(name)?;
        self.ensure_powered_on(name)?;
        // Machines that boot at the same time share the host's CPUs.
        let count = u32::try_from(self.machines.len()).unwrap_or(u32::MAX);
        let timeout = BOOT_TIMEOUT * count.max(2) * self.accelerator().timeout_factor().min(4);
        ssh::wait_for_login(&self.dir, machine, timeout)
    }

    fn ensure_powered_on(&self, name: &str) -> Result<()> {
        match qemu::pid(&self.dir, name) {
            Some(_) => Ok(()),
            None => Err(VmLabError::PoweredOff { machine: name.to_owned() }),
        }
    }

    /// Runs a shell script on the machine and returns its stdout.
    pub fn script(&self, name: &str, script: &str) -> Result<String> {
        self.machine(name)?;
        self.ensure_powered_on(name)?;
        ssh::script(&self.dir, name, script)
    }

    /// Like [`Self::script`], but passes `input` on stdin, for data that must not appear on a command line.
    pub fn script_with_input(&self, name: &str, script: &str, input: &[u8]) -> Result<String> {
        self.machine(name)?;
        self.ensure_powered_on(name)?;
        ssh::script_with_input(&self.dir, name, script, input)
    }

    /// Copies files and directories into a directory on the machine.
    pub fn copy(&self, name: &str, files: &[&Path], target: &str) -> Result<()> {
        self.machine(name)?;
        self.ensure_powered_on(name)?;
        ssh::copy(&self.dir, name, files, target)
    }

    /// Returns an `ssh` command for the machine that uses the caller's terminal.
    pub fn ssh(&self, name: &str, script: Option<&str>) -> Result<Command> {
        self.machine(name)?;
        self.ensure_powered_on(name)?;
        Ok(ssh::command(&self.dir, name, script))
    }

    /// Returns a command that runs a host binary in the lab's network namespace.
    pub fn command(&self, program: &Path) -> Command {
        network::command(&program.to_string_lossy())
    }

    /// Runs `action` on a thread in the lab's network namespace.
    pub fn in_namespace<T: Send>(&self, action: impl FnOnce() -> T + Send) -> Result<T> {
        network::in_namespace(action)
    }

    /// Copies the console and QEMU logs to a directory that survives `down`, and returns its path.
    pub fn save_logs(&self) -> Result<PathBuf> {
        save_logs(&self.dir)
    }
}

fn ensure_base_images(
    dir: &LabDir,
    options: &VmLabOptions,
    log: &mut dyn FnMut(&str),
) -> Result<()> {
    let arm64 = (options.arm_workers > 0).then_some(GuestArchitecture::Arm64);
    for architecture in [GuestArchitecture::Amd64].into_iter().chain(arm64) {
        let base = BaseImage::new(dir, options.system, architecture);
        if !base.is_up_to_date() {
            let start = Instant::now();
            log(&format!(
                "building the Debian image for {} (cached for later runs)",
                architecture.name()
            ));
            base.build(options.mirror.as_deref())?;
            log(&format!("the Debian image took {:.0} s", start.elapsed().as_secs_f64()));
        }
    }
    Ok(())
}

/// Stops and removes everything in the lab except the base image and the saved logs.
fn tear_down(dir: &LabDir) -> Result<()> {
    for name in machine_names(dir) {
        ssh::disconnect(dir, &name);
        qemu::power_off(dir, &name)?;
    }
    network::remove()?;
    remove(&dir.run_dir())?;
    state::release(dir.root())
}

/// Returns the names of all machines that have a disk, even if the state file does not list them.
fn machine_names(dir: &LabDir) -> Vec<String> {
    let entries = fs::read_dir(dir.run_dir()).into_iter().flatten().flatten();
    let machines = entries
        .filter(|entry| entry.file_name().to_str().is_some_and(|name| dir.disk(name).exists()));
    machines.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn save_logs(dir: &LabDir) -> Result<PathBuf> {
    let logs = dir.logs();
    create_dir(&logs)?;
    for name in machine_names(dir) {
        for (kind, path) in [("console", dir.console(&name)), ("qemu", dir.qemu_log(&name))] {
            let target = logs.join(format!("{name}-{kind}.log"));
            if path.exists() {
                fs::copy(&path, &target)
                    .map_err(|source| VmLabError::file("copying", &path, source))?;
            }
        }
    }
    Ok(logs)
}

/// Lists everything that `down` should have removed: processes whose command line contains the run directory, the
/// network namespace and the directory itself.
fn leftovers(dir: &LabDir) -> Vec<String> {
    let needle = dir.run_dir().to_string_lossy().into_owned();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut found: Vec<String> = entries
        .filter_map(|entry| {
            let pid = entry.file_name().into_string().ok()?.parse::<u32>().ok()?;
            let line = String::from_utf8_lossy(&fs::read(entry.path().join("cmdline")).ok()?)
                .replace('\0', " ");
            line.contains(&needle).then(|| format!("process {pid} ({})", line.trim()))
        })
        .collect();
    if Path::new("/run/netns").join(network::NAMESPACE).exists() {
        found.push(format!("network namespace {}", network::NAMESPACE));
    }
    if dir.run_dir().exists() {
        found.push(format!("folder {}", dir.run_dir().display()));
    }
    found
}
