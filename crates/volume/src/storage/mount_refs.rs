//! Who uses a copy, or is about to by its path. What is mounted there has to stay meanwhile: in the folder below, data
//! would be written past the volume.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;

#[derive(Clone, Default)]
pub struct Claims(Arc<Mutex<Vec<(PathBuf, u64)>>>);

/// Ends when dropped.
pub struct Claim {
    all: Claims,
    copy: PathBuf,
    user: u64,
}

impl Claims {
    /// `user`: a task's id, a transfer's ticket, or 0. One may claim a copy several times.
    pub fn claim(&self, copy: PathBuf, user: u64) -> Claim {
        lock(&self.0).push((copy.clone(), user));
        Claim { all: self.clone(), copy, user }
    }
}

impl Claim {
    pub fn copy(&self) -> &Path {
        &self.copy
    }

    /// Nobody else claims the copy.
    pub fn is_only(&self) -> bool {
        lock(&self.all.0).iter().all(|(copy, user)| *copy != self.copy || *user == self.user)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut all = lock(&self.all.0);
        let own = |(copy, user): &(PathBuf, u64)| *copy == self.copy && *user == self.user;
        if let Some(place) = all.iter().position(own) {
            all.swap_remove(place);
        }
    }
}
