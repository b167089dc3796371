//! The version number that managers, workers, clients and stored data share.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The feature level of a program, or the level that is needed to read a request or stored value. Each release raises
/// it by one.
///
/// Releases up to 0.3.0 used a separate version counter for each kind of peer:
///
/// | Release | manager to manager | manager to client | worker |
/// | --- | --- | --- | --- |
/// | 0.1.0 | 1 | 0 | 0 |
/// | 0.2.0 | 4 | 3 | 3 |
/// | 0.3.0 | 11 | 9 | 7 |
///
/// Each `V0_*` constant is a lower bound for all counters of its release, so compare versions by order, never for
/// equality.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    pub const V0_1: Self = Self(0);
    /// Adds container options, networks, secrets, configs and volumes.
    pub const V0_2: Self = Self(3);
    /// Adds routes, second copies (replicas of volumes), backups, monitoring and Docker sockets.
    pub const V0_3: Self = Self(5);
    /// Adds the stored format with field names, typed conditions, rollout gates, backup sets, and the replacement of
    /// second copies.
    pub const V0_4: Self = Self(13);
    /// Adds the typed status of a service that follows a tag.
    pub const V0_5: Self = Self(14);
    /// The version of the previous release, which is the oldest whose daemons can be in one cluster with this program.
    pub const PREVIOUS: Self = Self::V0_4;
    /// The version of this program. `Release` in `proto/types/v1/version.proto` lists the same numbers.
    pub const CURRENT: Self = Self::V0_5;
}

impl From<u32> for ClusterVersion {
    fn from(number: u32) -> Self {
        Self(u8::try_from(number).unwrap_or(u8::MAX))
    }
}

impl From<ClusterVersion> for u32 {
    fn from(version: ClusterVersion) -> Self {
        version.0.into()
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
