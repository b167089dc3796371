//! Which tasks are behind which published ports: what sessions receive becomes whole pictures, and one loop, which
//! outlives sessions, makes the balancers follow them.
//!
//! The last picture is kept on disk, so that published ports answer after a restart before any
//! manager can be reached; it is news that may be lost, so its write is not synced.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::spec;
use cluster_network::mesh::{Protocol, Source};
use cluster_network::{Backend, Endpoints, PublishedPort};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1::PortSpec;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::networks::{Networks, NoAddress};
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
}

fn is_empty(networks: &Arc<Networks>) -> bool {
    networks.is_empty()
}

/// What one session has received so far.
#[derive(Debug, Default)]
pub struct EndpointsIntake {
    networks: Arc<Networks>,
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
            known.newer_ports = service.newer_ports;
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
        if message.more {
            return Ok(None);
        }
        let (mut ports, mut newer_ports) = (Vec::new(), Vec::new());
        for (id, service) in &self.services {
            for port in &service.ports {
                ports.push(published(id, service, port)?);
            }
            for port in &service.newer_ports {
                newer_ports.push(published(id, service, port)?);
            }
        }
        let endpoints = Arc::new(Endpoints { version: message.version, ports, newer_ports });
        Ok(Some(Picture { endpoints, networks: self.networks.clone() }))
    }
}

fn published(id: &str, service: &KnownService, port: &PortSpec) -> Result<PublishedPort, Refused> {
    let malformed = |problem: String| Refused::Malformed { service: service.name.clone(), problem };
    let number =
        |value: u32| u16::try_from(value).map_err(|_| malformed(format!("{value} is not a port")));
    let known = cluster_wire::spec::port_from_pb("port", port);
    let port = known.map_err(|error| malformed(error.to_string()))?;
    let target_port = port.target;
    let mut backends = Vec::with_capacity(service.backends.len());
    for backend in service.backends.values() {
        let ip: IpAddr = backend
            .address
            .parse()
            .map_err(|_| malformed(format!("{:?} is not an address", backend.address)))?;
        backends.push(Backend {
            task_id: backend.task_id.clone(),
            node_id: backend.node_id.clone(),
            node_mesh_addr: SocketAddr::new(ip, number(backend.mesh_port)?),
            target_port,
        });
    }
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
}

impl Default for Following {
    fn default() -> Self {
        Self { wanted: watch::Sender::default(), followed: watch::Sender::new(0) }
    }
}

impl Following {
    /// Asks balancers and networks to follow; an older picture than the present one is ignored.
    pub fn want(&self, picture: Picture) {
        self.wanted.send_if_modified(|wanted| {
            let newer = picture.endpoints.version >= wanted.endpoints.version;
            if newer {
                *wanted = picture;
            }
            newer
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
                let version = balancers.apply(picture.endpoints.clone()).await;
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
                let ports = |picture: &Picture| {
                    let Endpoints { ports, newer_ports, .. } = &*picture.endpoints;
                    (ports.clone(), newer_ports.clone())
                };
                let same_ports = ports(&picture) == ports(&written);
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
mod tests {
    use super::*;

    fn service(id: &str, backends: usize) -> pb::ServiceEndpoints {
        let backend = |n: usize| pb::Backend {
            task_id: format!("t{n}"),
            node_id: "n".into(),
            address: "10.0.0.1".into(),
            mesh_port: 7101,
        };
        pb::ServiceEndpoints {
            service_id: id.into(),
            service_name: id.into(),
            ports: vec![PortSpec { published: 80, target: 8080, ..Default::default() }],
            backends: (0..backends).map(backend).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn parts_and_changes_make_whole_pictures() {
        let mut told = EndpointsIntake::default();
        let early = pb::Endpoints { version: 1, ..Default::default() };
        assert!(matches!(told.accept(early), Err(Refused::NotFull)));
        let first = pb::Endpoints {
            version: 2,
            full: true,
            more: true,
            services: vec![service("a", 1)],
            ..Default::default()
        };
        assert_eq!(told.accept(first).unwrap(), None);
        let last = pb::Endpoints {
            version: 2,
            full: true,
            services: vec![service("b", 2)],
            ..Default::default()
        };
        let whole = told.accept(last).unwrap().unwrap();
        let whole = whole.endpoints;
        assert_eq!((whole.version, whole.ports.len()), (2, 2));
        let change = pb::Endpoints { version: 3, gone: vec!["a".into()], ..Default::default() };
        let whole = told.accept(change).unwrap().unwrap().endpoints;
        assert_eq!(whole.ports.len(), 1);
        assert_eq!(whole.ports[0].backends[1].node_mesh_addr.to_string(), "10.0.0.1:7101");
        assert_eq!(whole.ports[0].backends[0].target_port, 8080);
    }

    #[test]
    fn a_change_of_a_service_leaves_its_other_backends() {
        let mut told = EndpointsIntake::default();
        let message = |version, service| pb::Endpoints {
            version,
            full: version == 1,
            services: vec![service],
            ..Default::default()
        };
        let tasks = |told: &mut EndpointsIntake, message| -> Vec<String> {
            let whole = told.accept(message).unwrap().unwrap().endpoints;
            whole.ports[0].backends.iter().map(|backend| backend.task_id.clone()).collect()
        };
        assert_eq!(tasks(&mut told, message(1, service("a", 2))), ["t0", "t1"]);
        let mut change = service("a", 0);
        change.delta = true;
        change.gone = vec!["t0".into()];
        change.backends =
            vec![pb::Backend { task_id: "t7".into(), ..service("a", 1).backends[0].clone() }];
        assert_eq!(tasks(&mut told, message(2, change.clone())), ["t1", "t7"]);
        // Again is as good as once.
        assert_eq!(tasks(&mut told, message(3, change)), ["t1", "t7"]);
        assert_eq!(tasks(&mut told, message(4, service("a", 1))), ["t0"]);
    }

    #[test]
    fn an_older_picture_is_not_followed() {
        let picture = |version| Picture {
            endpoints: Arc::new(Endpoints { version, ..Endpoints::default() }),
            ..Picture::default()
        };
        let following = Following::default();
        let mut wanted = following.wanted.subscribe();
        following.want(picture(5));
        wanted.borrow_and_update();
        following.want(picture(4));
        assert!(!wanted.has_changed().unwrap());
        following.want(picture(5));
        assert_eq!(wanted.borrow_and_update().endpoints.version, 5);
    }
}
