//! The cluster's time, as the header of each response to a user reports it: all times in responses are by this clock.

use tonic::metadata::MetadataMap;

/// The header, with milliseconds since 1970.
pub const KEY: &str = "cluster-time-ms";

/// None: the manager is of an earlier release.
pub fn told(answer: &MetadataMap) -> Option<u64> {
    answer.get(KEY)?.to_str().ok()?.parse().ok()
}
