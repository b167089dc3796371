//! The kernels that the machines can boot. Each has its own base image, which contains its modules.

use serde::{Deserialize, Serialize};

/// Both are Debian's generic kernels: the cloud flavour has no 9p file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GuestKernel {
    /// The kernel of Debian 12.
    #[default]
    Debian,
    /// The kernel of Debian 12's backports.
    Backports,
}

impl GuestKernel {
    pub(crate) const ALL: [Self; 2] = [Self::Debian, Self::Backports];

    pub fn name(self) -> &'static str {
        match self {
            Self::Debian => "debian",
            Self::Backports => "backports",
        }
    }

    /// Returns the package name in the form that `apt-get install` accepts.
    pub(crate) fn package(self) -> &'static str {
        match self {
            Self::Debian => "linux-image-amd64",
            Self::Backports => "linux-image-amd64/bookworm-backports",
        }
    }
}
