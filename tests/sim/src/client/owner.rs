//! Whoever owns the databases of a run with second copies, and what they ask for.

use std::time::Duration;

use anyhow::bail;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use tonic::transport::Channel;

use super::{Access, mount, spec, within};
use crate::rng::Rng;

/// Short, so that a run sees copies become late.
pub const MAX_LOSS_MS: u64 = 6_000;
/// Has two slots, and second copies from the beginning.
pub const DATABASE: &str = "db";
/// Has one slot with two volumes, which are folders at first.
pub const SHOP: &str = "shop";
const SHOP_VOLUMES: [&str; 2] = ["orders", "pictures"];
const ATTEMPTS: usize = 5;
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub enum Wish {
    /// Gives the shop's volumes second copies.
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

fn protected() -> Option<types::VolumeSpec> {
    let protection =
        types::VolumeProtection { copies: 2, max_loss_ms: MAX_LOSS_MS, ..Default::default() };
    Some(types::VolumeSpec {
        size_bytes: 128 << 20,
        protection: Some(protection),
        ..Default::default()
    })
}

/// Creates both services.
pub async fn open(access: Access, mut rng: Rng) -> anyhow::Result<()> {
    let mut control = access.control(0)?;
    let (name, volume) = (mount(DATABASE).source, protected());
    let request = pb::CreateVolumeRequest { name, spec: volume, ..Default::default() };
    Box::pin(control.create_volume(request)).await?;
    for (name, replicas, volumes) in [(DATABASE, 2, &[DATABASE][..]), (SHOP, 1, &SHOP_VOLUMES)] {
        let mut spec = spec(name, replicas, &mut rng);
        if let Some(task) = &mut spec.task {
            task.reservations = None;
            let at = |name: &&str| types::Mount { target: format!("/{name}"), ..mount(name) };
            task.container.get_or_insert_default().mounts = volumes.iter().map(at).collect();
        }
        let request = pb::CreateServiceRequest { spec: Some(spec), ..Default::default() };
        Box::pin(control.create_service(request)).await?;
    }
    Ok(())
}

/// Asks one manager after the other, a few times.
pub async fn ask(access: Access, wish: Wish) -> anyhow::Result<()> {
    let mut refusal = None;
    for manager in 0..ATTEMPTS {
        match Box::pin(ask_once(access.control(manager)?, wish.clone())).await {
            Ok(()) => return Ok(()),
            Err(status) => refusal = status,
        }
        tokio::time::sleep(PAUSE).await;
    }
    bail!("{wish:?}: {}", refusal.as_ref().map_or("no answer", tonic::Status::message))
}

async fn ask_once(
    mut control: ControlClient<Channel>,
    wish: Wish,
) -> Result<(), Option<tonic::Status>> {
    match wish {
        Wish::Convert => {
            for name in SHOP_VOLUMES {
                let request =
                    pb::UpdateVolumeRequest { name: mount(name).source, spec: protected() };
                within(control.update_volume(request)).await?;
            }
        }
        Wish::Move { volume, part, node } => {
            within(control.move_volume(pb::MoveVolumeRequest { volume, part, node })).await?;
        }
        Wish::Drain { node } => {
            let nodes = within(control.list_nodes(pb::ListNodesRequest::default())).await?;
            let node =
                nodes.into_inner().nodes.into_iter().find(|it| it.name == node).ok_or(None)?;
            let (id, version, availability) = (node.id, node.version, "drain".into());
            let request = pb::UpdateNodeRequest { id, version, availability, ..Default::default() };
            within(control.update_node(request)).await?;
        }
        Wish::Update { service } => {
            let types::Service { id, version, mut spec, .. } = get(&mut control, service).await?;
            let container = spec.as_mut().and_then(|it| it.task.as_mut()?.container.as_mut());
            container.ok_or(None)?.image = format!("database:{version}");
            let request = pb::UpdateServiceRequest { id, version, spec, ..Default::default() };
            within(control.update_service(request)).await?;
        }
        Wish::RollBackWithData { service } => {
            let types::Service { id, version, .. } = get(&mut control, service).await?;
            let request = pb::RollBackDataRequest { id, version, ..Default::default() };
            within(control.roll_back_data(request)).await?;
        }
        Wish::AcceptLoss { volume, part } => {
            let request =
                pb::TakeOverVolumeRequest { volume, part, accept_loss: true, home_is_off: false };
            within(control.take_over_volume(request)).await?;
        }
    }
    Ok(())
}

async fn get(
    control: &mut ControlClient<Channel>,
    service: String,
) -> Result<types::Service, Option<tonic::Status>> {
    let found =
        within(control.get_service(pb::GetServiceRequest { service, stale: false })).await?;
    found.into_inner().service.ok_or(None)
}
