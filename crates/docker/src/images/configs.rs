//! A cache of image configurations. Docker's container objects include settings from the image, but only workers store
//! image configurations, so they are fetched from there.
//!
//! If no worker responds, a container is rendered without its image's settings, and the lookup is retried later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1::{ImageConfig, InspectImageRequest};
use cluster_wire::states::{HasState, NodeState};
use futures::{StreamExt, stream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::containers::container::TaskContainer;
use crate::control::Control;
use crate::mirror::ClusterSnapshot;

const MAX_ENTRIES: usize = 10_000;
const CONCURRENT_LOOKUPS: usize = 16;
/// Timeout for all lookups of one request together.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Image configurations, keyed by [`TaskContainer::image_cache_key`].
#[derive(Default)]
pub struct ImageConfigCache(Mutex<HashMap<String, Arc<Mutex<CacheEntry>>>>);

#[derive(Default)]
enum CacheEntry {
    #[default]
    Unknown,
    Cached(Arc<ImageConfig>),
    /// The lookup on this task's node failed. The retry delay applies only to this task, because another task's node
    /// may have the image.
    Failed {
        task_id: String,
        retry_at: Instant,
    },
}

impl ImageConfigCache {
    /// Returns a copy of `objects` that includes the image configurations of these containers.
    pub async fn attach(
        &self,
        control: &dyn Control,
        objects: &ClusterSnapshot,
        mut containers: Vec<TaskContainer<'_>>,
    ) -> ClusterSnapshot {
        // For each image, the node of the container that sorts last is queried. Running containers sort last, because
        // their node must have the image.
        containers.sort_by_key(|container| {
            (is_node_ready(container), container.is_running(), container.task.created_at_ms)
        });
        let by_key: HashMap<_, _> =
            containers.iter().map(|container| (container.image_cache_key(), *container)).collect();
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let mut lookups = Vec::new();
        for (key, container) in by_key {
            lookups.push(async move {
                let config = self.get(control, &key, container, deadline).await?;
                Some((key, config))
            });
        }
        let found: Vec<_> =
            stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS).collect().await;
        let mut objects = objects.clone();
        objects.image_configs.extend(found.into_iter().flatten());
        objects
    }

    async fn get(
        &self,
        control: &dyn Control,
        key: &str,
        container: TaskContainer<'_>,
        deadline: Instant,
    ) -> Option<Arc<ImageConfig>> {
        let entry = self.entry(key).await;
        let mut entry = entry.lock().await;
        let (task, now) = (container.task, Instant::now());
        match &*entry {
            CacheEntry::Cached(config) => return Some(config.clone()),
            CacheEntry::Failed { task_id, retry_at } if *task_id == task.id && now < *retry_at => {
                return None;
            }
            _ if !is_node_ready(&container) || now >= deadline => return None,
            _ => {}
        }
        let request =
            InspectImageRequest { node: task.node_id.clone(), image: container.image_reference() };
        let response = timeout_at(deadline, control.inspect_image(request)).await;
        let config = response.ok().and_then(|result| result.ok()?.config).map(Arc::new);
        *entry = match &config {
            Some(config) => CacheEntry::Cached(config.clone()),
            None => CacheEntry::Failed {
                task_id: task.id.clone(),
                retry_at: Instant::now() + RETRY_DELAY,
            },
        };
        config
    }

    async fn entry(&self, key: &str) -> Arc<Mutex<CacheEntry>> {
        let mut entries = self.0.lock().await;
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.entry(key.to_owned()).or_default().clone()
    }
}

fn is_node_ready(container: &TaskContainer) -> bool {
    container.node().is_some_and(|node| node.is(NodeState::Ready))
}
