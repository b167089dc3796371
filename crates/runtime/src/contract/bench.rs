//! Test benches, which provide the environment of a contract case, and helpers that build container specs.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;

use crate::embedded::{EmbeddedConfig, EmbeddedRuntime};
use crate::runtime::Runtime;
use crate::shim::external::OciCommand;
use crate::simulated::{SimulatedRuntime, SimulationScript};
use crate::spec::{ContainerId, ContainerSpec, ImageRoot};

/// The environment of a contract case: the runtime under test, an image and directories.
#[async_trait]
pub trait RuntimeFixture: Send + Sync {
    /// Returns the current runtime instance.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns an image with busybox in `/bin` and the users `root` and `web` (33:34) in its passwd file. For a
    /// simulated runtime, the content is arbitrary.
    fn image(&self) -> ImageRoot;

    /// Drops the runtime instance as if its process had received `kill -9`: no container or shim is stopped.
    fn simulate_crash(&self);

    /// Opens a new runtime instance on the same state, without calling `recover`.
    fn reopen(&self) -> Arc<dyn Runtime>;

    /// Returns a directory for the case's temporary files.
    fn scratch_dir(&self) -> PathBuf;

    /// Returns a container's directory, if this runtime has one.
    fn container_dir(&self, id: &ContainerId) -> PathBuf;

    /// Returns a container's cgroup path, relative to each hierarchy's mount point.
    fn cgroup_path(&self, id: &ContainerId) -> PathBuf;

    /// Kills and removes all containers.
    async fn clean_up(&self);
}

/// Returns a spec that runs a shell script.
pub(super) fn shell_spec(bench: &dyn RuntimeFixture, id: &str, script: &str) -> ContainerSpec {
    command_spec(bench, id, &["sh", "-c", script])
}

/// Returns a spec that runs the given program and arguments.
pub(super) fn command_spec(
    bench: &dyn RuntimeFixture,
    id: &str,
    command: &[&str],
) -> ContainerSpec {
    let mut spec = ContainerSpec::new(self::container_id(id), bench.image());
    spec.args = Some(command.iter().map(|arg| (*arg).to_owned()).collect());
    spec
}

/// Returns a spec, valid for every runtime, of a container that runs until it is stopped.
pub(super) fn running_spec(bench: &dyn RuntimeFixture, id: &str) -> ContainerSpec {
    if bench.runtime().capabilities().real_processes {
        shell_spec(bench, id, "trap 'exit 0' TERM; echo up; while :; do sleep 0.05; done")
    } else {
        command_spec(bench, id, &["run"])
    }
}

/// Returns a spec, valid for every runtime, of a container that exits immediately with `code`.
pub(super) fn exiting_spec(bench: &dyn RuntimeFixture, id: &str, code: u8) -> ContainerSpec {
    if bench.runtime().capabilities().real_processes {
        shell_spec(bench, id, &format!("exit {code}"))
    } else {
        command_spec(bench, id, &["exit", &code.to_string()])
    }
}

/// Returns a spec, valid for every runtime, of a container that ignores the stop signal.
pub(super) fn ignore_stop_spec(bench: &dyn RuntimeFixture, id: &str) -> ContainerSpec {
    if bench.runtime().capabilities().real_processes {
        shell_spec(bench, id, "trap '' TERM; echo up; while :; do sleep 0.05; done")
    } else {
        command_spec(bench, id, &["ignore-stop"])
    }
}

/// Parses a container ID, and panics if it is invalid.
pub(super) fn container_id(text: &str) -> ContainerId {
    ContainerId::new(text).expect("a valid id")
}

static NEXT_BENCH_ID: AtomicU32 = AtomicU32::new(0);

/// The isolation that a bench gives to all its containers.
#[derive(Clone, Debug, Default)]
pub struct BenchIsolation {
    /// The external runtime, or `None` for the built-in one.
    pub runtime: Option<OciCommand>,
    /// Whether containers get a user namespace.
    pub maps_users: bool,
}

impl BenchIsolation {
    /// Selects the external runtime `name`, which must be installed or unpacked.
    pub fn external(name: &str, args: &[&str]) -> Self {
        let command = OciCommand {
            name: name.to_owned(),
            program: cluster_test_programs::require(name).into(),
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            is_sandbox: name == "runsc",
        };
        Self { runtime: Some(command), maps_users: false }
    }

    /// Makes this isolation the default of `config`.
    pub fn apply_to(self, config: &mut EmbeddedConfig) {
        config.default_runtime = self.runtime.as_ref().map(|command| command.name.clone());
        config.oci_runtimes = self.runtime.into_iter().collect();
        config.maps_all_users = self.maps_users;
    }
}

/// A bench for the embedded runtime, with its own temporary directory and parent cgroup. Needs root.
pub struct EmbeddedFixture {
    temp_dir: tempfile::TempDir,
    config: EmbeddedConfig,
    runtime: Mutex<Option<Arc<dyn Runtime>>>,
}

impl EmbeddedFixture {
    /// Creates a bench and opens its runtime. `shim` is usually `env!("CARGO_BIN_EXE_cluster-shim")`.
    pub fn open(shim: &str, isolation: BenchIsolation) -> Arc<dyn RuntimeFixture> {
        let bench = Self::new_unopened(shim, isolation);
        bench.reopen();
        Arc::new(bench)
    }

    /// Returns the runtime's configuration, for tests that open a runtime themselves.
    pub fn config(&self) -> &EmbeddedConfig {
        &self.config
    }

    /// Creates a bench without opening its runtime.
    pub fn new_unopened(shim: &str, isolation: BenchIsolation) -> Self {
        let temp_dir =
            tempfile::Builder::new().prefix("rt").tempdir().expect("a temporary directory");
        // Use the mode of a worker's directory: container users must not need permission to traverse it.
        fs::set_permissions(temp_dir.path(), fs::Permissions::from_mode(0o700)).expect("chmod");
        create_busybox_layer(&temp_dir.path().join("layer"));
        fs::create_dir(temp_dir.path().join("scratch")).expect("mkdir");
        let number = NEXT_BENCH_ID.fetch_add(1, Ordering::Relaxed);
        // Each bench has its own parent cgroup. Another test could remove a shared one during its cleanup, while this
        // test is creating a container below it.
        let parent_cgroup = format!("/cluster-runtime-test-{}-{number}", std::process::id());
        let mut config =
            EmbeddedConfig::with_base_dir(&temp_dir.path().join("state"), parent_cgroup);
        config.shim_path = Some(shim.into());
        isolation.apply_to(&mut config);
        config.allow_privileged = true;
        config.cdi_dirs = vec![temp_dir.path().join("scratch/cdi")];
        Self { temp_dir, config, runtime: Mutex::default() }
    }

    fn lock_runtime(&self) -> std::sync::MutexGuard<'_, Option<Arc<dyn Runtime>>> {
        lock(&self.runtime)
    }
}

#[async_trait]
impl RuntimeFixture for EmbeddedFixture {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.lock_runtime().clone().expect("the runtime instance was not abandoned")
    }

    fn image(&self) -> ImageRoot {
        ImageRoot {
            name: "busybox".to_owned(),
            layers: vec![self.temp_dir.path().join("layer")],
            env: vec!["FROM_IMAGE=yes".to_owned(), "REPLACED=image".to_owned()],
            ..ImageRoot::default()
        }
    }

    fn simulate_crash(&self) {
        self.lock_runtime().take();
    }

    fn reopen(&self) -> Arc<dyn Runtime> {
        self.simulate_crash();
        let runtime: Arc<dyn Runtime> =
            Arc::new(EmbeddedRuntime::open(self.config.clone()).expect("open the runtime"));
        self.lock_runtime().replace(runtime.clone());
        runtime
    }

    fn scratch_dir(&self) -> PathBuf {
        self.temp_dir.path().join("scratch")
    }

    fn container_dir(&self, id: &ContainerId) -> PathBuf {
        self.config.state_dir.join(id.as_str())
    }

    fn cgroup_path(&self, id: &ContainerId) -> PathBuf {
        self.config.cgroup_parent.strip_prefix("/").expect("absolute").join(id.as_str())
    }

    async fn clean_up(&self) {
        let runtime = self.reopen();
        for container in runtime.recover().await.expect("recover") {
            runtime.remove(&container.id, true).await.expect("remove");
        }
        self.simulate_crash();
        let parent_cgroup = self.config.cgroup_parent.clone();
        let hierarchies = crate::cgroup::CgroupHierarchies::detect().expect("cgroups");
        hierarchies
            .cgroup(&parent_cgroup)
            .remove(super::WAIT_TIMEOUT)
            .expect("remove the test's cgroup");
    }
}

/// Creates a root filesystem whose only binary is a static busybox.
fn create_busybox_layer(layer: &Path) {
    let busybox = &cluster_test_programs::require("busybox");
    let binary = fs::read(busybox).expect("read busybox");
    let is_dynamic = binary.windows(9).any(|bytes| bytes == b"/ld-linux");
    assert!(!is_dynamic, "{busybox} is not static; `cargo xtask test` unpacks one that is");
    for name in ["bin", "etc", "tmp", "proc", "sys", "dev", "root"] {
        fs::create_dir_all(layer.join(name)).expect("mkdir");
    }
    fs::set_permissions(layer.join("tmp"), fs::Permissions::from_mode(0o1777)).expect("chmod");
    fs::write(layer.join("bin/busybox"), binary).expect("write busybox");
    fs::set_permissions(layer.join("bin/busybox"), fs::Permissions::from_mode(0o755))
        .expect("chmod");
    let list = Command::new(busybox).arg("--list").output().expect("list the commands of busybox");
    for name in String::from_utf8_lossy(&list.stdout).lines().filter(|name| *name != "busybox") {
        symlink("busybox", layer.join("bin").join(name)).expect("symlink");
    }
    fs::write(
        layer.join("etc/passwd"),
        "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:web:/home/web:/bin/sh\n",
    )
    .expect("passwd");
    fs::write(layer.join("etc/group"), "root:x:0:\nweb:x:34:\nlogs:x:44:web\n").expect("group");
}

/// A bench for the simulated runtime.
pub struct SimulatedBench {
    runtime: Arc<SimulatedRuntime>,
}

impl SimulatedBench {
    /// Creates a bench whose runtime follows the default script.
    pub fn open() -> Arc<dyn RuntimeFixture> {
        Arc::new(Self { runtime: Arc::new(SimulatedRuntime::new(SimulationScript::default())) })
    }
}

#[async_trait]
impl RuntimeFixture for SimulatedBench {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.runtime.clone()
    }

    fn image(&self) -> ImageRoot {
        ImageRoot {
            name: "nothing".to_owned(),
            layers: vec!["/nowhere".into()],
            ..ImageRoot::default()
        }
    }

    fn simulate_crash(&self) {}

    fn reopen(&self) -> Arc<dyn Runtime> {
        self.runtime()
    }

    fn scratch_dir(&self) -> PathBuf {
        PathBuf::from("/nowhere")
    }

    fn container_dir(&self, _: &ContainerId) -> PathBuf {
        PathBuf::from("/nowhere")
    }

    fn cgroup_path(&self, _: &ContainerId) -> PathBuf {
        PathBuf::from("/nowhere")
    }

    async fn clean_up(&self) {}
}
