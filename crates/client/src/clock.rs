//! The cluster's time, from which the ages of objects are computed. The client's own clock may be skewed, so managers
//! send their time with each response.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// A clock that follows the cluster's time. Until the first response arrives, it shows the local time. Clones share
/// their state.
#[derive(Clone, Debug, Default)]
pub struct Clock {
    offset_ms: Arc<AtomicI64>,
}

impl Clock {
    pub(crate) fn sync_to(&self, now_ms: u64) {
        let offset = i128::from(now_ms) - i128::from(local_now_ms());
        self.offset_ms.store(i64::try_from(offset).unwrap_or_default(), Ordering::Relaxed);
    }

    /// Returns the time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        local_now_ms().saturating_add_signed(self.offset_ms.load(Ordering::Relaxed))
    }
}

fn local_now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
