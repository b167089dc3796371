//! The cluster's time, as the header of each response to a user reports it: all times in responses are by this clock.
//! Also how people read ages.

use cluster_input::duration;
use tonic::metadata::MetadataMap;

/// The header, with milliseconds since 1970.
pub const KEY: &str = "cluster-time-ms";

/// None: the manager is of an earlier release.
pub fn told(answer: &MetadataMap) -> Option<u64> {
    answer.get(KEY)?.to_str().ok()?.parse().ok()
}

/// `5 seconds ago`, as Docker says it. A moment in the future reads as now: clocks differ.
pub fn ago(then_ms: u64, now_ms: u64) -> String {
    if then_ms == 0 {
        return "never".to_owned();
    }
    match now_ms.saturating_sub(then_ms) {
        0..1000 => "just now".to_owned(),
        ms => format!("{} ago", duration::rounded(ms)),
    }
}
