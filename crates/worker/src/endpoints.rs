//! Which tasks are behind which published ports: what sessions receive becomes whole pictures, and one loop, which
//! outlives sessions, makes the balancers follow them.
//!
//! The last picture is kept on disk, so that published ports answer after a restart before any
//! manager can be reached; it is news that may be lost, so its write is not synced.
//!
//! The path of a connection: endpoints go from here to the traffic process. There, `network/src/mesh/listener.rs`
//! accepts a client and `dial.rs` picks a task: a local one through the router, a remote one through the other worker's
//! `peer.rs`. Between tasks, `network/src/names` resolves the name, and the kernel forwards packets by the rules of
//! `network/src/router`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::spec;
use cluster_network::mesh::{Protocol, Source};
use cluster_network::{Backend, Endpoints, PublishedPort, RoutedPort};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1::PortSpec;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::ingress::Ingress;
use crate::ingress::routes::Routes;
use crate::networks::{Networks, NoAddress, remember_removed};
use crate::node::durable;
use crate::node::{Balancers, Network};

/// After the router of this node refused something.
const RETRY: Duration = Duration::from_secs(10);

/// Where connections may go: to published ports, and within the cluster's networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Picture {
    #[serde(flatten)]
    pub endpoints: Arc<Endpoints>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub networks: Arc<Networks>,
    /// They hold keys, and have a file of their own; none in a picture that was read from disk.
    #[serde(skip)]
    pub routes: Option<Arc<Routes>>,
}

fn is_empty(networks: &Arc<Networks>) -> bool {
    networks.is_empty()
}

/// What one session has received so far.
#[derive(Debug, Default)]
pub struct EndpointsIntake {
    networks: Arc<Networks>,
    routes: Arc<Routes>,
    services: BTreeMap<String, KnownService>,
    /// A full picture was begun in this session.
    based: bool,
    /// Its last part has not come yet.
    partial: bool,
}

/// A service as the last message about it left it.
#[derive(Debug, Default)]
struct KnownService {
    name: String,
    ports: Vec<PortSpec>,
    newer_ports: Vec<PortSpec>,
    route_ports: Vec<u32>,
    /// By task.
    backends: BTreeMap<String, pb::Backend>,
}

#[derive(Debug, thiserror::Error)]
pub enum Refused {
    #[error("changes to endpoints came before a full picture")]
    NotFull,
    #[error("the endpoints of service {service} cannot be understood: {problem}")]
    Malformed { service: String, problem: String },
    #[error("what is said of networks cannot be understood")]
    Networks(#[from] NoAddress),
}

impl EndpointsIntake {
    /// Takes one message; the whole picture when it is complete.
    pub fn accept(&mut self, message: pb::Endpoints) -> Result<Option<Picture>, Refused> {
        if message.full && !self.partial {
            self.services.clear();
            self.networks = Arc::default();
            self.routes = Arc::default();
            self.based = true;
        } else if !self.based {
            return Err(Refused::NotFull);
        }
        self.partial = message.more;
        for service in message.services {
            let known = self.services.entry(service.service_id).or_default();
            if !service.delta {
                known.backends.clear();
            }
            (known.name, known.ports) = (service.service_name, service.ports);
            (known.newer_ports, known.route_ports) = (service.newer_ports, service.route_ports);
            let named = service.backends.into_iter().map(|one| (one.task_id.clone(), one));
            known.backends.extend(named);
            for task in &service.gone {
                known.backends.remove(task);
            }
        }
        for gone in &message.gone {
            self.services.remove(gone);
        }
        if let Some(news) = message.networks {
            Arc::make_mut(&mut self.networks).apply(news)?;
        }
        match message.ingress {
            _ if !message.serves_routes => self.routes = Arc::default(),
            Some(news) => Arc::make_mut(&mut self.routes).apply(news),
            None => {}
        }
        let node_address = message.ingress_address.parse().ok();
        if self.routes.rules.node_address != node_address {
            Arc::make_mut(&mut Arc::make_mut(&mut self.routes).rules).node_address = node_address;
        }
        if message.more {
            return Ok(None);
        }
        let (mut ports, mut newer_ports, mut routed) = (Vec::new(), Vec::new(), Vec::new());
        for (id, service) in &self.services {
            for port in &service.ports {
                ports.push(published(id, service, port)?);
            }
            for port in &service.newer_ports {
                newer_ports.push(published(id, service, port)?);
            }
            for port in &service.route_ports {
                let backends = service.backends_at(service.port(*port)?)?;
                routed.push(RoutedPort { service_id: id.clone(), backends });
            }
        }
        let (version, serves_routes) = (message.version, !self.routes.services.is_empty());
        let endpoints = Arc::new(Endpoints { version, ports, newer_ports, routed, serves_routes });
        let (networks, routes) = (self.networks.clone(), Some(self.routes.clone()));
        Ok(Some(Picture { endpoints, networks, routes }))
    }
}

impl KnownService {
    fn malformed(&self, problem: String) -> Refused {
        Refused::Malformed { service: self.name.clone(), problem }
    }

    fn port(&self, value: u32) -> Result<u16, Refused> {
        u16::try_from(value).map_err(|_| self.malformed(format!("{value} is not a port")))
    }

    fn backends_at(&self, target_port: u16) -> Result<Vec<Backend>, Refused> {
        let decode = |backend: &pb::Backend| {
            let ip = backend.address.parse::<IpAddr>();
            let ip =
                ip.map_err(|_| self.malformed(format!("{:?} is not an address", backend.address)))?;
            Ok(Backend {
                task_id: backend.task_id.clone(),
                node_id: backend.node_id.clone(),
                node_mesh_addr: SocketAddr::new(ip, self.port(backend.mesh_port)?),
                target_port,
            })
        };
        self.backends.values().map(decode).collect()
    }
}

fn published(id: &str, service: &KnownService, port: &PortSpec) -> Result<PublishedPort, Refused> {
    let known = cluster_wire::spec::port_from_pb("port", port);
    let port = known.map_err(|error| service.malformed(error.to_string()))?;
    let backends = service.backends_at(port.target)?;
    Ok(PublishedPort {
        published: port.published,
        protocol: mesh_protocol(port.protocol),
        source: mesh_source(port.source),
        service_id: id.to_owned(),
        service_name: service.name.clone(),
        backends,
    })
}

pub fn mesh_protocol(protocol: spec::Protocol) -> Protocol {
    match protocol {
        spec::Protocol::Tcp => Protocol::Tcp,
        spec::Protocol::Udp => Protocol::Udp,
    }
}

pub fn mesh_source(source: spec::Source) -> Source {
    match source {
        spec::Source::Visitor => Source::Visitor,
        spec::Source::Node => Source::Node,
        spec::Source::ProxyV1 => Source::ProxyV1,
        spec::Source::ProxyV2 => Source::ProxyV2,
    }
}

/// Between sessions, which receive, and the loop, which follows.
pub struct Following {
    wanted: watch::Sender<Picture>,
    /// Version that balancers and networks follow.
    followed: watch::Sender<u64>,
    pub ingress: Arc<Ingress>,
}

impl Default for Following {
    fn default() -> Self {
        Self {
            wanted: watch::Sender::default(),
            followed: watch::Sender::new(0),
            ingress: Arc::default(),
        }
    }
}

impl Following {
    /// Asks balancers and networks to follow; an older picture than the present one only contributes the names of
    /// services that have been removed since.
    pub fn want(&self, picture: Picture) {
        self.wanted.send_if_modified(|wanted| {
            let newer = picture.endpoints.version >= wanted.endpoints.version;
            let older = if newer { std::mem::replace(wanted, picture) } else { picture };
            remember_removed(&mut wanted.networks, &older.networks) || newer
        });
    }

    pub fn followed(&self) -> watch::Receiver<u64> {
        self.followed.subscribe()
    }

    /// Follows for ever; `path` keeps the last picture.
    pub async fn run(
        &self,
        balancers: Arc<dyn Balancers>,
        network: Arc<dyn Network>,
        path: PathBuf,
    ) {
        let mut wanted = self.wanted.subscribe();
        if let Some(kept) = load(&path) {
            self.want(kept);
        }
        let mut written = wanted.borrow().clone();
        if written.endpoints.version == 0 {
            // Routes may have been kept all the same.
            self.ingress.follow(Arc::default(), None).await;
        }
        let mut networks = Arc::default();
        loop {
            let picture = wanted.borrow_and_update().clone();
            let mut is_followed = true;
            if picture.endpoints.version > 0 {
                if picture.networks != networks {
                    is_followed = network.follow(&picture.networks).await;
                    if is_followed {
                        networks = picture.networks.clone();
                    }
                }
                let version = self.apply(&*balancers, &picture).await;
                // Whoever waits for this node may stop tasks that it would still lead to.
                self.followed.send_if_modified(|followed| {
                    let newer = is_followed && version > *followed;
                    if newer {
                        *followed = version;
                    }
                    newer
                });
                // A bare step of the version is not worth a write: an older version of the same
                // picture is as good after a restart.
                let same_ports = picture.endpoints.leads_like(&written.endpoints);
                if !same_ports || picture.networks != written.networks {
                    written = picture.clone();
                    save(path.clone(), picture).await;
                }
            }
            let changed = wanted.changed();
            let changed = if is_followed {
                changed.await
            } else {
                tokio::time::timeout(RETRY, changed).await.unwrap_or(Ok(()))
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Whichever gives up port 80 or 443 comes first. Ingress also must not choose a task that the balancers lack.
    async fn apply(&self, balancers: &dyn Balancers, picture: &Picture) -> u64 {
        let ingress = self.ingress.follow(picture.endpoints.clone(), picture.routes.clone());
        let ports = balancers.apply(picture.endpoints.clone());
        if !picture.endpoints.serves_routes {
            ingress.await;
            return ports.await;
        }
        let version = ports.await;
        ingress.await;
        version
    }
}

pub(crate) fn load(path: &std::path::Path) -> Option<Picture> {
    let bytes = durable::read(path).ok().flatten()?;
    match serde_json::from_slice(&bytes) {
        Ok(picture) => Some(picture),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the kept endpoints are damaged");
            None
        }
    }
}

/// As `load` reads it.
pub(crate) fn encode(picture: &Picture) -> Result<Vec<u8>, serde_json::Error> {
    serde_json::to_vec(picture)
}

async fn save(path: PathBuf, picture: Picture) {
    let written = cluster_daemon::blocking(move || {
        let bytes = encode(&picture).map_err(|error| error.to_string())?;
        durable::replace_unsynced(&path, &bytes).map_err(|error| cluster_daemon::chain(&error))
    });
    if let Ok(Err(error)) = written.await {
        tracing::warn!(%error, "endpoints could not be kept for the next start");
    }
}

#[cfg(test)]
mod tests;
