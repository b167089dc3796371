//! Decodes the volumes and copies that the managers name in assignments and work orders.

use std::collections::BTreeMap;
use std::io;

use cluster_model::volume::PartCopy;
use cluster_pb::dispatcher::v1 as pb;
use serde::{Deserialize, Serialize};

use crate::storage::file_systems::Form;

/// What a task gets of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenVolume {
    pub name: String,
    /// None: it is mounted from elsewhere.
    pub copy: Option<PartCopy>,
    /// It must be there: earlier tasks may have written it.
    pub written: bool,
    /// No other task of the slot may run while this one does.
    pub alone: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// Of each part; 0: no bound.
    #[serde(default)]
    pub size_bytes: u64,
    /// If the copy has to be made.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub btrfs: bool,
}

impl GivenVolume {
    pub fn form(&self) -> Form {
        Form { size_bytes: self.size_bytes, btrfs: self.btrfs }
    }

    pub fn from_pb(volume: pb::TaskVolume) -> Result<Self, InvalidCopy> {
        let pb::TaskVolume { name, copy, written, alone, options, size_bytes, btrfs } = volume;
        let copy = copy.map(copy_from_pb).transpose()?;
        Ok(Self { name, copy, written, alone, options, size_bytes, btrfs })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidCopy {
    #[error("the managers named no copy")]
    Absent,
    #[error("`{0}` is no name of a volume")]
    VolumeName(String),
    #[error("{0}")]
    PartName(String),
}

impl From<InvalidCopy> for io::Error {
    fn from(error: InvalidCopy) -> Self {
        Self::other(error)
    }
}

pub(crate) fn copy_from_pb(copy: pb::PartCopy) -> Result<PartCopy, InvalidCopy> {
    let pb::PartCopy { volume, volume_id, part, epoch } = copy;
    if volume.contains(['/', '\0']) || volume.starts_with('.') {
        return Err(InvalidCopy::VolumeName(volume));
    }
    Ok(PartCopy { volume_id, part: part.parse().map_err(InvalidCopy::PartName)?, epoch, volume })
}

/// Decodes a copy that a work order must have.
pub fn named(copy: &Option<pb::PartCopy>) -> Result<PartCopy, InvalidCopy> {
    copy_from_pb(copy.clone().ok_or(InvalidCopy::Absent)?)
}
