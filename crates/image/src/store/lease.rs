//! Leases prevent garbage collection of content that is being fetched or used.
//!
//! A digest is leased *before* its presence is checked, and the garbage collector holds the lease table's lock while it
//! removes a file. So either the collector sees the lease, or the file is already gone when the lease holder checks for
//! it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use cluster_daemon::lock;

use crate::digest::Digest;

/// The number of leases on each digest.
#[derive(Debug, Clone, Default)]
pub(crate) struct LeaseTable(Arc<Mutex<HashMap<Digest, usize>>>);

impl LeaseTable {
    pub(crate) fn new_lease(&self) -> Lease {
        Lease { table: self.clone(), digests: Mutex::new(Vec::new()) }
    }

    /// Runs `remove` unless the digest is leased. No lease can be taken while it runs.
    pub(crate) fn run_unless_leased<T>(
        &self,
        digest: &Digest,
        remove: impl FnOnce() -> T,
    ) -> Option<T> {
        let counts = lock(&self.0);
        (!counts.contains_key(digest)).then(remove)
    }

    pub(crate) fn is_leased(&self, digest: &Digest) -> bool {
        lock(&self.0).contains_key(digest)
    }
}

/// A set of leased digests. Dropping the lease releases all of them.
#[derive(Debug)]
pub(crate) struct Lease {
    table: LeaseTable,
    digests: Mutex<Vec<Digest>>,
}

impl Lease {
    pub(crate) fn add(&self, digest: &Digest) {
        *lock(&self.table.0).entry(digest.clone()).or_default() += 1;
        lock(&self.digests).push(digest.clone());
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut counts = lock(&self.table.0);
        let digests = self.digests.get_mut().unwrap_or_else(PoisonError::into_inner);
        for digest in digests.drain(..) {
            if let Some(count) = counts.get_mut(&digest) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(&digest);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_stays_leased_until_last_lease_drops() {
        let leases = LeaseTable::default();
        let digest = Digest::sha256(b"x");
        let (a, b) = (leases.new_lease(), leases.new_lease());
        a.add(&digest);
        b.add(&digest);
        drop(a);
        assert!(leases.run_unless_leased(&digest, || ()).is_none());
        drop(b);
        assert!(leases.run_unless_leased(&digest, || ()).is_some());
    }
}
