//! The buckets into which a worker's endpoints are divided, so that a new session resends only those that have changed.
//!
//! A manager sends the change of each bucket's digest along with the entries. The worker only adds these changes up, and
//! returns the sums in its next hello. The digests depend on the entries alone, so any manager can compare them.

use std::collections::BTreeMap;

use cluster_pb::dispatcher::v1 as pb;

/// The bucket of routes, certificates and ingress rules, which is the last one.
pub const INGRESS_BUCKET: u8 = u8::MAX;

/// Returns the bucket of the service, node or network with this id.
pub fn bucket_of(id: u64) -> u8 {
    (id % u64::from(INGRESS_BUCKET)) as u8
}

/// The digests of the endpoints that a worker holds. Empty buckets are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketDigests(pub BTreeMap<u32, u64>);

impl BucketDigests {
    /// Applies a message. The caller must start with empty digests for each full set.
    pub fn apply(&mut self, message: &pb::Endpoints) {
        for bucket in &message.replaced_buckets {
            self.0.remove(bucket);
        }
        for (bucket, change) in &message.digest_changes {
            let digest = self.0.remove(bucket).unwrap_or(0).wrapping_add(*change);
            self.0.extend((digest != 0).then_some((*bucket, digest)));
        }
    }
}
