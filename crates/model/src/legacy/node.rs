//! Serde adapter for a node's description. The postcard layout of 0.3.0 has no field for the worker's capabilities, so
//! they are stored as reserved labels, which are removed again on reading.

use std::borrow::Borrow;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::node::{NodeDescription, NodeEncryption, WorkerCapabilities};
use crate::version::ClusterVersion;

const VERSION: &str = "cluster.understands";
const MTU: &str = "cluster.mtu";
const VOLUME_CAPACITY: &str = "cluster.volume-room";
const METRICS_PORT: &str = "cluster.metrics-port";
/// The value is `kernel` or `program`, a space, and the public key.
const ENCRYPTION: &str = "cluster.encryption";
const LACKS_BTRFS: &str = "cluster.lacks-btrfs";

pub(crate) fn serialize<T: Borrow<NodeDescription>, S: Serializer>(
    description: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        return description.borrow().serialize(serializer);
    }
    let mut description = description.borrow().clone();
    let worker = &mut description.worker;
    // Workers report their runtimes in each session, so a snapshot for an older client does not need them.
    worker.runtimes = Default::default();
    let version = std::mem::take(&mut worker.version);
    let encryption = worker.encryption.take().map(|NodeEncryption { public_key, by_kernel }| {
        format!("{} {public_key}", if by_kernel { "kernel" } else { "program" })
    });
    let labels = [
        (VERSION, (version.0 > 0).then(|| version.0.to_string())),
        (MTU, worker.mtu.take().map(|mtu| mtu.to_string())),
        (VOLUME_CAPACITY, worker.volume_capacity_bytes.take().map(|bytes| bytes.to_string())),
        (METRICS_PORT, worker.metrics_port.take().map(|port| port.to_string())),
        (ENCRYPTION, encryption),
        (LACKS_BTRFS, std::mem::take(&mut worker.lacks_btrfs).then(|| "1".to_owned())),
    ];
    for (name, value) in labels {
        // A label of this name that a user gave the worker must not be read back as a capability.
        description.labels.remove(name);
        description.labels.extend(value.map(|value| (name.to_owned(), value)));
    }
    description.serialize(serializer)
}

pub(crate) fn deserialize<'de, T: From<NodeDescription>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let is_json = deserializer.is_human_readable();
    let mut description = NodeDescription::deserialize(deserializer)?;
    if is_json {
        return Ok(description.into());
    }
    let mut take = |name| description.labels.remove(name);
    let encryption = take(ENCRYPTION).and_then(|value| {
        let (implementation, key) = value.split_once(' ')?;
        Some(NodeEncryption { public_key: key.to_owned(), by_kernel: implementation == "kernel" })
    });
    let mut worker = WorkerCapabilities { encryption, ..WorkerCapabilities::default() };
    worker.version =
        ClusterVersion(take(VERSION).and_then(|value| value.parse().ok()).unwrap_or(0));
    worker.mtu = take(MTU).and_then(|value| value.parse().ok());
    worker.volume_capacity_bytes = take(VOLUME_CAPACITY).and_then(|value| value.parse().ok());
    worker.metrics_port = take(METRICS_PORT).and_then(|value| value.parse().ok());
    worker.lacks_btrfs = take(LACKS_BTRFS).is_some();
    Ok(NodeDescription { worker, ..description }.into())
}
