//! Tasks with an address of the cluster, behind this node's router; the others on the bridge.
//!
//! *Flow*: managers send the cluster's addresses ([`Routed::follow`]), supervisors the tasks that are here. Both go
//! into one value for the router and one for the resolver, whenever either changes.
//! *Guarantees*: [`Network::follow`] returns when new connections go where the picture says. Nothing of a
//! predecessor's tasks is touched before [`Network::recover`] has named those that live.

mod picture;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{chain, lock};
use cluster_model::node::Encryption;
use cluster_network::names::{self, NameTried};
use cluster_network::router::{self, Exits, PrivateKey, Unconnected};
use cluster_network::{Containers, Listeners, Router, Subnet, Unheard};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};

use super::host::{Bridged, closed_ports};
use super::{Attached, Names, Neighbourhood, Network, NetworkError, Place};
use crate::networks::Networks;
use picture::{directory, wanted};

/// Managers send a task and its address in two messages.
const TOLD_WITHIN: Duration = Duration::from_secs(10);
/// An older task that had the address may still be ending here.
const FREE_WITHIN: Duration = Duration::from_secs(60);
/// For the last words of a container's programs.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// This machine, as others see it.
#[derive(Clone, Debug)]
pub struct Own {
    pub node: String,
    pub underlay: IpAddr,
    pub mtu: u32,
    /// None: no task of an encrypted network comes here.
    pub encryption: Option<Encryption>,
}

#[derive(Clone)]
pub struct Routed(Arc<Inner>);

struct Inner {
    own: std::sync::Mutex<Own>,
    bridge: Bridged,
    router: Router,
    names: Arc<dyn Names>,
    containers: Containers,
    /// Where namespaces of tasks are pinned.
    folder: PathBuf,
    told: watch::Sender<Arc<Networks>>,
    /// The tasks here, by id; none until those of a predecessor were looked for.
    tasks: Mutex<Option<BTreeMap<String, Here>>>,
    /// Counts tasks that left.
    left: watch::Sender<u64>,
}

/// A task of this node.
#[derive(Clone, Debug)]
struct Here {
    netns: PathBuf,
    place: Place,
}

impl Here {
    fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.place.addresses.iter().map(|(_, address)| *address)
    }
}

impl Routed {
    pub fn new(
        own: Own,
        bridge: Bridged,
        router: Router,
        names: Arc<dyn Names>,
        folder: PathBuf,
    ) -> Self {
        let containers = Containers::new(bridge.0.config().subnet, router.door());
        Self(Arc::new(Inner {
            own: own.into(),
            bridge,
            router,
            names,
            containers,
            folder,
            told: watch::Sender::default(),
            tasks: Mutex::default(),
            left: watch::Sender::default(),
        }))
    }
}

impl Inner {
    fn own(&self) -> Own {
        lock(&self.own).clone()
    }

    /// Makes router and resolver follow. Returns which tasks have no cable, and why.
    async fn apply(&self, tasks: &BTreeMap<String, Here>) -> Result<Unconnected, NetworkError> {
        let told = self.told.borrow().clone();
        if told.networks.is_empty() {
            return Ok(Unconnected::new());
        }
        let wanted = wanted(&self.own(), &told, tasks);
        let wanted = wanted.map_err(|error| NetworkError(error.to_string()))?;
        self.names.know(directory(&told, tasks, &wanted)).await;
        self.router.want(wanted).await.map_err(|error| NetworkError(chain(&error)))
    }

    /// As [`Inner::apply`], for callers that wait for no single task. Returns whether it is in effect.
    async fn follow(&self, tasks: &BTreeMap<String, Here>) -> bool {
        match self.apply(tasks).await {
            Ok(unconnected) => {
                for (task_id, error) in unconnected {
                    tracing::warn!(task_id, error = %chain(&error), "a task has no network");
                }
                true
            }
            Err(error) => {
                tracing::warn!(%error, "the router does not follow");
                false
            }
        }
    }

    /// Notes the place that managers sent for a task that was taken over. False: it is a new one.
    async fn learn(&self, id: &str, here: &Here) -> bool {
        let mut tasks = self.tasks.lock().await;
        let Some(known) = tasks.as_mut().and_then(|tasks| tasks.get_mut(id)) else { return false };
        known.place = here.place.clone();
        true
    }

    /// Gives a task its cable.
    async fn connect(&self, id: &str, here: &Here) -> Result<(), NetworkError> {
        let made = router::namespace(&here.netns).await;
        made.map_err(|error| NetworkError(format!("making its network namespace: {error}")))?;
        self.reserve(id, here).await?;
        let tasks = self.tasks.lock().await;
        let Some(tasks) = tasks.as_ref() else { return Ok(()) };
        match self.apply(tasks).await?.remove(id) {
            Some(error) => Err(NetworkError(chain(&error))),
            None => Ok(()),
        }
    }

    /// Waits until this node may use the address, and no older task here does.
    async fn reserve(&self, id: &str, here: &Here) -> Result<(), NetworkError> {
        let node = self.own().node;
        let is_known = |told: &Arc<Networks>| {
            let own = told.nodes.get(&node);
            let blocks = own.iter().flat_map(|own| &own.blocks);
            let blocks: Vec<Subnet> = blocks.filter_map(|block| block.parse().ok()).collect();
            let holds = |address| blocks.iter().any(|block| block.contains(address));
            here.addresses().all(holds)
        };
        let mut told = self.told.subscribe();
        if tokio::time::timeout(TOLD_WITHIN, told.wait_for(is_known)).await.is_err() {
            let addresses = here.place.addresses.clone();
            return Err(NetworkError(format!("no manager told where {addresses:?} belong")));
        }
        let mut left = self.left.subscribe();
        let free = async {
            loop {
                left.borrow_and_update();
                {
                    let mut tasks = self.tasks.lock().await;
                    let tasks = tasks.get_or_insert_default();
                    let taken = |(other, held): (&String, &Here)| {
                        other != id
                            && held.addresses().any(|one| here.addresses().any(|own| own == one))
                    };
                    if !tasks.iter().any(taken) {
                        tasks.insert(id.to_owned(), here.clone());
                        return;
                    }
                }
                // Never closed.
                let _ = left.changed().await;
            }
        };
        let patience = tokio::time::timeout(FREE_WITHIN, free).await;
        patience.map_err(|_| NetworkError("an older task here still has its address".to_owned()))
    }

    async fn leave(&self, id: &str) {
        let mut tasks = self.tasks.lock().await;
        let was_here = tasks.as_mut().and_then(|tasks| tasks.remove(id)).is_some();
        if let Some(tasks) = tasks.as_ref().filter(|_| was_here) {
            self.follow(tasks).await;
        }
        if let Err(error) = router::release(&self.netns(id)) {
            tracing::warn!(%error, "the network namespace of a task that is gone stays");
        }
        self.left.send_modify(|left| *left += 1);
    }

    fn netns(&self, id: &str) -> PathBuf {
        self.folder.join(id)
    }
}

#[async_trait]
impl Network for Routed {
    async fn attach(&self, id: &str, place: Option<Place>) -> Result<Attached, NetworkError> {
        let inner = &self.0;
        let ip = place.as_ref().and_then(|place| Some(place.addresses.first()?.1));
        let (Some(place), Some(ip)) = (place, ip) else {
            return inner.bridge.attach(id, None).await;
        };
        let here = Here { netns: inner.netns(id), place };
        if inner.learn(id, &here).await {
            // Its programs run, with what they have.
            let tasks = inner.tasks.lock().await;
            if let Some(tasks) = tasks.as_ref() {
                inner.follow(tasks).await;
            }
        } else if let Err(error) = inner.connect(id, &here).await {
            inner.leave(id).await;
            return Err(error);
        }
        Ok(Attached {
            netns: Some(here.netns),
            ip: Some(ip),
            neighbourhood: Some(Neighbourhood { machine: inner.router.machine() }),
        })
    }

    async fn detach(&self, id: &str) -> Result<(), NetworkError> {
        let is_here =
            self.0.tasks.lock().await.as_ref().is_some_and(|tasks| tasks.contains_key(id));
        if !is_here {
            return self.0.bridge.detach(id).await;
        }
        let (inner, id) = (self.0.clone(), id.to_owned());
        tokio::spawn(async move {
            tokio::time::sleep(LAST_WORDS).await;
            inner.leave(&id).await;
        });
        Ok(())
    }

    async fn closed_ports(&self, id: &str, ports: &[u16]) -> std::io::Result<Vec<Unheard>> {
        match self.0.netns(id) {
            netns if netns.exists() => {
                Ok(closed_ports(Listeners::of(&netns).await?.as_ref(), ports))
            }
            _ => self.0.bridge.closed_ports(id, ports).await,
        }
    }

    async fn recover(
        &self,
        live: &HashSet<String>,
        places: &HashMap<String, Place>,
    ) -> Result<HashMap<String, Attached>, NetworkError> {
        let inner = &self.0;
        let mut attached = inner.bridge.recover(live, places).await?;
        let found = found(&inner.folder, live, places).await;
        let found = found.map_err(|error| NetworkError(format!("finding namespaces: {error}")))?;
        for (id, here) in &found {
            let Some(ip) = here.addresses().next() else { continue };
            let netns = Some(here.netns.clone());
            attached.insert(id.clone(), Attached { netns, ip: Some(ip), neighbourhood: None });
        }
        let mut tasks = inner.tasks.lock().await;
        inner.follow(tasks.insert(found)).await;
        Ok(attached)
    }

    async fn follow(&self, networks: &Arc<Networks>) -> bool {
        self.0.told.send_replace(networks.clone());
        match self.0.tasks.lock().await.as_ref() {
            Some(tasks) => self.0.follow(tasks).await,
            None => true,
        }
    }

    async fn connect_probe(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        self.0.containers.connect_probe(address).await
    }

    fn namespace(&self, id: &str) -> Option<PathBuf> {
        match self.0.netns(id) {
            netns if netns.exists() => Some(netns),
            _ => self.0.bridge.namespace(id),
        }
    }

    async fn try_name(
        &self,
        id: &str,
        name: &str,
        port: Option<u16>,
    ) -> Result<NameTried, NetworkError> {
        match self.0.netns(id) {
            netns if netns.exists() => names::try_name(&netns, name, port)
                .await
                .map_err(|error| NetworkError(format!("looking up `{name}`: {error}"))),
            _ => self.0.bridge.try_name(id, name, port).await,
        }
    }

    async fn exits(&self) -> Exits {
        let found = self.0.router.exits().await;
        found.inspect_err(|error| tracing::debug!(%error, "cannot read routes")).unwrap_or_default()
    }

    fn mtu(&self) -> u32 {
        self.0.own().mtu
    }

    async fn moved(&self, address: IpAddr) {
        let mtu = self.0.router.mtu(address).await.unwrap_or(self.mtu());
        let own = Own { underlay: address, mtu, ..self.0.own() };
        *lock(&self.0.own) = own;
        if let Some(tasks) = self.0.tasks.lock().await.as_ref() {
            self.0.follow(tasks).await;
        }
    }

    async fn rekey(&self, key: PrivateKey) {
        if let Some(own) = &mut lock(&self.0.own).encryption {
            own.public_key = key.public().to_string();
        }
        if let Err(error) = self.0.router.rekey(key).await {
            tracing::warn!(error = %chain(&error), "the router does not encrypt with its new key yet");
        }
    }

    fn encryption(&self) -> Option<Encryption> {
        self.0.own().encryption
    }
}

/// The tasks that a predecessor connected. Namespaces of others are let go of.
async fn found(
    folder: &Path,
    live: &HashSet<String>,
    places: &HashMap<String, Place>,
) -> std::io::Result<BTreeMap<String, Here>> {
    tokio::fs::create_dir_all(folder).await?;
    let mut found = BTreeMap::new();
    let mut entries = tokio::fs::read_dir(folder).await?;
    while let Some(entry) = entries.next_entry().await? {
        let (id, netns) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let addresses = match live.contains(&id) {
            true => router::addresses(&netns).await?,
            false => Vec::new(),
        };
        if addresses.is_empty() {
            router::release(&netns)?;
            continue;
        }
        let place = kept_place(addresses, places.get(&id));
        found.insert(id, Here { netns, place });
    }
    Ok(found)
}

/// The kernel knows the addresses best. Which networks they are in follows from them.
fn kept_place(addresses: Vec<Ipv4Addr>, told: Option<&Place>) -> Place {
    let addresses = addresses.into_iter().map(|address| (String::new(), address)).collect();
    Place { addresses, ..told.cloned().unwrap_or_default() }
}

#[cfg(test)]
mod tests;
