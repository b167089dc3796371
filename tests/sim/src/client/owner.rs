//! The simulated user who owns the databases in a run with second copies, and that user's requests.

use std::time::Duration;

use anyhow::bail;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use tonic::transport::Channel;

use super::{AdminAccess, random_spec, volume_mount, with_timeout};
use crate::rng::SimRng;

/// The `max-loss` setting of the volumes. It is short, so that second copies become late within a run.
pub const MAX_LOSS_MS: u64 = 6_000;
/// A service with two slots, whose volume has second copies from the start.
pub const DATABASE: &str = "db";
/// A service with one slot and two volumes, which start as plain directories.
pub const SHOP: &str = "shop";
const SHOP_VOLUMES: [&str; 2] = ["orders", "pictures"];
const MAX_ATTEMPTS: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub enum OwnerRequest {
    /// Enables second copies for the volumes of [`SHOP`].
    Convert,
    Move {
        volume: String,
        part: String,
        node: String,
    },
    Drain {
        node: String,
    },
    Update {
        service: String,
    },
    RollBackWithData {
        service: String,
    },
    AcceptLoss {
        volume: String,
        part: String,
    },
}

fn replicated_volume_spec() -> Option<types::VolumeSpec> {
    let protection =
        types::VolumeProtection { copies: 2, max_loss_ms: MAX_LOSS_MS, ..Default::default() };
    Some(types::VolumeSpec {
        size_bytes: 128 << 20,
        protection: Some(protection),
        ..Default::default()
    })
}

/// Creates the services [`DATABASE`] and [`SHOP`].
pub async fn create_services(access: AdminAccess, mut rng: SimRng) -> anyhow::Result<()> {
    let mut control = access.control(0)?;
    let (name, volume) = (volume_mount(DATABASE).source, replicated_volume_spec());
    let request = pb::CreateVolumeRequest { name, spec: volume, ..Default::default() };
    Box::pin(control.create_volume(request)).await?;
    for (name, replicas, volumes) in [(DATABASE, 2, &[DATABASE][..]), (SHOP, 1, &SHOP_VOLUMES)] {
        let mut spec = random_spec(name, replicas, &mut rng);
        if let Some(task) = &mut spec.task {
            task.reservations = None;
            let mount_for =
                |name: &&str| types::Mount { target: format!("/{name}"), ..volume_mount(name) };
            task.container.get_or_insert_default().mounts = volumes.iter().map(mount_for).collect();
        }
        let request = pb::CreateServiceRequest { spec: Some(spec), ..Default::default() };
        Box::pin(control.create_service(request)).await?;
    }
    Ok(())
}

/// Sends the request to one manager after another, until it succeeds or the attempts are exhausted.
pub async fn send_with_retries(access: AdminAccess, action: OwnerRequest) -> anyhow::Result<()> {
    let mut last_error = None;
    for manager in 0..MAX_ATTEMPTS {
        match Box::pin(send_once(access.control(manager)?, action.clone())).await {
            Ok(()) => return Ok(()),
            Err(status) => last_error = status,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("{action:?}: {}", last_error.as_ref().map_or("no response", tonic::Status::message))
}

async fn send_once(
    mut control: ControlClient<Channel>,
    action: OwnerRequest,
) -> Result<(), Option<tonic::Status>> {
    match action {
        OwnerRequest::Convert => {
            for name in SHOP_VOLUMES {
                let request = pb::UpdateVolumeRequest {
                    name: volume_mount(name).source,
                    spec: replicated_volume_spec(),
                };
                with_timeout(control.update_volume(request)).await?;
            }
        }
        OwnerRequest::Move { volume, part, node } => {
            with_timeout(control.move_volume(pb::MoveVolumeRequest { volume, part, node })).await?;
        }
        OwnerRequest::Drain { node } => {
            let nodes = with_timeout(control.list_nodes(pb::ListNodesRequest::default())).await?;
            let node = nodes
                .into_inner()
                .nodes
                .into_iter()
                .find(|candidate| candidate.name == node)
                .ok_or(None)?;
            let (id, version, availability) = (node.id, node.version, "drain".into());
            let request = pb::UpdateNodeRequest { id, version, availability, ..Default::default() };
            with_timeout(control.update_node(request)).await?;
        }
        OwnerRequest::Update { service } => {
            let types::Service { id, version, mut spec, .. } =
                get_service(&mut control, service).await?;
            let container = spec
                .as_mut()
                .and_then(|service_spec| service_spec.task.as_mut()?.container.as_mut());
            container.ok_or(None)?.image = format!("database:{version}");
            let request = pb::UpdateServiceRequest { id, version, spec, ..Default::default() };
            with_timeout(control.update_service(request)).await?;
        }
        OwnerRequest::RollBackWithData { service } => {
            let types::Service { id, version, .. } = get_service(&mut control, service).await?;
            let request = pb::RollBackDataRequest { id, version, ..Default::default() };
            with_timeout(control.roll_back_data(request)).await?;
        }
        OwnerRequest::AcceptLoss { volume, part } => {
            let request =
                pb::TakeOverVolumeRequest { volume, part, accept_loss: true, home_is_off: false };
            with_timeout(control.take_over_volume(request)).await?;
        }
    }
    Ok(())
}

async fn get_service(
    control: &mut ControlClient<Channel>,
    service: String,
) -> Result<types::Service, Option<tonic::Status>> {
    let response =
        with_timeout(control.get_service(pb::GetServiceRequest { service, stale: false })).await?;
    response.into_inner().service.ok_or(None)
}
