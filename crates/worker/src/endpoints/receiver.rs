//! Assembles the managers' messages into complete endpoint tables.
//!
//! The receiver outlives the sessions, so that a new session needs to send only the [buckets](cluster_wire::endpoint_buckets)
//! that have changed.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use cluster_model::ServiceId;
use cluster_network::{Backend, Endpoints, PublishedPort, RoutedPort};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1::PortSpec;
use cluster_wire::endpoint_buckets::{BucketDigests, INGRESS_BUCKET, bucket_of};

use super::{EndpointTable, client_address_mode, mesh_protocol};
use crate::ingress::routes::IngressRoutes;
use crate::networks::{InvalidAddressError, NetworkTable};

#[derive(Debug, Default)]
pub struct EndpointsReceiver {
    networks: Arc<NetworkTable>,
    routes: Arc<IngressRoutes>,
    services: BTreeMap<String, ServiceState>,
    digests: BucketDigests,
    /// Whether the receiver has at least the first chunk of a full table.
    has_full_table: bool,
    /// Whether more chunks of the current update are expected.
    expects_more: bool,
}

/// The endpoints of one service, as of the latest message about it.
#[derive(Debug, Default)]
struct ServiceState {
    name: String,
    ports: Vec<PortSpec>,
    /// UDP ports, and ports that set a client address mode (`newer_ports` in the protocol). They are separate because
    /// older workers would open them incorrectly.
    extended_ports: Vec<PortSpec>,
    /// The task ports to which ingress routes forward.
    route_ports: Vec<u32>,
    /// Backends by task ID.
    backends: BTreeMap<String, pb::Backend>,
}

#[derive(Debug, thiserror::Error)]
pub enum EndpointsError {
    #[error("changes to endpoints came before a full table")]
    DeltaBeforeFullTable,
    #[error("malformed endpoints of service {service}: {problem}")]
    Malformed { service: String, problem: String },
    #[error("malformed message")]
    Undecodable(#[from] prost::DecodeError),
    #[error("malformed network update")]
    Networks(#[from] InvalidAddressError),
}

impl EndpointsReceiver {
    /// Prepares for a new session, and returns the digests for its hello. The digests do not describe a table whose last
    /// update was interrupted, so such a table is discarded.
    pub fn start_session(&mut self) -> BucketDigests {
        if self.expects_more {
            *self = Self::default();
        }
        self.digests.clone()
    }

    /// Applies one message. Returns the complete table, or `None` if more chunks follow. An error discards the table.
    pub fn accept(
        &mut self,
        message: pb::Endpoints,
    ) -> Result<Option<EndpointTable>, EndpointsError> {
        self.apply(message).inspect_err(|_| *self = Self::default())
    }

    fn discard_buckets(&mut self, buckets: &[u32]) {
        // Services, nodes and networks have the same format of ids.
        let is_kept = |id: &String| {
            id.parse::<ServiceId>().is_ok_and(|id| !buckets.contains(&bucket_of(id.0).into()))
        };
        self.services.retain(|id, _| is_kept(id));
        let table = Arc::make_mut(&mut self.networks);
        table.networks.retain(|id, _| is_kept(id));
        table.nodes.retain(|id, _| is_kept(id));
        table.node_addresses.retain(|bucket, _| !buckets.contains(bucket));
        table.services.retain(|id, _| is_kept(id));
        if buckets.contains(&INGRESS_BUCKET.into()) {
            self.routes = Arc::default();
        }
    }

    fn apply(&mut self, message: pb::Endpoints) -> Result<Option<EndpointTable>, EndpointsError> {
        if message.full && !self.expects_more {
            *self = Self { has_full_table: true, ..Self::default() };
        } else if !self.has_full_table {
            return Err(EndpointsError::DeltaBeforeFullTable);
        }
        if !message.replaced_buckets.is_empty() {
            self.discard_buckets(&message.replaced_buckets);
        }
        self.digests.apply(&message);
        self.expects_more = message.more;
        for service in message.services {
            let state = self.services.entry(service.service_id).or_default();
            if !service.delta {
                state.backends.clear();
            }
            (state.name, state.ports) = (service.service_name, service.ports);
            (state.extended_ports, state.route_ports) = (service.newer_ports, service.route_ports);
            let by_task =
                service.backends.into_iter().map(|backend| (backend.task_id.clone(), backend));
            state.backends.extend(by_task);
            for task in &service.gone {
                state.backends.remove(task);
            }
        }
        for id in &message.gone {
            self.services.remove(id);
        }
        if let Some(update) = message.networks {
            Arc::make_mut(&mut self.networks).apply(update)?;
        }
        match message.ingress {
            _ if !message.serves_routes => self.routes = Arc::default(),
            Some(update) => Arc::make_mut(&mut self.routes).apply(update),
            None => {}
        }
        let node_address = message.ingress_address.parse().ok();
        if (self.routes.rules.node_address, self.routes.rules.is_drained)
            != (node_address, message.is_drained)
        {
            let rules = Arc::make_mut(&mut Arc::make_mut(&mut self.routes).rules);
            (rules.node_address, rules.is_drained) = (node_address, message.is_drained);
        }
        if message.more {
            return Ok(None);
        }
        let (mut ports, mut newer_ports, mut routed) = (Vec::new(), Vec::new(), Vec::new());
        for (id, service) in &self.services {
            for port in &service.ports {
                ports.push(to_published_port(id, service, port)?);
            }
            for port in &service.extended_ports {
                newer_ports.push(to_published_port(id, service, port)?);
            }
            for port in &service.route_ports {
                let backends = service.backends_for_port(service.to_port(*port)?)?;
                routed.push(RoutedPort { service_id: id.clone(), backends });
            }
        }
        let (version, serves_routes) = (message.version, !self.routes.services.is_empty());
        let (bypass, is_partial) = (self.networks.bypass_scope(), message.is_partial);
        let endpoints = Arc::new(Endpoints {
            version,
            ports,
            newer_ports,
            routed,
            serves_routes,
            bypass,
            is_partial,
        });
        let (networks, routes) = (self.networks.clone(), Some(self.routes.clone()));
        Ok(Some(EndpointTable { endpoints, networks, routes }))
    }
}

impl ServiceState {
    fn malformed(&self, problem: String) -> EndpointsError {
        EndpointsError::Malformed { service: self.name.clone(), problem }
    }

    fn to_port(&self, value: u32) -> Result<u16, EndpointsError> {
        u16::try_from(value).map_err(|_| self.malformed(format!("{value} is not a port")))
    }

    fn backends_for_port(&self, target_port: u16) -> Result<Vec<Backend>, EndpointsError> {
        let decode = |backend: &pb::Backend| {
            let ip = backend.address.parse::<IpAddr>();
            let ip =
                ip.map_err(|_| self.malformed(format!("{:?} is not an address", backend.address)))?;
            Ok(Backend {
                task_id: backend.task_id.clone(),
                node_id: backend.node_id.clone(),
                node_mesh_addr: SocketAddr::new(ip, self.to_port(backend.mesh_port)?),
                target_port,
            })
        };
        self.backends.values().map(decode).collect()
    }
}

fn to_published_port(
    id: &str,
    service: &ServiceState,
    port: &PortSpec,
) -> Result<PublishedPort, EndpointsError> {
    let decoded = cluster_wire::spec::port_from_pb("port", port);
    let port = decoded.map_err(|error| service.malformed(error.to_string()))?;
    let backends = service.backends_for_port(port.target)?;
    Ok(PublishedPort {
        published: port.published,
        protocol: mesh_protocol(port.protocol),
        source: client_address_mode(port.source),
        service_id: id.to_owned(),
        service_name: service.name.clone(),
        backends,
    })
}
