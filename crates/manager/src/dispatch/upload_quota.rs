//! Limits the built images that users below the role deployer upload for their proposals, and that users with only branches
//! upload, because workers store them without an approval. Each manager counts for itself, in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_wire::{ApiError, Code};

const QUOTA_GIB: u64 = 4;
const PERIOD_MS: u64 = 24 * 3_600_000;

/// For each user, the start of the current period and the bytes that were received since then.
#[derive(Default)]
pub struct UploadQuota(Mutex<BTreeMap<String, (u64, u64)>>);

impl UploadQuota {
    pub fn charge(&self, user: &str, bytes: u64, now_ms: u64) -> Result<(), ApiError> {
        let mut users = lock(&self.0);
        users.retain(|_, (since_ms, _)| now_ms < *since_ms + PERIOD_MS);
        let (_, used) = users.entry(user.to_owned()).or_insert((now_ms, 0));
        if *used + bytes > QUOTA_GIB << 30 {
            let message = format!(
                "user {user} may upload {QUOTA_GIB} GiB of built images a day; push the image to a registry, or let a \
                 deployer deploy it"
            );
            return Err(ApiError::new(Code::NotPermitted, message));
        }
        *used += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_applies_to_each_user_and_day() {
        let quota = UploadQuota::default();
        quota.charge("ci", QUOTA_GIB << 30, 0).unwrap();
        assert_eq!(quota.charge("ci", 1, PERIOD_MS - 1).unwrap_err().code, Code::NotPermitted);
        quota.charge("other", 1, 1).unwrap();
        quota.charge("ci", 1, PERIOD_MS).unwrap();
    }
}
