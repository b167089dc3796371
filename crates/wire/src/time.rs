//! The header that reports the cluster's time in each response to a user, and the formatting of ages. All timestamps in
//! responses refer to this clock.

use cluster_input::duration;
use tonic::metadata::MetadataMap;

/// Name of the header. Its value is in milliseconds since the Unix epoch.
pub const HEADER: &str = "cluster-time-ms";

/// Returns the cluster's time from a response. Managers of earlier releases do not send it.
pub fn from_headers(headers: &MetadataMap) -> Option<u64> {
    headers.get(HEADER)?.to_str().ok()?.parse().ok()
}

/// Formats an age in Docker's style, such as `5 seconds ago`. A time in the future is shown as "just now", because
/// clocks can be skewed.
pub fn format_time_ago(then_ms: u64, now_ms: u64) -> String {
    if then_ms == 0 {
        return "never".to_owned();
    }
    match now_ms.saturating_sub(then_ms) {
        0..1000 => "just now".to_owned(),
        ms => format!("{} ago", duration::format_rounded(ms)),
    }
}
