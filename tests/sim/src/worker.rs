//! A simulated machine with a worker on it. Its containers live beside the program, as real ones
//! do: killing the worker leaves them alone, losing power ends them.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{OnError, Scope, lock};
use cluster_identity::net::{Accept, Net};
use cluster_identity::{Identity, KeyAndCsr, TlsIdentity};
use cluster_image::{Image, ImageConfig, Progress, Reference};
use cluster_model::NodeDescription;
use cluster_model::spec::Resources;
use cluster_runtime::{ContainerId, Observed, Runtime, Script, SimulatedRuntime};
use cluster_volume::replication::Copies;
use cluster_volume::work;
use cluster_worker::assignments::{Stamp, store};
use cluster_worker::managers::join;
use cluster_worker::managers::member::Member;
use cluster_worker::node::data_dir::DataDir;
use cluster_worker::node::simulated::{self, SimulatedBalancers};
use cluster_worker::node::{Images, Parts};
use cluster_worker::worker::{self, Setup};
use futures::FutureExt as _;
use tokio::sync::watch;

use crate::data::disk::Disk;
use crate::data::links::{self, Caller, MESH_PORT};
use crate::host::{Ended, Host};
use crate::net::{Wires, address};
use crate::volumes::Shelves;

/// What each worker has.
pub const CAPACITY: Resources = Resources { cpu_nanos: 4_000_000_000, memory_bytes: 1 << 30 };

/// How pulling an image goes at present.
#[derive(Clone, Copy, Debug, Default)]
pub struct Registry {
    pub delay: Duration,
    pub fails: bool,
}

/// Number, size and time of change: a file is never written twice, but replaced.
type FileId = (u64, u64, i64, i64);

pub struct WorkerHost {
    pub number: usize,
    pub host: Host,
    pub runtime: Arc<SimulatedRuntime>,
    pub registry: Arc<Mutex<Registry>>,
    pub disk: Disk,
    parts: Parts,
    wires: Wires,
    pub dir: PathBuf,
    shelves: Shelves,
    net: Net,
    managers: Vec<String>,
    token: String,
    /// Which file of assignments was last read, and its stamp: most looks find the same.
    read: Option<(FileId, Stamp)>,
}

impl WorkerHost {
    pub fn new(number: usize, wires: &Wires, dir: PathBuf, shelves: Shelves) -> Self {
        let runtime = Arc::new(SimulatedRuntime::new(Script::default()));
        let registry = Arc::<Mutex<Registry>>::default();
        let balancers = Arc::new(SimulatedBalancers::default());
        let disk = Disk::default();
        let parts = Parts {
            file_systems: Arc::new(disk.clone()),
            images: Arc::new(Pulled { registry: registry.clone() }),
            ..simulated::parts(runtime.clone(), balancers)
        };
        Self {
            number,
            host: Host::default(),
            runtime,
            registry,
            disk,
            parts,
            wires: wires.clone(),
            dir,
            shelves,
            net: Net::over(wires.of(number)),
            managers: Vec::new(),
            token: String::new(),
            read: None,
        }
    }

    pub fn join_with(&mut self, managers: Vec<String>, token: String) {
        self.managers = managers;
        self.token = token;
    }

    pub fn name(&self) -> String {
        format!("worker-{}", self.number)
    }

    pub fn start(&mut self, now: u64) -> anyhow::Result<()> {
        self.host.kill();
        let program = Program {
            listener: self.wires.listen(self.number, MESH_PORT)?,
            disk: self.disk.clone(),
            dir: self.dir.clone(),
            net: self.net.clone(),
            managers: self.managers.clone(),
            token: self.token.clone(),
            name: self.name(),
            address: address(self.number).to_string(),
            parts: self.parts.clone(),
            shelves: self.shelves.clone(),
        };
        self.host.start(now, program.run())
    }

    /// When in history the assignments were computed that the worker has written down.
    pub fn stamp(&mut self) -> Option<Stamp> {
        let path = DataDir::new(&self.dir).assignments();
        let found = std::fs::metadata(&path).ok()?;
        let id = (found.ino(), found.size(), found.ctime(), found.ctime_nsec());
        if self.read.is_none_or(|(known, _)| known != id) {
            self.read = Some((id, store::load(&path).ok()?.stamp));
        }
        self.read.map(|(_, stamp)| stamp)
    }

    /// All containers there are, running or not.
    pub fn containers(&self) -> Vec<Observed> {
        let listing = self.runtime.list(&BTreeMap::new()).now_or_never();
        listing.and_then(Result::ok).unwrap_or_default()
    }

    pub fn script(&self, script: Script) {
        self.runtime.set_script(script);
    }

    /// Ends one container as if by itself.
    pub fn end(&self, id: &ContainerId, code: u8) -> bool {
        self.runtime.end(id, Some(code), None)
    }

    /// What a loss of power does to the containers, the disk and the files in memory.
    pub fn lose_power(&self) -> std::io::Result<()> {
        for container in self.containers() {
            self.runtime.end(&container.id, None, Some(9));
        }
        let data = DataDir::new(&self.dir);
        if data.volumes().leases().exists() {
            std::fs::remove_dir_all(data.volumes().leases())?;
        }
        self.disk.lose_power(&data.volumes().parts())
    }
}

struct Program {
    listener: Box<dyn Accept>,
    disk: Disk,
    dir: PathBuf,
    net: Net,
    managers: Vec<String>,
    token: String,
    name: String,
    address: String,
    parts: Parts,
    shelves: Shelves,
}

impl Program {
    async fn run(mut self) -> Ended {
        let data = DataDir::new(&self.dir);
        let (identity, member) = self.membership(&data).await?;
        let scope = Scope::root("worker");
        let setup = Setup {
            ingress: None,
            node_metrics: false,
            data,
            tls: TlsIdentity::new(identity)?.over(&self.net),
            description: self.description(member.boot),
            member,
            join: self.managers,
            allowed_binds: Vec::new(),
            legacy_defaults: false,
            backup_bandwidth_kib: None,
            parts: self.parts,
        };
        let worker = worker::start(setup, &scope).await?;
        self.shelves.add(&worker.node.id, &self.dir);
        let caller = Caller { node_id: worker.node.id.clone(), net: self.net };
        let copies = Copies::new(worker.volumes.clone(), Arc::new(self.disk), Arc::new(caller));
        let carrier = Arc::new(copies.carrier(Arc::new(self.shelves)));
        scope.spawn("volumes", OnError::Log, work::run(worker.volumes, carrier));
        scope.spawn("copies", OnError::Log, copies.clone().run());
        scope.spawn("links", OnError::Log, links::serve(self.listener, copies));
        Err(scope.failed().await.into())
    }

    /// As `cluster-worker` does it: the kept identity, or a first join.
    async fn membership(&mut self, data: &DataDir) -> anyhow::Result<(Identity, Member)> {
        let token = join::token(&self.token)?;
        let mut member = Member::load(data)?;
        let identity = match join::kept(data.root(), Some(&token))? {
            Some(identity) => identity,
            None => {
                let patience = Duration::from_secs(60);
                let key = KeyAndCsr::kept(&data.joining())?;
                let (managers, name) = (&self.managers, &self.name);
                let joined = join::join(managers, &token, name, &key, patience, &self.net).await?;
                let first = Member { name: self.name.clone(), boot: 0, managers: Vec::new() };
                first.store(data)?;
                joined.0.store(data.root())?;
                member = Some(first);
                joined.0
            }
        };
        let first = || Member { name: self.name.clone(), boot: 0, managers: Vec::new() };
        let mut member = member.unwrap_or_else(first);
        member.boot += 1;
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

/// Images that come from a registry with its own troubles.
struct Pulled {
    registry: Arc<Mutex<Registry>>,
}

#[async_trait]
impl Images for Pulled {
    async fn ensure(
        &self,
        reference: &Reference,
        _progress: watch::Sender<Progress>,
    ) -> Result<Image, cluster_image::Error> {
        let registry = *lock(&self.registry);
        if !registry.delay.is_zero() {
            tokio::time::sleep(registry.delay).await;
        }
        if registry.fails {
            return Err(cluster_image::Error::RegistryUnreachable {
                reference: reference.to_string(),
                registry: reference.registry().to_owned(),
                reason: "the simulation says so".into(),
            });
        }
        let config = ImageConfig { cmd: vec!["serve".into()], ..ImageConfig::default() };
        let mut image = Image::detached(reference.clone(), config);
        image.layers = vec![PathBuf::from("/nothing")];
        Ok(image)
    }
}
