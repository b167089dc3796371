//! The kernels that the machines can boot. Each has its own image, which holds its modules.

use serde::{Deserialize, Serialize};

/// Both are Debian's generic kernels: the cloud flavour has no 9p file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kernel {
    /// The kernel of Debian 12.
    #[default]
    Debian,
    /// The kernel of Debian 12's backports.
    Backports,
}

impl Kernel {
    pub(crate) const ALL: [Self; 2] = [Self::Debian, Self::Backports];

    pub fn name(self) -> &'static str {
        match self {
            Self::Debian => "debian",
            Self::Backports => "backports",
        }
    }

    /// The package, in the form that `apt-get install` takes.
    pub(crate) fn package(self) -> &'static str {
        match self {
            Self::Debian => "linux-image-amd64",
            Self::Backports => "linux-image-amd64/bookworm-backports",
        }
    }
}
