//! A simulated host that runs a worker. As on a real host, containers are independent of the worker process: they
//! survive when the worker is killed, but not when the host loses power.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{OnError, Scope, lock};
use cluster_identity::net::{CustomListener, NetTransport};
use cluster_identity::{Identity, KeyAndCsr, TlsIdentity};
use cluster_image::{Image, ImageConfig, ImageReference, PullProgress};
use cluster_model::NodeDescription;
use cluster_model::spec::Resources;
use cluster_runtime::{
    ContainerId, ObservedContainer, Runtime, SimulatedRuntime, SimulationScript,
};
use cluster_volume::replication::ReplicationService;
use cluster_volume::work;
use cluster_worker::assignments::{AssignmentStamp, store};
use cluster_worker::managers::join;
use cluster_worker::managers::member::MemberRecord;
use cluster_worker::node::data_dir::DataDir;
use cluster_worker::node::simulated::{self, SimulatedBalancers};
use cluster_worker::node::{ImageProvider, NodeDrivers};
use cluster_worker::worker::{self, WorkerConfig};
use futures::FutureExt as _;
use tokio::sync::watch;

use crate::data::disk::WorkerDisk;
use crate::data::links::{self, MESH_PORT, SimDialer};
use crate::host::{ProcessResult, SimHost};
use crate::net::{SimNetwork, address};
use crate::volumes::WorkerDataDirs;

/// The resources of each worker.
pub const CAPACITY: Resources = Resources { cpu_nanos: 4_000_000_000, memory_bytes: 1 << 30 };

/// The current latency and failure mode of image pulls.
#[derive(Clone, Copy, Debug, Default)]
pub struct RegistryBehavior {
    pub delay: Duration,
    pub fails: bool,
}

/// Inode, size and ctime of a file. They identify its content, because files are replaced and never modified in place.
type FileId = (u64, u64, i64, i64);

pub struct WorkerHost {
    pub number: usize,
    pub host: SimHost,
    pub runtime: Arc<SimulatedRuntime>,
    pub registry: Arc<Mutex<RegistryBehavior>>,
    pub disk: WorkerDisk,
    parts: NodeDrivers,
    network: SimNetwork,
    pub dir: PathBuf,
    data_dirs: WorkerDataDirs,
    net: NetTransport,
    managers: Vec<String>,
    token: String,
    /// The assignments file that was last read, and its stamp. Most checks find the file unchanged.
    cached_stamp: Option<(FileId, AssignmentStamp)>,
}

impl WorkerHost {
    pub fn new(
        number: usize,
        network: &SimNetwork,
        dir: PathBuf,
        data_dirs: WorkerDataDirs,
    ) -> Self {
        let runtime = Arc::new(SimulatedRuntime::new(SimulationScript::default()));
        let registry = Arc::<Mutex<RegistryBehavior>>::default();
        let balancers = Arc::new(SimulatedBalancers::default());
        let disk = WorkerDisk::default();
        let parts = NodeDrivers {
            file_systems: Arc::new(disk.clone()),
            images: Arc::new(SimImageStore { registry: registry.clone() }),
            ..simulated::drivers(runtime.clone(), balancers)
        };
        Self {
            number,
            host: SimHost::default(),
            runtime,
            registry,
            disk,
            parts,
            network: network.clone(),
            dir,
            data_dirs,
            net: NetTransport::custom(network.for_host(number)),
            managers: Vec::new(),
            token: String::new(),
            cached_stamp: None,
        }
    }

    pub fn join_with(&mut self, managers: Vec<String>, token: String) {
        self.managers = managers;
        self.token = token;
    }

    /// Gives a clone the settings of its original.
    pub fn join_like(&mut self, original: &Self) {
        self.join_with(original.managers.clone(), original.token.clone());
    }

    pub fn name(&self) -> String {
        format!("worker-{}", self.number)
    }

    pub fn start(&mut self, now: u64) -> anyhow::Result<()> {
        self.host.kill();
        let process = WorkerProcess {
            listener: self.network.listen(self.number, MESH_PORT)?,
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            net: self.net.clone(),
            managers: self.managers.clone(),
            token: self.token.clone(),
            name: self.name(),
            address: address(self.number).to_string(),
            parts: self.parts.clone(),
            data_dirs: self.data_dirs.clone(),
        };
        self.host.start(now, process.run())
    }

    /// Returns the stamp of the worker's persisted assignments, which identifies the cluster state that they were
    /// computed from.
    pub fn assignments_stamp(&mut self) -> Option<AssignmentStamp> {
        let path = DataDir::new(&self.dir).assignments_file();
        let metadata = std::fs::metadata(&path).ok()?;
        let id = (metadata.ino(), metadata.size(), metadata.ctime(), metadata.ctime_nsec());
        if self.cached_stamp.is_none_or(|(cached_id, _)| cached_id != id) {
            self.cached_stamp = Some((id, store::load(&path).ok()?.stamp));
        }
        self.cached_stamp.map(|(_, stamp)| stamp)
    }

    /// Lists all containers, including stopped ones.
    pub fn containers(&self) -> Vec<ObservedContainer> {
        let listing = self.runtime.list(&BTreeMap::new()).now_or_never();
        listing.and_then(Result::ok).unwrap_or_default()
    }

    pub fn script(&self, script: SimulationScript) {
        self.runtime.set_script(script);
    }

    /// Makes a container exit on its own with `code`.
    pub fn exit_container(&self, id: &ContainerId, code: u8) -> bool {
        self.runtime.simulate_exit(id, Some(code), None)
    }

    /// Simulates a power loss: kills the containers, and drops the lease files in memory and the unsynced data on disk.
    pub fn lose_power(&self) -> std::io::Result<()> {
        for container in self.containers() {
            self.runtime.simulate_exit(&container.id, None, Some(9));
        }
        let data = DataDir::new(&self.dir);
        if data.volumes().leases_dir().exists() {
            std::fs::remove_dir_all(data.volumes().leases_dir())?;
        }
        if data.instance_file().exists() {
            std::fs::remove_file(data.instance_file())?;
        }
        self.disk.lose_power(&data.volumes().parts_dir())
    }
}

struct WorkerProcess {
    listener: Box<dyn CustomListener>,
    disk: WorkerDisk,
    dir: PathBuf,
    net: NetTransport,
    managers: Vec<String>,
    token: String,
    name: String,
    address: String,
    parts: NodeDrivers,
    data_dirs: WorkerDataDirs,
}

impl WorkerProcess {
    async fn run(mut self) -> ProcessResult {
        let data = DataDir::new(&self.dir);
        let (identity, member) = self.load_or_join(&data).await?;
        let scope = Scope::root("worker");
        let setup = WorkerConfig {
            ingress: None,
            export_host_metrics: false,
            data,
            tls: TlsIdentity::new(identity)?.with_transport(&self.net),
            description: self.description(member.start_count),
            member,
            join_addresses: self.managers,
            allowed_binds: Vec::new(),
            legacy_defaults: false,
            backup_bandwidth_kib: None,
            drivers: self.parts,
        };
        let worker = worker::start(setup, &scope).await?;
        self.data_dirs.add(&worker.node.id, &self.dir);
        let dialer = SimDialer { node_id: worker.node.id.clone(), net: self.net };
        let copies =
            ReplicationService::new(worker.volumes.clone(), Arc::new(self.disk), Arc::new(dialer));
        let carrier = Arc::new(copies.part_sender(Arc::new(self.data_dirs)));
        scope.spawn("volumes", OnError::Log, work::run(worker.volumes, carrier));
        scope.spawn("copies", OnError::Log, copies.clone().run());
        scope.spawn("links", OnError::Log, links::serve(self.listener, copies));
        Err(scope.failed().await.into())
    }

    /// Loads the stored identity, or joins the cluster on the first start, as `cluster-worker` does.
    async fn load_or_join(&mut self, data: &DataDir) -> anyhow::Result<(Identity, MemberRecord)> {
        let token = join::parse_token(&self.token)?;
        let mut member = MemberRecord::load(data)?;
        let identity = match join::load_identity(data.root(), Some(&token))? {
            Some(identity) => identity,
            None => {
                let timeout = Duration::from_secs(60);
                let key = KeyAndCsr::load_or_generate(&data.join_key_file())?;
                let (managers, name) = (&self.managers, &self.name);
                let joined = join::join(managers, &token, name, &key, timeout, &self.net).await?;
                let initial_member =
                    MemberRecord { name: self.name.clone(), start_count: 0, managers: Vec::new() };
                initial_member.store(data)?;
                joined.0.store(data.root())?;
                member = Some(initial_member);
                joined.0
            }
        };
        let initial_member =
            || MemberRecord { name: self.name.clone(), start_count: 0, managers: Vec::new() };
        let mut member = member.unwrap_or_else(initial_member);
        member.start_count += 1;
        member.store(data)?;
        Ok((identity, member))
    }

    fn description(&self, boot: u64) -> NodeDescription {
        NodeDescription {
            worker: Default::default(),
            address: self.address.clone(),
            mesh_port: MESH_PORT,
            os: "linux".into(),
            arch: "amd64".into(),
            boot,
            capacity: CAPACITY,
            labels: BTreeMap::new(),
            agent_version: "simulated".into(),
            runtime: "simulated".into(),
            notices: Vec::new(),
            healthy: true,
            generic: BTreeMap::new(),
        }
    }
}

/// An image store whose pulls are delayed or fail according to a [`RegistryBehavior`].
struct SimImageStore {
    registry: Arc<Mutex<RegistryBehavior>>,
}

#[async_trait]
impl ImageProvider for SimImageStore {
    async fn ensure(
        &self,
        reference: &ImageReference,
        _progress: watch::Sender<PullProgress>,
    ) -> Result<Image, cluster_image::ImageError> {
        let registry = *lock(&self.registry);
        if !registry.delay.is_zero() {
            tokio::time::sleep(registry.delay).await;
        }
        if registry.fails {
            return Err(cluster_image::ImageError::RegistryUnreachable {
                reference: reference.to_string(),
                registry: reference.registry().to_owned(),
                reason: "the simulation says so".into(),
            });
        }
        let config = ImageConfig { cmd: vec!["serve".into()], ..ImageConfig::default() };
        let mut image = Image::without_layers(reference.clone(), config);
        image.layers = vec![PathBuf::from("/nothing")];
        Ok(image)
    }
}
