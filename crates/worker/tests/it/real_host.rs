//! Fixture for a real host: the embedded runtime, a bridge and the mesh, inside the network and mount namespaces of one
//! thread. Needs root and the Debian package busybox-static.

use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{Scope, test_slowdown};
use cluster_identity::{DEFAULT_VALIDITY, TlsIdentity};
use cluster_image::{Healthcheck, Image, ImageConfig, ImageReference, PullProgress};
use cluster_network::mesh::{IdentityTls, IngressSocket, Mesh, MeshConfig};
use cluster_network::{Bridge, BridgeConfig};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_runtime::contract::{EmbeddedFixture, RuntimeFixture};
use cluster_runtime::{ExecSpec, Runtime};
use cluster_worker::node::adapters::{BridgeNetwork, InProcessMesh};
use cluster_worker::node::data_dir::DataDir;
use cluster_worker::node::{ImageProvider, Node, NodeDrivers};
use cluster_worker::stats::StatsCollector;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use tokio::sync::watch;

use crate::mock_manager::{HANG_TIMEOUT, MockManager};
use crate::simulated_host::{self, container};

const SHIM_BINARY: &str = env!("CARGO_BIN_EXE_cluster-worker-shim");
const TASKS_SOCKET: &str = "tasks.sock";

pub struct RealHost {
    pub manager: MockManager,
    pub runtime: Arc<dyn Runtime>,
    pub images: Arc<BusyboxImages>,
    pub mesh: Mesh,
    /// The runtime's test environment, which provides the image and removes the containers afterwards.
    bench: Arc<EmbeddedFixture>,
    dir: tempfile::TempDir,
    drivers: NodeDrivers,
    tls: TlsIdentity,
    boot_count: u64,
}

/// An image provider that resolves every reference to busybox.
pub struct BusyboxImages {
    layers: Vec<PathBuf>,
    pub healthcheck: Mutex<Option<Healthcheck>>,
    pub exposed_ports: Mutex<Vec<String>>,
}

#[async_trait]
impl ImageProvider for BusyboxImages {
    async fn ensure(
        &self,
        reference: &ImageReference,
        _progress: watch::Sender<PullProgress>,
    ) -> Result<Image, cluster_image::ImageError> {
        let healthcheck = self.healthcheck.lock().unwrap().clone();
        let exposed_ports = self.exposed_ports.lock().unwrap().clone();
        let mut image = Image::without_layers(
            reference.clone(),
            ImageConfig { healthcheck, exposed_ports, ..Default::default() },
        );
        image.layers.clone_from(&self.layers);
        Ok(image)
    }
}

/// Runs `test` on a fresh host, which is removed afterwards.
pub fn with_real_host<F>(test: impl FnOnce(RealHost) -> F + Send + 'static)
where
    F: Future<Output = RealHost>,
{
    with_real_host_timeout(Duration::from_secs(100), test);
}

pub fn with_real_host_timeout<F>(
    timeout: Duration,
    test: impl FnOnce(RealHost) -> F + Send + 'static,
) where
    F: Future<Output = RealHost>,
{
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let (none, flags) = (None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE);
        mount(none, "/", none, flags, none).unwrap();
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let host = RealHost::new().await;
            // Keep the runtime's test environment, to clean up its containers even if the test fails.
            let bench = host.bench.clone();
            let outcome = futures::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(
                tokio::time::timeout(timeout * test_slowdown(), test(host)),
            ));
            let outcome = outcome.await;
            bench.clean_up().await;
            match outcome {
                Ok(result) => drop(result.expect("the test timed out")),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        });
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

impl RealHost {
    async fn new() -> Self {
        let manager = MockManager::start().await;
        let dir = tempfile::tempdir().unwrap();
        let bench = Arc::new(EmbeddedFixture::new_unopened(SHIM_BINARY, Default::default()));
        let runtime = bench.reopen();
        let images = Arc::new(BusyboxImages {
            layers: bench.image().layers,
            healthcheck: Mutex::default(),
            exposed_ports: Mutex::default(),
        });
        let bridge = Bridge::ensure(BridgeConfig::new(dir.path().join("netns"))).await.unwrap();
        let id = "00000000000w1";
        let tls =
            TlsIdentity::new(manager.issue_identity(id, Duration::ZERO, DEFAULT_VALIDITY)).unwrap();
        let mut config = MeshConfig::new(id, "127.0.0.1:0".parse().unwrap());
        config.ingress = Some(IngressSocket { path: dir.path().join(TASKS_SOCKET), uid: 0 });
        let mesh = Mesh::start(config, Arc::new(IdentityTls::new(&tls))).await.unwrap();
        let drivers = NodeDrivers {
            runtime: runtime.clone(),
            images: images.clone(),
            network: Arc::new(BridgeNetwork(bridge)),
            balancers: Arc::new(InProcessMesh(mesh.clone())),
            file_systems: Arc::new(cluster_worker::volumes::image_files(DataDir::new(dir.path()))),
        };
        Self { manager, runtime, images, mesh, bench, dir, drivers, tls, boot_count: 0 }
    }

    /// Returns the socket through which the test connects to tasks, as ingress does.
    pub fn tasks_socket(&self) -> PathBuf {
        self.dir.path().join(TASKS_SOCKET)
    }

    pub async fn start_worker(&mut self) -> Scope {
        self.start_with_node().await.0
    }

    /// Starts a worker, and also returns its node state.
    pub async fn start_with_node(&mut self) -> (Scope, Arc<Node>) {
        self.boot_count += 1;
        let managers = [self.manager.address()];
        simulated_host::start_with_node(
            self.dir.path(),
            &self.tls,
            self.boot_count,
            &managers,
            self.drivers.clone(),
        )
        .await
    }

    /// Starts a worker, and also returns its stats collector, which is not sampling yet.
    pub async fn start_with_stats(&mut self) -> (Scope, StatsCollector) {
        self.boot_count += 1;
        let (managers, drivers) = ([self.manager.address()], self.drivers.clone());
        let (scope, worker) = simulated_host::start_with_handle(
            self.dir.path(),
            &self.tls,
            self.boot_count,
            &managers,
            drivers,
        )
        .await;
        (scope, worker.stats)
    }

    /// Starts a worker that cannot reach any manager.
    pub async fn start_without_manager(&mut self) -> Scope {
        self.boot_count += 1;
        let managers = ["127.0.0.1:9".to_owned()];
        simulated_host::start_worker(
            self.dir.path(),
            &self.tls,
            self.boot_count,
            &managers,
            self.drivers.clone(),
        )
        .await
    }

    pub async fn stop_worker(&self, scope: Scope) {
        scope.drain(HANG_TIMEOUT).await.unwrap();
    }

    /// Runs a shell command in a task's container, and returns its output.
    pub async fn shell(&self, task: u64, script: &str) -> String {
        use tokio::io::AsyncReadExt;
        let exec = ExecSpec::new(["sh", "-c", script]);
        let mut session = self.runtime.exec(&container(task), exec).await.unwrap();
        let mut out = String::new();
        session.stdout.read_to_string(&mut out).await.unwrap();
        session.exit.await.unwrap();
        out
    }
}

/// Returns a task that runs a shell script. It exits on SIGTERM unless the script overrides the trap.
pub fn script_task(
    number: u64,
    script: &str,
    edit: impl FnOnce(&mut types::TaskSpec),
) -> pb::Assignment {
    let mut task = simulated_host::task(number, "running");
    task.revision = u32::try_from(number).unwrap();
    let spec = task.spec.as_mut().unwrap();
    let container = spec.container.as_mut().unwrap();
    let script = format!("trap 'exit 0' TERM; {script}\nwhile :; do sleep 0.05; done");
    container.entrypoint = ["sh", "-c", &script].map(str::to_owned).into();
    container.stop_grace_period_ms = Some(3000);
    edit(spec);
    task
}

/// Returns a probe that runs every 200 ms and has a threshold of two failures.
pub fn probe(check: types::probe::Check) -> types::Probe {
    types::Probe {
        check: Some(check),
        interval_ms: Some(200),
        timeout_ms: Some(2000),
        retries: Some(2),
        start_period_ms: 0,
        start_interval_ms: Some(100),
    }
}

pub fn exec_check(script: &str) -> types::probe::Check {
    let command = ["sh", "-c", script].map(str::to_owned).into();
    types::probe::Check::Exec(types::probe::Exec { command })
}

pub fn http_check(port: u32, path: &str) -> types::probe::Check {
    types::probe::Check::Http(types::probe::Http { port, path: path.to_owned() })
}

pub fn tcp_check(port: u32) -> types::probe::Check {
    types::probe::Check::Tcp(types::probe::Tcp { port })
}

/// Counts the processes on this host whose command line starts with `prefix`.
pub fn count_processes(prefix: &str) -> usize {
    let prefix = prefix.replace(' ', "\0").into_bytes();
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let cmdlines = entries.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    cmdlines.filter(|cmdline| cmdline.starts_with(&prefix)).count()
}
