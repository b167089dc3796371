//! A cache of the configurations of images, which Docker merges into its containers and which only workers know.
//!
//! If no worker answers, a container is shown without its image's settings, and the lookup is repeated later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1::{ImageConfig, InspectImageRequest};
use cluster_wire::states::{HasState, NodeState};
use futures::{StreamExt, stream};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::containers::container::Container;
use crate::control::Control;
use crate::mirror::Objects;

const ENTRIES_MAX: usize = 10_000;
const CONCURRENT_LOOKUPS: usize = 16;
/// The limit for all lookups of one request.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The keys are those of [`Container::image_key`].
#[derive(Default)]
pub struct ImageConfigs(Mutex<HashMap<String, Arc<Mutex<Entry>>>>);

#[derive(Default)]
enum Entry {
    #[default]
    Unknown,
    Cached(Arc<ImageConfig>),
    /// The lookup for this task failed. Another task may have the image, so its lookup is not delayed.
    Failed {
        task_id: String,
        retry_at: Instant,
    },
}

impl ImageConfigs {
    /// Returns a copy of `objects` in which these containers have the configurations of their images.
    pub async fn attach(
        &self,
        control: &dyn Control,
        objects: &Objects,
        mut containers: Vec<Container<'_>>,
    ) -> Objects {
        // The last container of each image is used, and the node of a running one certainly has the image.
        containers.sort_by_key(|it| (is_reachable(it), it.is_running(), it.task.created_at_ms));
        let by_key: HashMap<_, _> = containers.iter().map(|it| (it.image_key(), *it)).collect();
        let deadline = Instant::now() + TIMEOUT;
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
        container: Container<'_>,
        deadline: Instant,
    ) -> Option<Arc<ImageConfig>> {
        let entry = self.entry(key).await;
        let mut entry = entry.lock().await;
        let (task, now) = (container.task, Instant::now());
        match &*entry {
            Entry::Cached(config) => return Some(config.clone()),
            Entry::Failed { task_id, retry_at } if *task_id == task.id && now < *retry_at => {
                return None;
            }
            _ if !is_reachable(&container) || now >= deadline => return None,
            _ => {}
        }
        let request =
            InspectImageRequest { node: task.node_id.clone(), image: container.image_reference() };
        let response = timeout_at(deadline, control.inspect_image(request)).await;
        let config = response.ok().and_then(|it| it.ok()?.config).map(Arc::new);
        *entry = match &config {
            Some(config) => Entry::Cached(config.clone()),
            None => {
                Entry::Failed { task_id: task.id.clone(), retry_at: Instant::now() + RETRY_DELAY }
            }
        };
        config
    }

    async fn entry(&self, key: &str) -> Arc<Mutex<Entry>> {
        let mut entries = self.0.lock().await;
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.entry(key.to_owned()).or_default().clone()
    }
}

fn is_reachable(container: &Container) -> bool {
    container.node().is_some_and(|node| node.is(NodeState::Ready))
}
