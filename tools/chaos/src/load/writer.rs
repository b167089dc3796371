//! Writers, which read a service and then create, update or remove it, conditional on the version that was read.

use std::collections::HashMap;

use cluster_pb::types::v1 as types;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::client::{ChaosClient, VersionedObject};
use super::spec;

/// Competes with the other writers for a few services until the load is quiesced.
pub(super) async fn run(mut client: ChaosClient, names: Vec<String>) {
    let mut cache: HashMap<String, VersionedObject<types::Service>> = HashMap::new();
    while !client.shared.is_quiescing() {
        let Some(name) = names.choose(&mut client.rng).cloned() else { return };
        step(&mut client, &name, &mut cache).await;
        client.sleep_random(40..160).await;
    }
}

async fn step(
    client: &mut ChaosClient,
    name: &str,
    cache: &mut HashMap<String, VersionedObject<types::Service>>,
) {
    // Occasionally use a cached version, which the manager must reject if it is stale.
    let use_cache = cache.contains_key(name) && client.rng.random_ratio(1, 6);
    if !use_cache {
        match client.read(name).await {
            Ok(Some(read)) => cache.insert(name.to_owned(), read),
            Ok(None) => cache.remove(name),
            Err(_) => return,
        };
    }
    if client.rng.random_ratio(1, 4) {
        return;
    }
    let Some(read) = cache.get(name).cloned() else {
        let image = client.shared.image.clone();
        let replicas = client.rng.random_range(1..4);
        // The outcome is recorded in the history.
        let _ = client.create(spec::service(name, &image, replicas)).await;
        return;
    };
    match spec::random_change(client, &read) {
        Some(changed) => client.update(&read, changed).await,
        None => client.remove(&read).await,
    }
}

/// Starts a rolling update of one service every few seconds.
pub(super) async fn run_rollouts(mut client: ChaosClient, name: String) {
    let mut revision = 0u32;
    while !client.shared.is_quiescing() {
        if let Ok(Some(read)) = client.read(&name).await
            && let Some(mut changed) = read.object.spec.clone()
        {
            revision += 1;
            spec::bump_revision(&mut changed, &revision.to_string());
            client.update(&read, changed).await;
        }
        client.sleep_unless_quiescing(3000..7000).await;
    }
}
