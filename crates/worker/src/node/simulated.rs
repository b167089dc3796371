//! Simulated node drivers, for tests and for running thousands of workers in one process. Every image is present, the
//! network only hands out addresses, and the load balancers apply changes immediately.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_image::{Image, ImageConfig, ImageReference, PullProgress};
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_network::{Endpoints, UnreachablePort};
use cluster_runtime::Runtime;
use cluster_volume::storage::file_systems::simulated::SimulatedFileSystems;
use tokio::sync::watch;

use crate::node::{
    ImageProvider, LoadBalancers, NetworkAssignment, NetworkAttachment, NetworkDriver,
    NetworkError, NodeDrivers,
};

/// Returns simulated drivers around the given runtime, which is usually simulated too.
pub fn drivers(runtime: Arc<dyn Runtime>, balancers: Arc<SimulatedBalancers>) -> NodeDrivers {
    drivers_with_network(runtime, balancers, SimulatedNetwork::default())
}

/// Like [`drivers`], but with a custom network.
pub fn drivers_with_network(
    runtime: Arc<dyn Runtime>,
    balancers: Arc<SimulatedBalancers>,
    network: SimulatedNetwork,
) -> NodeDrivers {
    NodeDrivers {
        runtime,
        images: Arc::new(SimulatedImages),
        network: Arc::new(network),
        balancers,
        file_systems: Arc::new(SimulatedFileSystems),
    }
}

/// Provides every image except images from the registry `missing.invalid`.
pub struct SimulatedImages;

#[async_trait]
impl ImageProvider for SimulatedImages {
    async fn ensure(
        &self,
        reference: &ImageReference,
        _progress: watch::Sender<PullProgress>,
    ) -> Result<Image, cluster_image::ImageError> {
        if reference.registry() == "missing.invalid" {
            return Err(cluster_image::ImageError::NotInStore { reference: reference.to_string() });
        }
        let config = ImageConfig { cmd: vec!["run".into()], ..ImageConfig::default() };
        let mut image = Image::without_layers(reference.clone(), config);
        image.layers = vec![PathBuf::from("/nothing")];
        Ok(image)
    }
}

/// The only port on which simulated containers do not listen.
pub const CLOSED_PORT: u16 = 9;

/// A network that hands out addresses sequentially, or the same address to all containers.
#[derive(Default)]
pub struct SimulatedNetwork {
    fixed_ip: Option<Ipv4Addr>,
    attached: Mutex<HashMap<String, NetworkAttachment>>,
}

impl SimulatedNetwork {
    /// Gives all containers the same address, on which a test can run a server in their place.
    pub fn with_fixed_ip(ip: Ipv4Addr) -> Self {
        Self { fixed_ip: Some(ip), ..Self::default() }
    }
}

#[async_trait]
impl NetworkDriver for SimulatedNetwork {
    async fn attach(
        &self,
        id: &str,
        assignment: Option<NetworkAssignment>,
    ) -> Result<NetworkAttachment, NetworkError> {
        let mut attached = lock(&self.attached);
        let number = u32::try_from(attached.len()).unwrap_or(0) + 2;
        let next_ip = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 88, 0, 0)) + number);
        let assigned_ip = self
            .fixed_ip
            .or(assignment.and_then(|assignment| Some(assignment.addresses.first()?.1)));
        let new_attachment = || NetworkAttachment {
            netns: None,
            ip: Some(assigned_ip.unwrap_or(next_ip)),
            discovery: None,
        };
        Ok(attached.entry(id.to_owned()).or_insert_with(new_attachment).clone())
    }

    async fn detach(&self, id: &str) -> Result<(), NetworkError> {
        lock(&self.attached).remove(id);
        Ok(())
    }

    async fn recover(
        &self,
        live: &HashSet<String>,
        _assignments: &HashMap<String, NetworkAssignment>,
    ) -> Result<HashMap<String, NetworkAttachment>, NetworkError> {
        let mut attached = lock(&self.attached);
        attached.retain(|id, _| live.contains(id));
        Ok(attached.clone())
    }

    async fn closed_ports(
        &self,
        _id: &str,
        ports: &[u16],
    ) -> std::io::Result<Vec<UnreachablePort>> {
        let closed = ports.iter().filter(|port| **port == CLOSED_PORT);
        Ok(closed
            .map(|&port| UnreachablePort::NotListening { port, open_ports: Vec::new() })
            .collect())
    }

    fn mtu(&self) -> u32 {
        1500
    }
}

/// Load balancers that only record the calls that they receive.
#[derive(Default)]
pub struct SimulatedBalancers {
    endpoints: Mutex<Arc<Endpoints>>,
    local_tasks: Mutex<BTreeMap<String, Ipv4Addr>>,
    host_ports: Mutex<BTreeMap<String, Vec<HostPort>>>,
    /// The tasks that have open connections.
    busy_tasks: watch::Sender<HashSet<String>>,
}

impl SimulatedBalancers {
    pub fn endpoints(&self) -> Arc<Endpoints> {
        lock(&self.endpoints).clone()
    }

    pub fn local_tasks(&self) -> BTreeMap<String, Ipv4Addr> {
        lock(&self.local_tasks).clone()
    }

    /// Returns the open host ports by task.
    pub fn host_ports(&self) -> BTreeMap<String, Vec<HostPort>> {
        lock(&self.host_ports).clone()
    }

    /// Sets whether the task has open connections, which block `wait_drained`.
    pub fn set_busy(&self, task: &str, busy: bool) {
        self.busy_tasks.send_modify(|tasks| {
            if busy {
                tasks.insert(task.to_owned())
            } else {
                tasks.remove(task)
            };
        });
    }
}

#[async_trait]
impl LoadBalancers for SimulatedBalancers {
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64 {
        let mut current = lock(&self.endpoints);
        if endpoints.version >= current.version {
            *current = endpoints;
        }
        current.version
    }

    async fn register_local_task(&self, task: &str, ip: Ipv4Addr, _default_port: u16) {
        lock(&self.local_tasks).insert(task.to_owned(), ip);
    }

    async fn unregister_local_task(&self, task: &str) {
        lock(&self.local_tasks).remove(task);
    }

    async fn open_host_ports(
        &self,
        task: &str,
        ports: &[HostPort],
        keep_retrying: bool,
    ) -> Result<(), HostPortError> {
        let mut host_ports = lock(&self.host_ports);
        let mut open =
            host_ports.iter().filter(|(other, _)| *other != task).flat_map(|(_, open)| open);
        let taken = open.find(|open| ports.iter().any(|port| port.port() == open.port()));
        match taken.filter(|_| !keep_retrying) {
            Some(taken) => {
                Err(HostPortError { port: taken.port(), reason: "it is in use".to_owned() })
            }
            None => {
                host_ports.insert(task.to_owned(), ports.to_vec());
                Ok(())
            }
        }
    }

    async fn close_host_ports(&self, task: &str) {
        lock(&self.host_ports).remove(task);
    }

    async fn wait_drained(&self, task: &str) {
        // The channel is never closed.
        let _ = self.busy_tasks.subscribe().wait_for(|busy| !busy.contains(task)).await;
    }
}
