//! Room on the disk: images that nothing needs go when it gets short.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_image::{Digest, Keep};
use cluster_pb::dispatcher::v1::KeptImages;
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, timeout};

use crate::node::data_dir::DataDir;
use crate::node::{Node, StoreAccess};

/// How often the disk is looked at.
const PERIOD: Duration = Duration::from_secs(60);
/// Percent of the disk that are freed beyond the limit, so that it is not met again at once.
const MORE: u64 = 5;
/// How long a manager may take to say which images services need.
const KEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The images that revisions of services name. The session requests them from its manager when the disk gets full.
#[derive(Default)]
pub struct KeptByServices {
    pub wanted: Notify,
    pub received: watch::Sender<KeptImages>,
}

/// Removes unused images while the disk is fuller than `limit` percent. Never ends.
pub async fn keep_room(node: Arc<Node>, kept: Arc<KeptByServices>, limit: u8) {
    let Some(stored) = node.parts.images.stored() else { return };
    let mut tick = tokio::time::interval(PERIOD);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if let Err(error) = make_room(&node.data, &kept, stored, limit).await {
            tracing::warn!(error = chain(&error), "no room is made on the disk");
        }
    }
}

async fn make_room(
    data: &DataDir,
    by_services: &KeptByServices,
    StoreAccess { store, .. }: StoreAccess<'_>,
    limit: u8,
) -> Result<(), cluster_image::Error> {
    let space = store.space().await?;
    let percent = |percent: u64| space.total / 100 * percent;
    let free = 100 - u64::from(limit.min(100));
    if limit >= 100 || space.free >= percent(free) {
        return Ok(());
    }
    let mut kept = by_services.received.subscribe();
    by_services.wanted.notify_one();
    if timeout(KEPT_TIMEOUT, kept.changed()).await.is_err() {
        tracing::warn!("the disk gets full; no manager says which images may go");
        return Ok(());
    }
    let kept = kept.borrow().clone();
    let needed = super::keep(data, &kept).await;
    // A loaded archive may be the only copy of its image.
    let needed = Keep { loaded: true, ..needed };
    let freed = store.make_room(needed, percent((free + MORE).min(100))).await?;
    if freed.bytes > 0 {
        tracing::info!(images = freed.references, bytes = freed.bytes, "room is made on the disk");
    }
    Ok(())
}

/// What the containers of this node need, running or not, with or without a running worker.
pub async fn in_use(data: &DataDir) -> Keep {
    let folder = data.containers();
    let digests = cluster_daemon::blocking(move || {
        let folders = std::fs::read_dir(folder).into_iter().flatten().flatten();
        folders.flat_map(|container| needed(&container.path())).collect()
    });
    // It only fails when the process ends.
    Keep { digests: digests.await.unwrap_or_default(), ..Keep::default() }
}

/// A container as far as it says which image it is made of.
#[derive(Deserialize)]
struct Container {
    image: Root,
    #[serde(default)]
    labels: HashMap<String, String>,
}

#[derive(Deserialize)]
struct Root {
    layers: Vec<PathBuf>,
}

fn needed(container: &Path) -> Vec<Digest> {
    let Ok(spec) = std::fs::read(container.join("spec.json")) else { return Vec::new() };
    let Ok(container) = serde_json::from_slice::<Container>(&spec) else { return Vec::new() };
    // A layer's folder is called after its digest.
    let names = container.image.layers.iter().filter_map(|layer| layer.parent()?.file_name());
    let layers = names.filter_map(|name| Digest::from_hex(&name.to_string_lossy()));
    let image = container.labels.get("cluster.image").and_then(|digest| digest.parse().ok());
    layers.chain(image).collect()
}
