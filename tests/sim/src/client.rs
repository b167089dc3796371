//! Simulated users. They create, update, scale, remove, read and watch services and drain nodes, through any manager,
//! and record each request and its outcome.

mod history;
pub mod operator;
pub mod owner;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_identity::net::NetTransport;
use cluster_identity::{ChannelOptions, Context, TlsClient, TlsIdentity, connect_lazy};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use futures::future::BoxFuture;
use tonic::Status;
use tonic::transport::Channel;

use crate::os;
use crate::rng::SimRng;
pub use history::{HistoryEntry, Operation, RequestHistory, RequestOutcome};

/// The service names that users choose from.
pub const SERVICE_NAMES: [&str; 5] = ["api", "cache", "mail", "shop", "web"];
/// The services that have a volume.
const STATEFUL_SERVICES: [&str; 2] = ["mail", "shop"];
const RPC_TIMEOUT: Duration = Duration::from_secs(6);

/// A flag that stops the simulated users. Clones share the flag.
#[derive(Clone, Default)]
pub struct StopFlag(Arc<AtomicBool>);

impl StopFlag {
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Creates clients for the managers, with an administrator's credentials.
#[derive(Clone)]
pub struct AdminAccess {
    addresses: Vec<String>,
    tls: TlsClient,
}

impl AdminAccess {
    pub fn new(
        context: &Context,
        addresses: Vec<String>,
        net: &NetTransport,
    ) -> anyhow::Result<Self> {
        let identity = TlsIdentity::new(context.identity()?)?.with_transport(net);
        Ok(Self { addresses, tls: TlsClient::for_any_manager(&identity) })
    }

    pub fn control(&self, manager: usize) -> anyhow::Result<ControlClient<Channel>> {
        let address = &self.addresses[manager % self.addresses.len()];
        let channel = connect_lazy(address, &self.tls, &ChannelOptions::default())?;
        Ok(ControlClient::new(channel))
    }

    fn all_controls(&self) -> anyhow::Result<Vec<ControlClient<Channel>>> {
        (0..self.addresses.len()).map(|manager| self.control(manager)).collect()
    }

    pub async fn token(&self, role: &str) -> anyhow::Result<String> {
        let request = pb::GetTokenRequest { role: role.into(), rotate: false };
        Ok(self.control(0)?.get_token(request).await?.into_inner().token)
    }
}

fn volume_mount(name: &str) -> types::Mount {
    types::Mount {
        kind: types::mount::Kind::Volume.into(),
        source: format!("data-{name}"),
        target: "/data".into(),
        ..Default::default()
    }
}

/// Generates a random service spec. Its delays are short, so that a run covers many state changes.
pub fn random_spec(name: &str, replicas: u32, rng: &mut SimRng) -> types::ServiceSpec {
    let container = types::ContainerSpec {
        image: format!("{name}:{}", rng.in_range(1..9)),
        stop_grace_period_ms: Some(500),
        mounts: if STATEFUL_SERVICES.contains(&name) {
            vec![volume_mount(name)]
        } else {
            Vec::new()
        },
        ..Default::default()
    };
    let start_first = rng.chance(30);
    let order = if start_first {
        types::update_policy::Order::StartFirst
    } else {
        types::update_policy::Order::StopFirst
    };
    let update = types::UpdatePolicy {
        parallelism: rng.in_range(1..3).to_string(),
        monitor_ms: Some(200),
        order: order.into(),
        failure_action: types::update_policy::FailureAction::Continue.into(),
        ..Default::default()
    };
    let reserved = *rng.pick(&[0, 64 << 20, 128 << 20]);
    // A volume pins a service to one node, which other services may have filled. With a reservation, the service would
    // correctly wait for capacity there, and the run would never converge.
    let memory_bytes = if STATEFUL_SERVICES.contains(&name) { 0 } else { reserved };
    types::ServiceSpec {
        name: name.into(),
        replicas,
        task: Some(types::TaskSpec {
            container: Some(container),
            reservations: Some(types::Resources { cpu_nanos: 0, memory_bytes }),
            restart: Some(types::RestartPolicy { max_delay_ms: Some(1_000), ..Default::default() }),
            ..Default::default()
        }),
        update: Some(update.clone()),
        rollback: Some(update),
        ..Default::default()
    }
}

/// Runs one simulated user until `stop` is set.
pub async fn run_user(
    access: AdminAccess,
    history: RequestHistory,
    mut rng: SimRng,
    stop: StopFlag,
) -> anyhow::Result<()> {
    let mut known_ids: BTreeMap<String, String> = BTreeMap::new();
    let controls = access.all_controls()?;
    while !stop.is_set() {
        let control = rng.pick(&controls).clone();
        let mut user =
            SimulatedUser { control, history: &history, rng: &mut rng, known_ids: &mut known_ids };
        user.perform_random_action().await;
        let delay_ms = rng.in_range(20..300);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }
    Ok(())
}

struct SimulatedUser<'a> {
    control: ControlClient<Channel>,
    history: &'a RequestHistory,
    rng: &'a mut SimRng,
    /// The service IDs that this user knows, by name.
    known_ids: &'a mut BTreeMap<String, String>,
}

impl SimulatedUser<'_> {
    async fn perform_random_action(&mut self) {
        let name = (*self.rng.pick(&SERVICE_NAMES)).to_owned();
        let known_id = self.known_ids.get(&name).cloned();
        match (self.rng.in_range(0..100), known_id) {
            (0..12, Some(id)) => self.remove(&name, id).await,
            (12..50, Some(id)) => self.update(id).await,
            (50..70, Some(id)) => self.read(id).await,
            (70..80, Some(id)) => self.watch(id).await,
            (80..86, _) => self.change_availability().await,
            (86..90, _) => self.move_volume().await,
            (_, Some(id)) => self.read(id).await,
            (_, None) => self.create(name).await,
        }
    }

    async fn create(&mut self, name: String) {
        let started = os::elapsed();
        let replicas = u32::try_from(self.rng.in_range(1..5)).unwrap_or(1);
        let request = pb::CreateServiceRequest {
            spec: Some(random_spec(&name, replicas, self.rng)),
            ..Default::default()
        };
        let outcome = into_message(with_timeout(self.control.create_service(request)).await);
        let outcome = match outcome {
            Ok(response) => {
                self.known_ids.insert(name.clone(), response.id.clone());
                RequestOutcome::Done((response.id, response.version))
            }
            Err(status) => {
                if status.as_ref().and_then(code_of) == Some(Code::NameTaken) {
                    self.look_up(&name).await;
                }
                failure_outcome(status.as_ref())
            }
        };
        self.history.record(started, Operation::Create { name, replicas, outcome });
    }

    /// Looks up the ID of a service that another user created.
    async fn look_up(&mut self, name: &str) {
        let request = pb::GetServiceRequest { service: name.into(), stale: false };
        if let Ok(response) = with_timeout(self.control.get_service(request)).await
            && let Some(service) = response.into_inner().service
        {
            self.known_ids.insert(name.to_owned(), service.id);
        }
    }

    async fn get(
        &mut self,
        id: &str,
    ) -> Result<Option<types::Service>, RequestOutcome<Option<u64>>> {
        let request = pb::GetServiceRequest { service: id.into(), stale: false };
        match into_message(with_timeout(self.control.get_service(request)).await) {
            Ok(response) => Ok(response.service),
            Err(Some(status)) if code_of(&status) == Some(Code::NotFound) => Ok(None),
            Err(status) => Err(failure_outcome(status.as_ref())),
        }
    }

    async fn read(&mut self, id: String) {
        let started = os::elapsed();
        let outcome = match self.get(&id).await {
            Ok(service) => RequestOutcome::Done(service.map(|service| service.version)),
            Err(outcome) => outcome,
        };
        self.history.record(started, Operation::Read { id, outcome });
    }

    /// Updates a service with compare-and-set: either scales it or gives it a new random spec.
    async fn update(&mut self, id: String) {
        let Ok(Some(service)) = self.get(&id).await else { return };
        let Some(mut desired) = service.spec else { return };
        let started = os::elapsed();
        match self.rng.in_range(0..3) {
            0 => desired.replicas = u32::try_from(self.rng.in_range(0..6)).unwrap_or(1),
            _ => {
                let replicas = desired.replicas;
                desired = random_spec(&desired.name, replicas, self.rng);
            }
        }
        let base = service.version;
        let request = pb::UpdateServiceRequest {
            id: id.clone(),
            version: base,
            spec: Some(desired),
            remove_tasks: Vec::new(),
            ..Default::default()
        };
        let outcome = match into_message(with_timeout(self.control.update_service(request)).await) {
            Ok(response) => RequestOutcome::Done(response.version),
            Err(status) => failure_outcome(status.as_ref()),
        };
        self.history.record(started, Operation::Update { id, base_version: base, outcome });
    }

    async fn remove(&mut self, name: &str, id: String) {
        let started = os::elapsed();
        self.history.record(started, Operation::RemovalRequested { id: id.clone() });
        let request = pb::RemoveServiceRequest { service: id.clone(), version: None };
        let outcome = match into_message(with_timeout(self.control.remove_service(request)).await) {
            Ok(_) => RequestOutcome::Done(()),
            Err(status) => failure_outcome(status.as_ref()),
        };
        if outcome != RequestOutcome::Refused {
            self.known_ids.remove(name);
        }
        self.history.record(started, Operation::Remove { id, outcome });
    }

    async fn watch(&mut self, id: String) {
        let started = os::elapsed();
        let mut seen = Vec::new();
        let request = pb::WatchServiceRequest { service: id.clone() };
        if let Ok(stream) = with_timeout(self.control.watch_service(request)).await {
            let mut stream = stream.into_inner();
            let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
            while let Ok(Ok(Some(item))) = tokio::time::timeout_at(deadline, stream.message()).await
            {
                let version = item.service.map_or(0, |service| service.version);
                seen.push((item.index, version));
            }
        }
        self.history.record(started, Operation::Watch { id, events: seen });
    }

    /// Drains, pauses or reactivates a random node.
    async fn change_availability(&mut self) {
        let Ok(listed) =
            with_timeout(self.control.list_nodes(pb::ListNodesRequest::default())).await
        else {
            return;
        };
        let nodes = listed.into_inner().nodes;
        if nodes.is_empty() {
            return;
        }
        let node = self.rng.pick(&nodes).clone();
        let availability = match self.rng.in_range(0..4) {
            0 => "drain",
            1 => "pause",
            _ => "active",
        };
        let request = pb::UpdateNodeRequest {
            id: node.id,
            version: node.version,
            availability: availability.into(),
            ..Default::default()
        };
        // The outcome does not matter, because all nodes are reactivated at the end of the run.
        let _ = with_timeout(self.control.update_node(request)).await;
    }
}

impl SimulatedUser<'_> {
    /// Moves a random volume part to a random worker.
    async fn move_volume(&mut self) {
        let volumes =
            with_timeout(self.control.list_volumes(pb::ListVolumesRequest::default())).await;
        let nodes = with_timeout(self.control.list_nodes(pb::ListNodesRequest::default())).await;
        let (Ok(volumes), Ok(nodes)) = (volumes, nodes) else { return };
        let volumes = volumes.into_inner().volumes.into_iter();
        let parts: Vec<(String, String)> = volumes
            .flat_map(|volume| {
                let name = volume.name;
                volume.parts.into_iter().map(move |part| (name.clone(), part.name))
            })
            .collect();
        let mut workers = nodes.into_inner().nodes;
        workers.retain(|node| node.role != "manager");
        if parts.is_empty() || workers.is_empty() {
            return;
        }
        let (volume, part) = self.rng.pick(&parts).clone();
        let node = self.rng.pick(&workers).name.clone();
        // The outcome does not matter: in every case the data must stay intact on some node.
        let _ =
            with_timeout(self.control.move_volume(pb::MoveVolumeRequest { volume, part, node }))
                .await;
    }
}

/// Reactivates every node, and retries until all are active.
pub async fn activate_all(access: AdminAccess) -> anyhow::Result<()> {
    let mut manager = 0;
    loop {
        manager += 1;
        let mut control = access.control(manager)?;
        let Ok(listed) = with_timeout(control.list_nodes(pb::ListNodesRequest::default())).await
        else {
            tokio::time::sleep(Duration::from_millis(200)).await;
            continue;
        };
        let nodes = listed.into_inner().nodes;
        let inactive: Vec<_> = nodes.iter().filter(|node| node.availability != "active").collect();
        if inactive.is_empty() {
            return Ok(());
        }
        for node in inactive {
            let request = pb::UpdateNodeRequest {
                id: node.id.clone(),
                version: node.version,
                availability: "active".into(),
                ..Default::default()
            };
            let _ = with_timeout(control.update_node(request)).await;
        }
    }
}

/// Runs an RPC with a timeout, which is returned as `Err(None)`. The future is boxed because client futures are large.
fn with_timeout<'a, T: 'a>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>> + Send + 'a,
) -> BoxFuture<'a, Result<tonic::Response<T>, Option<Status>>> {
    Box::pin(async move {
        match tokio::time::timeout(RPC_TIMEOUT, call).await {
            Ok(result) => result.map_err(Some),
            Err(_) => Err(None),
        }
    })
}

fn into_message<T>(
    result: Result<tonic::Response<T>, Option<Status>>,
) -> Result<T, Option<Status>> {
    result.map(tonic::Response::into_inner)
}

/// Classifies a failed RPC. A rejection carries one of our error codes. After any other failure, the request may have
/// been applied.
fn failure_outcome<T>(status: Option<&Status>) -> RequestOutcome<T> {
    match status.and_then(code_of) {
        Some(Code::UnknownOutcome) | None => RequestOutcome::Unknown,
        Some(_) => RequestOutcome::Refused,
    }
}
