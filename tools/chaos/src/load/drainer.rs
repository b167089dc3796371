//! Repeatedly drains a random worker and reactivates it.

use std::time::{Duration, Instant};

use rand::seq::IndexedRandom;

use super::client::ChaosClient;
use crate::error::{ChaosError, Result};

const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) async fn run(mut client: ChaosClient, nodes: Vec<String>) {
    while !client.shared.is_quiescing() {
        client.sleep_unless_quiescing(6000..12000).await;
        let Some(name) = nodes.choose(&mut client.rng).cloned() else { return };
        if client.shared.is_quiescing() {
            return;
        }
        try_set_availability(&mut client, &name, "drain").await;
        client.sleep_unless_quiescing(2000..5000).await;
        // Retry until it succeeds: nodes that stay drained would leave no capacity for tasks.
        while !try_set_availability(&mut client, &name, "active").await
            && !client.shared.is_quiescing()
        {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Makes one attempt to read and update the node. Returns whether the node now has this availability.
async fn try_set_availability(client: &mut ChaosClient, name: &str, availability: &str) -> bool {
    match client.read_node(name).await {
        Ok(Some(read)) if read.object.availability == availability => true,
        Ok(Some(read)) => client.set_availability(&read, availability).await,
        // The node does not exist, so there is nothing to update.
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Sets the availability of every worker to `active`.
pub(super) async fn undrain_all(client: &mut ChaosClient, timeout: Duration) -> Result<()> {
    let deadline = Instant::now() + timeout;
    let nodes = client.worker_names(timeout).await?;
    for name in nodes {
        while !try_set_availability(client, &name, "active").await {
            if Instant::now() > deadline {
                let reason = format!("{name} stays drained");
                return Err(ChaosError::Request { operation: "reactivating the nodes", reason });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(())
}
