//! `cargo xtask vm-lab`: runs a cluster on local virtual machines, and the drill (an end-to-end failure test) on it.
//!
//! The library of this package manages the VMs. This program provisions a cluster on them, with the same packages and scripts that
//! users of `deploy/vagrant` run, and contains the drill. The drill is also the suite `vm` of `cargo xtask test`.

mod apt;
mod client;
mod drill;
mod guest_tests;
mod probe;
mod provision;
mod qemu;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::builder::RangedU64ValueParser;
use clap::{Parser as _, Subcommand};
use cluster_vmlab::{GuestArchitecture, GuestSystem, QemuAccelerator, VmLab, VmLabOptions};
use nix::sys::signal::{SigSet, Signal};
use xtask::deb::DebArchitecture;
use xtask::phases::PhaseTimer;
use xtask::{cargo, deb, setup};

use self::drill::first_day::{self, FirstDayScenario, MaintenanceOptions};

/// Default memory of a VM, which suffices for the OS, a daemon, some containers and restic.
const MEMORY_MB: u32 = 1024;

/// Run a cluster on local virtual machines: up, test, down.
#[derive(clap::Parser)]
#[command(bin_name = "cargo xtask vm-lab")]
struct VmLabArgs {
    #[command(subcommand)]
    command: VmLabCommand,
}

#[derive(Subcommand)]
enum VmLabCommand {
    /// Start the machines and form a cluster; existing machines are kept.
    Up(UpArgs),
    /// Run the drill on the running lab. It removes all services and volumes.
    Test(drill::DrillArgs),
    /// Measure routes to tasks on another worker of the running lab. It removes all services and volumes.
    Bench,
    /// Run the tests that depend on the kernel inside one new machine.
    CargoTest(guest_tests::GuestTestArgs),
    /// Do everything from scratch: build the packages, then `up`, `test` and `down`.
    Run {
        #[command(flatten)]
        up: UpArgs,
        #[command(flatten)]
        test: drill::DrillArgs,
    },
    /// Take three plain machines to the guest book over HTTPS with `cluster init` and `stack deploy`, and cut their power.
    FirstDay {
        /// The scenarios to run, each on new machines.
        #[arg(value_enum, default_values = ["three", "grow", "overload", "recovery", "replace", "maintenance", "retire", "ubuntu"])]
        scenarios: Vec<FirstDayScenario>,
        /// Directory with the packages [default: build them].
        #[arg(long)]
        packages: Option<PathBuf>,
        /// Leave the machines of the last scenario running.
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        system: GuestSystem,
        #[command(flatten)]
        maintenance: MaintenanceOptions,
    },
    /// Show the machines.
    Status,
    /// Run a command on a machine, or get a shell there.
    Ssh {
        machine: String,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Run clusterctl as the lab's administrator.
    Ctl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Cut the power of a machine, without a shutdown.
    Kill { machine: String },
    /// Power a machine on again.
    Start { machine: String },
    /// Remove the machines and all their data.
    Down {
        /// Also remove the saved logs and the Debian images, which take minutes to rebuild.
        #[arg(long)]
        all: bool,
    },
}

#[derive(clap::Parser)]
struct UpArgs {
    #[arg(long, default_value_t = 1, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    managers: usize,
    #[arg(long, default_value_t = 2)]
    workers: usize,
    /// How many of the workers are emulated arm64 machines.
    #[arg(long, default_value_t = 0)]
    arm_workers: usize,
    /// Memory of each machine, in MB.
    #[arg(long, default_value_t = MEMORY_MB)]
    memory: u32,
    /// Virtual CPUs of each machine.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    cpus: u32,
    #[command(flatten)]
    system: GuestSystem,
    /// How long an unreachable worker counts as alive; applies only to a new cluster [default: that of
    /// `cluster-manager init`].
    #[arg(long, value_name = "DURATION")]
    lease: Option<String>,
    /// Directory with the packages [default: `debian` in the target directory, where `cargo xtask deb` puts them].
    #[arg(long)]
    packages: Option<PathBuf>,
    /// Start only the machines, without packages or a cluster.
    #[arg(long)]
    plain: bool,
    /// The qemu accelerator [default: kvm if a short test boot succeeds].
    #[arg(long, value_enum)]
    accelerator: Option<AcceleratorChoice>,
    /// The Debian mirror for building the image [default: Debian's own mirrors].
    #[arg(long, value_name = "URL")]
    mirror: Option<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum AcceleratorChoice {
    Kvm,
    Emulation,
}

fn main() -> ExitCode {
    xtask::report_outcome(run(&VmLabArgs::parse()))
}

fn run(args: &VmLabArgs) -> Result<()> {
    let dir = cargo::metadata()?.target_directory.join("vm-lab");
    match &args.command {
        VmLabCommand::Up(args) => {
            up(&dir, args, args.packages.as_deref()).map(|lab| print_usage_hints(&lab, args.plain))
        }
        VmLabCommand::Run { up, test } => run_all(&dir, up, test),
        VmLabCommand::Test(args) => drill::run(&dir, args),
        VmLabCommand::Bench => drill::route_costs::run(&dir),
        VmLabCommand::CargoTest(args) => guest_tests::run(&dir, args),
        VmLabCommand::FirstDay { scenarios, packages, keep, system, maintenance } => {
            run_first_day(&dir, scenarios, packages.as_deref(), *keep, *system, maintenance)
        }
        VmLabCommand::Status => print_status(&dir),
        VmLabCommand::Ssh { machine, command } => {
            let script = (!command.is_empty()).then(|| command.join(" "));
            run_interactive(VmLab::open(&dir)?.ssh(machine, script.as_deref())?)
        }
        VmLabCommand::Ctl { args } => {
            let mut command = provision::ctl(&VmLab::open(&dir)?);
            command.args(args);
            run_interactive(command)
        }
        VmLabCommand::Kill { machine } => Ok(VmLab::open(&dir)?.power_off(machine)?),
        VmLabCommand::Start { machine } => {
            let lab = VmLab::open(&dir)?;
            lab.power_on(machine)?;
            Ok(lab.wait_for_ssh(machine)?)
        }
        VmLabCommand::Down { all } => down(&dir, *all),
    }
}

/// Builds the packages, starts the lab and runs the drill. The VMs are removed whatever the result is; the logs of a
/// failure are kept.
fn run_all(dir: &Path, args: &UpArgs, test: &drill::DrillArgs) -> Result<()> {
    if args.plain {
        bail!("the drill needs a cluster: leave out --plain");
    }
    let packages = prepare_new_lab(dir, args.packages.as_deref(), args.arm_workers > 0)?;
    up(dir, args, Some(&packages))?;
    let result = drill::run(dir, test);
    result.and(down(dir, false))
}

/// Runs each scenario on new machines. After a failure, the machines stay for inspection.
fn run_first_day(
    dir: &Path,
    scenarios: &[FirstDayScenario],
    packages: Option<&Path>,
    keep: bool,
    system: GuestSystem,
    maintenance: &MaintenanceOptions,
) -> Result<()> {
    let packages = absolute_path(&prepare_new_lab(dir, packages, false)?)?;
    setup::ensure_root_and_tools(&[setup::BUILDERS, setup::SSH])?;
    // On plain machines, the role decides only the host name.
    for (index, scenario) in scenarios.iter().enumerate() {
        let workers = scenario.machine_count();
        let machines =
            UpArgs { plain: true, managers: 0, workers, system, ..UpArgs::parse_from(["up"]) };
        let lab = up(dir, &machines, None)?;
        first_day::run(&lab, &packages, maintenance, *scenario)
            .context("the scenario failed; `cargo xtask vm-lab down` removes its machines")?;
        drop(lab);
        if !keep || index + 1 < scenarios.len() {
            down(dir, false)?;
        }
    }
    Ok(())
}

/// Checks that no lab is up, and returns the directory with the packages. They are built unless `packages` is given.
fn prepare_new_lab(dir: &Path, packages: Option<&Path>, with_arm64: bool) -> Result<PathBuf> {
    if VmLab::open(dir).is_ok() {
        bail!(
            "a lab is up: use `cargo xtask vm-lab test`, or remove it with `cargo xtask vm-lab down`"
        );
    }
    if let Some(packages) = packages {
        return Ok(packages.to_owned());
    }
    let package_dir = dir.join("packages");
    for architecture in
        [DebArchitecture::Amd64].into_iter().chain(with_arm64.then_some(DebArchitecture::Arm64))
    {
        PhaseTimer::new()
            .run("packages", || deb::build_quick_packages(None, architecture, 1, &package_dir))?;
    }
    Ok(package_dir)
}

fn up(dir: &Path, args: &UpArgs, packages: Option<&Path>) -> Result<VmLab> {
    let mut phases = PhaseTimer::new();
    phases.run("set-up", qemu::ensure)?;
    if args.arm_workers > 0 {
        phases.run("set-up for arm64", qemu::ensure_arm64)?;
    }
    let packages = if args.plain {
        None
    } else {
        let packages = match packages {
            Some(packages) => packages.to_owned(),
            None => cargo::metadata()?.target_directory.join("debian"),
        };
        // Check the packages now, before spending minutes on starting the VMs.
        let packages = provision::PackageSet::find(&packages)?;
        if args.arm_workers > 0 {
            packages.get("cluster-worker", GuestArchitecture::Arm64)?;
        }
        Some(packages)
    };
    let existed = VmLab::open(dir).is_ok();
    let options = VmLabOptions {
        dir: dir.to_owned(),
        managers: args.managers,
        workers: args.workers,
        memory_mb: args.memory,
        cpus: args.cpus,
        arm_workers: args.arm_workers,
        system: args.system,
        accelerator: args.accelerator.map(|accelerator| match accelerator {
            AcceleratorChoice::Kvm => QemuAccelerator::Kvm,
            AcceleratorChoice::Emulation => QemuAccelerator::Emulation,
        }),
        mirror: args.mirror.clone(),
    };
    let mut print_progress = |line: &str| eprintln!("    {line}");
    // During this phase Ctrl-C needs no handler, because the tools that build the image clean up after themselves.
    phases.run("image", || Ok(VmLab::prepare(&options, &mut print_progress)?))?;
    exit_on_interrupt(dir, existed)?;
    let lab = phases.run("machines", || Ok(VmLab::up(&options, &mut print_progress)?))?;
    if let Some(packages) = packages {
        let result = phases
            .run("cluster", || provision::form_cluster(&lab, &packages, args.lease.as_deref()));
        if let Err(error) = result {
            let logs = provision::save_logs(&lab)?;
            eprintln!("the machines' logs are in {}", logs.display());
            if existed {
                eprintln!("the existing machines are kept: run the same command again to resume");
            } else {
                drop(lab);
                down(dir, false)?;
            }
            return Err(error);
        }
    }
    eprintln!("{}", phases.summary());
    Ok(lab)
}

fn print_usage_hints(lab: &VmLab, plain: bool) {
    if plain {
        return;
    }
    println!("The cluster is up. For example:");
    println!("  cargo xtask vm-lab ctl node ls");
    println!("  cargo xtask vm-lab ssh {}", lab.machines()[0].name());
    println!("  cargo xtask vm-lab test");
    println!("  cargo xtask vm-lab down");
}

/// Installs a signal handler that exits the process. It first removes the VMs, unless they existed before this command.
fn exit_on_interrupt(dir: &Path, existed: bool) -> Result<()> {
    const EXIT_INTERRUPTED: i32 = 130;
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        signals.add(signal);
    }
    signals.thread_block().context("blocking signals")?;
    let dir = dir.to_owned();
    std::thread::spawn(move || {
        if signals.wait().is_ok() {
            if existed {
                eprintln!("\ninterrupted; the machines stay");
            } else {
                eprintln!("\ninterrupted; removing the machines");
                if let Err(error) = VmLab::abort_start(&dir) {
                    eprintln!("error: {error}; `cargo xtask vm-lab down` tries again");
                }
            }
            std::process::exit(EXIT_INTERRUPTED);
        }
    });
    Ok(())
}

fn print_status(dir: &Path) -> Result<()> {
    let lab = VmLab::open(dir)?;
    for status in lab.status() {
        let machine = status.machine;
        let power = match status.pid {
            Some(pid) => format!("on, qemu is process {pid}"),
            None => "off".to_owned(),
        };
        println!("{:<12} {:<12} {power}", machine.name(), machine.address());
    }
    println!("run by {}", lab.accelerator().description());
    Ok(())
}

fn down(dir: &Path, all: bool) -> Result<()> {
    let leftovers = VmLab::down(dir, all)?;
    if leftovers.is_empty() { Ok(()) } else { bail!("left behind: {}", leftovers.join(", ")) }
}

/// Runs a command on our terminal, and exits with its exit code if it fails.
fn run_interactive(mut command: std::process::Command) -> Result<()> {
    let status = command.status().context("running ip netns exec")?;
    match status.code() {
        Some(0) => Ok(()),
        code => std::process::exit(code.unwrap_or(1)),
    }
}

/// Returns the absolute path, which stays valid for later commands that run in another working directory.
fn absolute_path(path: &Path) -> Result<PathBuf> {
    fs::canonicalize(path).with_context(|| format!("opening {}", path.display()))
}
