//! The services of a run: builds their specs, creates and removes them, and reads back the desired state.

use std::time::{Duration, Instant};

use cluster_pb::types::v1 as types;
use rand::RngExt;

use super::client::{ChaosClient, VersionedObject};
use super::{GLOBAL_SERVICE, SERVICE_PREFIX, WEB_SERVICE, counter};
use crate::check::slots::DesiredService;
use crate::error::{ChaosError, Result};

const STOP_GRACE_MILLIS: u64 = 2000;
const ROLLOUT_MONITOR_MILLIS: u64 = 300;
/// The restart back-off is capped so that a container that is killed repeatedly restarts quickly.
const BACK_OFF_MAX_MILLIS: u64 = 2000;
const WEB_REPLICAS: u32 = 3;

pub(super) fn service(name: &str, image: &str, replicas: u32) -> types::ServiceSpec {
    let container = types::ContainerSpec {
        image: image.to_owned(),
        stop_grace_period_ms: Some(STOP_GRACE_MILLIS),
        ..Default::default()
    };
    let restart =
        types::RestartPolicy { max_delay_ms: Some(BACK_OFF_MAX_MILLIS), ..Default::default() };
    let task = types::TaskSpec {
        container: Some(container),
        restart: Some(restart),
        ..Default::default()
    };
    let update = types::UpdatePolicy {
        parallelism: "1".to_owned(),
        monitor_ms: Some(ROLLOUT_MONITOR_MILLIS),
        ..Default::default()
    };
    types::ServiceSpec {
        name: name.to_owned(),
        replicas,
        task: Some(task),
        mode: types::service_spec::Mode::Replicated.into(),
        update: Some(update),
        ..Default::default()
    }
}

/// Changes an environment variable, which creates a new revision and starts a rollout.
pub(super) fn bump_revision(spec: &mut types::ServiceSpec, version: &str) {
    let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
    if let Some(container) = container {
        container.env.retain(|pair| !pair.starts_with("WEB_VERSION="));
        container.env.push(format!("WEB_VERSION={version}"));
    }
}

/// Published ports of the long-running services.
pub struct PublishedPorts {
    pub web: u16,
    pub counter: u16,
}

/// Creates the services that exist for the whole run.
pub(super) async fn create_long_running(client: &mut ChaosClient) -> Result<PublishedPorts> {
    let image = client.shared.image.clone();
    let mut web = service(WEB_SERVICE, &image, WEB_REPLICAS);
    web.ports = vec![types::PortSpec { published: 0, target: 80, ..Default::default() }];
    if let Some(update) = &mut web.update {
        update.order = types::update_policy::Order::StartFirst.into();
    }
    let mut global = service(GLOBAL_SERVICE, &image, 0);
    global.mode = types::service_spec::Mode::Global.into();
    create(client, global).await?;
    let counter = counter::service_spec(&image);
    Ok(PublishedPorts {
        web: create_published(client, web).await?,
        counter: create_published(client, counter).await?,
    })
}

async fn create_published(client: &mut ChaosClient, spec: types::ServiceSpec) -> Result<u16> {
    let response = create(client, spec).await?;
    let published = response.ports.first().map(|port| port.published).unwrap_or_default();
    u16::try_from(published).ok().filter(|port| *port != 0).ok_or_else(|| ChaosError::Request {
        operation: "publishing a service",
        reason: format!("it got port {published}"),
    })
}

/// Creates a service without retries, because no fault has been injected yet.
async fn create(
    client: &mut ChaosClient,
    spec: types::ServiceSpec,
) -> Result<cluster_pb::control::v1::CreateServiceResponse> {
    client.create(spec).await.map_err(|error| ChaosError::Request {
        operation: "creating a service",
        reason: format!("{error:?}"),
    })
}

/// Reads all chaos services one by one, so that each read is recorded in the history.
pub(super) async fn read_desired(
    client: &mut ChaosClient,
    timeout: Duration,
) -> Result<Vec<DesiredService>> {
    let names = client.list_services(timeout).await?.into_iter().filter_map(|service| service.spec);
    let names: Vec<String> =
        names.map(|spec| spec.name).filter(|name| name.starts_with(SERVICE_PREFIX)).collect();
    let mut desired = Vec::new();
    for name in names {
        desired.extend(client.read_with_retry(&name, timeout).await?.and_then(to_desired));
    }
    Ok(desired)
}

fn to_desired(read: VersionedObject<types::Service>) -> Option<DesiredService> {
    let spec = read.object.spec?;
    Some(DesiredService {
        service_id: read.object.id,
        service: spec.name,
        replicas: spec.replicas,
        is_global: spec.mode == i32::from(types::service_spec::Mode::Global),
    })
}

pub(super) async fn remove_all(client: &mut ChaosClient, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        let services = client.list_services(timeout).await?.into_iter();
        let names: Vec<String> = services
            .filter_map(|service| service.spec)
            .map(|spec| spec.name)
            .filter(|name| name.starts_with(SERVICE_PREFIX))
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let reason = format!("{} still exist", names.join(", "));
            return Err(ChaosError::Request { operation: "removing the services", reason });
        }
        for name in names {
            if let Ok(Some(read)) = client.read(&name).await {
                client.remove(&read).await;
            }
        }
    }
}

/// Returns a randomly changed spec for a writer to submit, or `None` if the writer should remove the service.
pub(super) fn random_change(
    client: &mut ChaosClient,
    read: &VersionedObject<types::Service>,
) -> Option<types::ServiceSpec> {
    let mut spec = read.object.spec.clone()?;
    match client.rng.random_range(0..100) {
        0..45 => {}
        45..75 => spec.replicas = client.rng.random_range(0..4),
        75..92 => bump_revision(&mut spec, &format!("{}", client.rng.random::<u32>())),
        _ => return None,
    }
    Some(spec)
}
